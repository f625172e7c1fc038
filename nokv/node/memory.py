"""The memory of a node: its limit, its use, and the buffers that fit into it. docs/operate/sizing.md has the same
formula, and `python -m ops.cluster_tests memory` checks it."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from nokv.config import MIB, NodeConfig
from nokv.node.settings import unchosen_settings
from nokv.settings.dependent_defaults import with_rules
from nokv.settings.values import DEPENDENT_ORIGIN, config_from, flatten
from nokv.system.cgroups import PROC_SELF, directories
from nokv.system.host import read_kernel_file
from nokv.system.processes import unmapped_bytes

NODE_BYTES: Final = 100 * MIB
"""The memory that the supervisor and the manifest need together."""
WORKER_BYTES: Final = 114 * MIB
BUFFERS_PER_WORKER: Final = 6
"""A worker and its router need WORKER_BYTES, plus this many times `node.buffer_bytes` for queues, caches and copies."""
REQUEST_COPIES: Final = 16
"""Number of copies of the largest request for which a worker needs memory.

A single request may exceed the buffer budgets, and is copied into links, the log, the database and the messages to
followers.
"""
CONNECTION_BYTES: Final = 8 * MIB
"""The memory for the large requests or replies that one connection can have under way."""
BUFFER_BYTES_MIN: Final = 16 * MIB
BUFFERS_SHARE: Final = 0.5
"""The default buffers are made smaller until the processes and their buffers fit into this share of the memory limit.
Connections and the page cache get the rest."""

_UNLIMITED: Final = 1 << 53  # cgroup v1 reports a huge number if there is no limit


def needed_bytes(
    workers: int, connections: int = 0, *, buffer_bytes: int = BUFFER_BYTES_MIN, request_bytes: int = MIB
) -> int:
    """The memory of a node at full load, without the page cache. `request_bytes` is the size of the largest write."""
    worker_bytes = WORKER_BYTES + BUFFERS_PER_WORKER * buffer_bytes + REQUEST_COPIES * request_bytes
    return NODE_BYTES + workers * worker_bytes + connections * CONNECTION_BYTES


def with_buffers_for(
    limit_bytes: int, config: NodeConfig, origins: Mapping[str, str]
) -> tuple[NodeConfig, dict[str, str]]:
    """Fit the default buffer sizes to a memory limit, and return the settings and their origins.

    A limit of 0 means that there is no limit.

    REQUIRES: `node.workers` is set.
    """
    unchosen = unchosen_settings(config, origins)
    if not limit_bytes or "node.buffer_bytes" not in unchosen:
        return config, dict(origins)
    workers = config.node.workers
    spare_bytes = int(BUFFERS_SHARE * limit_bytes) - needed_bytes(workers, buffer_bytes=0)
    fitting_bytes = spare_bytes // (BUFFERS_PER_WORKER * workers) // MIB * MIB
    before = flatten(config)
    buffer_bytes = min(config.node.buffer_bytes, max(BUFFER_BYTES_MIN, fitting_bytes))
    after = with_rules({**before, "node.buffer_bytes": buffer_bytes}, unchosen)
    changed = [path for path in after if after[path] != before[path]]
    return config_from(after), {**origins, **dict.fromkeys(changed, DEPENDENT_ORIGIN)}


def shortage(limit_bytes: int, config: NodeConfig) -> str:
    """A warning if the node may exceed a limit (0: none) at full load; otherwise ""."""
    needed = needed_bytes(config.node.workers, buffer_bytes=config.node.buffer_bytes)
    if not limit_bytes or needed <= limit_bytes:
        return ""
    return (
        f"the node may use {limit_bytes // MIB} MiB, but needs up to {needed // MIB} MiB under heavy load: "
        "raise the limit, or lower node.workers or node.buffer_bytes"
    )


def read_limit(process: Path = PROC_SELF) -> int:
    """The lowest memory limit of the cgroup of a process and of its parents, in bytes, or 0 if there is no limit."""
    limits = []
    for directory in directories(process, "memory"):
        limits += [
            read_kernel_file(directory / name) for name in ("memory.max", "memory.high", "memory.limit_in_bytes")
        ]
        # This value also covers parent cgroups that the process cannot see.
        limits.append(_field(directory / "memory.stat", "hierarchical_memory_limit"))
    return min((int(text) for text in limits if text.isdigit() and int(text) < _UNLIMITED), default=0)


def read_kills(process: Path = PROC_SELF) -> int:
    """The number of kills for lack of memory in the cgroup of a process, or else on the machine."""
    for directory in directories(process, "memory"):
        if (kills := kills_in(directory)) is not None:
            return kills
    return int(_field(process.parent / "vmstat", "oom_kill") or 0)


def kills_in(cgroup: Path) -> int | None:
    """The number of kills for lack of memory in a cgroup, or None if its directory has no such counter."""
    text = _field(cgroup / "memory.events", "oom_kill") or _field(cgroup / "memory.oom_control", "oom_kill")
    return int(text) if text else None


def read_unmapped_bytes(pids: Iterable[int]) -> int:
    """The memory of processes without their mapped files. Mapped files do not count, because the kernel can free their
    pages."""
    return sum(map(unmapped_bytes, pids))


def _field(file: Path, name: str) -> str:
    """The value in the line "name value" of a file, or ""."""
    lines = (line.partition(" ") for line in read_kernel_file(file).splitlines())
    return next((value for found, _space, value in lines if found == name), "")
