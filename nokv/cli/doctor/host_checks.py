"""Checks of the machine: Python and libraries, CPUs, limits, memory, clock, disks."""

from typing import Final

from nokv.cli.doctor.facts import DiskFacts, HostFacts, ProcessFacts
from nokv.cli.doctor.finding import Finding, fail, ok, unknown, warn
from nokv.node.startup.preflight import SLOW_CHECKSUMS
from nokv.proto.vitals import Speed, speed_of

OPEN_FILES_MIN: Final = 4096
"""The lowest acceptable limit of open files. It is enough for client connections, other nodes, pipes and log files of a
node, with room for peaks."""
OPEN_FILES_GOOD: Final = 65_536
STEAL_MAX: Final = 0.05
"""Share of the CPU time that a hypervisor may take. Above it, delays cause needless elections."""
SWAP_USED_MAX: Final = 64 << 20
PROBE: Final = "sync-time"
MIB: Final = 1 << 20
SLOW_FILESYSTEMS: Final = frozenset({"overlay", "overlayfs", "aufs", "nfs", "nfs4", "cifs", "fuse", "9p"})
VOLATILE_FILESYSTEMS: Final = frozenset({"tmpfs", "ramfs"})


def check_host(facts: HostFacts) -> list[Finding]:
    """Run all checks of the machine."""
    found = [*_interpreter(facts), *_open_files(facts), *_affinity(facts), *_oversubscription(facts)]
    found += [*_cpu_time(facts), *_memory(facts), *_clock(facts)]
    for disk in facts.disks:
        found += _disk(disk)
    return found


def _interpreter(facts: HostFacts) -> list[Finding]:
    missing = sorted(name for name, version in facts.libraries.items() if not version)
    if missing:
        remedy = f"python -m pip install --force-reinstall {' '.join(missing)}"
        return [fail("libraries", f"cannot load {', '.join(missing)}", remedy)]
    versions = ", ".join(f"{name} {version}" for name, version in sorted(facts.libraries.items()))
    where = f"; in {facts.container}" if facts.container else ""
    found = [ok("python", f"python {facts.python}, all libraries load ({versions}), modules: {facts.modules}{where}")]
    if facts.slow_checksums_remedy:
        found.append(warn("libraries", SLOW_CHECKSUMS, facts.slow_checksums_remedy))
    return found


def _open_files(facts: HostFacts) -> list[Finding]:
    low = [process for process in facts.processes if process.open_files_max < OPEN_FILES_MIN]
    if low:
        names = ", ".join(f"{process.name} {process.open_files_max}" for process in low)
        fixes = [f"prlimit --pid {process.pid} --nofile={OPEN_FILES_GOOD}" for process in low]
        text = f"open files limit below {OPEN_FILES_MIN}: {names}"
        return [fail("open-files", text, *fixes, f"LimitNOFILE={OPEN_FILES_GOOD} in the unit file, to keep the limit")]
    if not facts.processes and facts.open_files_max < OPEN_FILES_MIN:
        text = f"open files limit {facts.open_files_max} < {OPEN_FILES_MIN}"
        return [fail("open-files", text, f"ulimit -n {OPEN_FILES_GOOD}", f"LimitNOFILE={OPEN_FILES_GOOD} in the unit")]
    return [ok("open-files", f"open files limits are high enough{'' if facts.processes else ' in this shell'}")]


def _affinity(facts: HostFacts) -> list[Finding]:
    workers = [process for process in facts.processes if process.kind == "worker"]
    if not workers:
        return []
    if unread := sorted({process.store_id for process in workers if not process.has_settings}):
        return [unknown("affinity", f"the settings of node {unread[0]} cannot be read")]

    if misplaced := [process for process in workers if _is_misplaced(process)]:
        return [_misplaced_workers(misplaced)]
    sharing = _sharing(workers)
    if sharing and len(facts.cpus) >= len(workers):
        taken = {process.cpus[0] for process in workers if len(process.cpus) == 1}
        return [_shared_cpu(sharing, free_cpus=sorted(set(facts.cpus) - taken))]

    pinned = sum(process.wanted_cpu is not None for process in workers)
    if not pinned:
        return [ok("affinity", "workers are not pinned: their settings ask for no CPUs of their own")]
    return [ok("affinity", f"{pinned} of {len(workers)} workers are pinned, as configured")]


def _misplaced_workers(workers: list[ProcessFacts]) -> Finding:
    faults = [
        f"{worker.name} runs on CPU {_cpu_list(worker.cpus)} instead of {worker.wanted_cpu}" for worker in workers
    ]
    fixes = [f"taskset -apc {worker.wanted_cpu} {worker.pid}" for worker in workers]
    return fail("affinity", "; ".join(faults), *fixes)


def _shared_cpu(workers: list[ProcessFacts], free_cpus: list[int]) -> Finding:
    names = " and ".join(worker.name for worker in workers)
    fixes = [f"taskset -apc {cpu} {worker.pid}" for cpu, worker in zip(free_cpus, workers[1:], strict=False)]
    return fail("affinity", f"{names} share CPU {_cpu_list(workers[0].cpus)} while others are free", *fixes)


def _is_misplaced(process: ProcessFacts) -> bool:
    return process.wanted_cpu is not None and process.cpus != (process.wanted_cpu,)


def _sharing(workers: list[ProcessFacts]) -> list[ProcessFacts]:
    """The first group of workers that are pinned to the same CPU although no setting says so."""
    by_cpu: dict[int, list[ProcessFacts]] = {}
    for process in workers:
        if len(process.cpus) == 1 and process.wanted_cpu != process.cpus[0]:
            by_cpu.setdefault(process.cpus[0], []).append(process)
    return next((group for _cpu, group in sorted(by_cpu.items()) if len(group) > 1), [])


def _oversubscription(facts: HostFacts) -> list[Finding]:
    if not facts.workers:
        return []
    if facts.workers > facts.usable_cpus:
        quota = f" (cgroup quota {facts.quota_cpus:g})" if facts.quota_cpus is not None else ""
        text = f"{facts.workers} workers on {facts.usable_cpus} usable CPUs{quota}: they share CPUs"
        return [
            warn(
                "oversubscription",
                text,
                f"nokv-node start --workers {facts.usable_cpus}   # replicas move to the workers that are left",
                "or give the machine or container more CPUs",
            )
        ]
    return [ok("oversubscription", f"{facts.workers} workers, {facts.usable_cpus} usable CPUs")]


def _cpu_time(facts: HostFacts) -> list[Finding]:
    found = []
    if facts.governor and facts.governor not in ("performance", "schedutil"):
        text = f"CPU governor is {facts.governor}: short bursts of work run at a low clock rate"
        found.append(warn("governor", text, "nokv-node pin plan --script   # review, then run as root"))
    if facts.steal_share is None:
        found.append(unknown("steal", "CPU steal cannot be read here"))
    elif facts.steal_share > STEAL_MAX:
        text = f"the hypervisor takes {facts.steal_share:.0%} of the CPU time: expect needless elections"
        found.append(warn("steal", text, "nokv-node start --set raft.election_ticks=20"))
    if facts.numa_nodes > 1:
        text = f"{facts.numa_nodes} NUMA nodes: keep a node's workers on one of them"
        found.append(warn("numa", text, "nokv-node pin plan"))
    return found


def _memory(facts: HostFacts) -> list[Finding]:
    if facts.swap_used_bytes is None:
        return []
    if facts.swap_used_bytes > SWAP_USED_MAX:
        text = f"{facts.swap_used_bytes // MIB} MiB are swapped out: a worker that waits for swapped memory seems dead"
        return [warn("swap", text, "swapoff -a   # or: sysctl vm.swappiness=1")]
    return [ok("swap", "no swapping")]


def _clock(facts: HostFacts) -> list[Finding]:
    if facts.clock_synchronised is None:
        return [unknown("clock-sync", "the kernel does not report whether the clock is synchronised")]
    if not facts.clock_synchronised:
        text = "the kernel says that the clock is not synchronised; timestamps stay right, lock expiry may be off"
        return [warn("clock-sync", text, "timedatectl set-ntp true")]
    return [ok("clock-sync", "the clock is synchronised")]


def _disk(disk: DiskFacts) -> list[Finding]:
    found = [unknown(PROBE, disk.probe_error)] if disk.probe_error else []
    if disk.error:
        return [unknown("disk-space", disk.error), *found]
    if disk.free_bytes < disk.free_bytes_min:
        text = (
            f"{disk.path}: {disk.free_bytes // MIB:,} MiB free, below storage.free_bytes_min of "
            f"{disk.free_bytes_min // MIB:,} MiB: writes are refused"
        )
        found.append(fail("disk-space", text, f"du -xh --max-depth=1 {disk.path} | sort -h", f"df -h {disk.path}"))
    elif disk.free_bytes < disk.map_step_bytes + disk.free_bytes_min:
        text = f"{disk.path}: {disk.free_bytes // MIB:,} MiB free, less than one growth of a map needs"
        found.append(warn("disk-space", text, f"df -h {disk.path}"))
    else:
        found.append(
            ok("disk-space", f"{disk.path}: {disk.free_bytes // MIB:,} of {disk.total_bytes // MIB:,} MiB free")
        )
    if disk.filesystem in VOLATILE_FILESYSTEMS:
        text = f"{disk.path} is on {disk.filesystem}: all data are lost after a reboot"
        found.append(warn("filesystem", text, "nokv-node start --data-dir DIR   # on a real disk"))
    elif disk.filesystem in SLOW_FILESYSTEMS:
        text = f"{disk.path} is on {disk.filesystem}: syncs may be slow, or not real"
        found.append(warn("filesystem", text, "nokv-node start --data-dir DIR   # on a local disk"))
    if disk.sync_us:
        count = len(disk.sync_us)
        p99_us = sorted(disk.sync_us)[int(0.99 * (count - 1))]
        mean_us = sum(disk.sync_us) // count
        worst_us, measure = max((p99_us, "p99"), (mean_us, "mean"))
        text = f"{disk.path}: a synced write takes {worst_us / 1000:.1f} ms ({measure} of {count})"
        slow = speed_of(worst_us) >= Speed.MODEST
        fix = "nokv-node start --data-dir DIR   # on a faster disk"
        found.append(warn(PROBE, f"{text}: commits are slow", fix) if slow else ok(PROBE, text))
    return found


def _cpu_list(cpus: tuple[int, ...]) -> str:
    return ",".join(map(str, cpus))
