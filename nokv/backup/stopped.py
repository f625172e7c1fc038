"""Creates a backup from the data directories of stopped nodes, without changing them.

It makes the plan of a recovery (nokv.recovery) in memory: the logs are replayed on top of the checkpoints, each range
is taken from its most advanced replica, and each transaction lock is committed or ignored. So the backup has the keys
that a recovery of these nodes would have. The index has no part for a range that none of the nodes has.

`salvage_stopped` also reads damaged directories (nokv.recovery.salvage).

A backup that may lack an acknowledged write has SALVAGE_FORMAT, and lists the losses. It has no part for a missing
range, so a restore leaves the keys of such a range alone.
"""

import json
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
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
from nokv.backup.index import LOSSES_NAME, PARTIAL_FORMAT, SALVAGE_FORMAT, BackupIndex, Part, numbered_parts, parts_of
from nokv.backup.locations.location import Location
from nokv.backup.selection import Warn
from nokv.backup.setup import SETUP_NAMES, Setup
from nokv.client.key_range import KeyRange
from nokv.mvcc.key_state import newest_version, outcome_of, read_value
from nokv.mvcc.records import decode_commit, decode_lock
from nokv.mvcc.two_phase.commit import commit_lock
from nokv.proto.ids import Ts
from nokv.proto.key_text import encode
from nokv.proto.region import Region
from nokv.recovery.control_plane import backup_time, load_state
from nokv.recovery.directory import read_node, survey_node
from nokv.recovery.plan import Loss, Plan, make_plan
from nokv.recovery.report import report_of
from nokv.recovery.salvage.sources import Salvage, combine
from nokv.recovery.salvage.store import salvage_store
from nokv.settings.cluster import settings_in
from nokv.storage.engine import ColumnFamily, Engine
from nokv.storage.keys import TS_BYTES, decode_key, decode_ts, encode_bounds, encode_key

Ranges = Sequence[tuple[Region, Engine]]
"""Key ranges in key order, each with the database of its chosen replica."""

FINDINGS_SHOWN_MAX: Final = 10
"""Number of damages that are shown to the operator. LOSSES_NAME lists all."""

_RANGE_FIELDS: Final = ("start", "end", "stores", "loss", "complete_until_ts", "complete_until", "unconfirmed_entries")
_LOCK: Final = ColumnFamily.LOCK


def back_up_stopped(
    data_dirs: Sequence[Path],
    path: Location,
    progress: Progress,
    *,
    with_users: bool = True,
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
        surveys = [survey_node(node) for node in nodes]
        plan = make_plan(surveys, above=Ts(0), secret=b"", needs_loss=False)
        workers = {node.identity.store_id: node.store.workers for node in nodes}
        ranges = [
            (planned.region, workers[planned.region.peers[0].store_id][planned.workers[0]].engine)
            for planned in plan.ranges
            if planned.loss is not Loss.ALL
        ]
        if not ranges:
            raise BackupRefusedError("these nodes have no replica of any region: give the directories of other nodes")
        _commit_locks(ranges, plan)

        ts, wall_ms = backup_time(surveys, has_control=plan.control.loss is Loss.NONE)
        all_parts = zip(parts_of([planned.region for planned in plan.ranges]), plan.ranges, strict=True)
        parts = tuple(part for part, planned in all_parts if planned.loss is not Loss.ALL)
        made = ClusterTime(ts, wall_ms).made
        index = BackupIndex(PARTIAL_FORMAT, plan.cluster_id, ts, made, nokv.__version__, parts)
        if any(planned.loss is not Loss.NONE for planned in plan.ranges):
            index = replace(index, format=SALVAGE_FORMAT)
        _begin(directory, index, _setup_of(plan.control.records, with_users=with_users), planned_losses(plan))
        return _write_parts(directory, index, [engine for _region, engine in ranges], progress), plan


def salvage_stopped(
    data_dirs: Sequence[Path],
    path: Location,
    progress: Progress,
    *,
    with_users: bool = True,
    warn: Warn = lambda _text: None,
) -> tuple[BackupIndex, Salvage]:
    """Like `back_up_stopped`, but skips damage. Returns the index, and the salvage that says what the backup may lack.

    Raises:
        BackupRefusedError: no key range is readable. `back_up_stopped` describes the other errors.
    """
    directory = Directory(path)
    _check_target(directory, data_dirs, warn)
    with ExitStack() as stack:
        salvage = combine([salvage_store(stack, data_dir) for data_dir in data_dirs])
        if not salvage.sources:
            causes = "".join(f"; {text}" for text in salvage.findings[:FINDINGS_SHOWN_MAX])
            raise BackupRefusedError(f"these nodes have no readable replica of any region{causes}")

        parts = numbered_parts([KeyRange(source.start, source.end) for source in salvage.sources])
        made = ClusterTime(salvage.ts, salvage.wall_ms).made
        index = BackupIndex(PARTIAL_FORMAT, salvage.cluster_id, salvage.ts, made, nokv.__version__, parts)
        if index.missing or salvage.doubtful or (salvage.findings and salvage.control is None):
            index = replace(index, format=SALVAGE_FORMAT)
        setup = None if salvage.control is None else _setup_of(salvage.control.records, with_users=with_users)
        _begin(directory, index, setup, losses_of(index, salvage))
        return _write_parts(directory, index, [source.replica.engine for source in salvage.sources], progress), salvage


def planned_losses(plan: Plan) -> dict[str, object]:
    """What a backup of intact directories may lack, as in the report of a recovery."""
    report = report_of(plan)
    return {
        "ranges": [{name: fields[name] for name in _RANGE_FIELDS} for fields in report["ranges"]],
        "transactions": report["transactions"],
        "unlisted_until_ts": report["unlisted_until_ts"],
    }


def losses_of(index: BackupIndex, salvage: Salvage) -> dict[str, object]:
    """What a salvaged backup may lack, as a JSON object. An empty bound is no bound."""
    return {
        "damage": salvage.findings,
        "missing": [{"start": encode(keys.start), "end": encode(keys.end)} for keys in index.missing],
        "doubtful": [{"start": encode(start), "end": encode(end)} for start, end in salvage.doubtful],
        "locks": [
            {"key": encode(lock.key), "primary": encode(lock.primary), "start_ts": lock.start_ts}
            for lock in salvage.locks
        ],
        "has_setup": salvage.control is not None,
    }


def _setup_of(control_records: Iterable[tuple[bytes, bytes]], *, with_users: bool) -> Setup:
    records = load_state(control_records).records
    return Setup(is_enabled(records), settings_in(records), policy_of(records) if with_users else None)


def _begin(directory: Directory, index: BackupIndex, setup: Setup | None, losses: dict[str, object]) -> None:
    """Write the first files of a backup, and remove those of an interrupted backup. `setup` is None if it is lost."""
    path = directory.path
    path.make()
    directory.write_index(index)
    for prefix in ("part-", LOSSES_NAME, *SETUP_NAMES):
        for interrupted in path.entries(prefix).files:
            (path / interrupted).remove()
    if setup is not None:
        setup.write(path)
    if index.format == SALVAGE_FORMAT:
        (path / LOSSES_NAME).update(lambda _present: json.dumps(losses, indent=2).encode())


def _write_parts(
    directory: Directory, index: BackupIndex, engines: Sequence[Engine], progress: Progress
) -> BackupIndex:
    """Write each part from its database, and then the complete index."""
    parts = tuple(
        write_part(directory, part, _reported(_pairs(engine, part, Ts(index.ts)), part.file, progress))
        for part, engine in zip(index.parts, engines, strict=True)
    )
    complete = replace(index, parts=parts)
    directory.write_index(complete)
    return complete


def _check_target(directory: Directory, data_dirs: Sequence[Path], warn: Warn) -> None:
    """Accept an empty directory, or one with an interrupted backup of stopped nodes. An interrupted backup of selected
    prefixes is accepted too, because its index looks the same."""
    path = directory.path
    index = directory.read_index()
    for data_dir in data_dirs:
        if path.local is not None and path.local.resolve().is_relative_to(data_dir.resolve()):
            raise BackupRefusedError(f"{path} lies in the data directory {data_dir}: choose another directory")
    if index is not None and index.format in (PARTIAL_FORMAT, SALVAGE_FORMAT) and not index.complete:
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


def _pairs(engine: Engine, part: Part, ts: Ts) -> Iterator[Change]:
    """The newest values of a range that have not expired at `ts`, in key order."""
    records = engine.scan(ColumnFamily.WRITE, *encode_bounds(*part.bounds()))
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
