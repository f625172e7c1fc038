"""Why a worker is slow, in one sentence with the cause and the remedy, for readers who do not know the metrics.

The first cause in RULES that holds is shown; the rules are ordered by severity. A worker without load is never slow.
"""

from collections.abc import Callable, Sequence
from typing import Final

from msgspec.structs import replace

from nokv.cli.top.rows import OLD_VERSIONS, Board, RegionRow, WorkerRow
from nokv.config import ScheduleSection
from nokv.proto.stats import COLD_WAIT_PERCENT
from nokv.proto.vitals import SILENT_MS, Speed, speed_of

LAG_US: Final = 200_000
"""A worker counts as slow if a Raft tick is this late, which delays the heartbeats of all its regions. Five times this
delay causes elections."""
LOOP_FULL_SHARE: Final = 0.90
"""If a loop uses more than this share of one core, requests spend most of their time in its queue."""
MAP_FULL_SHARE: Final = 0.90
BACKLOG_ENTRIES: Final = 1_000
QUEUE_LONG: Final = 2_000
SKEW_SHARE: Final = 0.6
"""If one of several workers has more than this share of all requests and is busy, the load is called uneven."""
SKEW_LOOP_SHARE: Final = 0.5
BUSY_CPU_SHARE: Final = ScheduleSection().worker_busy_min
"""If a worker uses at least this share of a CPU, the schedulers try to move some of its load to other workers."""
MANY_REGIONS: Final = 8
FEW_WRITES_PER_ENTRY: Final = 4
"""With fewer writes per log entry than this, the fixed cost of an entry exceeds the cost of its writes."""
READS_PER_ENTRY: Final = 16
"""The number of reads that cost a leader about as much as one log entry."""


def with_causes(board: Board) -> Board:
    """The board with a sentence in the row of each slow worker."""
    workers = tuple(replace(row, cause=cause_of(row, board.workers, board.regions)) for row in board.workers)
    return replace(board, workers=workers)


def cause_of(row: WorkerRow, workers: Sequence[WorkerRow], regions: Sequence[RegionRow]) -> str:
    """The most severe cause that applies to a worker, or ""."""
    indivisible = _indivisible(row, workers, regions)
    scattered = _many_regions(row, regions)
    for rule in RULES:
        text = rule(row)
        if text and rule is _full:
            return indivisible or (f"{text}; it {scattered}" if scattered else text)
        if text:
            return text
    return indivisible or _skew(row, workers, regions) or _old_versions(row, regions) or scattered


def _many_regions(row: WorkerRow, regions: Sequence[RegionRow]) -> str:
    """Detect a busy worker whose writes are spread over so many regions that few writes are batched into each log
    entry. Returns a sentence that explains this cause, or ""."""
    if row.loop_share < SKEW_LOOP_SHARE or row.reads_per_s >= READS_PER_ENTRY * row.proposals_per_s:
        return ""
    own = [r for r in regions if r.leader_store == row.store_id and r.worker_id == row.worker_id and r.entries_per_s]
    writes_per_entry = row.writes_per_s / row.proposals_per_s
    if len(own) < MANY_REGIONS or writes_per_entry >= FEW_WRITES_PER_ENTRY:
        return ""
    return (
        f"leads {len(own)} written regions with {writes_per_entry:.1f} writes per log entry: "
        "fewer regions cost less (schedule.split_bytes)"
    )


def _old_versions(row: WorkerRow, regions: Sequence[RegionRow]) -> str:
    own = (r.hot for r in regions if r.leader_store == row.store_id and r.worker_id == row.worker_id)
    return next((f"stores a large value again with each change ({hot})" for hot in own if OLD_VERSIONS in hot), "")


def _stopped(row: WorkerRow) -> str:
    if row.state == "stalled":
        return f"is stalled: {row.note or 'alive and silent'} (nokv-node debug stacks, or kill -CONT {row.pid})"
    if row.state == "down":
        how = f" ({row.note})" if row.note else ""
        return f"is down{how}; other nodes lead its regions, the supervisor restarts it (restarts: {row.restarts})"
    if row.state == "poisoned":
        return "stopped itself after a disk error: see its log, then nokv-node doctor"
    if row.state == "starting":
        return "is starting: it replays its log"
    return ""


def _silent(row: WorkerRow) -> str:
    if row.age_ms < SILENT_MS:
        return ""
    return f"has not reported for {row.age_ms / 1000:.1f} s: stuck, stopped, or without CPU (nokv-node debug stacks)"


def _disk_full(row: WorkerRow) -> str:
    if row.state != "disk_full":
        return ""
    free = _mib(row.free_bytes)
    return f"refuses writes: {free} free, less than storage.free_bytes_resume; see nokv-node doctor"


def _cold(row: WorkerRow) -> str:
    if row.disk_wait_percent < COLD_WAIT_PERCENT:
        return ""
    return f"waits {row.disk_wait_percent}% of the time for disk reads: if this lasts, add memory or nodes"


def _blocked(row: WorkerRow) -> str:
    if row.loop_lag_us_max < LAG_US:
        return ""
    by = "the work of one pass"
    if row.checkpoint_us_max > row.loop_lag_us_max // 2 and row.checkpoint_us_max >= row.sync_us_max:
        by = f"an LMDB checkpoint of {_ms(row.checkpoint_us_max)}"
    elif row.sync_us_max > row.loop_lag_us_max // 2:
        by = f"a log sync of {_ms(row.sync_us_max)}"
    elif row.cpu_share < 0.5 * row.loop_share:
        by = "other processes on its CPU: the worker got half of the CPU time that it needed"
    return f"loop blocked {_ms(row.loop_lag_us_max)} by {by}"


def _full(row: WorkerRow) -> str:
    if row.loop_share < LOOP_FULL_SHARE:
        return ""
    if row.cpu_share < 0.6 * row.loop_share:
        return f"loop {row.loop_share:.0%} busy with {row.cpu_share:.0%} of a CPU: its core is shared or its disk slow"
    return f"loop {row.loop_share:.0%} busy at {row.ops_per_s:,.0f} ops/s: this core is full; lead fewer regions here"


def _slow_disk(row: WorkerRow) -> str:
    if speed_of(row.sync_us_mean) < Speed.SLOW:
        return ""
    return f"log syncs take {_ms(row.sync_us_mean)} (worst {_ms(row.sync_us_max)}): commits wait for the disk"


def _map_full(row: WorkerRow) -> str:
    if not row.map_bytes or row.map_used_bytes < MAP_FULL_SHARE * row.map_bytes:
        return ""
    return f"LMDB map {row.map_used_bytes / row.map_bytes:.0%} full: the worker will pause while the map grows"


def _behind(row: WorkerRow) -> str:
    if row.apply_backlog >= BACKLOG_ENTRIES:
        return f"{row.apply_backlog:,} committed entries wait to be applied"
    if row.queue >= QUEUE_LONG:
        return f"{row.queue:,} writes wait to be proposed"
    return ""


RULES: Final[tuple[Callable[[WorkerRow], str], ...]] = (
    _stopped,
    _silent,
    _disk_full,
    _cold,
    _blocked,
    _full,
    _slow_disk,
    _behind,
    _map_full,
)


def _indivisible(row: WorkerRow, workers: Sequence[WorkerRow], regions: Sequence[RegionRow]) -> str:
    """Detect a busy worker that cannot pass load to other workers, because no split can divide the requests of its
    busiest region. Returns a sentence that explains this cause, or ""."""
    if row.cpu_share < BUSY_CPU_SHARE or all(other.cpu_share > row.cpu_share / 2 for other in workers):
        return ""
    own = [r for r in regions if r.leader_store == row.store_id and r.worker_id == row.worker_id]
    busiest = max(own, key=lambda region: region.reads_per_s + region.writes_per_s, default=None)
    if busiest is None or not busiest.skew:
        return ""
    key = f" ({busiest.hot})" if busiest.hot else ""
    return f"uses {row.cpu_share:.0%} of a CPU, and region {busiest.id} cannot be split: {busiest.skew}{key}"


def _skew(row: WorkerRow, workers: Sequence[WorkerRow], regions: Sequence[RegionRow]) -> str:
    total = sum(other.ops_per_s for other in workers)
    if len(workers) < 2 or not total or row.loop_share < SKEW_LOOP_SHARE or row.ops_per_s < SKEW_SHARE * total:
        return ""
    own = [r for r in regions if r.leader_store == row.store_id and r.worker_id == row.worker_id and r.entries_per_s]
    hot = max(own, key=lambda region: region.entries_per_s, default=None)
    where = f", most of it in region {hot.id}" if hot is not None else ""
    return f"takes {row.ops_per_s / total:.0%} of all requests{where}"


def _ms(us: float) -> str:
    return f"{us / 1000:,.0f} ms" if us >= 10_000 else f"{us / 1000:.1f} ms"


def _mib(amount_bytes: int) -> str:
    return f"{amount_bytes / (1 << 20):,.0f} MiB"
