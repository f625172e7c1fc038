"""A node finds its memory limit, fits its buffers to it, and names a kill by the kernel."""

import os

import pytest

from nokv.config import MIB, check
from nokv.node import memory
from nokv.node.settings import file_layer, flag_layer, merge
from nokv.node.supervision.memory_watch import LIMIT_EVERY_MS, MemoryWatch
from nokv.status.memory import REPORTED_MS, memory_problem

VERSIONS = {
    1: ("4:memory:", "cgroup cgroup rw,memory", "memory.limit_in_bytes", "9223372036854771712", "memory.oom_control"),
    2: ("0::", "cgroup2 cgroup2 rw", "memory.max", "max", "memory.events"),
}


class Machine:
    """The files of a process in a container, whose pod may have a limit."""

    def __init__(self, root, version):
        membership, mount, self.limit_file, unlimited, self.kills_file = VERSIONS[version]
        self.process = root / "self"
        self.container = root / "pod" / "container"
        self.container.mkdir(parents=True)
        self.process.mkdir()
        (self.process / "cgroup").write_text(f"{membership}/pod/container\n")
        (self.process / "mountinfo").write_text(f"36 27 0:32 / {root} rw - {mount}\n")
        (self.container / self.limit_file).write_text(unlimited)
        self.set_kills(3)

    def set_kills(self, kills):
        (self.container / self.kills_file).write_text(f"oom_kill_disable 0\noom_kill {kills}\n")


@pytest.fixture(params=VERSIONS)
def machine(request, tmp_path):
    return Machine(tmp_path, request.param)


def fitted(limit_mib, *settings):
    config, _origins = memory.with_buffers_for(limit_mib * MIB, *merge([flag_layer({"node.workers": 2}, settings)]))
    check(config)
    return config


def test_the_limit_of_a_parent_applies(machine):
    assert memory.read_limit(machine.process) == 0

    (machine.container.parent / machine.limit_file).write_text(str(512 * MIB))

    assert memory.read_limit(machine.process) == 512 * MIB


@pytest.mark.parametrize(("limit_mib", "buffer_mib"), [(0, 64), (100, 16), (1024, 16), (2048, 55), (65536, 64)])
def test_buffers_follow_the_limit(limit_mib, buffer_mib):
    config = fitted(limit_mib)

    assert config.node.buffer_bytes == buffer_mib * MIB
    assert config.storage.entry_cache_bytes == min(32, buffer_mib) * MIB
    assert bool(memory.shortage(limit_mib * MIB, config)) == (limit_mib == 100)


def test_explicit_settings_win():
    assert fitted(512, "node.buffer_bytes=64MiB") == fitted(0)
    assert fitted(512, "storage.checkpoint_bytes=32MiB").storage.checkpoint_bytes == 32 * MIB
    assert fitted(512, "limits.value_bytes_max=31MiB").router.clients_queue_bytes_max > 62 * MIB
    assert fitted(512, "raft.max_message_bytes=4MiB").raft.max_inflight_bytes == 4 * MIB


def test_a_file_that_repeats_the_defaults_makes_no_choice():
    file = file_layer(f"[node]\nworkers = 2\nbuffer_bytes = {64 * MIB}", "nokv.toml")

    assert memory.with_buffers_for(512 * MIB, *merge([file]))[0] == fitted(512)


def test_a_kill_is_blamed_on_memory_only_if_the_kernel_has_counted_it(machine):
    watch = MemoryWatch(512 * MIB, machine.process)
    assert not watch.explains_kill("router", 0)

    machine.set_kills(4)

    assert [watch.explains_kill("worker 0", 0), watch.explains_kill("worker 1", 0)] == [True, False]
    metrics = watch.metrics([os.getpid()], 0)
    assert metrics.used_bytes > MIB
    assert "worker 0 of node 1 for lack of memory; the limit is 512 MiB" in memory_problem(1, metrics, 1).cause
    assert memory_problem(1, metrics, REPORTED_MS) is None


def test_the_earlier_kill_of_another_program_explains_nothing(machine):
    watch = MemoryWatch(0, machine.process)
    machine.set_kills(4)

    for now_ms in (0, LIMIT_EVERY_MS):
        watch.metrics([], now_ms)

    assert not watch.explains_kill("router", LIMIT_EVERY_MS)
