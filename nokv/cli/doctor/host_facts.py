"""Collects facts about this machine: CPUs, limits, clock, disks, and the processes of nodes that run here.

Nothing is changed, except that `probe` writes and removes a small file. A fact that cannot be read is None.
"""

import ctypes
import os
import platform
import resource
import tempfile
import time
from collections.abc import Iterable, Mapping
from importlib import import_module
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Final

import psutil

from nokv.cli.doctor.facts import DiskFacts, HostFacts, ProcessFacts
from nokv.config import ConfigError, NodeConfig, from_json, parse_cpu_list
from nokv.node import pinning
from nokv.node.local_nodes import find_local, node_process, run_dir_of
from nokv.node.rundir import EFFECTIVE_NAME
from nokv.proto.control import StatusReply
from nokv.runtime.variant import variant

LIBRARIES: Final = {"lmdb": "lmdb", "pyzmq": "zmq", "msgspec": "msgspec", "uvloop": "uvloop", "psutil": "psutil",
                    "google-crc32c": "google_crc32c"}  # fmt: skip
"""Distributions and the modules that they must provide."""
STEAL_S: Final = 0.5
"""How long the CPU time that a hypervisor takes is measured: 50 clock ticks on each CPU."""
PROBES: Final = 20
PROBE_BYTES: Final = 4096
_TIME_ERROR: Final = 5
"""Return value of adjtimex(2): the clock is not synchronised."""


def host_facts(
    config: NodeConfig, answers: Mapping[str, StatusReply | str], data_dirs: Iterable[Path], *, probe: bool
) -> HostFacts:
    """Collect the facts. `config`: the settings that a node started here would have. `answers`: the status of the
    nodes, from which the processes on this machine are found."""
    cpus = pinning.read_cpus()
    processes = tuple(
        found
        for at, answer in answers.items()
        if isinstance(answer, StatusReply) and find_local({at: answer})
        for found in _local(answer)
    )
    workers = sum(process.kind == "worker" for process in processes)
    return HostFacts(
        python=platform.python_version(),
        libraries={name: _library(name, module) for name, module in LIBRARIES.items()},
        cpus=cpus.numbers,
        usable_cpus=cpus.usable,
        quota_cpus=cpus.quota,
        workers=workers or config.node.workers,
        governor=_read(f"/sys/devices/system/cpu/cpu{cpus.numbers[0]}/cpufreq/scaling_governor"),
        steal_share=_steal_share(),
        swap_used_bytes=psutil.swap_memory().used,
        numa_nodes=len(list(Path("/sys/devices/system/node").glob("node[0-9]*"))),
        container=_container(),
        clock_synchronised=_clock_synchronised(),
        open_files_max=resource.getrlimit(resource.RLIMIT_NOFILE)[0],
        processes=processes,
        disks=tuple(_disk(path, config, probe=probe) for path in data_dirs),
        modules=variant(),
    )


def _library(name: str, module: str) -> str:
    try:
        import_module(module)
        return version(name)
    except (ImportError, PackageNotFoundError):
        return ""


def _read(path: str | Path) -> str:
    try:
        return Path(path).read_text().strip()
    except OSError:
        return ""


# ---- processes ------------------------------------------------------------------------------------------------------


def _local(answer: StatusReply) -> list[ProcessFacts]:
    """The processes of a node, if it runs on this machine."""
    node = answer.node
    routers = node.router_pids or (node.router_pid,)
    wanted = [("manifest", 0, node.manifest_pid), *(("router", index, pid) for index, pid in enumerate(routers))]
    wanted += [("worker", worker.worker_id, worker.pid) for worker in node.workers]
    plan = plan_of(max(routers), len(node.workers))
    found = []
    for kind, index, pid in wanted:
        process = node_process(kind, pid)
        if process is None:
            continue
        try:
            # Each thread has an affinity of its own.
            cpus = tuple(sorted({cpu for allowed in pinning.read_affinity(pid).values() for cpu in allowed}))
            files = process.rlimit(psutil.RLIMIT_NOFILE)[0]
        except psutil.Error:
            continue
        cpu = plan.cpu_of[index] if plan is not None and kind == "worker" else None
        found.append(ProcessFacts(node.store_id, kind, index, pid, cpus, files if files >= 0 else 1 << 30, cpu))
    return found


def plan_of(router_pid: int, workers: int = 0) -> pinning.PinPlan | None:
    """The pinning according to the node's settings; None if they cannot be read. `workers` 0: as in the settings."""
    router = node_process("router", router_pid)
    run_dir = None if router is None else run_dir_of(router)
    if router is None or run_dir is None:
        return None
    try:
        config = from_json((run_dir / EFFECTIVE_NAME).read_bytes())
        supervisor = router.parent()
        if supervisor is None:
            return None
        if config.node.pin in ("auto", "none"):
            cpus = pinning.read_cpus(supervisor.pid)
        else:  # use the configured list, even if the node is no longer allowed to use these CPUs
            cpus = pinning.Cpus(parse_cpu_list("node.pin", config.node.pin), {})
        return pinning.plan(config.node.pin, workers or config.node.workers, cpus)
    except (psutil.Error, OSError, ConfigError):
        return None


# ---- the machine ----------------------------------------------------------------------------------------------------


def _steal_share() -> float | None:
    """The share of CPU time that the hypervisor takes. It is sampled now, because the total since boot does not show
    the current state."""
    try:
        before = _cpu_times()
        time.sleep(STEAL_S)
        passed = [now - was for now, was in zip(_cpu_times(), before, strict=True)]
        return passed[7] / sum(passed) if sum(passed) else None
    except (OSError, ValueError, IndexError):
        return None


def _cpu_times() -> list[int]:
    """The first line of /proc/stat, see proc(5). The eighth value is the time that a hypervisor has taken."""
    return [int(text) for text in Path("/proc/stat").read_text().splitlines()[0].split()[1:9]]


def _container() -> str:
    if Path("/.dockerenv").exists():
        return "a Docker container"
    if os.environ.get("KUBERNETES_SERVICE_HOST"):
        return "a Kubernetes pod"
    name = _read("/run/systemd/container")
    return f"a {name} container" if name else ""


def _clock_synchronised() -> bool | None:
    """The result of adjtimex(2) with modes 0, which changes nothing."""
    libc = ctypes.CDLL(None, use_errno=True)
    timex = ctypes.create_string_buffer(512)  # larger than struct timex; only its field modes, which is 0, is read
    state = libc.adjtimex(timex)
    return None if state < 0 else state != _TIME_ERROR


# ---- disks ----------------------------------------------------------------------------------------------------------


def _disk(path: Path, config: NodeConfig, *, probe: bool) -> DiskFacts:
    place = path.absolute()
    while not place.exists():
        place = place.parent
    found = os.statvfs(place)
    return DiskFacts(
        path=str(path),
        filesystem=filesystem_of(place),
        free_bytes=found.f_bavail * found.f_frsize,
        total_bytes=found.f_blocks * found.f_frsize,
        free_bytes_min=config.storage.free_bytes_min,
        map_step_bytes=config.storage.map_bytes_step,
        sync_us=_probe(place) if probe else (),
    )


def filesystem_of(path: Path) -> str:
    """The type of the file system that contains a path; "" if it is unknown."""
    kinds = {Path(partition.mountpoint): partition.fstype for partition in psutil.disk_partitions(all=True)}
    return next((kinds[directory] for directory in (path, *path.parents) if directory in kinds), "")


def _probe(place: Path) -> tuple[int, ...]:
    """Durations in microseconds of small synced writes to a temporary file."""
    times = []
    try:
        with tempfile.TemporaryFile(dir=place) as file:
            for _ in range(PROBES):
                file.write(bytes(PROBE_BYTES))
                file.flush()
                began = time.perf_counter()
                os.fdatasync(file.fileno())
                times.append(int((time.perf_counter() - began) * 1e6))
    except OSError:
        return ()
    return tuple(times)
