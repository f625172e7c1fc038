"""Assigns CPUs to workers, and reads which CPUs this machine has.

A worker is one busy thread. On a CPU of its own it keeps its caches. But if another process uses that CPU, a pinned
worker must wait even while other CPUs are idle. So with `node.pin = auto`, workers are pinned only to CPUs that an
operator has chosen for the node. All of these conditions must hold:

- The affinity mask leaves out CPUs of the machine, as with systemd's AllowedCPUs, taskset, or the static CPU manager of
  Kubernetes. Of these three, only the CPU manager also keeps other processes off the chosen CPUs. A CPU quota does not
  count, because it limits the time and not the choice of CPUs.
- There is a worker for each CPU of the mask. Otherwise several nodes with the same mask would take the same first CPUs.
- No other node has pinned its workers to one of these CPUs.

A plan contains only CPUs that this process may use, and a note that says what was decided and why.
"""

import socket
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from math import ceil
from pathlib import Path
from types import TracebackType

import msgspec
from msgspec import Struct

from nokv.config import ConfigError, parse_cpu_list
from nokv.system import processes
from nokv.system.cgroups import read_quota
from nokv.system.host import PROC, SYSFS, numa_nodes, read_kernel_file

# ---- pinning the workers of a node ----------------------------------------------------------------------------------


class Cpus(Struct, frozen=True):
    """The CPUs that this process may use, the core of each, and the CPU quota of its cgroup (None: no limit).

    `restricted` says that the machine has more CPUs than these.
    """

    numbers: tuple[int, ...]
    core_of: dict[int, int]
    quota: float | None = None
    restricted: bool = False

    @property
    def usable(self) -> int:
        """Number of CPUs that can be busy at the same time, at least 1."""
        count = len(self.numbers)
        return max(1, count if self.quota is None else min(count, ceil(self.quota)))


class PinPlan(Struct, frozen=True):
    """The CPU of each worker, or None for a worker that is not pinned.

    `warning` says that the setting `node.pin` could not be followed exactly.
    """

    cpu_of: tuple[int | None, ...]
    note: str
    warning: bool = False


def plan(pin: str, workers: int, cpus: Cpus) -> PinPlan:
    """Assign CPUs to `workers` workers. `pin` is the setting `node.pin`: auto, none or a list.

    Raises:
        ConfigError: the list contains a CPU that this process may not use.
    """
    assert workers > 0
    unpinned: tuple[int | None, ...] = (None,) * workers
    seen = f"{cpus.usable} usable, {workers} worker{'s' if workers > 1 else ''}"
    if pin == "none":
        return PinPlan(unpinned, f"{seen}: pinning off")
    if pin == "auto":
        if workers > cpus.usable:
            return PinPlan(unpinned, f"{seen}: pinning off (oversubscribed; a --pin list forces it)", warning=True)
        if not cpus.restricted or workers < len(cpus.numbers):
            return PinPlan(unpinned, f"{seen}: not pinned (no CPUs are set apart for this node; --pin LIST pins)")
        chosen = by_core(cpus.numbers, cpus.core_of)
        return PinPlan(tuple(chosen), f"{seen}: pinned to {_cpu_list(chosen)}")
    listed = parse_cpu_list("node.pin", pin)
    foreign = [cpu for cpu in listed if cpu not in cpus.numbers]
    if foreign:
        raise ConfigError("node.pin", f"CPU {_cpu_list(foreign)} is not available: use {_cpu_list(cpus.numbers)}")
    dealt = tuple(listed[worker % len(listed)] for worker in range(workers))
    shared = workers > len(listed)
    note = f"{seen}: pinned to {_cpu_list(listed)}{', several on one CPU' if shared else ''}"
    return PinPlan(dealt, note, warning=shared)


def by_core(numbers: Sequence[int], core_of: Mapping[int, int]) -> list[int]:
    """The CPUs, ordered so that every core's first hyper-thread comes before all second hyper-threads."""
    rank: dict[int, int] = {}
    taken: dict[int, int] = {}
    for cpu in sorted(numbers):
        core = core_of.get(cpu, cpu)
        rank[cpu] = taken.get(core, 0)
        taken[core] = rank[cpu] + 1
    return sorted(numbers, key=lambda cpu: (rank[cpu], cpu))


def _cpu_list(cpus: Sequence[int]) -> str:
    """CPU numbers as ranges, such as 0-3,6."""
    firsts = sorted({cpu for cpu in cpus if cpu - 1 not in cpus})
    lasts = sorted({cpu for cpu in cpus if cpu + 1 not in cpus})
    ranges = zip(firsts, lasts, strict=True)
    return ",".join(str(first) if first == last else f"{first}-{last}" for first, last in ranges)


class PinnedCpus:
    """The CPUs to which the nodes on this machine have pinned their workers. A context manager.

    A node reserves a CPU by binding an abstract Unix socket that is named after the CPU. Only one process can bind a
    name, and the kernel frees the name when the process ends. Containers with their own network do not see the
    reservations of other containers.
    """

    def __init__(self, prefix: str = "nokv-cpu-") -> None:
        """Start with no CPU reserved. `prefix` is the prefix of the socket names."""
        self._prefix = prefix
        self._names: list[socket.socket] = []

    def settle(self, pin: str, made: PinPlan) -> PinPlan:
        """Reserve the CPUs of a plan. If `pin` is `auto` and another node has reserved one of these CPUs, no worker is
        pinned."""
        cpus = sorted({cpu for cpu in made.cpu_of if cpu is not None})
        taken = [cpu for cpu in cpus if not self._take(cpu)]
        if pin != "auto" or not taken:
            return made
        self.close()
        note = f"{made.note.partition(':')[0]}: not pinned (another node is pinned to CPU {_cpu_list(taken)})"
        return msgspec.structs.replace(made, cpu_of=(None,) * len(made.cpu_of), note=note)

    def close(self) -> None:
        """Release all CPUs."""
        for name in self._names:
            name.close()
        self._names.clear()

    def __enter__(self) -> PinnedCpus:
        return self

    def __exit__(
        self, _kind: type[BaseException] | None, _error: BaseException | None, _traceback: TracebackType | None
    ) -> None:
        self.close()

    def _take(self, cpu: int) -> bool:
        name = socket.socket(socket.AF_UNIX)
        try:
            name.bind(f"\0{self._prefix}{cpu}")
        except OSError:
            name.close()
            return False
        self._names.append(name)
        return True


# ---- the threads of running processes -------------------------------------------------------------------------------


def read_affinity(pid: int) -> dict[int, tuple[int, ...]]:
    """The CPUs that each thread of a process may use, by the id of the thread. Empty if the process has ended.

    A process has no affinity of its own: each thread has one, and a new thread inherits the affinity of its creator.
    """
    found = {}
    for thread in processes.threads(pid):
        with suppress(ProcessLookupError):
            found[thread] = tuple(sorted(processes.get_affinity(thread)))
    return found


def set_affinity(pid: int, cpus: Iterable[int]) -> None:
    """Let all threads of a process run on these CPUs only.

    Raises:
        OSError: the process belongs to another user, or may use none of the CPUs.
    """
    wanted = tuple(sorted(cpus))
    done: set[int] = set()
    while fresh := {thread for thread, has in read_affinity(pid).items() if has != wanted} - done:
        for thread in fresh:  # the outer loop finds the threads that are started meanwhile
            with suppress(ProcessLookupError):
                processes.set_affinity(thread, wanted)
        done |= fresh


# ---- choosing CPUs on one NUMA node ---------------------------------------------------------------------------------


class CpuInfo(Struct, frozen=True):
    """A CPU with its core, hyper-threads and NUMA node.

    `core` is the lowest CPU number of the core. `numa` is -1 if the NUMA node is unknown.
    """

    cpu: int
    core: int
    siblings: tuple[int, ...]
    numa: int
    governor: str


def choose_on_one_numa_node(places: Sequence[CpuInfo], workers: int) -> tuple[int, ...]:
    """CPUs for `workers` workers, on one NUMA node if one has enough CPUs, so that memory access is local. Of several
    such nodes, the one with the most cores is chosen. May return fewer CPUs than workers."""
    assert workers > 0
    by_node: dict[int, list[CpuInfo]] = {}
    for place in places:
        by_node.setdefault(place.numa, []).append(place)
    fitting = [members for members in by_node.values() if len(members) >= workers]
    chosen = max(fitting, key=lambda members: (len({p.core for p in members}), -members[0].cpu), default=list(places))
    dealt = by_core([place.cpu for place in chosen], {place.cpu: place.core for place in chosen})
    return tuple(dealt[:workers])


# ---- reading the CPUs of this machine -------------------------------------------------------------------------------


def read_cpus(pid: int = 0) -> Cpus:
    """Read the CPUs that a process may use from its affinity mask, sysfs and its cgroups.

    A `pid` of 0 means this process.

    Raises:
        OSError: the process has ended.
    """
    numbers = tuple(sorted(processes.get_affinity(pid)))
    core_of = {cpu: min(_siblings(SYSFS, cpu)) for cpu in numbers}
    restricted = bool(set(_read_cpu_list(SYSFS / "cpu" / "online")) - set(numbers))
    return Cpus(numbers, core_of, read_quota(PROC / str(pid or "self")), restricted)


def read_cpu_infos(cpus: Sequence[int], sysfs: Path = SYSFS) -> tuple[CpuInfo, ...]:
    """Read the topology of these CPUs from sysfs, in order of their numbers."""
    nodes: dict[int, int] = {}
    for directory in numa_nodes(sysfs):
        for cpu in _read_cpu_list(directory / "cpulist"):
            nodes[cpu] = int(directory.name.removeprefix("node"))
    found = []
    for cpu in sorted(cpus):
        base = sysfs / "cpu" / f"cpu{cpu}"
        siblings = _siblings(sysfs, cpu)
        governor = read_kernel_file(base / "cpufreq" / "scaling_governor")
        found.append(CpuInfo(cpu, min(siblings), siblings, nodes.get(cpu, -1), governor))
    return tuple(found)


def _siblings(sysfs: Path, cpu: int) -> tuple[int, ...]:
    """The CPUs on the same core, including this one."""
    return _read_cpu_list(sysfs / "cpu" / f"cpu{cpu}" / "topology" / "thread_siblings_list") or (cpu,)


def _read_cpu_list(path: Path) -> tuple[int, ...]:
    text = read_kernel_file(path)
    try:
        return tuple(parse_cpu_list("sysfs", text)) if text else ()
    except ConfigError:
        return ()
