"""Shows the data of a stopped node in readable form: a region, its log, every version of a key.

This helps to find the cause if replicas differ or a key has a wrong value. Nothing is written. Records that cannot be
decoded are shown as bytes with the reason.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from nokv.cli.doctor.data_facts import open_log
from nokv.manifest.catalog import CatalogEntry, read_offline
from nokv.mvcc.records import decode_commit, decode_lock, decode_txn_record
from nokv.proto.frame import DECODE_ERRORS, Kind, trace_text
from nokv.proto.ids import LogIndex, RegionId, Ts, WorkerId, physical_ms
from nokv.proto.kv import (
    WRITE_DECODERS,
    AtomicRequest,
    BatchRollbackRequest,
    CommitRequest,
    DeleteRangeRequest,
    KvRequest,
    Mutation,
    MutationOp,
    OnePhaseRequest,
    PrewriteRequest,
    ResolveLockRequest,
)
from nokv.proto.raft import Entry, EntryType
from nokv.proto.region import Region, printable
from nokv.proto.replication.command import COMMANDS, COMPACT, EntryError, commands_of, compact_index_of, decode_origin
from nokv.proto.updates import decode_steps
from nokv.storage import keys
from nokv.storage.datadir import lock_directory, worker_directory
from nokv.storage.engine import ColumnFamily, CorruptionError, Reader, StorageError
from nokv.storage.lmdb_engine.reader import LmdbReader
from nokv.storage.raft_log import RaftLog

VALUE_SHOWN_BYTES: Final = 64
ENTRIES_BYTES: Final = 1 << 20


class DumpError(Exception):
    """The requested data do not exist. The text says why."""


class RegionDump(Struct, frozen=True):
    """A replica on disk. An index is -1 if there is no record of it."""

    region: str
    state: str
    worker: int
    confirmed: bool
    applied: int
    applied_term: int
    term: int
    vote: int
    commit: int
    first: int
    last: int
    voters: tuple[int, ...]
    learners: tuple[int, ...]
    locks: int
    commits: int
    values: int


class EntryDump(Struct, frozen=True):
    """A log entry with one line for each of its commands."""

    index: int
    term: int
    data_bytes: int
    what: str
    commands: tuple[str, ...] = ()


class VersionDump(Struct, frozen=True):
    """One record of a key.

    Attributes:
        family: the column family (lock, write or default), or "log" for a command that is not applied yet.
        ts: the commit or start timestamp of the record.
    """

    family: str
    ts: int
    time_ms: int
    what: str


def region_dump(data_dir: Path, region_id: int) -> RegionDump:
    """Describe a region's replica in the data directory of a stopped node.

    Raises:
        DumpError: the node runs, or has no replica of the region.
        StorageError: the data cannot be read.
    """
    with _replica(data_dir, region_id=region_id) as (entry, reader):
        log = _log(data_dir, entry)
        hard, conf = log.initial_state()
        applied, applied_term = _applied(reader, entry.region.id)
        low, high = keys.encode_bounds(entry.region.start, entry.region.end)
        counts = {family: sum(1 for _pair in reader.scan(family, low, high)) for family in _DATA}
        return RegionDump(
            region=entry.region.describe(),
            state=entry.region.state.name.lower(),
            worker=entry.worker_id,
            confirmed=entry.confirmed,
            applied=applied,
            applied_term=applied_term,
            term=hard.term,
            vote=hard.vote,
            commit=hard.commit,
            first=log.first_index(),
            last=log.last_index(),
            voters=tuple(conf.voters),
            learners=tuple(conf.learners),
            locks=counts[ColumnFamily.LOCK],
            commits=counts[ColumnFamily.WRITE],
            values=counts[ColumnFamily.DEFAULT],
        )


def log_dump(data_dir: Path, region_id: int, *, first: int = 0, count: int = 100) -> list[EntryDump]:
    """Up to `count` log entries of a region from index `first` on, or the newest entries if `first` is 0. Raises the
    errors of `region_dump`."""
    with _replica(data_dir, region_id=region_id) as (entry, _reader):
        log = _log(data_dir, entry)
        low = log.first_index()
        end = log.last_index() + 1
        start = max(low, first or end - count)
        return [_entry(one) for one in _entries(log, start, min(end, start + count))]


def key_dump(data_dir: Path, key: bytes) -> tuple[Region, list[VersionDump]]:
    """The region of a key, and all records of the key: commands in the log that the database does not contain yet, its
    lock, then commits and values, the newest first.

    Raises the errors of `region_dump`.
    """
    with _replica(data_dir, key=key) as (entry, reader):
        return entry.region, [*_unapplied(data_dir, entry, reader, key), *_versions(reader, key)]


# ---- replicas on disk -----------------------------------------------------------------------------------------------

_DATA: Final = (ColumnFamily.LOCK, ColumnFamily.WRITE, ColumnFamily.DEFAULT)


@contextmanager
def _replica(
    data_dir: Path, *, region_id: int | None = None, key: bytes | None = None
) -> Iterator[tuple[CatalogEntry, LmdbReader]]:
    """The catalog entry of a region and a reader of its worker's data. The directory is locked meanwhile, so no node
    can start on it."""
    with lock_directory(data_dir) as holder:
        if holder is not None:
            raise DumpError(f"{data_dir} is in use by process {holder}: stop the node first")
        entry = _find(data_dir, region_id, key)
        with LmdbReader(data_dir / worker_directory(WorkerId(entry.worker_id)) / "lmdb") as reader:
            yield entry, reader


def _find(data_dir: Path, region_id: int | None, key: bytes | None) -> CatalogEntry:
    with LmdbReader(data_dir / "manifest" / "lmdb") as reader:
        catalog = read_offline(reader)
    if catalog is not None:
        for entry in catalog.entries:
            holds = key is not None and entry.region.state.is_here and entry.region.covers(key)
            if entry.region.id == region_id or holds:
                return entry
    what = f"region {region_id}" if key is None else f"a region with key {printable(key)}"
    raise DumpError(f"{data_dir} has no replica of {what}")


def _log(data_dir: Path, entry: CatalogEntry) -> RaftLog:
    wal, _stale = open_log(data_dir / worker_directory(WorkerId(entry.worker_id)) / "wal")
    if entry.region.id not in wal.groups:
        raise DumpError(f"worker {entry.worker_id} has no log of region {entry.region.id}")
    return RaftLog(wal, RegionId(entry.region.id))


def _applied(reader: Reader, region_id: RegionId) -> tuple[int, int]:
    """Index and term up to which the database has applied the log, -1 if there is no record of it."""
    stored = reader.get(ColumnFamily.META, keys.apply_state_key(region_id))
    return (-1, -1) if stored is None else (int.from_bytes(stored[:8]), int.from_bytes(stored[8:16]))


# ---- log entries ----------------------------------------------------------------------------------------------------


def _entries(log: RaftLog, start: int, stop: int) -> Iterator[Entry]:
    while start < stop:
        entries = log.entries(LogIndex(start), LogIndex(stop), ENTRIES_BYTES)
        yield from entries
        start += len(entries)


def _entry(entry: Entry) -> EntryDump:
    size = len(entry.data)
    if entry.type is not EntryType.NORMAL:
        return EntryDump(entry.index, entry.term, size, f"{entry.type.name.lower()} {entry.data.hex()}")
    if not size:
        return EntryDump(entry.index, entry.term, 0, "empty: a new leader's first")
    try:
        origin = decode_origin(entry.data)
        said = f"process {origin.incarnation:x} proposal {origin.sequence} epoch v{origin.version} c{origin.conf_ver}"
        if origin.marker == COMMANDS:
            return EntryDump(entry.index, entry.term, size, f"commands, {said}", tuple(_commands(entry.data)))
        if origin.marker == COMPACT:
            return EntryDump(entry.index, entry.term, size, f"compact up to {compact_index_of(entry.data)}, {said}")
        return EntryDump(entry.index, entry.term, size, f"marker {origin.marker}, {said}")
    except EntryError as error:
        return EntryDump(entry.index, entry.term, size, f"does not decode ({error}): {_shown(entry.data)}")


def _commands(data: bytes) -> Iterator[str]:
    for commit_ts, frame in commands_of(data):
        known = {kind.value: kind.name for kind in Kind}
        name = known.get(frame.kind, f"kind {frame.kind}")
        by = f" trace {trace_text(frame.trace)}" if frame.trace else ""
        yield f"{name} commit_ts {commit_ts}{by} {_body(frame.body)}"


def _body(body: bytes) -> str:
    """The fields of a command in their order in the message. The body is decoded as plain msgpack, so commands of other
    versions can be shown too."""
    try:
        return _plain(msgspec.msgpack.decode(body))
    except msgspec.DecodeError as error:
        return f"does not decode ({error}): {_shown(body)}"


def _plain(value: object) -> str:
    if isinstance(value, bytes):
        return _shown(value)
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(_plain, value)) + "]"
    return str(value)


def _shown(value: bytes) -> str:
    if not value:
        return '""'
    more = f"... ({len(value)} bytes)" if len(value) > VALUE_SHOWN_BYTES else ""
    return printable(value[:VALUE_SHOWN_BYTES]) + more


# ---- commands for a key ---------------------------------------------------------------------------------------------


def _unapplied(data_dir: Path, entry: CatalogEntry, reader: Reader, key: bytes) -> list[VersionDump]:
    """The commands for a key in log entries after the last checkpoint, the newest first. A killed node applies them
    when it starts, if they are committed."""
    try:
        log = _log(data_dir, entry)
    except DumpError:
        return []
    committed = log.initial_state()[0].commit
    start = max(log.first_index(), _applied(reader, entry.region.id)[0] + 1)
    found: list[VersionDump] = []
    for one in _entries(log, start, log.last_index() + 1):
        state = "committed" if one.index <= committed else "not known to be committed"
        for ts, what in _commands_for(one, key):
            found.append(VersionDump("log", ts, physical_ms(ts), f"{what}, in log entry {one.index}, {state}"))
    return found[::-1]


def _commands_for(entry: Entry, key: bytes) -> Iterator[tuple[Ts, str]]:
    """The timestamp and a description of each command in an entry that concerns a key."""
    try:
        if entry.type is not EntryType.NORMAL or not entry.data or decode_origin(entry.data).marker != COMMANDS:
            return
        for commit_ts, frame in commands_of(entry.data):
            request = WRITE_DECODERS[frame.kind].decode(frame.body)
            what = _effect(request, key)
            if what:
                yield commit_ts or getattr(request, "start_ts", Ts(0)), f"{what} by {Kind(frame.kind).name}"
    except (EntryError, KeyError, *DECODE_ERRORS):
        return  # skip an entry that cannot be decoded; `log_dump` shows it


def _effect(request: KvRequest, key: bytes) -> str:
    """Describe the effect of a request on a key. Returns "" if the request does not concern the key."""
    match request:
        case OnePhaseRequest() | PrewriteRequest():
            return _mutation_effect(request.mutations, key)
        case AtomicRequest():
            operand = _shown(request.operand) if request.operand is not None else "nothing"
            return f"{request.op.name} {operand}" if request.key == key else ""
        case CommitRequest():
            return f"commit of {request.start_ts}" if key in request.keys else ""
        case BatchRollbackRequest():
            return f"rollback of {request.start_ts}" if key in request.keys else ""
        case ResolveLockRequest():
            concerned = key in request.keys if request.keys else key >= request.start
            return f"{'commit' if request.commit_ts else 'rollback'} of {request.start_ts}" if concerned else ""
        case DeleteRangeRequest():
            inside = request.start <= key and (not request.end or key < request.end)
            return "DELETE, if it had a value," if inside else ""
        case _:
            return ""


def _mutation_effect(mutations: Iterable[Mutation], key: bytes) -> str:
    mutation = next((mutation for mutation in mutations if mutation.key == key), None)
    if mutation is None:
        return ""
    if mutation.op is MutationOp.UPDATE:
        return "UPDATE " + ", ".join(f"{step!r:.80}" for step in decode_steps(mutation.value))
    return f"{mutation.op.name} value {_shown(mutation.value)}" if mutation.value else mutation.op.name


# ---- versions of a key ----------------------------------------------------------------------------------------------


def _versions(reader: Reader, key: bytes) -> Iterator[VersionDump]:
    encoded = keys.encode_key(key)
    stored = reader.get(ColumnFamily.LOCK, encoded)
    if stored is not None:
        lock = decode_lock(stored)
        shown = "" if lock.value is None else f" value {_shown(lock.value)}"
        what = f"{lock.kind.name} by {lock.start_ts}, primary {printable(lock.primary)}, ttl {lock.ttl_ms} ms{shown}"
        yield VersionDump("lock", lock.start_ts, physical_ms(lock.start_ts), what)
    for family in (ColumnFamily.WRITE, ColumnFamily.DEFAULT):
        for place, value in reader.scan(family, encoded, keys.after_versions(encoded)):
            ts = keys.decode_ts(place)
            yield VersionDump(family.name.lower(), ts, physical_ms(ts), _version(family, ts, value))


def _version(family: ColumnFamily, ts: Ts, value: bytes) -> str:
    try:
        if family is ColumnFamily.WRITE:
            record = decode_commit(value)
            shown = f" value {_shown(record.value)}" if record.value is not None else ""
            raised = " raised" if record.raised else ""
            return f"{record.kind.name} of {record.start_ts}{raised}{shown}"
        txn = decode_txn_record(value)
        shown = f" value {_shown(txn.value)}" if txn.value else ""
        return f"{txn.tag.name}{f' {txn.ts}' if txn.ts else ''}{shown}"
    except CorruptionError as error:
        return f"at {ts}: {error}"


DUMP_ERRORS: Final = (DumpError, StorageError)
"""The errors that the functions of this module raise."""
