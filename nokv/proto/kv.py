"""Requests and replies for keys and transactions, one pair for each Kind.KV_*. nokv.mvcc has the rules.

- Every request begins with the region's epoch that its sender knows. The region id is in the frame header.
- Keys are user keys of 1 to KEY_BYTES_MAX bytes. An empty `end` means the end of the region.
- Replies contain results only. An error is sent as an ERROR frame.
- Integers in values are signed 64-bit numbers in canonical decimal text, as in Redis. Each number has exactly
  one text, so equal counters have equal bytes.
"""

import re
from collections.abc import Iterable
from enum import IntEnum
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from nokv.proto.errors import AlreadyExists, InvalidArgument, KeyIsLocked, LimitExceeded, WriteConflict
from nokv.proto.fixed_texts import START_TS
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import LATEST, RegionId, StoreId, Ts
from nokv.proto.region import RegionEpoch, prefix_end

# ---- reads ----------------------------------------------------------------------------------------------------------


class ReadMode(IntEnum):
    """How a read at LATEST is proven to be linearizable, and who may answer it."""

    LEASE = 0
    """The leader answers the read under its lease. Without a lease, the leader answers as for READ_INDEX."""
    READ_INDEX = 1
    """The leader answers after a quorum has confirmed its leadership since the read arrived. READ_INDEX depends on no
    clock."""
    FOLLOWER = 2
    """Any replica may answer. A quorum must confirm the leader after the read arrived, and the replica must have
    applied all entries that the leader had committed."""


STALENESS_MS_MAX: Final = (1 << 31) - 1
"""The highest `max_staleness_ms`, about 25 days."""


class GetRequest(Struct, array_like=True, frozen=True, gc=False):
    """Read one key at `ts`. At LATEST, the read returns the newest committed version and is linearizable. `mode` has
    an effect only at LATEST.

    `max_staleness_ms` applies to the mode FOLLOWER at LATEST. If it is above 0, the reply may lack writes that were
    acknowledged at most this long before the request was sent.
    """

    epoch: RegionEpoch
    key: bytes
    ts: Ts
    mode: ReadMode = ReadMode.LEASE
    max_staleness_ms: Annotated[int, Meta(ge=0, le=STALENESS_MS_MAX)] = 0


class GetReply(Struct, array_like=True, frozen=True, gc=False):
    """The value of a key and the commit timestamp of its version. They are None and 0 if the key was not found.

    `expire_ms` is the physical time of the oracle at which the value expires, or 0 if it never expires. A read at
    LATEST may return a value that has already expired. To detect this, the client then requests a timestamp from the
    oracle and compares it with `expire_ms`.

    A read at LATEST ignores a lock on the primary key of a transaction. If this read has ignored such a lock,
    `passed_ts` is the start_ts of that transaction, and otherwise 0. The transaction may still commit below timestamps
    that the oracle has issued before the read.
    """

    value: bytes | None
    commit_ts: Ts = Ts(0)
    expire_ms: int = 0
    passed_ts: Ts = Ts(0)


class BatchGetRequest(Struct, array_like=True, frozen=True):
    """Read many keys of one region at `ts`. At LATEST each key is read independently, so the values are not from one
    snapshot."""

    epoch: RegionEpoch
    keys: tuple[bytes, ...]
    ts: Ts


class BatchGetReply(Struct, array_like=True, frozen=True):
    """Values in the order of the request's keys, None if not found.

    `expires` has the expiry of each value (see GetReply). At LATEST it is empty if no value expires. `passed` has
    the `passed_ts` of each key (see GetReply), or is empty if all are 0.
    """

    values: tuple[bytes | None, ...]
    expires: tuple[int, ...] = ()
    passed: tuple[Ts, ...] = ()


class ScanRequest(Struct, array_like=True, frozen=True, gc=False):
    """Read up to `limit` pairs of `start <= key < end` at `ts`. `reverse` starts at the high end of the range.
    `expiring_only` leaves out values that never expire.

    `count_only` allows a CountReply. If `records` is the prefix of a table's records, the count leaves out the entries
    of local indexes.
    """

    epoch: RegionEpoch
    start: bytes
    end: bytes
    limit: int
    ts: Ts
    reverse: bool = False
    keys_only: bool = False
    expiring_only: bool = False
    count_only: bool = False
    records: bytes = b""


class CheckedScan(ScanRequest, frozen=True):
    """A scan that has arrived with low priority, such as the scan of a backup.

    Such a scan is not urgent, so the engine checks the pages that it reads for damage. A worker creates
    this request for itself; it is never sent.
    """

    work_max: int = 0
    """The page ends after the work of this many pairs that are read one by one; 0: no such limit."""


class ScanReply(Struct, array_like=True, frozen=True):
    """Pairs in scan order. With `keys_only`, all values are None.

    `more` says that a limit ended the page before the range did. Even an empty page may have `more`. With `more`,
    `resume` is the `start` of the next request, or its `end` if `reverse` is set. `expiries` has (index of a pair, its
    expiry in the oracle's physical milliseconds) for pairs that expire.
    """

    pairs: tuple[tuple[bytes, bytes | None], ...]
    more: bool = False
    resume: bytes = b""
    expiries: tuple[tuple[int, int], ...] = ()


class CountReply(ScanReply, frozen=True):
    """The reply to a scan with `count_only`. The page has `count` keys in addition to those in `pairs`."""

    count: int = 0


class Follow(Struct, array_like=True, frozen=True, gc=False):
    """Describes how each value of a page names another key. That key is `prefix + value[skip:]`."""

    prefix: bytes
    skip: Annotated[int, Meta(ge=0)] = 0

    def keys_of(self, pairs: Iterable[tuple[bytes, bytes | None]]) -> list[bytes]:
        """The keys that these pairs name."""
        prefix = self.prefix
        skip = self.skip
        return [prefix + (value or b"")[skip:] for _, value in pairs]


class ValueLease(Struct, array_like=True, frozen=True, gc=False):
    """A promise that a key has `value` at all timestamps with since <= ts < until
    (nokv.workers.transactions.value_leases).
    """

    value: bytes | None
    since: Ts
    until: Ts


class Page(Struct, array_like=True, frozen=True, gc=False):
    """Up to `limit` pairs of `start <= key < end`, as in a ScanRequest."""

    start: bytes
    end: bytes
    limit: Annotated[int, Meta(ge=1)]
    reverse: bool = False


PAGES_PAIRS_MAX: Final = 256
"""Maximum sum of the limits of `LookupRequest.pages`. A leader reads this many pairs in a few milliseconds."""


class LookupRequest(Struct, array_like=True, frozen=True):
    """Read `keys`, up to `limit` pairs of `start <= key < end`, and the keys that these pairs name, from one snapshot.

    If `ts` is 0, the leader gets a new timestamp from the oracle, which is used only for this request. LATEST has the
    same effect, but also allows the leader to answer without a timestamp. A reply without a timestamp must contain
    everything that was requested. If `may_continue` is set, such a reply may lack keys, but must still have all pairs
    of the range. `keys` may lie in any region.

    `stable` is a key of another region that seldom changes. The reply has its value if the leader has a lease on the
    key. `pages` has the ranges of concurrent calls that share this request, and these ranges cannot be read at LATEST.
    """

    epoch: RegionEpoch
    keys: tuple[bytes, ...]
    ts: Ts
    start: bytes = b""
    end: bytes = b""
    limit: int = 0
    reverse: bool = False
    follow: Follow | None = None
    may_continue: bool = False
    stable: bytes = b""
    pages: tuple[Page, ...] = ()


class LookupReply(Struct, array_like=True, frozen=True):
    """The result of a lookup.

    `ts` is the timestamp of the snapshot, or LATEST. `values` maps each key that was read to its value, or to None if
    it has no value. `expiries` has the `expire_ms` (see GetReply) of the values that expire. `is_complete` is False if
    keys are missing, because they lie in another region or did not fit into the reply.
    """

    ts: Ts
    values: dict[bytes, bytes | None]
    expiries: dict[bytes, int]
    page: ScanReply
    is_complete: bool
    changed_ts: Ts = LATEST
    """The newest commit timestamp of `values`. It is LATEST if unknown, for example because a key has no value."""
    issued_ts: Ts = Ts(0)
    """A timestamp that the oracle had passed before the read.

    After a read at LATEST, writes to the regions that were read commit above this timestamp. The field is 0 in a
    complete reply to a request with a range.
    """
    group: int = 0
    """A hint for combining lookups: if several regions of one node reply with the same number, a single lookup can
    probably read keys from all of them.

    0 means that a lookup can read only this region.
    """
    leased_until: Ts = Ts(0)
    """The end of the lease that has provided the value of `stable`, or 0."""
    pages: tuple[ScanReply, ...] = ()
    """The results for `LookupRequest.pages`. A page that meets a lock is empty and has `more` set."""


class ChangesRequest(Struct, array_like=True, frozen=True, gc=False):
    """Read the puts and deletes of `start <= key < end` with after_ts < commit_ts <= ts.

    The request is a snapshot read at `ts`: after the reply, no transaction commits in the range at or below `ts`. The
    reply contains at most `limit` changes. With `after_ts` equal to `ts` the request is only a fence: it returns no
    changes, and afterwards every read sees all commits of the range up to `ts`.

    `start_ts` continues a page that ended between the changes of one key: for the key `start`, the request reads only
    changes at or below `start_ts`. 0 means `ts`. With `previous`, the reply also has the previous values.

    `recorder` is the id of the leader's in-memory record of recent changes, from the last changes.AwaitChangeReply, or
    0. By sending the id, the client confirms that it took `ts` after the record began. The leader then knows that the
    record has all changes above `ts`, and answers later requests from the record instead of searching the range.
    """

    epoch: RegionEpoch
    start: bytes
    end: bytes
    after_ts: Ts
    ts: Ts
    limit: int
    start_ts: Ts = Ts(0)
    previous: bool = False
    recorder: int = 0


class KeyChange(Struct, array_like=True, frozen=True, gc=False):
    """A committed put, or a delete (`value` None).

    `expire_ms` has the same meaning as in GetReply. `previous` is the value that the key had directly before, None if
    it had none or if the request did not ask for it.
    """

    key: bytes
    commit_ts: Ts
    value: bytes | None
    expire_ms: int = 0
    previous: bytes | None = None


class ChangesReply(Struct, array_like=True, frozen=True):
    """Changes in the order of their keys, and the newest change of each key first.

    `more` says that a limit ended the page before the range did. Even an empty page may have `more`. With `more`,
    `resume` and `resume_ts` are `start` and `start_ts` of the next request.
    """

    changes: tuple[KeyChange, ...]
    more: bool = False
    resume: bytes = b""
    resume_ts: Ts = Ts(0)


Span = tuple[bytes, bytes | None]
"""Keys that a transaction has read: (key, None), or (start, end) of a range.

An empty end means the end of the key space.
"""
SPANS_MAX: Final = 1024
"""Maximum number of spans in one request, so that no request occupies a node for long."""


def are_within(spans: Iterable[Span], region_start: bytes, region_end: bytes) -> bool:
    """Whether all keys of the spans lie in the region. An empty `region_end` is unbounded."""
    for start, end in spans:
        if start < region_start:
            return False
        if region_end and (start >= region_end or (end is not None and not b"" < end <= region_end)):
            return False
    return True


class RefreshRequest(Struct, array_like=True, frozen=True):
    """Confirm that the spans are the same at `ts` as at `start_ts`. Locks of the transaction `start_ts` are ignored.

    The request is a snapshot read at `ts`: after the reply, no transaction commits in the spans at or below `ts`.
    """

    epoch: RegionEpoch
    reads: tuple[Span, ...]
    start_ts: Ts
    ts: Ts


class RefreshReply(Struct, array_like=True, frozen=True, gc=False):
    """The first `done` spans are unchanged. If a limit has ended the request, the next span is unchanged below the key
    `resume`."""

    done: int
    resume: bytes = b""


# ---- writes ---------------------------------------------------------------------------------------------------------


class MutationOp(IntEnum):
    """The effect of a mutation on its key. The values of this enum are on disks, so they must not change."""

    PUT = 0
    DELETE = 1
    LOCK = 2
    """Locks the key without changing it, for `lock()` and `for_update`."""
    INSERT = 3
    """Puts a value if the key has none. If the key has a value, the request fails with AlreadyExists."""
    CHECK_NOT_EXISTS = 4
    """The request fails with AlreadyExists if the key has a value. CHECK_NOT_EXISTS writes and locks nothing."""
    UPDATE = 5
    """Atomic operations on the newest value (updates.py).

    OnePhaseRequest and PrewriteRequest do not allow this mutation.
    """


class Until(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """An expiry (see GetReply) in place of a time to live.

    If `expire_ms` has already passed at the commit, the value expires 1 ms after its commit, because watchers must see
    a put before its expiry.
    """

    expire_ms: int


class Mutation(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A change of one key.

    For a PUT or INSERT, `ttl_ms` is the time to live of the value after its commit, or 0 if the value does not expire.
    An UPDATE keeps the expiry. It may have a `ttl_ms`, which applies if the key has no value.

    Older nodes refuse unknown fields, even with a default value. So a new feature adds a type to an existing field,
    like `Until`, instead of adding a field.
    """

    op: MutationOp
    key: bytes
    value: bytes = b""
    ttl_ms: int | Until = 0


class OnePhaseRequest(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Commit mutations of one region in one log entry. The region's leader assigns the commit timestamp.

    `blind` says that the caller has read nothing, so a version newer than `start_ts` is no conflict. The write is
    committed above this version if the leader can prove that the commit timestamp is below every future start_ts. If
    the leader cannot prove this, the reply is WriteConflict. Repeating the request with the same start_ts returns the
    first outcome.

    `min_commit_ts` is a lower bound of the commit timestamp. Keys in other regions, prewritten with
    `assign_min_commit_ts`, will be committed at the same timestamp.
    """

    epoch: RegionEpoch
    mutations: tuple[Mutation, ...]
    start_ts: Ts
    blind: bool = False
    min_commit_ts: Ts = Ts(0)


class ExtendedOnePhaseRequest(OnePhaseRequest, frozen=True):
    """A one-phase commit that may contain updates, and is refused if `reads` have changed since `start_ts`. It is never
    blind."""

    reads: tuple[Span, ...] = ()


class WithExpiry(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The expected value of a condition that also checks the expiry.

    `expire_ms` is 0 for a value that never expires.
    """

    value: bytes
    expire_ms: int


class Condition(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """Requires that `key` has `value` at the commit, or no value if `value` is None.

    If `end` is set, the condition requires that no key from `key` up to `end` has a value.
    """

    key: bytes
    value: bytes | WithExpiry | None = None
    end: bytes | None = None

    @property
    def span(self) -> Span:
        """The keys that the condition concerns."""
        return self.key, self.end

    @property
    def value_bytes(self) -> int:
        """The length of the expected value."""
        return len(self.value.value if isinstance(self.value, WithExpiry) else self.value or b"")

    def holds_for(self, value: bytes | None, expire_ms: int) -> bool:
        """Whether a key with this value and expiry satisfies the condition."""
        return self.value == value or (value is not None and self.value == WithExpiry(value, expire_ms))


Secondaries = tuple[tuple[StoreId, RegionId, tuple[bytes, ...]], ...]
"""The locks of a transaction in other regions: the store that leads a region, the region, and its locked keys.

If the request commits the transaction, the leader that handles the request tells these regions to commit the locks.
"""
SECONDARIES_MAX: Final = 64
"""Maximum number of keys in `Secondaries`.

A read that meets the locks of these keys commits the locks in memory, which takes about a millisecond for this many
keys.
"""


class ConditionalWriteRequest(ExtendedOnePhaseRequest, frozen=True):
    """The general one-phase commit, of which OnePhaseRequest and ExtendedOnePhaseRequest are special cases.

    The request may set `blind` if it has no `reads`.

    The reply is ReadConflict if a condition does not hold, or if the commit timestamp would not be below
    `commit_before` (0: no limit).
    """

    conditions: tuple[Condition, ...] = ()
    commit_before: Ts = Ts(0)
    secondaries: Secondaries = ()


REFRESH_VISITED_MAX: Final = 2048
"""Maximum number of records that a one-phase commit may visit to check that its `reads` have not changed. Replicas of
all versions must agree on this number."""


class OnePhaseReply(Struct, array_like=True, frozen=True, gc=False):
    """The mutations are durable and visible from `commit_ts` on."""

    commit_ts: Ts


class PrewriteRequest(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The first phase of a commit: check and lock the keys.

    `min_commit_ts` is a lower bound of the commit timestamp, or 0 for no bound. `txn_size` is the number of keys that
    the transaction commits, as a hint for clients that resolve the locks.

    With `assign_min_commit_ts`, the region's leader raises min_commit_ts above every read timestamp of the region and
    returns it. So the client needs no commit timestamp from the oracle.
    """

    epoch: RegionEpoch
    mutations: tuple[Mutation, ...]
    primary: bytes
    start_ts: Ts
    lock_ttl_ms: int
    min_commit_ts: Ts = Ts(0)
    txn_size: int = 0
    assign_min_commit_ts: bool = False


PrewriteError = KeyIsLocked | WriteConflict | AlreadyExists | InvalidArgument | LimitExceeded


class PrewriteReply(Struct, array_like=True, frozen=True):
    """If `errors` is empty, every key is locked. With errors, nothing was changed, and there is one error for each
    refused key.

    `min_commit_ts` is the min_commit_ts of the locks, if the request had `assign_min_commit_ts`.
    """

    errors: tuple[PrewriteError, ...] = ()
    min_commit_ts: Ts = Ts(0)


class CheckedPrewriteRequest(PrewriteRequest, frozen=True):
    """A prewrite with conditions on its keys. They must hold at `start_ts`, or the reply is ReadConflict."""

    conditions: tuple[Condition, ...] = ()


class PrewriteUpdatesRequest(PrewriteRequest, frozen=True):
    """The prewrite of mutations that are all updates. The commit timestamp must come from the oracle afterwards."""


class PrewriteUpdatesReply(PrewriteReply, frozen=True):
    """The reply to a prewrite of updates.

    `first_expiry` has the expiry and the key of the updated value that expires first. The transaction must commit
    before that time.
    """

    first_expiry: tuple[int, bytes] | None = None


class LeaseCommand(PrewriteRequest, frozen=True):
    """The prewrite of a pinned lock on the primary (nokv.mvcc.two_phase.lease).

    It takes the place of the lease whose start_ts is `replaces`. Only a region's leader proposes this command, and no
    client can send it.
    """

    replaces: Ts = Ts(0)


class CommitRequest(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The second phase of a commit, for keys of one region."""

    epoch: RegionEpoch
    keys: tuple[bytes, ...]
    start_ts: Ts
    commit_ts: Ts
    secondaries: Secondaries = ()


DecidingRequest = ConditionalWriteRequest | CommitRequest


def encode_request(request: Struct) -> bytes:
    """The body of a request.

    Empty `secondaries` and the unused last fields of a `Claim` are left out, so that the log does not store them.
    """
    if type(request) is SequenceRequest and request.claim is not None and request.claim.line is None:
        unused = 1 if request.claim.listed_ts else 2
        request = msgspec.structs.replace(request, claim=msgspec.structs.astuple(request.claim)[:-unused])
    is_short = isinstance(request, DecidingRequest) and not request.secondaries
    return encode_body(msgspec.structs.astuple(request)[:-1] if is_short else request)


class CommitReply(Struct, array_like=True, frozen=True, gc=False):
    """The keys are committed. `commit_ts` is the timestamp of the first commit request that succeeded."""

    commit_ts: Ts


class BatchRollbackRequest(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Undo the transaction on the keys and write rollback records, so that a late prewrite is refused."""

    epoch: RegionEpoch
    keys: tuple[bytes, ...]
    start_ts: Ts


class BatchRollbackReply(Struct, array_like=True, frozen=True, gc=False):
    """The transaction is rolled back on every key."""


class TxnOutcome(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The outcome of a transaction, and one or more keys of the region that may still have its locks.

    `commit_ts` is 0 if the transaction was rolled back.
    """

    start_ts: Ts
    commit_ts: Ts
    keys: tuple[bytes, ...]


class ResolveLockRequest(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Resolve a transaction's locks: commit them, or roll them back if commit_ts is 0.

    If `keys` is empty, all locks of the transaction in the region are resolved, beginning with the key `start`.
    `others` has further transactions, and is allowed only if `keys` is not empty.
    """

    epoch: RegionEpoch
    start_ts: Ts
    commit_ts: Ts
    keys: tuple[bytes, ...] = ()
    start: bytes = b""
    others: tuple[TxnOutcome, ...] = ()


class ResolveLockReply(Struct, array_like=True, frozen=True, gc=False):
    """`resolved` is the number of locks that this request committed or rolled back.

    `more` says that the limit of one request was reached. If `more` is set, the request must be repeated with `resume`
    as `start`.
    """

    resolved: int
    more: bool = False
    resume: bytes = b""


class TxnAction(IntEnum):
    """What CheckTxnStatus changed. The values of this enum are sent to clients, so they must not change."""

    NONE = 0
    TTL_EXPIRE_ROLLBACK = 1
    LOCK_NOT_EXIST_ROLLBACK = 2
    MIN_COMMIT_TS_PUSHED = 3


class CheckTxnStatusRequest(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """Ask the primary's region for the outcome of the transaction `lock_ts`."""

    epoch: RegionEpoch
    primary: bytes
    lock_ts: Ts
    caller_start_ts: Ts
    current_ts: Ts
    rollback_if_not_exist: bool = True


class CheckTxnStatusReply(Struct, array_like=True, frozen=True, gc=False):
    """The status of a transaction.

    If commit_ts > 0, the transaction is committed. If lock_ttl_ms > 0, the transaction is alive, and min_commit_ts
    comes from its lock. If commit_ts and lock_ttl_ms are 0, the transaction was rolled back.
    """

    action: TxnAction
    commit_ts: Ts
    lock_ttl_ms: int
    min_commit_ts: Ts = Ts(0)


class TxnHeartbeatRequest(
    Struct, array_like=True, frozen=True, forbid_unknown_fields=True, omit_defaults=True, gc=False
):
    """Raise the primary lock's TTL to at least `advise_ttl_ms`.

    `locked_keys` shows the progress of the commit
    (nokv.workers.transactions.user_locks). After a heartbeat with `closes`, readers can no longer raise the lock's
    min_commit_ts. So they cannot invalidate the commit timestamp that the client is about to take.
    """

    epoch: RegionEpoch
    primary: bytes
    start_ts: Ts
    advise_ttl_ms: int
    locked_keys: int = 0
    closes: bool = False


class TxnHeartbeatReply(Struct, array_like=True, frozen=True, gc=False):
    """The lock's TTL after the request, in milliseconds."""

    lock_ttl_ms: int


class AtomicOp(IntEnum):
    """Operations that are evaluated when the log entry is applied. The values of this enum are on disks, so they must
    not change."""

    ADD = 0
    MIN = 1
    MAX = 2
    APPEND = 3
    COMPARE_AND_SET = 4
    TOUCH = 5
    """Writes the existing value again with a new time to live of ttl_ms. With a ttl_ms of 0, the value does not expire.
    The operation has no operand."""


class AtomicRequest(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """Read, modify and write one key in one log entry.

    `operand` is the integer, the bytes to append, or the new value. A new value of None deletes the key. For
    COMPARE_AND_SET, `expect` is the value that the key must have, or None if it must have no value. For COMPARE_AND_SET
    and TOUCH, `ttl_ms` is the lifetime of the new value after its commit. All other operations keep the expiry of the
    value. ADD may have a `ttl_ms`, which applies if the key has no value.

    Repeating the request with the same start_ts returns the first reply. WriteConflict means that the request had no
    effect, and will never have one with this start_ts.
    """

    epoch: RegionEpoch
    op: AtomicOp
    key: bytes
    operand: bytes | None
    start_ts: Ts
    expect: bytes | None = None
    ttl_ms: int = 0


class AtomicReply(Struct, array_like=True, frozen=True, gc=False):
    """`current` is the key's value after the operation. It is None for TOUCH, which does not change the value.

    `swapped` is False if a COMPARE_AND_SET failed, or TOUCH found no value. If `swapped` is False, there is no
    commit_ts.
    """

    swapped: bool
    current: bytes | None
    commit_ts: Ts = Ts(0)


class DeleteRangeRequest(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """Delete up to `limit` keys of `start <= key < end` that were visible at start_ts and not committed since."""

    epoch: RegionEpoch
    start: bytes
    end: bytes
    start_ts: Ts
    limit: int


class DeleteRangeReply(Struct, array_like=True, frozen=True, gc=False):
    """Number of deleted keys.

    `more` says that a limit was reached, and the next request must begin at `resume`. `commit_ts` is 0 if nothing was
    deleted.
    """

    deleted: int
    more: bool
    resume: bytes
    commit_ts: Ts


NAME_DIGITS: Final = 16
LISTED_ITEMS_MAX: Final = 4096
"""Maximum number of names that a client offers in one claim. The leader checks a name in about 10 µs."""
CLAIMED_ITEMS_MAX: Final = 256
"""Maximum number of items that one claim takes. A replica marks this many items in about 10 ms."""
MARKS_MAX: Final = 4
"""Maximum number of marks for one item. The same limit applies to `Claim.unless` and to `Claim.unless_prefixed`."""


def name_at(ts: Ts) -> bytes:
    """The beginning of the name of an item that is due at `ts`."""
    return b"%016x" % ts


class Mark(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A mutation of the key `prefix` + the name of a claimed item + `suffix`."""

    op: MutationOp
    prefix: bytes
    suffix: bytes = b""
    value: bytes = b""
    ttl_ms: int = 0


class Line(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The clients that wait for the items of a sequence. Each has a *ticket*: a key with `prefix` and an empty value.

    `leaves` is the name of a ticket that is deleted if the claim gets an item. With `joins`, the claim adds a ticket if
    the sequence has neither a free item nor a lock. The new ticket has the name `name_at(commit_ts) + joins`, and
    expires after `ttl_ms`.
    """

    prefix: bytes
    leaves: bytes = b""
    joins: bytes = b""
    ttl_ms: int = 0

    def new_ticket(self, ts: Ts) -> Mutation:
        """The mutation that joins the line."""
        return Mutation(MutationOp.PUT, self.prefix + name_at(ts) + self.joins, b"", self.ttl_ms)

    def removal(self) -> Mutation:
        """The mutation that leaves the line."""
        return Mutation(MutationOp.DELETE, self.prefix + self.leaves)


class Claim(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Write `marks` for each of the first `limit` items that are due and free.

    An item is free if two conditions hold. For each prefix in `unless`, the key `prefix + name` has no value. For each
    prefix in `unless_prefixed`, no key that begins with `prefix + name` has a value. To pop items instead of reserving
    them, use a mark that deletes the item's own key.

    If `listed_ts` is above 0, the items may lie in another region. The client has
    listed the items at `listed_ts`, and offers them in the request's `names`. An item is then free only if the keys of
    its marks have not been written since `listed_ts`. The region cannot see whether an item still exists. So a client
    that removes an item must also write one of the item's marks, which prevents a claim from an outdated list. The
    reply has no values.

    For a claim with a `line`, the whole sequence must lie in one region.
    """

    limit: Annotated[int, Meta(ge=1, le=CLAIMED_ITEMS_MAX)]
    marks: Annotated[tuple[Mark, ...], Meta(min_length=1, max_length=MARKS_MAX)]
    unless: Annotated[tuple[bytes, ...], Meta(max_length=MARKS_MAX)] = ()
    unless_prefixed: Annotated[tuple[bytes, ...], Meta(max_length=MARKS_MAX)] = ()
    listed_ts: Ts = Ts(0)
    line: Line | None = None

    @property
    def prefixes(self) -> tuple[bytes, ...]:
        """The prefixes of all keys that the claim reads or writes, except for the items."""
        prefixes = [*self.unless, *self.unless_prefixed, *[mark.prefix for mark in self.marks]]
        if self.line is not None:
            prefixes.append(self.line.prefix)
        return tuple(dict.fromkeys(prefixes))

    def marks_of(self, name: bytes) -> list[Mutation]:
        """The mutations that claim an item."""
        return [Mutation(mark.op, mark.prefix + name + mark.suffix, mark.value, mark.ttl_ms) for mark in self.marks]


class SequenceRequest(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Append to a sequence, or claim its first items.

    The *items* of a sequence are the keys with `prefix`. The rest of such a key is the item's *name*. A name begins
    with `name_at(ts)`, where `ts` is the time from which the item is due. A priority comes before that
    (nokv.proto.lanes).

    `appended` has the (suffix, value) of new items that are due at the commit. `receipt` is a key that gets a commit
    without a value, by which the region recognises a repeated request. `names` lists the items that the leader has
    found to claim, or those that the client offers. Offered names ascend.
    """

    epoch: RegionEpoch
    receipt: bytes
    start_ts: Ts
    prefix: bytes
    appended: tuple[tuple[bytes, bytes], ...] = ()
    claim: Claim | None = None
    names: tuple[bytes, ...] = ()

    @property
    def spans(self) -> list[Span]:
        """The keys that must lie in the region. A claim takes only those items that the region has."""
        if self.claim is None:
            return [(self.receipt, None), (self.prefix, prefix_end(self.prefix))]
        if self.claim.listed_ts:
            prefixes = self.claim.prefixes if self.names else ()
            names = self.names
            return [(self.receipt, None), *[(one + names[0], prefix_end(one + names[-1])) for one in prefixes]]
        others = [(prefix, prefix_end(prefix)) for prefix in self.claim.prefixes if prefix != self.prefix]
        items_end = None if self.claim.line is None else prefix_end(self.prefix)
        return [(self.receipt, None), (self.prefix, items_end), *others]


class ClaimedItem(Struct, array_like=True, frozen=True, gc=False):
    """A claimed item with its value. `updated` has the resulting value for each `Mark` whose operation is UPDATE."""

    name: bytes
    value: bytes
    updated: tuple[bytes, ...] = ()


class SequenceReply(Struct, array_like=True, frozen=True):
    """The result of an append or a claim.

    `claimed` is None if an earlier attempt of the request was applied. Only the marks then show which items that
    attempt has claimed.
    """

    commit_ts: Ts
    claimed: tuple[ClaimedItem, ...] | None
    ticket: bytes = b""
    """The key of the ticket that the claim has added to its `Line`, or empty if it has added none."""


class GcRequest(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """For up to `limit` keys from `start` on, remove the records that no read at or above `safe_point` can see.

    From the log entry of this request on, the region refuses reads and new transactions below `safe_point`. With
    `limit` 0, the request has only this effect.
    """

    epoch: RegionEpoch
    safe_point: Ts
    start: bytes
    limit: int


class GcReply(Struct, array_like=True, frozen=True, gc=False):
    """Number of removed commit and rollback records. `resume` is empty if the region is finished."""

    removed: int
    resume: bytes


# ---- tables ---------------------------------------------------------------------------------------------------------

ReadRequest = GetRequest | BatchGetRequest | ScanRequest | LookupRequest | ChangesRequest | RefreshRequest
WriteRequest = (
    OnePhaseRequest
    | SequenceRequest
    | PrewriteRequest
    | CommitRequest
    | BatchRollbackRequest
    | ResolveLockRequest
    | CheckTxnStatusRequest
    | TxnHeartbeatRequest
    | AtomicRequest
    | DeleteRangeRequest
    | GcRequest
)
KvRequest = ReadRequest | WriteRequest
KvReply = (
    GetReply
    | BatchGetReply
    | ScanReply
    | LookupReply
    | SequenceReply
    | ChangesReply
    | RefreshReply
    | OnePhaseReply
    | PrewriteReply
    | CommitReply
    | BatchRollbackReply
    | ResolveLockReply
    | CheckTxnStatusReply
    | TxnHeartbeatReply
    | AtomicReply
    | DeleteRangeReply
    | GcReply
)

_MESSAGES_OF: Final[dict[int, tuple[type, type]]] = {
    Kind.KV_GET: (GetRequest, GetReply),
    Kind.KV_BATCH_GET: (BatchGetRequest, BatchGetReply),
    Kind.KV_SCAN: (ScanRequest, ScanReply),
    Kind.KV_ONE_PHASE: (OnePhaseRequest, OnePhaseReply),
    Kind.KV_PREWRITE: (PrewriteRequest, PrewriteReply),
    Kind.KV_COMMIT: (CommitRequest, CommitReply),
    Kind.KV_BATCH_ROLLBACK: (BatchRollbackRequest, BatchRollbackReply),
    Kind.KV_RESOLVE_LOCK: (ResolveLockRequest, ResolveLockReply),
    Kind.KV_CHECK_TXN_STATUS: (CheckTxnStatusRequest, CheckTxnStatusReply),
    Kind.KV_TXN_HEARTBEAT: (TxnHeartbeatRequest, TxnHeartbeatReply),
    Kind.KV_ATOMIC: (AtomicRequest, AtomicReply),
    Kind.KV_DELETE_RANGE: (DeleteRangeRequest, DeleteRangeReply),
    Kind.KV_GC: (GcRequest, GcReply),
    Kind.KV_CHANGES: (ChangesRequest, ChangesReply),
    Kind.KV_EXTENDED_ONE_PHASE: (ExtendedOnePhaseRequest, OnePhaseReply),
    Kind.KV_PREWRITE_UPDATES: (PrewriteUpdatesRequest, PrewriteUpdatesReply),
    Kind.KV_CHECKED_PREWRITE: (CheckedPrewriteRequest, PrewriteReply),
    Kind.KV_REFRESH: (RefreshRequest, RefreshReply),
    Kind.KV_CONDITIONAL_WRITE: (ConditionalWriteRequest, OnePhaseReply),
    Kind.KV_SEQUENCE: (SequenceRequest, SequenceReply),
    Kind.KV_LOOKUP: (LookupRequest, LookupReply),
}
REQUEST_OF: Final = {kind: request for kind, (request, _reply) in _MESSAGES_OF.items()}
REPLY_OF: Final = {kind: reply for kind, (_request, reply) in _MESSAGES_OF.items()}
READ_KINDS: Final = frozenset(
    {Kind.KV_GET, Kind.KV_BATCH_GET, Kind.KV_SCAN, Kind.KV_LOOKUP, Kind.KV_CHANGES, Kind.KV_REFRESH}
)
WRITE_KINDS: Final = frozenset(REQUEST_OF) - READ_KINDS
PREWRITE_KINDS: Final = frozenset({Kind.KV_PREWRITE, Kind.KV_CHECKED_PREWRITE, Kind.KV_PREWRITE_UPDATES})

PLAIN_KINDS: Final[dict[int, int]] = {
    Kind.KV_ONE_PHASE_PREFETCHED: Kind.KV_ONE_PHASE,
    Kind.KV_ATOMIC_PREFETCHED: Kind.KV_ATOMIC,
    Kind.KV_LEASED_WRITE: Kind.KV_CONDITIONAL_WRITE,
}
"""Maps the kind of a stamped write (see STAMPED_KINDS) to the kind that is stored in the log.

Both kinds have the same request and reply.
"""
STAMPED_KINDS: Final = frozenset({*PLAIN_KINDS, Kind.KV_CONDITIONAL_WRITE, Kind.KV_SEQUENCE, Kind.KV_COORDINATED})
"""Writes for which the leader requests a fresh timestamp from the oracle, and which commit above that timestamp.

The commit timestamp thus does not depend on a recent start_ts. So a client that has read nothing may use a *prefetched*
start_ts, which it took from the oracle before the call began, and which only identifies the write.
"""
COMMIT_KINDS: Final = (
    Kind.KV_ONE_PHASE,
    Kind.KV_EXTENDED_ONE_PHASE,
    Kind.KV_CONDITIONAL_WRITE,
    Kind.KV_ATOMIC,
    Kind.KV_SEQUENCE,
)
"""The kinds of log commands that commit a whole transaction, or that decide a transaction without a primary lock."""
UNISSUED_START_TS: Final = InvalidArgument(START_TS, "the oracle of this cluster has not issued the timestamp")
"""The refusal of a stamped write whose start_ts is from the history of another cluster."""

REQUEST_DECODERS: Final[dict[int, msgspec.msgpack.Decoder[KvRequest]]] = {
    kind: msgspec.msgpack.Decoder(body) for kind, body in REQUEST_OF.items()
}
REPLY_DECODERS: Final[dict[int, msgspec.msgpack.Decoder[KvReply]]] = {
    kind: msgspec.msgpack.Decoder(body) for kind, body in REPLY_OF.items()
}
WRITE_DECODERS: Final[dict[int, msgspec.msgpack.Decoder[WriteRequest]]] = {
    kind: msgspec.msgpack.Decoder(REQUEST_OF[kind]) for kind in sorted(WRITE_KINDS)
} | {Kind.KV_LEASE: msgspec.msgpack.Decoder(LeaseCommand)}
"""The decoders of all commands in the log of a region."""


# ---- integers in values ---------------------------------------------------------------------------------------------

INTEGER_MIN: Final = -(1 << 63)
INTEGER_MAX: Final = (1 << 63) - 1

_INTEGER: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")


def integer_of(text: bytes) -> int | None:
    """The signed 64-bit integer that `text` contains, or None if it is not canonical (a plus, a blank, a leading
    zero)."""
    if _INTEGER.fullmatch(text) is None:
        return None
    number = int(text)
    return number if INTEGER_MIN <= number <= INTEGER_MAX else None
