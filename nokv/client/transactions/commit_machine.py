"""The commit of one transaction as a state machine: which requests to send next, and what each answer means.

It has no socket and no clock, so tests can try every lost message, refusal and region split at every step. The driver
(`_async/transactions/commits.py`) sends `requests()`, reports each answer, and asks again.

There are three ways to commit:

- **One phase.** If all keys lie in one region, one request checks, writes and commits them.
- **One phase in the last region.** If the keys lie in several regions, the keys outside the primary's region are locked
  first. Then the primary's region checks, writes and commits its keys in one request, and chooses the commit timestamp
  (the last agent of Gray's two-phase commit). This saves a round trip and half of the requests at the deciding region.
- **Two phases**, as in Percolator. A commit switches to two phases as soon as it has to wait for a lock or takes long,
  because only a locked primary can be kept alive by heartbeats. Large transactions use two phases from the start.

A transaction may have *updates*, which are evaluated at the commit, and reads to *refresh*, if it is serializable. If
all of these lie in the primary's region, the one-phase request includes them. Otherwise the commit has two phases: it
locks the updates before the other keys, and refreshes the reads between TIMESTAMP and COMMIT.

**The commit timestamp** is above a timestamp that the oracle has issued after the commit was called. In one phase, the
leader takes that timestamp after the request has arrived. In two phases, the client takes it after the last prewrite.

States::

    ONE_PHASE ── committed ──► COMMIT_SECONDARIES (none: DONE)
        │  ▲
        │  └── all locked ── PREWRITE_OTHERS ◄── the keys lie in several regions
        │                         └── a lock in the way, or it takes long ──► PREWRITE
        ├── the region was split, and an answer is missing or a lock was met
        │                         └──► CHECK_STATUS ──► COMMIT_SECONDARIES, ROLLBACK_SECONDARIES
        ├── it takes long, or updates or reads need two phases ──► PREWRITE
        └── refused ──► ROLLBACK_PRIMARY (nothing is locked: DONE)

    PREWRITE ── all locked ──► TIMESTAMP ──► COMMIT ── primary committed ──► COMMIT_SECONDARIES ──► DONE
        │                          │   ▲       │ │
        │ refused, given up        │   └───────┘ └── given up without an answer ──► UNKNOWN
        ▼                          ▼ too low   ▼ rolled back by another client
    ROLLBACK_PRIMARY ◄─────────────┴─────── ROLLBACK_SECONDARIES ──► DONE

    TIMESTAMP ── there are reads ──► REFRESH ── all unchanged ──► COMMIT
                                        └── refused, given up ──► ROLLBACK_PRIMARY

    PREWRITE ── an update has failed ──► TIMESTAMP ──► REFRESH ──► ROLLBACK_PRIMARY

Invariants:

1. The commit timestamp is taken after the last prewrite was answered. It comes from the oracle or from the deciding
   region, and is not below the `min_commit_ts` of any prewrite: each `min_commit_ts` is above all reads that the region
   served before the lock.
2. Secondaries are committed only after the primary's commit was answered. From then on nothing can undo the
   transaction.
3. A rollback starts with the primary. It is never sent while an answer to a commit of the primary is missing.
4. After a one-phase request without an answer, the machine sends only the same request again, or asks for the status of
   the transaction. It does not prewrite the keys then.
5. `may_be_committed` is true from the moment a deciding request is sent until an answer proves the outcome.
6. Two transactions never wait for each other: a transaction waits only for locks of older ones (`may_wait_for`). A
   transaction that will be repeated does not wait at all: it `yields`, and its caller reserves the keys.
7. Updates are the exception, because they must not conflict with each other. They are locked first and in key order,
   so they wait for each other at any age without a cycle, and without locks that would stop the commit ahead of them.
   A cycle with other locks ends after DEADLOCK_S. A commit that yields avoids such cycles: while it holds locks, its
   updates yield to other writes.
8. The reads are refreshed at the commit timestamp, and again whenever that timestamp changes.
9. An update that fails is reported only if the reads and the other keys are unchanged afterwards, as in one phase.
   Otherwise its arguments may come from outdated values, and the commit fails with a conflict.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum, IntEnum
from itertools import chain
from typing import Final, NamedTuple

from nokv.client.batching.write_ids import is_stale
from nokv.client.limits import EXPIRY_TS_AGE_S_MAX
from nokv.client.transactions.read_set import ReadSpans, range_with
from nokv.client.transactions.refresh_progress import RefreshProgress
from nokv.proto.control import RegionRoute
from nokv.proto.errors import (
    REMEDY,
    AlreadyCommitted,
    AlreadyExists,
    CommitTsTooLow,
    DeadlineExceeded,
    ErrorDetail,
    KeyIsLocked,
    LimitExceeded,
    LockNotFound,
    OutcomeUnknown,
    OutOfBounds,
    ReadConflict,
    Remedy,
    RolledBack,
    TypeMismatch,
    WriteConflict,
)
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.kv import (
    REFRESH_LIMIT,
    BatchRollbackRequest,
    CheckTxnStatusReply,
    CheckTxnStatusRequest,
    CommitReply,
    CommitRequest,
    Condition,
    ConditionalWriteRequest,
    ExtendedOnePhaseRequest,
    Mutation,
    MutationOp,
    OnePhaseReply,
    OnePhaseRequest,
    PrewriteReply,
    PrewriteRequest,
    PrewriteUpdatesReply,
    PrewriteUpdatesRequest,
    RefreshReply,
    RefreshRequest,
    Span,
    TxnHeartbeatRequest,
    WriteRequest,
    are_within,
)
from nokv.proto.region import Region, RegionEpoch
from nokv.proto.waiting.reservations import reserved_key

LOCK_TTL_MS: Final = 3000
"""Lifetime of a lock after the last heartbeat. Readers may have to wait this long for a client that died."""
LOCK_TTL_MS_MAX: Final = 20_000
"""Lifetime for the largest transactions, whose prewrites take longer."""
LARGE_TXN_BYTES: Final = 1 << 20
"""Above this size the lifetime grows with the square root of the size, as in TiKV."""
HEARTBEAT_MS: Final = LOCK_TTL_MS // 3
"""Heartbeat interval: two heartbeats may be lost."""

ONE_PHASE_KEYS_MAX: Final = 4096
ONE_PHASE_BYTES_MAX: Final = 4 << 20
"""Larger transactions take two phases even inside one region, because one large log entry delays all other writes."""
BATCH_KEYS_MAX: Final = 1024
BATCH_BYTES_MAX: Final = 1 << 20
"""Limits of one prewrite, commit or rollback request. Larger ones are split into several, which are sent together."""
DEADLOCK_S: Final = 2.0
"""How long an update waits for the same lock of a younger transaction before it assumes a deadlock."""


class Phase(IntEnum):
    """The state of a commit; see the diagram in the module docstring. Up to COMMIT the outcome is open."""

    ONE_PHASE = 1
    """One request commits all keys, or all keys that are not locked yet."""
    PREWRITE_OTHERS = 2
    """Lock the keys outside the primary's region."""
    CHECK_STATUS = 3
    """Ask the primary's region for the outcome of the one-phase request."""
    PREWRITE = 4
    """Lock every key."""
    TIMESTAMP = 5
    """All keys are locked. The commit needs a timestamp."""
    REFRESH = 6
    """Confirm that the reads are the same at the commit timestamp."""
    COMMIT = 7
    """Commit the primary, which commits the transaction."""
    COMMIT_SECONDARIES = 8
    """The transaction is committed. Commit the other keys."""
    ROLLBACK_PRIMARY = 9
    """Roll back the primary, which rolls back the transaction."""
    ROLLBACK_SECONDARIES = 10
    """The transaction is rolled back. Roll back the other keys."""
    DONE = 11
    """Nothing is left to send."""
    UNKNOWN = 12
    """Given up without an answer to a deciding request."""


# Plain constants, because each lookup of an enum member goes through a descriptor and this code runs per transaction.
_LAST_OPEN: Final = Phase.COMMIT
_LAST_CLEANUP: Final = Phase.ROLLBACK_SECONDARIES
_CHECK: Final = MutationOp.CHECK_NOT_EXISTS
_UPDATE: Final = MutationOp.UPDATE
_PREWRITE: Final = int(Kind.KV_PREWRITE)
_PREWRITE_UPDATES: Final = int(Kind.KV_PREWRITE_UPDATES)
_PREWRITES: Final = (_PREWRITE, _PREWRITE_UPDATES)
_EXTENDED_ONE_PHASE: Final = int(Kind.KV_EXTENDED_ONE_PHASE)
_REFRESH: Final = int(Kind.KV_REFRESH)
_ONE_PHASE: Final = int(Kind.KV_ONE_PHASE)
_STAMPED_ONE_PHASE: Final = int(Kind.KV_ONE_PHASE_PREFETCHED)
_CONDITIONAL: Final = int(Kind.KV_CONDITIONAL_WRITE)
_ONE_PHASE_KINDS: Final = (_ONE_PHASE, _EXTENDED_ONE_PHASE, _STAMPED_ONE_PHASE, _CONDITIONAL)
_COMMIT: Final = int(Kind.KV_COMMIT)
_ROLLBACK: Final = int(Kind.KV_BATCH_ROLLBACK)
_STATUS: Final = int(Kind.KV_CHECK_TXN_STATUS)
_CONFLICTS: Final = (WriteConflict, AlreadyExists, ReadConflict)


class Stamp(Enum):
    """Who takes the timestamp above which a one-phase request commits."""

    LEADER = "the leader, after the request has arrived"
    CLIENT = "the client, before its next request"
    TAKEN = "the client has taken it since the commit was called"


class CommitTerms(NamedTuple):
    """What must hold at a commit, besides its reads. Otherwise the commit fails with ReadConflict."""

    conditions: tuple[Condition, ...] = ()
    commit_before: Ts = Ts(0)
    """The commit timestamp is below this one. 0: no limit."""
    blind: bool = False
    """The transaction has no snapshot, and its start_ts only identifies it."""
    leased: tuple[bytes, ...] = ()
    """The keys that cannot change below `commit_before`. A later commit in two phases refreshes them."""

    @property
    def need_one_request(self) -> bool:
        """Whether only a single stamped request can commit the transaction."""
        return self.blind or bool(self.conditions)


NO_TERMS: Final = CommitTerms()

KeyGroup = tuple[RegionRoute, Sequence[bytes]]
"""Keys of one region."""


class RegionRequest(NamedTuple):
    """One request to one region."""

    kind: int
    route: RegionRoute
    keys: tuple[bytes, ...]
    request: WriteRequest | RefreshRequest

    @property
    def body(self) -> bytes:
        """The encoded request."""
        return encode_body(self.request)


def lock_ttl_ms(elapsed_s: float, size_bytes: int) -> int:
    """The TTL for locks that are taken `elapsed_s` seconds after start_ts. Servers count the TTL from start_ts."""
    base_ms: float = LOCK_TTL_MS
    if size_bytes > LARGE_TXN_BYTES:
        base_ms = min(LOCK_TTL_MS_MAX, LOCK_TTL_MS * 2 * (size_bytes / LARGE_TXN_BYTES) ** 0.5)
    return int(elapsed_s * 1000 + base_ms)


def fits_one_phase(keys: int, size_bytes: int) -> bool:
    """Whether one request may commit this many keys and bytes."""
    return keys <= ONE_PHASE_KEYS_MAX and size_bytes <= ONE_PHASE_BYTES_MAX


def _is_failed_update(detail: ErrorDetail) -> bool:
    """Whether an update was refused because of the value of its key."""
    is_too_long = isinstance(detail, LimitExceeded) and detail.what == "append_bytes_max"
    return is_too_long or isinstance(detail, OutOfBounds | TypeMismatch)


class CommitMachine:
    """The commit of one transaction; see the module docstring."""

    __slots__ = (
        "_all_keys_lock",
        "_begun_s",
        "_decision_in_flight",
        "_decision_keys",
        "_decision_unanswered",
        "_failed_update",
        "_first_expiry",
        "_has_expiring_values",
        "_locked_since_s",
        "_min_commit_ts",
        "_mutations",
        "_needs_two_phases",
        "_one_phase_may_succeed",
        "_pending",
        "_prewrite_unanswered",
        "_prewritten",
        "_reads",
        "_refresh",
        "_round_s",
        "_size_bytes",
        "_timestamp_s",
        "_updates",
        "_was_refused",
        "_younger_locks",
        "blocked_updates",
        "commit_ts",
        "failure",
        "locks_met",
        "phase",
        "primary",
        "reservation_met",
        "stamp",
        "start_ts",
        "terms",
        "yields",
    )

    def __init__(
        self,
        mutations: Iterable[Mutation],
        start_ts: Ts,
        *,
        begun_s: float,
        yields: bool = False,
        reads: ReadSpans | None = None,
        terms: CommitTerms = NO_TERMS,
        stamp: Stamp = Stamp.TAKEN,
    ) -> None:
        """Begin the commit of mutations of distinct keys. At least one of them must lock its key.

        `begun_s` is the time at which start_ts was issued, on the clock of all `now_s` arguments. `yields`: give up
        at a live lock or a reserved key, because the caller queues and tries again. `reads`: the commit fails if these
        have changed. REQUIRES: updates are in key order.
        """
        # Constant
        self._mutations: dict[bytes, Mutation] = {}
        self.start_ts = start_ts
        self._begun_s = begun_s
        self.yields: Final = yields
        self._size_bytes = 0
        self._all_keys_lock = True
        self._has_expiring_values = False
        self._reads: Final = reads
        self.terms: Final = terms
        self._updates: dict[bytes, None] = {}
        self.primary = b""
        for mutation in mutations:
            key = mutation.key
            self._mutations[key] = mutation
            self._size_bytes += len(key) + len(mutation.value)
            if mutation.ttl_ms:
                self._has_expiring_values = True
            if mutation.op is _CHECK:
                self._all_keys_lock = False
            elif mutation.op is _UPDATE:
                self._updates[key] = None
            elif not self.primary:
                self.primary = key
        if self._updates:  # an update in the primary's region may need no lock
            self.primary = next(iter(self._updates))
        assert self.primary

        # Volatile
        small = fits_one_phase(len(self._mutations), self._size_bytes)
        assert small or not terms.need_one_request
        self.phase = Phase.ONE_PHASE if small else Phase.PREWRITE
        self.commit_ts = Ts(0)
        self.failure: ErrorDetail | None = None
        """The first refusal that made the commit impossible."""
        self.locks_met: list[KeyIsLocked] = []
        """Locks of other transactions that block this one. The driver resolves them and empties the list."""
        self.reservation_met: ErrorDetail | None = None
        """The refusal for a reserved key to which this commit yields. The driver gives up after the round."""
        self.blocked_updates: tuple[bytes, ...] = ()
        """Updates that could not be locked. The driver queues for their keys and empties the tuple."""
        # The primary comes first, so that its region is the first group, too.
        self._pending: dict[bytes, None] = {self.primary: None} | dict.fromkeys(self._mutations)
        """Keys that this phase still has to process."""
        self._prewritten: dict[bytes, None] = {}
        """Keys that may have been prewritten."""
        self._decision_keys: dict[bytes, None] = {}
        """Keys of the primary's region during PREWRITE_OTHERS."""
        self._min_commit_ts = Ts(0)
        self._timestamp_s = -math.inf
        """When the oracle's last timestamp arrived."""
        self._locked_since_s = 0.0
        self._decision_in_flight = False
        self._decision_unanswered = False
        self._one_phase_may_succeed = False
        """Whether a one-phase request was refused for a reason that may pass."""
        self._needs_two_phases = reads is not None and not reads.fits_entry
        self.stamp = stamp
        self._prewrite_unanswered = False
        self._refresh: RefreshProgress | None = None
        self._failed_update: ErrorDetail | None = None
        """The refusal with which the commit fails after its refresh."""
        self._first_expiry: tuple[int, bytes] | None = None
        """See PrewriteUpdatesReply."""
        self._younger_locks: dict[tuple[bytes, Ts], float] = {}
        """When each lock of a younger transaction has first blocked an update."""
        self._round_s = 0.0
        self._was_refused = False
        """Whether the last answer was a refusal because of a reserved key."""

    # ---- state ------------------------------------------------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        """Whether the outcome is not decided yet."""
        return self.phase <= _LAST_OPEN

    @property
    def committed(self) -> bool:
        """Whether the transaction is known to be committed."""
        return self.commit_ts > 0 and self.phase in (Phase.COMMIT_SECONDARIES, Phase.DONE)

    @property
    def may_be_committed(self) -> bool:
        """Whether a deciding request was sent and its outcome is not known."""
        return self._decision_in_flight or self._decision_unanswered

    @property
    def has_cleanup(self) -> bool:
        """Whether keys are left to commit or roll back after the decision. The caller need not wait for them."""
        return _LAST_OPEN < self.phase <= _LAST_CLEANUP

    @property
    def has_only_updates(self) -> bool:
        """Whether the commit has no other writes and no reads, so that nothing conflicts with it."""
        return len(self._updates) == len(self._mutations) and self._reads is None and self.terms == NO_TERMS

    @property
    def may_have_failed_for_terms(self) -> bool:
        """Whether the commit has written nothing, and might have succeeded with reads instead of its terms."""
        if self.failure is None or self.committed or self.phase is Phase.UNKNOWN:
            return False
        if isinstance(self.failure, ReadConflict):
            return self.failure.key in (self.primary, *(condition.key for condition in self.terms.conditions))
        may_pass = isinstance(self.failure, WriteConflict | KeyIsLocked) or is_stale(self.failure)
        return isinstance(self.failure, RolledBack) or (self.terms.blind and may_pass)

    @property
    def stamped_kind(self) -> int:
        """The kind of the one-phase request if the leader takes the timestamp."""
        is_plain = self._reads is None and not self._updates and self.terms == NO_TERMS
        return _STAMPED_ONE_PHASE if is_plain else _CONDITIONAL

    def keys(self) -> Sequence[bytes]:
        """The keys whose regions `requests` needs."""
        if self._refresh is not None and self.phase is Phase.REFRESH:
            return self._refresh.starts()
        return (self.primary,) if self.phase is Phase.CHECK_STATUS else tuple(self._pending)

    def needs_timestamp(self, now_s: float) -> bool:
        """Whether to call `set_timestamp` before `requests`.

        The lifetime of an expiring value begins at the commit, and a one-phase commit may count it from the timestamp
        that the request carries. So this timestamp is renewed when it is too old, unless reads or updates depend on it.
        """
        if self.phase is Phase.TIMESTAMP or (self.stamp is Stamp.CLIENT and self.phase <= Phase.PREWRITE_OTHERS):
            return True
        if self.stamp is Stamp.LEADER:
            return False
        if self._refresh is not None or (self._updates and self.phase is Phase.COMMIT):
            return False
        return self._has_expiring_values and now_s > self._timestamp_s + EXPIRY_TS_AGE_S_MAX

    def may_wait_for(self, lock: KeyIsLocked) -> bool:
        """Whether to wait for the owner of a live lock.

        A commit that yields never waits, because its own locks would delay others. For the other commits, a younger
        owner's commit would be a write conflict anyway. Waiting only for older owners excludes deadlocks.
        """
        if lock.key in self._updates:
            if self.yields and lock.kind != _UPDATE and self._holds_locks():
                return False
            return self._round_s < self._younger_locks.get((lock.key, lock.start_ts), self._round_s) + DEADLOCK_S
        if lock.primary in self._updates and self._has_locked(lock.primary):
            return False  # the owner waits for this commit
        return not self.yields and lock.start_ts < self.start_ts

    def describe(self) -> str:
        """One line for logs."""
        return f"txn {self.start_ts} {self.phase.name.lower()}, {len(self._mutations)} keys, {len(self._pending)} left"

    # ---- requests ---------------------------------------------------------------------------------------------------

    def requests(self, groups: Sequence[KeyGroup], now_s: float) -> list[RegionRequest]:
        """The requests to send now. `groups` are the `keys()` by region, in their order."""
        self._round_s = now_s
        match self.phase:
            case Phase.ONE_PHASE:
                return self._one_phase(groups, now_s)
            case Phase.CHECK_STATUS:
                return [self._request(_STATUS, groups[0][0], (self.primary,))]
            case Phase.PREWRITE_OTHERS:
                if self._takes_long(now_s):
                    self._change_to_two_phases()
                return self._prewrites(groups, now_s)
            case Phase.PREWRITE:
                return self._prewrites(groups, now_s)
            case Phase.REFRESH:
                return self._refreshes(groups)
            case Phase.COMMIT:
                # The primary together with the keys of its region: one log entry, so the decision is one step.
                return self._request_all(_COMMIT, groups[:1])[:1]
            case Phase.COMMIT_SECONDARIES:
                return self._request_all(_COMMIT, groups)
            case Phase.ROLLBACK_PRIMARY:
                return self._request_all(_ROLLBACK, groups[:1])[:1]
            case Phase.ROLLBACK_SECONDARIES:
                return self._request_all(_ROLLBACK, groups)
            case _:
                raise AssertionError(f"{self.describe()}: there is nothing to send")

    def heartbeat(self, epoch: RegionEpoch, now_s: float, ttl_ms_max: int) -> bytes | None:
        """The body of a heartbeat for the primary's region. None if the primary is not locked."""
        if not Phase.PREWRITE <= self.phase <= Phase.COMMIT or self.primary not in self._prewritten:
            return None
        ttl_ms = min(ttl_ms_max, lock_ttl_ms(now_s - self._begun_s, self._size_bytes))
        return encode_body(TxnHeartbeatRequest(epoch, self.primary, self.start_ts, ttl_ms))

    def _one_phase(self, groups: Sequence[KeyGroup], now_s: float) -> list[RegionRequest]:
        route, keys = groups[0]
        may_have_effect = self.may_be_committed or self._one_phase_may_succeed
        can_decide = self._can_decide_in(route.region)
        if len(groups) == 1 and can_decide and (may_have_effect or not self._takes_long(now_s)):
            return [self._decision(route, tuple(keys))]
        if may_have_effect:
            self.phase = Phase.CHECK_STATUS
            return [self._request(_STATUS, route, (self.primary,))]
        if self.terms.need_one_request:
            self.failure, self.phase = ReadConflict(self.primary, self.start_ts), Phase.DONE
            return []
        if self._prewritten or not can_decide:
            self._change_to_two_phases()
            return self._prewrites(groups, now_s)
        self.phase, self._locked_since_s = Phase.PREWRITE_OTHERS, now_s
        self._decision_keys = dict.fromkeys(keys)
        self._drop(keys)
        return self._prewrites(groups[1:], now_s)

    def _can_decide_in(self, region: Region) -> bool:
        """Whether one log entry of the region can evaluate all updates and refresh all reads."""
        if self._needs_two_phases or (self._updates and not region.covers_all(tuple(self._updates))):
            return False
        if self.terms != NO_TERMS and self.stamp is not Stamp.LEADER:
            return False
        spans = chain(self._reads.spans if self._reads else (), (one.span for one in self.terms.conditions))
        return are_within(spans, region.start, region.end)

    def _decision(self, route: RegionRoute, keys: tuple[bytes, ...]) -> RegionRequest:
        epoch, mutations = route.region.epoch, tuple(map(self._mutations.__getitem__, keys))
        kind, terms, is_stamped = self.stamped_kind, self.terms, self.stamp is Stamp.LEADER
        common = epoch, mutations, self.start_ts, terms.blind, self._min_commit_ts
        if kind == _STAMPED_ONE_PHASE:
            return RegionRequest(kind if is_stamped else _ONE_PHASE, route, keys, OnePhaseRequest(*common))
        spans = () if self._reads is None else self._reads.spans
        if not is_stamped:
            return RegionRequest(_EXTENDED_ONE_PHASE, route, keys, ExtendedOnePhaseRequest(*common, spans))
        request = ConditionalWriteRequest(*common, spans, terms.conditions, terms.commit_before)
        return RegionRequest(kind, route, keys, request)

    def _takes_long(self, now_s: float) -> bool:
        """Whether locks outside the primary's region need a heartbeat, which only a locked primary can have."""
        return bool(self._prewritten) and now_s > self._locked_since_s + HEARTBEAT_MS / 1000

    def _change_to_two_phases(self) -> None:
        """Lock the remaining keys, too."""
        self.phase = Phase.PREWRITE
        self._pending = {self.primary: None} | self._decision_keys | self._pending

    def _prewrites(self, groups: Sequence[KeyGroup], now_s: float) -> list[RegionRequest]:
        ttl_ms = lock_ttl_ms(now_s - self._begun_s, self._size_bytes)
        updates = [(route, sorted(self._updates.keys() & keys)) for route, keys in groups if self._updates]
        if updates := [group for group in updates if group[1]]:
            route, first_keys = min(updates, key=lambda group: group[1][0])
            return [self._prewrite(route, next(iter(self._chunks(first_keys))), ttl_ms)]
        return [self._prewrite(route, chunk, ttl_ms) for route, keys in groups for chunk in self._chunks(keys)]

    def _prewrite(self, route: RegionRoute, keys: tuple[bytes, ...], ttl_ms: int) -> RegionRequest:
        are_updates = keys[0] in self._updates
        # A reader that meets the lock can push min_commit_ts above its read timestamp instead of waiting. But each push
        # would make a commit refresh its reads again, so their locks have no min_commit_ts.
        min_commit_ts = Ts(0 if self._reads is not None and self._reads.spans else self.start_ts + 1)
        request = (PrewriteUpdatesRequest if are_updates else PrewriteRequest)(
            route.region.epoch,
            tuple(map(self._mutations.__getitem__, keys)),
            self.primary,
            self.start_ts,
            ttl_ms,
            min_commit_ts,
            len(self._mutations),
            assign_min_commit_ts=self.phase is Phase.PREWRITE_OTHERS,
        )
        return RegionRequest(_PREWRITE_UPDATES if are_updates else _PREWRITE, route, keys, request)

    def _refreshes(self, groups: Sequence[KeyGroup]) -> list[RegionRequest]:
        assert self._refresh is not None
        return [
            RegionRequest(_REFRESH, route, (), RefreshRequest(route.region.epoch, spans, self.start_ts, self.commit_ts))
            for route, starts in groups
            for spans in self._refresh.spans_in(route.region, starts)
        ]

    def _request_all(self, kind: int, groups: Sequence[KeyGroup]) -> list[RegionRequest]:
        return [
            self._request(kind, route, chunk)
            for route, keys in groups
            for chunk in self._chunks(self._locking_keys(keys))
        ]

    def _request(self, kind: int, route: RegionRoute, keys: tuple[bytes, ...]) -> RegionRequest:
        epoch, start_ts = route.region.epoch, self.start_ts
        request: CommitRequest | BatchRollbackRequest | CheckTxnStatusRequest
        if kind == _COMMIT:
            request = CommitRequest(epoch, keys, start_ts, self.commit_ts)
        elif kind == _ROLLBACK:
            request = BatchRollbackRequest(epoch, keys, start_ts)
        else:
            request = CheckTxnStatusRequest(epoch, keys[0], start_ts, Ts(0), start_ts)
        return RegionRequest(kind, route, keys, request)

    def _chunks(self, keys: Sequence[bytes]) -> Iterable[tuple[bytes, ...]]:
        if len(keys) <= BATCH_KEYS_MAX and self._size_bytes <= BATCH_BYTES_MAX:
            return (tuple(keys),)
        return self._split(keys)

    def _split(self, keys: Sequence[bytes]) -> Iterator[tuple[bytes, ...]]:
        chunk: list[bytes] = []
        chunk_bytes = 0
        for key in keys:
            size = len(key) + len(self._mutations[key].value)
            if chunk and (len(chunk) == BATCH_KEYS_MAX or chunk_bytes + size > BATCH_BYTES_MAX):
                yield tuple(chunk)
                chunk, chunk_bytes = [], 0
            chunk.append(key)
            chunk_bytes += size
        yield tuple(chunk)

    def _locking_keys(self, keys: Sequence[bytes]) -> Sequence[bytes]:
        return keys if self._all_keys_lock else [key for key in keys if self._locks(key)]

    def _locks(self, key: bytes) -> bool:
        return self._mutations[key].op is not _CHECK

    # ---- answers ----------------------------------------------------------------------------------------------------

    def set_timestamp(self, ts: Ts, now_s: float) -> None:
        """Take a new timestamp of the oracle; see `needs_timestamp`. The transaction commits at it or above it."""
        self._min_commit_ts = max(self._min_commit_ts, ts)
        self._timestamp_s, self.stamp = now_s, Stamp.TAKEN
        if self.phase is Phase.TIMESTAMP:
            assert ts > self.start_ts
            # Normally `ts` is above the min_commit_ts of the prewrites. A read at a timestamp in the future can push
            # min_commit_ts above `ts`, and the secondaries then reject a lower commit_ts.
            self.commit_ts = self._min_commit_ts
            self.phase = Phase.COMMIT
            self._pending = {self.primary: None} | dict.fromkeys(self._prewritten)
            if self._failed_update is not None:
                self.phase = Phase.REFRESH
            elif self._first_expiry is not None and physical_ms(self.commit_ts) >= self._first_expiry[0]:
                self._fail(ReadConflict(self._first_expiry[1], self.start_ts))
            elif spans := self._spans_to_refresh():
                self.phase, self._refresh = Phase.REFRESH, RefreshProgress(spans)
        elif self.phase is Phase.COMMIT and not self.may_be_committed:
            self.commit_ts = self._min_commit_ts
            if 0 < self.terms.commit_before <= self.commit_ts:
                self.phase = Phase.TIMESTAMP

    def _spans_to_refresh(self) -> list[Span]:
        spans, ranges = ((), []) if self._reads is None else (self._reads.spans, self._reads.ranges())
        leased = self.terms.leased if self.terms.commit_before <= self.commit_ts else ()
        return list(dict.fromkeys((*spans, *((key, None) for key in leased if range_with(ranges, key) is None))))

    def sent(self, request: RegionRequest) -> None:
        """Record that the request is being sent and may have an effect from now on."""
        if request.kind in _PREWRITES:
            self._prewritten.update(dict.fromkeys(request.keys))
        elif self._decides(request):
            self._decision_in_flight = True

    def not_sent(self, request: RegionRequest) -> None:
        """The request did not leave this process."""
        if self._decides(request):
            self._decision_in_flight = False

    def unanswered(self, request: RegionRequest) -> None:
        """Handle the loss of the answer to a request that was sent."""
        if self._decides(request):
            self._decision_in_flight, self._decision_unanswered = False, True
        self._prewrite_unanswered |= request.kind in _PREWRITES

    def accepted(self, request: RegionRequest, reply: object) -> None:
        """Handle the success of a request."""
        self._was_refused = False
        match reply:
            case OnePhaseReply(commit_ts=commit_ts):
                self._decided(commit_ts)
                self._clean_up(Phase.COMMIT_SECONDARIES)
            case PrewriteReply(errors=(), min_commit_ts=min_commit_ts):
                self._min_commit_ts = max(self._min_commit_ts, min_commit_ts)
                if isinstance(reply, PrewriteUpdatesReply) and reply.first_expiry is not None:
                    self._first_expiry = min(reply.first_expiry, self._first_expiry or reply.first_expiry)
                self._finish_keys(request.keys, Phase.PREWRITE, Phase.TIMESTAMP)
                self._finish_keys(request.keys, Phase.PREWRITE_OTHERS, Phase.ONE_PHASE)
                if self.phase is Phase.ONE_PHASE:
                    self._pending = self._decision_keys.copy()
            case PrewriteReply(errors=errors):
                for error in errors:
                    self._prewrite_refused(error)
                if request.kind == _PREWRITE_UPDATES:
                    self.blocked_updates = request.keys
            case RefreshReply():
                self._refreshed(request, reply)
            case CommitReply(commit_ts=commit_ts):
                if self.phase is Phase.COMMIT:
                    self._decided(commit_ts)
                    self.phase = Phase.COMMIT_SECONDARIES
                    self._drop_keys_without_lock()
                self._finish_keys(request.keys, Phase.COMMIT_SECONDARIES, Phase.DONE)
            case CheckTxnStatusReply(commit_ts=commit_ts, lock_ttl_ms=0):
                self._take_status(commit_ts)
            case _:
                self._rolled_back(request)

    def refused(self, request: RegionRequest, detail: ErrorDetail) -> bool:
        """Handle the refusal of a request.

        Returns False if the reason is an outdated route, overload, or a reservation to which the commit does not yield.
        The driver must then handle the refusal, and the request is sent again.
        """
        if isinstance(detail, OutcomeUnknown):
            self.unanswered(request)
            return False
        self.not_sent(request)
        reserved = reserved_key(detail)
        is_strict, self._was_refused = self._was_refused, bool(reserved)  # other reservations admit a repetition
        if reserved and not self.may_be_committed and self._yields_to(reserved, is_strict=is_strict):
            self._yield_to_reservation(request, detail)
            return True
        if REMEDY[type(detail)] in (Remedy.REROUTE, Remedy.BACK_OFF) or isinstance(detail, DeadlineExceeded):
            return False
        match request.kind:
            case kind if kind in _ONE_PHASE_KINDS:
                self._one_phase_refused(detail)
            case Kind.KV_PREWRITE | Kind.KV_PREWRITE_UPDATES:
                self._prewrite_refused(detail)
            case Kind.KV_REFRESH:
                self._refresh_refused(detail)
            case Kind.KV_COMMIT if self.phase is Phase.COMMIT:
                self._commit_refused(detail)
            case Kind.KV_CHECK_TXN_STATUS:
                self.failure = detail
                self.phase = Phase.UNKNOWN
            case Kind.KV_BATCH_ROLLBACK if isinstance(detail, AlreadyCommitted):
                # The first one-phase request met a lock, and a duplicate of it has committed since.
                self._decided(detail.commit_ts)
                self._clean_up(Phase.COMMIT_SECONDARIES)
            case Kind.KV_BATCH_ROLLBACK:
                self._rolled_back(request)
            case _:  # another client has finished this secondary
                self._finish_keys(request.keys, Phase.COMMIT_SECONDARIES, Phase.DONE)
        return True

    def give_up(self, cause: ErrorDetail | None = None) -> None:
        """Stop the commit. Locks are rolled back unless the transaction may be committed.

        `cause` is a lock or reservation that the transaction does not wait for. The driver then continues while
        `is_open`.
        """
        if cause is not None and self.failure is None:
            self.failure = cause
        if not self.is_open:
            return
        if self.may_be_committed and cause is not None and self.phase is Phase.ONE_PHASE:
            self.phase = Phase.CHECK_STATUS  # time is left to check the status, which rolls back if not committed
        elif self.may_be_committed:
            self.phase = Phase.UNKNOWN
        elif self._prewritten or self._one_phase_may_succeed:
            # A late duplicate of a one-phase request that met a lock could still commit. The rollback prevents that.
            self._roll_back()
        else:
            self.phase = Phase.DONE

    def abandon_cleanup(self) -> None:
        """Leave the remaining locks to the clients that meet them."""
        assert self.has_cleanup
        self.phase = Phase.DONE

    # ---- transitions ------------------------------------------------------------------------------------------------

    def _decides(self, request: RegionRequest) -> bool:
        """Whether executing the request commits the transaction."""
        kind = request.kind
        return kind in _ONE_PHASE_KINDS or (kind == _COMMIT and self.phase is Phase.COMMIT)

    def _decided(self, commit_ts: Ts) -> None:
        self.commit_ts = commit_ts
        self._decision_in_flight = self._decision_unanswered = False

    def _finish_keys(self, keys: Iterable[bytes], phase: Phase, next_phase: Phase) -> None:
        """Mark keys as processed in `phase`. After the last key, `next_phase` begins."""
        if self.phase is not phase:
            return  # a late answer: another answer has changed the phase
        self._drop(keys)
        if not self._pending:
            self.phase = next_phase

    def _clean_up(self, phase: Phase) -> None:
        """Process the prewritten keys after a decision that took one request."""
        self.phase = phase
        self._pending = dict.fromkeys(self._prewritten)
        self._drop_keys_without_lock()
        self._finish_keys((), phase, Phase.DONE)

    def _drop(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            self._pending.pop(key, None)

    def _drop_keys_without_lock(self) -> None:
        if not self._all_keys_lock:
            self._drop([key for key in self._pending if not self._locks(key)])

    def _yields_to(self, reserved: bytes, *, is_strict: bool) -> bool:
        """Whether to give up for the reservation of a key. Its holder may be waiting for a lock of this commit."""
        if reserved in self._updates:  # no conflict: a holder that meets a live lock admits this commit
            return is_strict and self.yields and not self.has_only_updates and self._holds_locks()
        return self.yields or (is_strict and any(map(self._has_locked, self._updates)))

    def _yield_to_reservation(self, request: RegionRequest, detail: ErrorDetail) -> None:
        if request.kind in _PREWRITES and not self._prewrite_unanswered:
            for key in request.keys:  # these keys need no rollback, whose log entries would delay the holder
                self._prewritten.pop(key, None)
        self.reservation_met = detail

    def _one_phase_refused(self, detail: ErrorDetail) -> None:
        if isinstance(detail, KeyIsLocked):
            self._one_phase_may_succeed = True
            self._met(detail)
            return
        if isinstance(detail, CommitTsTooLow):
            self._one_phase_may_succeed = True
            self.stamp = Stamp.LEADER if self.stamp is Stamp.LEADER else Stamp.CLIENT
            return
        if isinstance(detail, LimitExceeded) and detail.what == REFRESH_LIMIT:
            self._one_phase_may_succeed = self._needs_two_phases = True
            if not (
                self.may_be_committed or self.terms.need_one_request
            ):  # otherwise the next request asks for the status
                self._change_to_two_phases()
            return
        if isinstance(detail, _CONFLICTS) or _is_failed_update(detail):
            # The refusal is permanent, so duplicates of this request are refused as well.
            self._decision_unanswered = False
        self.failure = detail
        if self._prewritten and not self.may_be_committed:
            self._roll_back()
        else:
            self.phase = Phase.UNKNOWN if self.may_be_committed else Phase.DONE

    def _prewrite_refused(self, detail: ErrorDetail) -> None:
        if self.phase not in (Phase.PREWRITE, Phase.PREWRITE_OTHERS):
            return
        if isinstance(detail, KeyIsLocked):
            self._met(detail)
            if self.phase is Phase.PREWRITE_OTHERS:
                self._change_to_two_phases()
        elif _is_failed_update(detail) and (spans := self._spans_that_conflict()):
            self.phase, self._refresh, self._failed_update = Phase.TIMESTAMP, RefreshProgress(spans), detail
        else:
            self._fail(detail)

    def _spans_that_conflict(self) -> list[Span]:
        """The reads, and the keys that are written or locked without an update."""
        spans, ranges = ((), []) if self._reads is None else (self._reads.spans, self._reads.ranges())
        keys = (key for key in self._mutations if key not in self._updates and range_with(ranges, key) is None)
        return list(dict.fromkeys((*spans, *((key, None) for key in keys))))

    def _refreshed(self, request: RegionRequest, reply: RefreshReply) -> None:
        if self.phase is not Phase.REFRESH:
            return
        assert self._refresh is not None and isinstance(request.request, RefreshRequest)
        self._refresh.confirm(request.request.reads, reply)
        if len(self._refresh):
            return
        if self._failed_update is None:
            self.phase = Phase.COMMIT
        else:
            self._fail(self._failed_update)

    def _refresh_refused(self, detail: ErrorDetail) -> None:
        if self.phase is not Phase.REFRESH:
            return
        if isinstance(detail, KeyIsLocked):
            self._met(detail)
        else:
            self._fail(detail)

    def _met(self, lock: KeyIsLocked) -> None:
        self.locks_met.append(lock)
        if lock.key in self._updates and lock.start_ts > self.start_ts and self._holds_locks():
            self._younger_locks.setdefault((lock.key, lock.start_ts), self._round_s)

    def _holds_locks(self) -> bool:
        return any(map(self._has_locked, self._prewritten))

    def _has_locked(self, key: bytes) -> bool:
        return key in self._prewritten and (self.phase is Phase.REFRESH or key not in self._pending)

    def _fail(self, detail: ErrorDetail) -> None:
        self.failure = detail
        self._roll_back()

    def _commit_refused(self, detail: ErrorDetail) -> None:
        if isinstance(detail, CommitTsTooLow):
            # min_commit_ts never falls, so duplicates with this timestamp are refused as well.
            self._decision_unanswered = False
            self._min_commit_ts = max(self._min_commit_ts, detail.min_commit_ts)
            self.commit_ts = Ts(0)
            self.phase = Phase.TIMESTAMP
            return
        if isinstance(detail, RolledBack | LockNotFound | KeyIsLocked):
            # Neither our lock nor a commit record exists: the lock expired, and another client rolled it back for good.
            self._decision_unanswered = False
            detail = RolledBack(self.primary, self.start_ts)
        self.failure = detail
        if self.may_be_committed:
            self.phase = Phase.UNKNOWN
        else:
            self._roll_back()

    def _take_status(self, commit_ts: Ts) -> None:
        """The outcome of the one-phase request. It is atomic, so the status of the primary holds for all keys."""
        self._decided(commit_ts)
        self._clean_up(Phase.COMMIT_SECONDARIES if commit_ts else Phase.ROLLBACK_SECONDARIES)
        if not commit_ts:
            self.failure = RolledBack(self.primary, self.start_ts)

    def _roll_back(self) -> None:
        assert not self.may_be_committed, "a transaction that may be committed is never rolled back"
        self.locks_met.clear()
        self.commit_ts = Ts(0)
        self.phase = Phase.ROLLBACK_PRIMARY
        self._pending = {self.primary: None} | dict.fromkeys(self._prewritten or self._mutations)
        self._drop_keys_without_lock()

    def _rolled_back(self, request: RegionRequest) -> None:
        if self.phase is Phase.ROLLBACK_PRIMARY:
            self.phase = Phase.ROLLBACK_SECONDARIES
        self._finish_keys(request.keys, Phase.ROLLBACK_SECONDARIES, Phase.DONE)
