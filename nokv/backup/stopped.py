"""Creates a backup from the data directories of stopped nodes, without changing them.

It makes the plan of a recovery (nokv.recovery) in memory: the logs are replayed on top of the checkpoints, each range
is taken from its most advanced replica, and each transaction lock is committed or ignored. So the backup has the keys
that a recovery of these nodes would have. The index has no part for a range that none of the nodes has.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import groupby
from pathlib import Path
from typing import Final

from msgspec.structs import replace

import nokv
from nokv.access.policy import is_enabled, policy_of
from nokv.backup.blocks import Change
from nokv.backup.clocks import ClusterTime
from nokv.backup.dump import PAGE, Progress
from nokv.backup.errors import BackupRefusedError
from nokv.backup.files import Directory, write_part
from nokv.backup.index import PARTIAL_FORMAT, BackupIndex, parts_of
from nokv.backup.locations.location import Location
from nokv.backup.selection import Warn
from nokv.backup.setup import Setup
from nokv.mvcc.key_state import newest_version, outcome_of, read_value
from nokv.mvcc.records import decode_commit, decode_lock
from nokv.mvcc.two_phase.commit import commit_lock
from nokv.proto.ids import Ts, ts_of
from nokv.proto.region import Region
from nokv.recovery.control_plane import load_state
from nokv.recovery.directory import read_node, survey_node
from nokv.recovery.plan import Loss, Plan, make_plan
from nokv.settings.cluster import settings_in
from nokv.storage.engine import ColumnFamily, Engine
from nokv.storage.keys import TS_BYTES, decode_key, decode_ts, encode_bounds, encode_key

Ranges = Sequence[tuple[Region, Engine]]
"""Key ranges in key order, each with the database of its chosen replica."""

_LOCK: Final = ColumnFamily.LOCK


def back_up_stopped(
    data_dirs: Sequence[Path],
    path: Location,
    progress: Progress,
    *,
    with_users: bool = False,
    warn: Warn = lambda _text: None,
) -> tuple[BackupIndex, Plan]:
    """Back up stopped nodes into a directory. Returns the index, and the plan that says what the backup may lack.

    Raises:
        BackupRefusedError: the directory is not empty, or lies in a data directory.
        RecoveryRefusedError: the nodes do not belong together.
        DataDirRefusedError, IdentityError: a node runs, or a directory is not that of a store.
        StorageError: a data directory is damaged, or its disk failed.
        OSError: the disk of the backup failed.
    """
    directory = Directory(path)
    _check_target(directory, data_dirs, warn)
    with ExitStack() as stack:
        nodes = [stack.enter_context(read_node(data_dir, untouched=True)) for data_dir in data_dirs]
        plan = make_plan([survey_node(node) for node in nodes], above=Ts(0), secret=b"", needs_loss=False)
        workers = {node.identity.store_id: node.store.workers for node in nodes}
        ranges = [
            (planned.region, workers[planned.region.peers[0].store_id][planned.workers[0]].engine)
            for planned in plan.ranges
            if planned.loss is not Loss.ALL
        ]
        if not ranges:
            raise BackupRefusedError("these nodes have no replica of any region: give the directories of other nodes")
        _commit_locks(ranges, plan)

        # Without a majority of the control plane, other nodes may have issued later timestamps. In that case the backup
        # uses `plan.origin`, which has a safety margin above those timestamps.
        ts = ts_of(max(plan.oracle_ms, plan.wall_ms) + 1) if plan.control.loss is Loss.NONE else plan.origin
        all_parts = zip(parts_of([planned.region for planned in plan.ranges]), plan.ranges, strict=True)
        parts = tuple(part for part, planned in all_parts if planned.loss is not Loss.ALL)
        made = ClusterTime(ts, plan.wall_ms).made
        index = BackupIndex(PARTIAL_FORMAT, plan.cluster_id, ts, made, nokv.__version__, parts)
        records = load_state(plan.control.records).records
        setup = Setup(is_enabled(records), settings_in(records), policy_of(records) if with_users else None)
        setup.make_directory(path)
        directory.write_index(index)
        setup.write(path)
        for interrupted in path.entries("part-").files:
            (path / interrupted).remove()
        parts = tuple(
            write_part(directory, part, _reported(_pairs(engine, region, ts), part.file, progress))
            for part, (region, engine) in zip(parts, ranges, strict=True)
        )
    directory.write_index(index := replace(index, parts=parts))
    return index, plan


def _check_target(directory: Directory, data_dirs: Sequence[Path], warn: Warn) -> None:
    """Accept an empty directory, or one with an interrupted backup of stopped nodes. An interrupted backup of selected
    prefixes is accepted too, because its index looks the same."""
    path = directory.path
    index = directory.read_index()
    for data_dir in data_dirs:
        if path.local is not None and path.local.resolve().is_relative_to(data_dir.resolve()):
            raise BackupRefusedError(f"{path} lies in the data directory {data_dir}: choose another directory")
    if index is not None and index.format == PARTIAL_FORMAT and not index.complete:
        warn(f"{path} has an incomplete backup of cluster {index.cluster_id} from {index.made}, which will be replaced")
        return
    if directory.has_other_files():
        raise BackupRefusedError(f"{path} is not empty: choose an empty directory")


def _commit_locks(ranges: Ranges, plan: Plan) -> None:
    """Commit the locks of transactions that have committed. The backup ignores all other locks."""
    commits = {(txn.start_ts, txn.primary): txn.commit_ts for txn in plan.transactions}
    for region, engine in ranges:
        for encoded, raw in list(engine.scan(_LOCK, *encode_bounds(region.start, region.end))):
            lock = decode_lock(raw)
            planned_ts = commits.get((lock.start_ts, lock.primary))
            if commit_ts := planned_ts or _commit_of(ranges, lock.primary, lock.start_ts):
                commit_lock(engine, encoded, lock, max(commit_ts, lock.min_commit_ts))


def _commit_of(ranges: Ranges, primary: bytes, start_ts: Ts) -> Ts | None:
    """Read the commit timestamp of a transaction from its primary key. This is needed because the plan knows only the
    newest commits."""
    region, engine = ranges[bisect_right(ranges, primary, key=lambda one: one[0].start) - 1]
    return outcome_of(engine, encode_key(primary), start_ts) if region.covers(primary) else None


def _pairs(engine: Engine, region: Region, ts: Ts) -> Iterator[Change]:
    """The newest values of a range that have not expired at `ts`, in key order."""
    records = engine.scan(ColumnFamily.WRITE, *encode_bounds(region.start, region.end))
    for encoded, commits in groupby(records, key=lambda record: record[0][:-TS_BYTES]):
        stored, raw = next(commits)
        version = newest_version(engine, encoded, (decode_ts(stored), decode_commit(raw)))
        if version is not None and version[1].has_value_at(ts):
            yield decode_key(encoded), read_value(engine, encoded, version[1]), version[1].expire_ms


def _reported(pairs: Iterator[Change], name: str, progress: Progress) -> Iterator[Change]:
    size_bytes = 0
    for number, pair in enumerate(pairs, start=1):
        size_bytes += len(pair[0]) + len(pair[1] or b"")
        if number % PAGE == 0:
            progress(name, number, size_bytes)
        yield pair
