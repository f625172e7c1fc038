"""The text below the table: why a worker is slow, and which of its regions have the most traffic."""

from typing import Final

from nokv.cli.top.events import Event
from nokv.cli.top.rows import Board, NodeRow, RegionRow, TxnRow, UserRow, WorkerRow

HOT_REGIONS: Final = 3


def describe(row: WorkerRow | RegionRow | TxnRow | NodeRow | UserRow | Event, board: Board) -> str:
    """Describe a row of `board` in a few lines."""
    match row:
        case WorkerRow():
            return _worker(row, board)
        case TxnRow():
            return _txns(row)
        case RegionRow():
            return _region(row)
        case NodeRow():
            return _node(row, board)
        case UserRow():
            return f"user {row.user}: `nokv-node access show` lists its roles, their limits and their stored bytes"
        case Event():
            return row.text


def _worker(row: WorkerRow, board: Board) -> str:
    name = f"worker {row.worker_id} of node {row.store_id}"
    lines = [f"{name} {row.cause}" if row.cause else f"{name}: no bottleneck"]
    own = [r for r in board.regions if r.leader_store == row.store_id and r.worker_id == row.worker_id]
    hot = sorted(own, key=lambda region: (-region.entries_per_s, region.id))[:HOT_REGIONS]
    lines += [
        f"  region {region.id} [{region.start}, {region.end})  {region.entries_per_s:,.1f} entries/s"
        for region in hot
        if region.entries_per_s
    ]
    sync = f"syncs {row.syncs_per_s:,.0f}/s mean {row.sync_us_mean / 1000:.1f} ms worst {row.sync_us_max / 1000:.1f} ms"
    lines.append(
        f"  {sync}   checkpoint worst {row.checkpoint_us_max / 1000:.1f} ms   free {row.free_bytes >> 20:,} MiB"
    )
    if row.watchers or row.watch_lag_ms:
        lines.append(f"  watching clients: {row.watchers:,}, lately up to {row.watch_lag_ms / 1000:.1f} s behind")
    return "\n".join(lines)


def _txns(row: TxnRow) -> str:
    stages = (
        ("waits", row.queue_us),
        ("replicates", row.propose_us),
        ("syncs", row.sync_us),
        ("applies", row.apply_us),
    )
    spent = ", ".join(f"{name} {us / 1000:.1f} ms" for name, us in stages)
    lines = [f"node {row.store_id}: a write {spent}; {row.writes_per_entry:g} writes share a log entry"]
    if row.locks:
        lines.append(f"  {row.locks:,} locks, the oldest {row.oldest_lock_ms / 1000:.1f} s old")
    return "\n".join(lines)


def _region(row: RegionRow) -> str:
    leader = f"led by node {row.leader_store}" if row.leader_store else "without a leader"
    lines = [f"region {row.id} [{row.start}, {row.end}) {row.epoch}, {leader}, worker {row.worker_id}"]
    lines.append(
        f"  {row.replicas_up} of {row.replicas} replicas report; the slowest is {row.lag_entries:,} entries behind"
    )
    if row.hot:
        lines.append(f"  its busiest key: {row.hot}")
    if row.skew:
        lines.append(f"  no split can spread its load: {row.skew}")
    if row.problem:
        lines.append(f"  {row.problem}")
    return "\n".join(lines)


def _node(row: NodeRow, board: Board) -> str:
    lines = [f"node {row.store_id} at {row.address} is {row.state}" + (f": {row.note}" if row.note else "")]
    lines += [
        f"  worker {worker.worker_id} {worker.cause}"
        for worker in board.workers
        if worker.store_id == row.store_id and worker.cause
    ]
    return "\n".join(lines)
