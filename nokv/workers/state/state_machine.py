"""The state machine of a region: applies committed entries to the engine and evaluates reads.

Worker regions and group 0 (the control plane) use the same log, proposals and checkpoints. Workers and group 0 differ
only in their state machines.

- `apply` is deterministic: it uses no clock, no random numbers and no state of the process. So all replicas
  have the same data and the same results.
- A refused command is a valid result. A StorageError is not a result, and stops the process.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final, Protocol, assert_never

import msgspec

from nokv.mvcc.evaluate import evaluate, evaluate_read
from nokv.mvcc.footprint import Footprint
from nokv.mvcc.gc import read_gc_state, write_gc_state
from nokv.mvcc.key_state import newest_commit, read_lock
from nokv.mvcc.limits import Limits
from nokv.mvcc.lookup import Leaders, NewestValues, newest_lookup
from nokv.mvcc.records import NO_TS
from nokv.mvcc.scan_index.range_index import index_of
from nokv.mvcc.sequence import free_names
from nokv.mvcc.watch.recent_changes import RecentChanges
from nokv.mvcc.watch.search import Search
from nokv.proto.errors import (
    REMEDY,
    EpochNotMatch,
    InvalidArgument,
    KeyIsLocked,
    MalformedFrame,
    ServerFault,
    ServerIsBusy,
    StaleCommand,
    UnknownKind,
)
from nokv.proto.frame import DECODE_ERRORS, Frame, Kind, encode_body
from nokv.proto.ids import LATEST, RegionId, Ts
from nokv.proto.kv import (
    PREWRITE_KINDS,
    WRITE_DECODERS,
    BatchGetRequest,
    ChangesRequest,
    CheckedScan,
    GcReply,
    GcRequest,
    GetRequest,
    LookupRequest,
    OnePhaseRequest,
    PrewriteRequest,
    ReadRequest,
    ResolveLockRequest,
    SequenceReply,
    SequenceRequest,
    WriteRequest,
)
from nokv.proto.lanes import rank_of
from nokv.proto.region import KEY_BYTES_MAX, Region, RegionState
from nokv.proto.replication.command import ADMIN, COMMANDS, ORIGIN_BYTES, EntryError, Origin, commands_of, decode_origin
from nokv.proto.replication.region_changes import (
    AdminCommand,
    CancelMerge,
    CommitMerge,
    MergeReply,
    PrepareMerge,
    RollbackMerge,
    Split,
    SplitReply,
    decode_admin,
)
from nokv.region.merge import Merging, cancelled
from nokv.region.split import FIRST_INDEX, FIRST_TERM, split, split_fault, with_fixed_start
from nokv.runtime.fault_sites import site
from nokv.storage.engine import ColumnFamily, CorruptionError, Engine, Reader
from nokv.storage.keys import TS_BYTES, encode_bounds, encode_key
from nokv.storage.overlay_engine import OverlayEngine
from nokv.workers.base.meter import TxnStatistics, ends_primary
from nokv.workers.damage.findings import Findings
from nokv.workers.fairness.reply_budget import Allowance
from nokv.workers.state import merge_entries
from nokv.workers.state.claim_replies import ClaimReplies
from nokv.workers.state.garbage_map import GarbageMap
from nokv.workers.state.short_reader import LongValueError, ShortReader
from nokv.workers.state.stored_state import write_applied, write_region
from nokv.workers.state.undecided import UndecidedTxns

_POINT_READS: Final = (GetRequest, BatchGetRequest)
_ANYTHING: Final = Allowance.ANYTHING

TWO_PHASE: Final = frozenset({*PREWRITE_KINDS, Kind.KV_COMMIT, Kind.KV_BATCH_ROLLBACK, Kind.KV_CHECK_TXN_STATUS})
"""Requests that can end a two-phase transaction."""

_OK: Final = int(Kind.OK)
_ERROR: Final = int(Kind.ERROR)

Result = tuple[int, bytes]
"""Kind.OK or Kind.ERROR, and the body of the reply frame."""


class StateMachine(Protocol):
    """The interface between a Replica and its state machine."""

    region: Region
    """The region as of the last applied entry."""
    commands: int
    """Number of commands that were applied since the process started."""
    mutations: int
    """Like `commands`, but a command that writes several keys counts once for each key."""
    pass_mutations: int
    """The part of `mutations` that belongs to passes (nokv.workers.metrics.load_watch)."""
    run_records: int
    """Number of records that garbage collection has removed in runs of deleted keys."""
    refused: int
    """Number of entries that were refused because they are invalid."""
    split_off: tuple[Region, ...]
    """Regions that the last entry has split off. The replica reads and clears this list."""
    merged_region: RegionId
    """The region that the last entry has merged into this one, or 0. The replica reads and clears this value."""

    @property
    def needs_timestamp_floor(self) -> bool:
        """Whether a new leader needs a timestamp before it proposes (timestamp_floor.py)."""
        ...

    def apply(self, origin: Origin, data: bytes, *, answer: bool) -> list[Result]:
        """Apply a non-empty entry. Returns one result for each command if `answer`, else an empty list.

        Raises:
            EntryError: the entry is invalid for this state machine; nothing was changed.
        """
        ...

    def waits_for(self, data: bytes) -> CommitMerge | None:
        """The merge in this entry, if the entry must wait because the replica of the other region has not applied
        enough.

        Raises:
            EntryError: the entry is invalid for this state machine; nothing was changed.
        """
        ...

    def hand_over(self, propose: Callable[[bytes], bool]) -> None:
        """Propose the control commands that the next leader needs. `propose` returns whether Raft has accepted one."""
        ...

    def restored(self, region: Region) -> None:
        """Use the description of the region in a snapshot whose data was installed."""
        ...

    def read(self, request: object) -> msgspec.Struct | None:
        """Evaluate a read. Returns a reply, a refusal, or None if the read cannot be answered yet."""
        ...


class RegionStateMachine:
    """The key-value data of one region. All regions of a worker share an engine."""

    needs_timestamp_floor: Final = True

    def __init__(
        self,
        engine: Engine,
        region: Region,
        limits: Limits,
        txns: TxnStatistics,
        leaders: Leaders | None = None,
        undecided: UndecidedTxns | None = None,
        findings: Findings | None = None,
        search: Search | None = None,
    ) -> None:
        self._search: Final = search
        self._findings: Final = findings or Findings.unrecorded()
        self._leaders: Final = leaders
        self._undecided: Final = undecided or UndecidedTxns(engine)
        self._engine: Final = engine
        self.limits = limits
        self._index: Final = index_of(engine)
        self._newest: Final[NewestValues] = {}
        self._claim_replies: Final = ClaimReplies()
        self._writer = engine
        self.recent: RecentChanges | None = None
        """The recent changes, while clients watch keys of the region (change_waits.py)."""
        self.decided: Final[dict[Ts, ResolveLockRequest]] = {}
        """start_ts -> the request that resolves the locks of a committed transaction, until a log entry has applied it
        (nokv.workers.transactions.secondaries).
        """

        self.region = region
        self.gc_state = read_gc_state(engine, region.id)
        """The safe point of the region and the progress of its garbage collection, as of the last applied entry."""
        self.promised_safe_point = Ts(0)
        """A safe point that this replica has adopted without a log entry. Only reads may depend on it."""
        self.gc_commands = 0
        """The number of GcRequests among `commands`."""
        self.split_off: tuple[Region, ...] = ()
        """See StateMachine."""
        self.merged_region = RegionId(0)
        """See StateMachine."""
        self.merging: Merging | None = merge_entries.read_merging(engine, region.id)
        """The planned merge of this region into a neighbour, while the region is frozen."""

        self.commands = self.mutations = 0
        self.pass_mutations = self.run_records = 0
        self.refused = 0
        self._txns: Final = txns
        self.issued_ts = Ts(0)
        """A recent timestamp that is below all future timestamps of the oracle.

        A value that has expired at this timestamp stays expired.
        """

    def apply(self, origin: Origin, data: bytes, *, answer: bool) -> list[Result]:
        """See StateMachine. An entry that was proposed at another epoch has no effect."""
        outcome: msgspec.Struct
        stale = self._is_stale(origin)
        self._newest.clear()
        if origin.marker == ADMIN:
            outcome = StaleCommand(self.region.id) if stale else self._admin(data)
            return [(_ERROR if type(outcome) in REMEDY else _OK, encode_body(outcome))] if answer else []
        if origin.marker != COMMANDS:
            raise EntryError(f"marker {origin.marker:#x} in the log of region {self.region.id}")
        stale |= self.frozen or (bool(self._findings.abandoned) and self._findings.is_abandoned(origin))
        if origin.ts_limit > self.issued_ts:
            self.issued_ts = origin.ts_limit
        results: list[Result] = []
        for commit_ts, frame in commands_of(data):
            self.commands += 1
            if stale:
                outcome = StaleCommand(self.region.id)
            else:
                outcome = self._evaluate(frame, commit_ts, origin.ts_limit, answer=answer)
            if answer:
                results.append((_ERROR if type(outcome) in REMEDY else _OK, encode_body(outcome)))
        return results

    def try_out(self, footprint: Footprint, ts: Ts) -> ServerFault | ServerIsBusy | None:
        """Evaluate a write at `ts` without changing the engine. Returns a refusal if the write meets damage."""
        request = footprint.request
        assert not isinstance(request, ReadRequest)
        try:
            if type(request) is SequenceRequest and request.claim is not None:
                names = free_names(self._engine, request, b"", ts, self.region.end, self._index)
                request = msgspec.structs.replace(request, names=names)
            self._evaluate_aside([(Ts(ts + 1), request)], NO_TS)

            # The real write may get further than this attempt, for example after a lock has gone.
            for key in footprint.keys:
                read_lock(self._engine, key)
                newest_commit(self._engine, encode_key(key), LATEST)
        except CorruptionError as error:
            return self._findings.refusal(error, self.region)
        return None

    def meets_damage(self, data: bytes) -> bool:
        """Evaluate an entry with writes without changing the engine. Returns whether it meets damage."""
        try:
            origin = decode_origin(data)
            if not self._is_stale(origin) and not self.frozen:
                writes = [(ts, WRITE_DECODERS[frame.kind].decode(frame.body)) for ts, frame in commands_of(data)]
                self._evaluate_aside(writes, origin.ts_limit)
        except (EntryError, KeyError, *DECODE_ERRORS):
            return False  # `apply` refuses what is invalid
        except CorruptionError as error:
            self._findings.found(error)
            return True
        return False

    def _evaluate_aside(self, writes: list[tuple[Ts, WriteRequest]], ts_limit: Ts) -> None:
        """Evaluate writes at their commit timestamps on an overlay, and read the places of their new records. Raises
        CorruptionError."""
        overlay = OverlayEngine(self._engine)
        for commit_ts, request in writes:
            evaluate(
                overlay,
                request,
                commit_ts=commit_ts,
                ts_limit=ts_limit,
                safe_point=self.gc_state.safe_point,
                collected=self.gc_state.collected,
                region_start=self.region.start,
                region_end=self.region.end,
            )
        for family in ColumnFamily:
            for stored in overlay.added_keys(family):
                self._engine.seek_key(family, stored)

    def record_changes(self, recent: RecentChanges | None) -> None:
        """Record all further changes in `recent`. None stops the recording."""
        self.recent = recent
        self._writer = self._engine if recent is None else recent.writer

    @property
    def safe_point(self) -> Ts:
        """The lowest timestamp at which reads are allowed."""
        return max(self.gc_state.safe_point, self.promised_safe_point)

    @property
    def frozen(self) -> bool:
        """Whether the data must not change any more, because the region is being merged into a neighbour."""
        return self.region.state is RegionState.MERGING

    def waits_for(self, data: bytes) -> CommitMerge | None:
        """See StateMachine."""
        origin = decode_origin(data)
        if origin.marker != ADMIN or self._is_stale(origin):
            return None
        change = decode_change(data)
        return change if isinstance(change, CommitMerge) and merge_entries.lacks_source(self._engine, change) else None

    def hand_over(self, propose: Callable[[bytes], bool]) -> None:
        """See StateMachine. The next leader of a region needs only the log."""

    def _is_stale(self, origin: Origin) -> bool:
        epoch = self.region.epoch
        return origin.version != epoch.version or origin.conf_ver != epoch.conf_ver

    def _admin(self, data: bytes) -> msgspec.Struct:
        """Change the region. A frozen region accepts only RollbackMerge, which all other regions refuse."""
        change = decode_change(data)
        if self.frozen != isinstance(change, RollbackMerge):
            return StaleCommand(self.region.id)
        match change:
            case Split():
                return self._split(change)
            case PrepareMerge():
                outcome = merge_entries.prepare(self._engine, self.region, change)
                if isinstance(outcome, InvalidArgument):
                    return outcome
                self.region, self.merging = outcome, Merging(change.target, change.min_index)
            case RollbackMerge():
                self.region = merge_entries.rollback(self._engine, self.region)
                self.merging = None
            case CommitMerge():
                self.region, self.gc_state = merge_entries.commit(self._engine, self.region, self.gc_state, change)
                self.merged_region = change.source.id
                self.record_changes(None)  # `recent` lacks the changes of the source region
            case CancelMerge(fix_start=True):
                self.region = with_fixed_start(cancelled(self.region))
                write_region(self._engine, self.region)
                return SplitReply((self.region,))
            case CancelMerge():
                self.region = cancelled(self.region)
                write_region(self._engine, self.region)
            case _:
                assert_never(change)
        return MergeReply(self.region)

    def _split(self, command: Split) -> SplitReply | InvalidArgument:
        """Split the region: store the descriptions of all resulting regions and the initial state of the new ones."""
        fault = split_fault(self.region, command.keys, key_bytes_max=KEY_BYTES_MAX)
        if fault:
            return InvalidArgument("keys", fault)
        site("split.apply")
        whole = with_fixed_start(self.region) if command.fix_start else self.region
        parts = split(whole, command.keys, command.first_id, automatic=command.automatic)
        absorbed = merge_entries.read_absorbed(self._engine, self.region.id)
        for part in parts:
            write_region(self._engine, part)
            write_gc_state(self._engine, part.id, self.gc_state.within(part.start, part.end))
            merge_entries.write_absorbed(self._engine, part.id, absorbed)
        for part in parts[1:]:
            write_applied(self._engine, part.id, FIRST_INDEX, FIRST_TERM)
        self.region = parts[0]
        self.split_off = parts[1:]
        self.gc_state = self.gc_state.within(self.region.start, self.region.end)
        site("split.applied")
        return SplitReply(parts)

    def _evaluate(self, frame: Frame, commit_ts: Ts, ts_limit: Ts, *, answer: bool) -> msgspec.Struct:
        """Apply one command. Commands that cannot be decoded are refused by all replicas in the same way."""
        decoder = WRITE_DECODERS.get(frame.kind)
        if decoder is None:
            return UnknownKind(frame.kind)
        try:
            request = decoder.decode(frame.body)
        except DECODE_ERRORS as error:
            return MalformedFrame(str(error))
        mutations = len(request.mutations) if isinstance(request, (OnePhaseRequest, PrewriteRequest)) else 1
        self.mutations += mutations
        if frame.passes:
            self.pass_mutations += mutations
        counted = answer and frame.kind in TWO_PHASE
        ends = counted and ends_primary(self._engine, request)
        outcome = evaluate(
            self._writer,
            request,
            commit_ts=commit_ts,
            ts_limit=ts_limit,
            safe_point=self.gc_state.safe_point,
            collected=self.gc_state.collected,
            region_start=self.region.start,
            region_end=self.region.end,
        )
        if isinstance(request, GcRequest) and isinstance(outcome, GcReply):
            self._collected(request, outcome)
        elif answer and type(request) is SequenceRequest and type(outcome) is SequenceReply:
            outcome = self._claim_replies.reply_to(request, outcome, commit_ts)
        if counted:
            self._txns.note(request, outcome, ends_primary=ends)
        return outcome

    def _collected(self, request: GcRequest, reply: GcReply) -> None:
        state = self.gc_state.after(request, reply)
        if state != self.gc_state:
            self.gc_state = state
            write_gc_state(self._engine, self.region.id, state)
        garbage = self._engine.tracker()
        bounds = max(request.start, self.region.start), reply.resume or self.region.end
        if request.limit and isinstance(garbage, GarbageMap):
            garbage.refresh(*encode_bounds(*bounds))
        if reply.removed and self._is_empty(*encode_bounds(*bounds)):
            self.pass_mutations += 1
            self.run_records += reply.removed
        self.gc_commands += 1
        self._txns.gc_steps += 1

    def _is_empty(self, low: bytes, high: bytes) -> bool:
        """Whether a range of encoded keys has no commit record. An empty `high` means no upper bound."""
        first = self._engine.seek_key(ColumnFamily.WRITE, low)
        return first is None or b"" < high <= first

    def restored(self, region: Region) -> None:
        """See StateMachine."""
        self.region, self.gc_state = region, read_gc_state(self._engine, region.id)
        self.merging = merge_entries.read_merging(self._engine, region.id)
        self._newest.clear()
        self.record_changes(None)

    def read(self, request: object, allowance: Allowance = _ANYTHING) -> msgspec.Struct | None:
        """See StateMachine.

        The result can be None only for a lookup at LATEST, or for a read that needs more memory than `allowance`
        permits.
        """
        assert isinstance(request, ReadRequest)
        try:
            if type(request) is CheckedScan:
                with self._engine.checking_scans():
                    return self._read(request, allowance)
            if type(request) in _POINT_READS:
                return self._read(request, allowance)
            self._engine.note_scans()
            try:
                return self._read(request, allowance)
            finally:
                self._engine.confirm_scans()
        except CorruptionError as error:
            return self._findings.refusal(error, self.region)
        except LongValueError:
            return None

    def _read(self, request: ReadRequest, allowance: Allowance) -> msgspec.Struct | None:
        if (
            request.epoch != self.region.epoch
        ):  # the region changed while the read waited, and another region may have newer versions of the keys
            return EpochNotMatch(self.region.id, (self.region,))
        if type(request) is LookupRequest and request.ts == LATEST:
            state = self._index, self._leaders, self.issued_ts, self._newest
            return newest_lookup(self._engine, request, self.region.start, self.region.end, self.limits, *state)
        if self.recent is not None and isinstance(request, ChangesRequest) and request.recorder == self.recent.id:
            self.recent.known_at(request.ts)
        outcome = self._evaluate_read(self._engine, request, allowance)
        if type(outcome) is KeyIsLocked and outcome.start_ts in self.decided and type(request) is not ChangesRequest:
            met = [self.decided[outcome.start_ts]] if type(request) is GetRequest else self.decided.values()
            with self._after(met) as reader:
                return self._evaluate_read(reader, request, allowance)
        if type(outcome) is KeyIsLocked and self._undecided.passes(outcome, request.ts):
            outcome = self._evaluate_read(self._undecided, request, allowance)
        if type(outcome) is KeyIsLocked:
            self._undecided.note_blocked(self.region.id, outcome, request.ts, self.issued_ts)
        return outcome

    @contextmanager
    def _after(self, commits: Iterable[ResolveLockRequest]) -> Iterator[Reader]:
        """Yield a view of the data as it will be after these commits.

        Inside the `with` block, the range index is valid for this view.
        """
        overlay = OverlayEngine(self._engine)
        for request in commits:
            evaluate(overlay, request)
        with self._index.stopping_at(stored[:-TS_BYTES] for stored in overlay.added_keys(ColumnFamily.WRITE)):
            yield overlay

    def _evaluate_read(self, reader: Reader, request: ReadRequest, allowance: Allowance) -> msgspec.Struct:
        search = None if type(reader) is OverlayEngine else self._search  # no summary has the commits of an overlay
        limits = self.limits
        if allowance is not _ANYTHING:
            limits = msgspec.structs.replace(limits, batch_get_bytes_max=limits.scan_bytes_max)
            if allowance is Allowance.SMALL:
                reader = ShortReader(reader)
        return evaluate_read(
            reader,
            request,
            safe_point=self.safe_point,
            region_start=self.region.start,
            region_end=self.region.end,
            limits=limits,
            index=self._index,
            recent=self.recent,
            search=search,
            leaders=self._leaders,
            newest=self._newest if reader is self._engine else None,
        )

    def with_free_items(self, request: SequenceRequest, ts: Ts, taken: dict[bytes, bytes]) -> SequenceRequest:
        """Return the claim with the names of the items that are free at `ts`.

        `taken` maps each sequence to the last rank that earlier claims of the same entry have taken. This method
        updates it.
        """
        if self._claim_replies.has(request):  # a repeated claim takes nothing, so leave the items to later claims
            return msgspec.structs.replace(request, names=())
        try:
            names = self._free_names(request, ts, taken.get(request.prefix, b""))
        except CorruptionError as error:
            self._findings.found(error)
            names = ()  # the next claim is refused (`try_out`), or gets the items before the damage
        if names:
            taken[request.prefix] = max(map(rank_of, names))
        return msgspec.structs.replace(request, names=names)

    def _free_names(self, request: SequenceRequest, ts: Ts, after: bytes) -> tuple[bytes, ...]:
        end = self.region.end
        names = free_names(self._engine, request, after, ts, end, self._index)
        # Pending commits of secondary locks precede the claim in the log, so the claim must see the items that they
        # add.
        if self.decided:
            added = [key for one in self.decided.values() for key in one.keys if key.startswith(request.prefix)]
            if added:
                after = max(after, min(map(rank_of, [*names, *(key[len(request.prefix) :] for key in added)]))[:-1])
                with self._after(self.decided.values()) as reader:
                    names = free_names(reader, request, after, ts, end, self._index) or names
        return names


def decode_change(data: bytes) -> AdminCommand:
    """Decode the change in an ADMIN entry.

    Raises:
        EntryError: the entry is invalid.
    """
    try:
        return decode_admin(data[ORIGIN_BYTES:])
    except msgspec.DecodeError as error:
        raise EntryError(f"not an admin command: {error}") from error
