"""The survey of a store: what it has after the replay of its logs. A plan needs nothing else, so survivors on different
machines exchange only their surveys.

A survey reads all records once. It lists all locks, and the newest commits that may have keys in other regions.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from hashlib import sha256
from heapq import heappush, heappushpop
from typing import Final

import msgspec
from msgspec import Struct

from nokv.control.replicated.state import ControlState, decode_command
from nokv.manifest.identity import StoreIdentity
from nokv.manifest.moves.rehoming import Part
from nokv.mvcc.records import decode_commit, decode_lock
from nokv.proto.frame import DECODE_ERRORS
from nokv.proto.ids import GROUP_ZERO, ClusterId, LogIndex, StoreId, Term, Ts, WorkerId
from nokv.proto.kv import (
    WRITE_DECODERS,
    AtomicRequest,
    DeleteRangeRequest,
    OnePhaseRequest,
    PrewriteRequest,
    SequenceRequest,
    WriteRequest,
)
from nokv.proto.raft import EntryType, decode_conf_change
from nokv.proto.region import Region
from nokv.proto.replication.command import ADMIN, COMMANDS, CONTROL, ORIGIN_BYTES, EntryError, commands_of
from nokv.proto.stores import StoreStart
from nokv.recovery.replay import (
    ReplayedReplica,
    StoppedStore,
    entries_of,
    issued_before,
    origin_of,
    replay,
    settle,
)
from nokv.storage import keys
from nokv.storage.engine import ColumnFamily, CorruptionError
from nokv.storage.raft_log import RaftLog
from nokv.workers.replica.conf_changes import region_after
from nokv.workers.replica.startup import finish_restore
from nokv.workers.state.stored_state import stored_applied, stored_region, stored_regions

COMMITS_MAX: Final = 100_000
"""Number of commit records that a survey lists. This keeps surveys and plans at about 10 MB."""

Position = tuple[Term, LogIndex]
"""The term and index of a log entry. Raft elects the replica whose last entry has the highest position."""


class NodeFacts(Struct, frozen=True):
    """What the files and the machine of a store say, apart from its databases and logs."""

    start: StoreStart
    data_format: int
    wall_ms: int
    control_idle_ms: int
    """Time since the store learned of the last window of timestamps that the oracle has reserved; 0 if it is
    unknown."""


class Commit(Struct, array_like=True, frozen=True):
    """A commit record."""

    key: bytes
    start_ts: Ts
    commit_ts: Ts


class Lock(Struct, array_like=True, frozen=True):
    """A lock. `size` is the number of keys of its transaction, or 0 if that is unknown."""

    key: bytes
    start_ts: Ts
    primary: bytes
    size: int


class ReplicaSurvey(Struct, frozen=True):
    """A replica with data, after the replay."""

    worker_id: WorkerId
    memberships: tuple[Region, ...]
    """The description of the region after the committed entries, and after each later change of the members."""
    last: Position
    """The end of the log, or the last applied entry if the replica cannot apply a merge
    (`ReplayedReplica.is_stuck`)."""
    content: Position
    """The last entry that can have changed the data. Replicas of a region with the same `content` have equal data."""
    is_final: bool
    """Whether the keys stay in this region to the end of its log: no split or merge is under way."""
    unconfirmed: int
    """Number of applied entries with writes that are not known to be committed."""
    issued_ts: Ts
    """The replica has all writes that its region had acknowledged when this timestamp was issued."""
    newest_ts: Ts
    collected: Ts
    """Garbage collection may have removed commit records below this timestamp."""
    commits: tuple[Commit, ...]
    locks: tuple[Lock, ...]
    is_damaged: bool
    """Whether a long value fails its checksum. Such damage does not stop the survey, because this may be the only
    surviving replica of the other keys."""

    @property
    def region(self) -> Region:
        """The description of the region after the replay."""
        return self.memberships[-1]


class ControlSurvey(Struct, frozen=True):
    """A replica of group 0, after the replay of its whole log."""

    memberships: tuple[Region, ...]
    last: Position
    tso_ahead: Ts
    records: tuple[tuple[bytes, bytes], ...]
    """The state, as it is stored."""


class Survey(Struct, frozen=True, tag="nokv.recovery-survey.v1", tag_field="schema"):
    """Everything that a plan needs to know about one store."""

    cluster_id: ClusterId
    store_id: StoreId
    nonce: bytes
    fingerprint: bytes
    facts: NodeFacts
    control: ControlSurvey | None
    """None if the store has joined, but has not received the state of group 0."""
    replicas: tuple[ReplicaSurvey, ...]
    listed_after: Ts
    """The replicas list all commits above this timestamp, except for transactions that are known to have only one
    key."""
    sizes: dict[Ts, int]
    """Maps the start timestamp of a listed transaction to its number of keys, if its requests are still in a log."""
    is_retired: bool
    """The store was told that it has left its cluster. Its data can still be backed up."""
    former_nonce: bytes = b""
    """The nonce before the store's last recovery."""
    awaits_founders: bool = False
    """The store has never taken part in a cluster, because it waited for the other founders."""


def fingerprint_of(store: StoppedStore, identity: StoreIdentity, start: StoreStart) -> bytes:
    """A value that changes when the node is started, or when its data is replaced."""
    positions = [part.wal.position for part in (store.manifest, *store.workers.values())]
    return sha256(msgspec.msgpack.encode((identity, start, positions))).digest()


def survey_store(store: StoppedStore, identity: StoreIdentity, facts: NodeFacts, former_nonce: bytes = b"") -> Survey:
    """Replay the logs and describe the result. The databases in `store` must be overlays, which keep all writes in
    memory, so that the replay changes no file.

    `former_nonce` is the nonce that the store had before its last recovery.

    Raises:
        StorageError: the disk failed, or data is damaged.
    """
    fingerprint = fingerprint_of(store, identity, facts.start)
    settle(store, identity.store_id)
    for part in store.workers.values():
        for region in stored_regions(part.engine):
            if region.state.is_here:
                RaftLog(part.wal, region.id).check_applied(stored_applied(part.engine, region.id)[0])
    return survey_replayed(store, replay(store), identity, facts, fingerprint, former_nonce)


def survey_replayed(
    store: StoppedStore,
    replayed: Sequence[ReplayedReplica],
    identity: StoreIdentity,
    facts: NodeFacts,
    fingerprint: bytes,
    former_nonce: bytes,
) -> Survey:
    """Describe a store after its replay. The survey lists the replicas in the order of `replayed`."""
    sizes: dict[Ts, int] = {}
    for part in store.workers.values():
        for start_ts, size in _logged_sizes(part):
            sizes[start_ts] = max(size, sizes.get(start_ts, 0))
    commits = _NewestCommits(sizes)
    newest = [commits.scan(number, replica) for number, replica in enumerate(replayed)]
    listed = commits.by_replica()
    replicas = tuple(_describe(one, newest[at], tuple(listed.get(at, ()))) for at, one in enumerate(replayed))
    for replica, described in zip(replayed, replicas, strict=True):
        for start_ts, size in _sequence_sizes(replica, described.commits).items():
            sizes.setdefault(start_ts, size)
    wanted = {commit.start_ts for replica in replicas for commit in replica.commits}
    control = _survey_control(store)
    return Survey(
        identity.cluster_id,
        identity.store_id,
        identity.nonce,
        fingerprint,
        facts,
        control,
        replicas,
        commits.listed_after,
        {start_ts: size for start_ts, size in sizes.items() if start_ts in wanted},
        identity.retired,
        former_nonce,
        identity.awaits_founders and not (control and control.tso_ahead),
    )


def _describe(replica: ReplayedReplica, newest_commit: Ts, commits: tuple[Commit, ...]) -> ReplicaSurvey:
    log = replica.log
    gc_state = replica.machine.gc_state
    applied = (replica.applied_term, replica.applied)
    issued_ts = max(replica.issued_ts, gc_state.safe_point)
    newest_ts = newest_commit
    content = applied
    unconfirmed = 0
    for entry in entries_of(log):
        origin = origin_of(entry)
        newest_ts = max(newest_ts, issued_before(entry))
        if entry.index <= replica.applied and origin is not None and origin.marker in (COMMANDS, ADMIN):
            content = (entry.term, entry.index)
            if entry.index <= replica.committed:
                issued_ts = max(issued_ts, issued_before(entry))
            else:
                unconfirmed += 1
    bounds = keys.encode_bounds(replica.region.start, replica.region.end)
    stored = ((key, decode_lock(raw)) for key, raw in replica.engine.scan(ColumnFamily.LOCK, *bounds))
    locks = tuple(Lock(keys.decode_key(key), lock.start_ts, lock.primary, lock.txn_size) for key, lock in stored)
    return ReplicaSurvey(
        replica.worker_id,
        tuple(replica.memberships),
        last=applied if replica.is_stuck else max(applied, _end_of(log)),
        content=content,
        is_final=replica.applied >= log.last_index() and not replica.machine.frozen,
        unconfirmed=unconfirmed,
        issued_ts=issued_ts if unconfirmed else max(issued_ts, newest_commit),
        newest_ts=max([newest_ts, gc_state.safe_point, *(lock.start_ts for lock in locks)]),
        collected=gc_state.collected,
        commits=commits,
        locks=locks,
        is_damaged=_has_damaged_value(replica),
    )


def _has_damaged_value(replica: ReplayedReplica) -> bool:
    bounds = keys.encode_bounds(replica.region.start, replica.region.end)
    try:
        for _record in replica.engine.scan(ColumnFamily.DEFAULT, *bounds):
            pass
    except CorruptionError:
        return True
    return False


def _end_of(log: RaftLog) -> Position:
    return log.term(log.last_index()), log.last_index()


def _logged_requests(log: RaftLog) -> Iterator[WriteRequest]:
    """The writes in the log of a region."""
    for entry in entries_of(log):
        origin = origin_of(entry)
        if origin is None or origin.marker != COMMANDS:
            continue
        with suppress(EntryError, *DECODE_ERRORS):
            for _commit_ts, frame in commands_of(entry.data):
                if (decoder := WRITE_DECODERS.get(frame.kind)) is not None:
                    yield decoder.decode(frame.body)


def _logged_sizes(part: Part) -> Iterator[tuple[Ts, int]]:
    """Yield (start_ts, number of keys) for each request in a worker's logs that shows the size of its transaction."""
    for region_id in sorted(part.wal.groups):
        for request in _logged_requests(RaftLog(part.wal, region_id)):
            match request:
                case PrewriteRequest() if request.txn_size:
                    yield request.start_ts, request.txn_size
                # A request with min_commit_ts does not tell how many keys its transaction has, because other regions
                # may have prewritten further keys.
                case OnePhaseRequest() if not request.min_commit_ts:
                    yield request.start_ts, len(request.mutations)
                case AtomicRequest() | DeleteRangeRequest():
                    yield request.start_ts, 1


def _sequence_sizes(replica: ReplayedReplica, commits: Sequence[Commit]) -> Counter[Ts]:
    """The number of keys of each append or claim of a queue, by start timestamp.

    The region chooses the keys of such a request. So they are counted in the replica, unless its range has changed.
    """
    version = replica.region.epoch.version
    sequences = (request for request in _logged_requests(replica.log) if isinstance(request, SequenceRequest))
    complete = {request.start_ts for request in sequences if request.epoch.version == version}
    return Counter(commit.start_ts for commit in commits if commit.start_ts in complete)


class _NewestCommits:
    """Collects the newest COMMITS_MAX commit records of transactions that may have several keys."""

    def __init__(self, sizes: Mapping[Ts, int]) -> None:
        self._sizes: Final = sizes
        self._heap: Final[list[tuple[Ts, Ts, bytes, int]]] = []
        self.listed_after = Ts(0)

    def scan(self, number: int, replica: ReplayedReplica) -> Ts:
        """Read the commit records of a replica. Returns its newest commit timestamp."""
        newest = Ts(0)
        heap = self._heap
        bounds = keys.encode_bounds(replica.region.start, replica.region.end)
        for key, raw in replica.engine.scan(ColumnFamily.WRITE, *bounds):
            commit_ts = keys.decode_ts(key)
            newest = max(newest, commit_ts)
            if commit_ts <= self.listed_after:
                continue
            start_ts = decode_commit(raw).start_ts
            if self._sizes.get(start_ts) == 1:
                continue
            if len(heap) < COMMITS_MAX:
                heappush(heap, (commit_ts, start_ts, key, number))
            else:
                self.listed_after = max(self.listed_after, heappushpop(heap, (commit_ts, start_ts, key, number))[0])
        return newest

    def by_replica(self) -> dict[int, list[Commit]]:
        """The collected records, by the number of their replica."""
        found: dict[int, list[Commit]] = {}
        for commit_ts, start_ts, key, number in sorted(self._heap):
            found.setdefault(number, []).append(Commit(keys.decode_versioned_key(key)[0], start_ts, commit_ts))
        return found


def _survey_control(store: StoppedStore) -> ControlSurvey | None:
    engine = store.manifest.engine
    log = RaftLog(store.manifest.wal, GROUP_ZERO)
    if stored_region(engine, GROUP_ZERO) is None:
        return None
    finish_restore(engine, log, store.checkpoint_bytes)
    region = stored_region(engine, GROUP_ZERO)
    (applied, _term) = stored_applied(engine, GROUP_ZERO)
    if region is None or not applied:
        return None
    log.check_applied(applied)
    state = ControlState(engine)
    memberships = [region]
    for entry in entries_of(log, applied):
        origin = origin_of(entry)
        with suppress(EntryError, msgspec.DecodeError):  # skip an invalid entry, as all running replicas do
            if entry.type is not EntryType.NORMAL:
                memberships.append(region_after(memberships[-1], decode_conf_change(entry.type, entry.data).as_v2()))
            elif origin is not None and origin.marker == CONTROL:
                state.apply(decode_command(entry.data[ORIGIN_BYTES:]))
    records = tuple(engine.scan(ColumnFamily.META, *keys.prefix_bounds(keys.CONTROL_PREFIX)))
    return ControlSurvey(tuple(memberships), _end_of(log), state.tso_ahead, records)
