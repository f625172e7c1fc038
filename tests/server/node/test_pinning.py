"""Which worker gets which CPU."""

import os
import subprocess
import sys

import pytest

from nokv.config import ConfigError
from nokv.node.pinning import Cpus, PinnedCpus, by_core, plan, read_affinity, read_cpus, set_affinity

EIGHT = Cpus(tuple(range(8)), {cpu: cpu % 4 for cpu in range(8)})
"""Four cores with two threads each: 0 and 4 share a core, as Linux numbers them."""


def test_every_core_gets_one_worker_before_any_core_gets_two() -> None:
    assert by_core(EIGHT.numbers, EIGHT.core_of) == [0, 1, 2, 3, 4, 5, 6, 7]
    paired = {cpu: cpu // 2 for cpu in range(8)}
    assert by_core(range(8), paired) == [0, 2, 4, 6, 1, 3, 5, 7]


def test_auto_pins_a_worker_to_each_cpu_that_is_set_apart_for_the_node() -> None:
    made = plan("auto", 4, Cpus((4, 5, 6, 7), {cpu: cpu // 2 for cpu in range(8)}, restricted=True))
    assert made.cpu_of == (4, 6, 5, 7)
    assert not made.warning
    assert "pinned to 4-7" in made.note


@pytest.mark.parametrize(
    ("workers", "cpus"),
    [
        pytest.param(8, EIGHT, id="the whole machine"),
        pytest.param(2, Cpus(EIGHT.numbers, EIGHT.core_of, quota=2.0), id="a container with a quota"),
        pytest.param(2, Cpus(EIGHT.numbers, EIGHT.core_of, 2.0, True), id="a quota within CPUs that others use, too"),
        pytest.param(1, Cpus((0, 1), {}, restricted=True), id="several nodes on the same two CPUs"),
    ],
)
def test_auto_does_not_pin_to_cpus_that_others_may_use(workers: int, cpus: Cpus) -> None:
    """If `auto` pinned workers to shared CPUs, all nodes of a machine would use its first CPUs."""
    made = plan("auto", workers, cpus)
    assert made.cpu_of == (None,) * workers
    assert not made.warning
    assert "not pinned" in made.note


def test_only_one_node_pins_its_workers_to_a_cpu() -> None:
    made = plan("auto", 2, Cpus((0, 1), {}, restricted=True))
    prefix = f"nokv-test-{os.getpid()}-"
    with PinnedCpus(prefix) as first, PinnedCpus(prefix) as second:
        assert first.settle("auto", made) == made
        assert second.settle("auto", made).cpu_of == (None, None)
        assert second.settle("0,1", made) == made, "a list is an order"
        first.close()
        second.close()
        assert second.settle("auto", made) == made


def test_auto_does_not_pin_when_there_are_more_workers_than_cpus() -> None:
    made = plan("auto", 9, EIGHT)
    assert made.cpu_of == (None,) * 9
    assert made.warning
    assert "8 usable, 9 workers" in made.note


def test_a_cgroup_quota_reduces_the_usable_cpus() -> None:
    limited = Cpus(EIGHT.numbers, EIGHT.core_of, quota=1.5)
    assert limited.usable == 2
    assert plan("auto", 3, limited).warning
    assert not plan("auto", 2, limited).warning


def test_none_pins_no_worker_and_causes_no_warning() -> None:
    made = plan("none", 3, EIGHT)
    assert made.cpu_of == (None, None, None)
    assert not made.warning


def test_a_list_is_used_in_its_order_and_a_short_one_causes_a_warning() -> None:
    assert plan("5,2-3", 3, EIGHT).cpu_of == (5, 2, 3)
    shared = plan("5,2", 3, EIGHT)
    assert shared.cpu_of == (5, 2, 5)
    assert shared.warning


def test_a_list_with_an_unusable_cpu_is_refused() -> None:
    with pytest.raises(ConfigError, match="CPU 8-9 is not available: use 0-7"):
        plan("0,8,9", 2, EIGHT)


def test_the_cpus_of_this_machine_can_be_read() -> None:
    cpus = read_cpus()
    assert set(cpus.numbers) == os.sched_getaffinity(0)
    assert set(cpus.core_of) == set(cpus.numbers)
    assert 1 <= cpus.usable <= len(cpus.numbers)


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="needs two CPUs")
def test_the_affinity_of_a_process_is_that_of_all_its_threads() -> None:
    threads = "import sys, threading\nfor _ in range(2): threading.Thread(target=sys.stdin.read, daemon=True).start()\n"
    command = [sys.executable, "-c", threads + "print(flush=True)\nthreading.Event().wait()"]
    cpus = tuple(sorted(os.sched_getaffinity(0)))
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            process.stdout.readline()
            os.sched_setaffinity(process.pid, cpus[:1])  # what taskset -p does: only the first thread moves
            found = read_affinity(process.pid)
            assert [found.pop(process.pid), *found.values()] == [cpus[:1], cpus, cpus]
            set_affinity(process.pid, cpus[1:2])
            assert list(read_affinity(process.pid).values()) == [cpus[1:2]] * 3
        finally:
            process.kill()
    assert read_affinity(process.pid) == {}
