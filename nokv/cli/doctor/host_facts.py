"""Collects facts about this machine: CPUs, limits, clock, disks, and the processes of nodes that run here.

Nothing is changed, except that `probe` writes and removes a small file. A fact that cannot be read is None.
"""

import os
import platform
import resource
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from importlib import import_module
from importlib.metadata import PackageNotFoundError, version
from itertools import pairwise
from pathlib import Path
from typing import Final

import psutil

from nokv.cli.doctor.facts import ClusterFacts, DiskFacts, HostFacts, ProcessFacts
from nokv.config import ConfigError, from_json, parse_cpu_list
from nokv.node import pinning
from nokv.node.local_nodes import LocalNodeProcess, find_local, run_dir_of, silent_local
from nokv.node.rundir import EFFECTIVE_NAME
from nokv.node.settings import Settings
from nokv.node.startup.preflight import slow_checksums_remedy, warn_of_slow_checksums
from nokv.proto.settings import SettingsReply
from nokv.runtime.variant import variant
from nokv.settings.dependent_defaults import Values
from nokv.settings.values import flatten
from nokv.system import IS_LINUX, files, host
from nokv.system.paths import exists
from nokv.system.processes import open_files_max, raise_descriptor_limit

LIBRARIES: Final = {"lmdb": "lmdb", "pyzmq": "zmq", "msgspec": "msgspec", "uvloop": "uvloop", "psutil": "psutil",
                    "google-crc32c": "google_crc32c"}  # fmt: skip
"""Distributions and the modules that they must provide."""
STEAL_S: Final = 0.5
"""How long the CPU time that a hypervisor takes is measured: 50 clock ticks on each CPU."""
PROBES: Final = 20
PROBE_S: Final = 10.0
"""Timeout for all test writes to a disk together, because the disk may hang."""
PROBE_BYTES: Final = 4096


def host_facts(own: Settings, cluster: ClusterFacts | None, data_dirs: Sequence[Path], *, probe: bool) -> HostFacts:
    """Collect the facts about this machine and the nodes that run on it.

    Args:
        own: the settings that a node would have if it were started here. They are used if no node runs here.
        cluster: the answers of the nodes, from which the local nodes are found.
        data_dirs: if not empty, the disks of these directories are checked instead of the nodes' disks.
        probe: whether to measure synced writes to a temporary file on each disk.
    """
    answers, replies = (cluster.answers, cluster.settings) if cluster else ({}, {})
    nodes = [(node, settings_of(node, replies.get(at))) for at in answers for node in find_local({at: answers[at]})]
    processes = tuple(found for node, settings in nodes for found in _processes(node, settings))
    workers = sum(process.kind == "worker" for process in processes)
    cpus = _cpus([node for node, _ in nodes])

    if data_dirs:
        disks = [_disk(path, flatten(own.config), probe=probe) for path in data_dirs]
    else:
        disks = [_disk_of(node, settings, probe=probe) for node, settings in nodes]
        disks += [_unknown_disk(f"the node at {at} does not answer", probe=probe) for at in silent_local(answers)]
        if _means_own_data_dir(own, cluster, disks):
            disks.append(_own_disk(own, probe=probe))
        disks = disks or _disks_without_node(own, probe=probe)

    if not IS_LINUX:  # the limits of running processes are unknown there, so report the limit that a node gets
        raise_descriptor_limit()

    return HostFacts(
        python=platform.python_version(),
        libraries={name: _library(name, module) for name, module in LIBRARIES.items()},
        cpus=cpus.numbers,
        usable_cpus=cpus.usable,
        quota_cpus=cpus.quota,
        workers=workers or own.config.node.workers,
        governor=host.read_kernel_file(host.SYSFS / f"cpu/cpu{cpus.numbers[0]}/cpufreq/scaling_governor"),
        steal_share=_steal_share(),
        swap_used_bytes=psutil.swap_memory().used if IS_LINUX else None,  # macOS swaps routinely
        numa_nodes=len(host.numa_nodes()),
        container=host.container(),
        clock_synchronised=host.is_clock_synchronised(),
        open_files_max=resource.getrlimit(resource.RLIMIT_NOFILE)[0],
        processes=processes,
        disks=tuple(disks),
        modules=variant(),
        slow_checksums_remedy=slow_checksums_remedy() if warn_of_slow_checksums() else "",
    )


def _library(name: str, module: str) -> str:
    try:
        import_module(module)
        return version(name)
    except ImportError, PackageNotFoundError:
        return ""


# ---- processes ------------------------------------------------------------------------------------------------------


def settings_of(node: LocalNodeProcess, reply: SettingsReply | str | None = None) -> Values | None:
    """The settings of a running node by dotted path, or None if they cannot be read. If the node has not sent them in
    `reply`, they come from its run directory, which only the node's own account can read."""
    if isinstance(reply, SettingsReply):
        return reply.values
    run_dir = None if node.router is None else run_dir_of(node.router)
    with suppress(OSError, ConfigError):
        return None if run_dir is None else flatten(from_json((run_dir / EFFECTIVE_NAME).read_bytes()))
    return None


def plan_of(node: LocalNodeProcess, settings: Values | None) -> pinning.PinPlan | None:
    """The pinning according to the node's settings; None if the settings are unknown."""
    if settings is None:
        return None
    with suppress(OSError, ConfigError):
        if (pin := settings["node.pin"]) in ("auto", "none"):
            cpus = pinning.read_cpus(node.supervisor.pid)
        else:  # use the configured list, even if the node is no longer allowed to use these CPUs
            cpus = pinning.Cpus(parse_cpu_list("node.pin", pin), {})
        return pinning.plan(pin, settings["node.workers"], cpus)
    return None


def _processes(node: LocalNodeProcess, settings: Values | None) -> Iterator[ProcessFacts]:
    plan = plan_of(node, settings)
    others = [("manifest", 0, node.manifest), *(("router", at, one) for at, one in enumerate(node.routers))]
    for kind, index, process in (*others, *(("worker", at, one) for at, one in node.workers.items())):
        if process is None or (files_max := open_files_max(process.pid)) is None:
            continue
        # Each thread has its own affinity, so collect the CPUs of all threads.
        cpus = tuple(sorted({cpu for allowed in pinning.read_affinity(process.pid).values() for cpu in allowed}))
        cpu = plan.cpu_of[index] if plan is not None and kind == "worker" else None
        yield ProcessFacts(
            store_id=node.store_id,
            kind=kind,
            index=index,
            pid=process.pid,
            cpus=cpus,
            open_files_max=files_max,
            wanted_cpu=cpu,
            has_settings=plan is not None,
        )


def _cpus(nodes: Sequence[LocalNodeProcess]) -> pinning.Cpus:
    """The CPUs that the nodes may use together. If there is no node, or a node has just ended, returns the CPUs of this
    process."""
    with suppress(OSError):  # a node has ended
        if each := [pinning.read_cpus(node.supervisor.pid) for node in nodes]:
            numbers = tuple(sorted({number for one in each for number in one.numbers}))
            quota = sum(one.quota or 0 for one in each) if all(one.quota for one in each) else None
            return pinning.Cpus(numbers, {cpu: core for one in each for cpu, core in one.core_of.items()}, quota)
    return pinning.read_cpus()


# ---- the machine ----------------------------------------------------------------------------------------------------


def _steal_share() -> float | None:
    """The share of CPU time that the hypervisor takes. It is sampled now, because the total since boot does not show
    the current state."""
    before = host.cpu_ticks()
    if len(before) < 8:
        return None
    time.sleep(STEAL_S)
    passed = [now - was for now, was in zip(host.cpu_ticks(), before, strict=False)]
    return passed[7] / sum(passed) if sum(passed) else None


# ---- disks ----------------------------------------------------------------------------------------------------------


def _means_own_data_dir(own: Settings, cluster: ClusterFacts | None, disks: Sequence[DiskFacts]) -> bool:
    """Whether the data directory of the settings is to be checked besides `disks`, which are those of local nodes."""
    is_chosen = own.origins["node.data_dir"] != "default"
    knows_nodes = bool(disks or (cluster and cluster.replies))
    if knows_nodes and not is_chosen:
        return False
    return all(disk.path != str(Path(own.config.node.data_dir).absolute()) for disk in disks)


def _disks_without_node(own: Settings, *, probe: bool) -> list[DiskFacts]:
    why = "no node of the cluster runs on this machine"
    if not probe:
        return [_unknown_disk(why, probe=False)]
    why += f"; the probe is for a new node in {own.config.node.data_dir}"
    return [_own_disk(own, probe=True), _unknown_disk(why, probe=False)]


def _own_disk(own: Settings, *, probe: bool) -> DiskFacts:
    return _disk(Path(own.config.node.data_dir), flatten(own.config), probe=probe)


def _disk_of(node: LocalNodeProcess, settings: Values | None, *, probe: bool) -> DiskFacts:
    if settings is None:
        return _unknown_disk(f"the settings of node {node.store_id} cannot be read", probe=probe)
    return _disk(Path(settings["node.data_dir"]), settings, probe=probe, must_exist=True)


def _unknown_disk(why: str, *, probe: bool, path: str = "") -> DiskFacts:
    return DiskFacts(path, "", 0, 0, 0, 0, error=why, probe_error=why if probe else "")


def _disk(path: Path, settings: Values, *, probe: bool, must_exist: bool = False) -> DiskFacts:
    place = path.absolute()
    try:
        while not must_exist and not exists(place):
            place = place.parent
        found = os.statvfs(place)
    except OSError as error:
        return _unknown_disk(f"{path} cannot be read: {error.strerror}", probe=probe, path=str(path))
    sync_us, probe_error = _probe(place) if probe else ((), "")
    return DiskFacts(
        path=str(path),
        filesystem=filesystem_of(place),
        free_bytes=found.f_bavail * found.f_frsize,
        total_bytes=found.f_blocks * found.f_frsize,
        free_bytes_min=settings["storage.free_bytes_min"],
        map_step_bytes=settings["storage.map_bytes_step"],
        sync_us=sync_us,
        probe_error=probe_error,
    )


def filesystem_of(path: Path) -> str:
    """The type of the file system that contains a path; "" if it is unknown."""
    found = host.mount_of(path, host.mounts())
    return "" if found is None else found[1]


def _probe(place: Path) -> tuple[tuple[int, ...], str]:
    """Durations in microseconds of small synced writes to a temporary file, or why there are none."""
    marks = [time.perf_counter()]
    errors = list[str]()

    def measure() -> None:
        try:
            with tempfile.TemporaryFile(dir=place, buffering=0) as file:
                marks[0] = time.perf_counter()
                for _ in range(PROBES):
                    file.write(bytes(PROBE_BYTES))
                    files.sync_data(file.fileno())
                    marks.append(time.perf_counter())
        except OSError as error:
            errors.append(f"no file can be written in {place}: {error.strerror}")

    (thread := threading.Thread(target=measure, daemon=True)).start()
    thread.join(PROBE_S)
    ends = [*marks, time.perf_counter()] if thread.is_alive() else marks
    return ((), errors[0]) if errors else (tuple(int((end - began) * 1e6) for began, end in pairwise(ends)), "")
