"""Judges the speed and the space of a disk, and the silence of a process or node. Workers, schedulers, `status`, `top`,
`doctor` and `/readyz` take their levels and limits from here, so that they agree.

Cheap reactions, such as a warning, have low thresholds. Costly reactions, such as moving leaders, have higher ones.
"""

from collections.abc import Mapping, Sequence
from enum import IntEnum
from typing import Final

from msgspec import Struct

from nokv.proto.stats import WorkerStats

# ---- speed of a disk ------------------------------------------------------------------------------------------------


class Speed(IntEnum):
    """How fast a disk syncs."""

    OK = 0
    MODEST = 1
    """The probe of `doctor` advises a faster disk."""
    SLOW = 2
    """`top` names the disk as a cause of slowness.

    A client that waits for each write gets at most 50 commits a second.
    """
    LAGGING = 3
    """Syncs are so slow that clients resend their writes, because each write waits for up to two syncs.

    Leaderships move to other stores, and elections get more time.
    """
    HUNG = 4
    """Clients with the default timeout give up. `status` and `/readyz` report the disk."""


SYNC_US: Final = {Speed.MODEST: 10_000, Speed.SLOW: 20_000, Speed.LAGGING: 1_000_000, Speed.HUNG: 5_000_000}
"""The duration of a sync at which each level begins."""
SLOW_SYNC_TICKS: Final = 2
"""If a sync takes at least this many ticks, a leader compares its disk with those of its followers."""
HUNG_CHECKPOINT_US: Final = 15_000_000
"""Age from which a checkpoint counts as hung. A large checkpoint takes seconds on a healthy disk."""
SIGNS_OF_HANGING: Final = (
    ("sync_running_us", SYNC_US[Speed.HUNG], "a sync of the log has not ended for"),
    ("checkpoint_running_us", HUNG_CHECKPOINT_US, "a checkpoint has not ended for"),
    ("slow_syncs_us", SYNC_US[Speed.HUNG], "each sync of the log has taken a second or more for"),
)
"""The metrics that show a HUNG disk, each with its limit and its text."""


def speed_of(sync_us: float) -> Speed:
    """The level of a disk whose syncs take this long."""
    return max((speed for speed, limit_us in SYNC_US.items() if sync_us >= limit_us), default=Speed.OK)


def why_hung(metrics: Mapping[str, Mapping[str, object]]) -> str:
    """Why the disk of a node is HUNG, or "". `metrics` maps the name of each process to its metrics."""
    for field, limit_us, text in SIGNS_OF_HANGING:
        for name, values in metrics.items():
            us = values.get(field)
            if isinstance(us, int) and us >= limit_us:
                return f"{text} {us // 1_000_000} s ({name.replace('-', ' ')})"
    return ""


# ---- space of a disk ------------------------------------------------------------------------------------------------


class Space(IntEnum):
    """How much space a disk has left."""

    ENOUGH = 0
    FULL = 1
    """Less than `storage.free_bytes_min` is free. The store accepts no new data from clients, and no new replicas."""
    EXHAUSTED = 2
    """Only the reserve is free. The store takes no new data as a follower either (nokv.workers.base.disk_reserve)."""


class StoreSpace(Struct, array_like=True, frozen=True):
    """The level of a store's fullest disk. The sizes are for an error message, and only given if it is EXHAUSTED."""

    level: Space
    free_bytes: int = 0
    needed_bytes: int = 0


RESERVE_BYTES_MAX: Final = 128 << 20
"""Maximum size of the disk reserve, however high `storage.free_bytes_min` is.

This much is enough for the log and the small checkpoints that deleting data needs.
"""


def is_exhausted(free_bytes: int, free_bytes_min: int, own_bytes: int, *, was_exhausted: bool) -> bool:
    """Whether a FULL disk has only its reserve left.

    The reserve is the working space for shrinking the worker's files, so it need not exceed their size, `own_bytes`.
    """
    reserve_bytes = min(free_bytes_min // 2, RESERVE_BYTES_MAX, own_bytes)
    return free_bytes < (2 * reserve_bytes if was_exhausted else reserve_bytes)


def space_of(workers: Sequence[WorkerStats]) -> StoreSpace:
    """The space of a store, from the reports of its workers."""
    for stats in workers:
        if stats.disk_exhausted:
            return StoreSpace(Space.EXHAUSTED, stats.free_bytes, stats.free_bytes_min)
    return StoreSpace(Space.FULL if any(stats.state == "disk_full" for stats in workers) else Space.ENOUGH)


# ---- silence: processes and nodes report once a second --------------------------------------------------------------

STATUS_STALE_MS: Final = 2_000
"""A running process counts as stalled on its own node when its status file is this old."""
SILENT_MS: Final = 2_500
"""After this time, two heartbeats are lost and the third is late.

`top` and the event log show the silence, and other stores accept a new start of the node (nokv.manifest.stores.runs).
"""
STALLED_MS: Final = 3_000
"""`doctor` reports a worker that has been silent for this long."""
ABSENT_MS: Final = 4_000
"""The control plane no longer counts on the vote of a store that has been silent for this long."""
FRESH_MS: Final = 10_000
"""A region or store without a report for longer than this is not changed, because its present state is unknown."""
UNHEARD_MS: Final = 15_000
"""If another store accepts connections but sends nothing for this long, it probably cannot reach this store."""
