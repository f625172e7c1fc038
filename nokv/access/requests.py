"""The right that each kind of request needs. A kind without a rule is allowed only to administrators, and a test fails
until it has a rule.

The rules protect the keys of others against reading, changing and blocking:

- Every key and range that a request names must be allowed. An open end of a range counts as the end of all keys.
- A request without keys is refused, because it could be sent to any region.
- Locking, reserving and deciding a transaction are writes. So the primary of a transaction must be writable too.
- Clients also ask to reserve the keys that they read. Keys that the user may only read are dropped from such a request,
  and the rest passes (`reservable_part`).
- Resolving all locks of a transaction in a region needs the permission to write all keys.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from nokv.access.rights import KeySet, Rights
from nokv.proto import kv
from nokv.proto.control import AllocIdsRequest, ChaosRequest, TransferLeaderRequest, TsoRequest
from nokv.proto.coordination import CoordinatedRequest
from nokv.proto.frame import Kind
from nokv.proto.key_text import escaped
from nokv.proto.placement.compaction import CompactRequest
from nokv.proto.placement.moves import MoveWorkerRequest
from nokv.proto.placement.scheduling import PrepareLoadRequest, SchedulersRequest
from nokv.proto.region import prefix_end, printable
from nokv.proto.replication.region_changes import ChangePeersRequest, MergeRequest, SplitRequest
from nokv.proto.replication.scrub import ScrubRequest
from nokv.proto.settings import ChangeSettingsRequest
from nokv.proto.stores import DecommissionRequest
from nokv.proto.waiting.changes import AwaitChangeRequest
from nokv.proto.waiting.reservations import AwaitUnlockRequest, ReserveRequest

TIMESTAMPS_MAX: Final = 2048
"""Maximum number of timestamps in one request of a user who is not an administrator. The client library never asks for
more than about half of this number. Routers limit the sum of a user's requests (nokv.access.quotas)."""
SHOWN_KEY_BYTES_MAX: Final = 80
"""Longer keys are cut in refusals and logs."""


@dataclass(frozen=True, slots=True, eq=False)
class Rule:
    """What a kind of request needs.

    `check` gets the permissions and the result of `decode` for the body. It returns what the permissions do not allow,
    as a phrase that follows "may not", or "" if the request is allowed. `decode` raises one of DECODE_ERRORS.
    If `decode` leaves the body as bytes, the log decodes it as the type `logged` to show the names of its fields.
    """

    check: Callable[[Rights, Any], str]
    decode: Callable[[bytes], object] = bytes
    logged: Any = Any


def _rule[T](body: type[T], check: Callable[[Rights, T], str]) -> Rule:
    return Rule(check, msgspec.msgpack.Decoder(body).decode)


_NOT_ADMIN: Final = "do this without the permission admin"
_NO_KEYS: Final = "send a request without keys"

ANY_RIGHT: Final = Rule(lambda rights, _body: "use this cluster" if rights.is_empty else "")
READER: Final = Rule(lambda rights, _body: "read any key" if rights.read.is_empty else "")
MONITOR: Final = Rule(lambda rights, _body: "" if rights.monitor else "see this without the permission monitor")
"""For requests that need the permission to monitor.

If the reply to such a request can contain keys, it needs an entry in `_REPORTS` of nokv.manifest.group_zero.access,
which hides the keys.
"""
ADMIN: Final = Rule(lambda rights, _body: "" if rights.admin else _NOT_ADMIN)
"""For requests that change the cluster. Routers log such requests."""
ADMIN_READ: Final = Rule(ADMIN.check)
"""For requests that change nothing, but reveal keys or secrets."""
JOINING: Final = Rule(ADMIN.check)
"""Like ADMIN, but a node whose key is in `peers.allow` may send it before it is a member."""


def _change(body: type) -> Rule:
    """ADMIN, with the names of the request's fields in the log."""
    return Rule(ADMIN.check, logged=body)


# ---- keys -----------------------------------------------------------------------------------------------------------


def _shown(key: bytes) -> str:
    """Format a key for a refusal. Keys of tables are escaped, because their binary parts would otherwise turn the whole
    key into hexadecimal digits and hide the table's name."""
    part = key[:SHOWN_KEY_BYTES_MAX]
    text = '"' + escaped(part).replace('"', "\\x22") + '"' if key.startswith(b"_table/") else printable(part)
    return text + "..." * (len(key) > SHOWN_KEY_BYTES_MAX)


def _keys(verb: str, allowed: KeySet, keys: Sequence[bytes]) -> str:
    if not keys:
        return "" if allowed.is_everything else _NO_KEYS
    missing = allowed.first_missing(keys)
    return "" if missing is None else f"{verb} the key {_shown(missing)}"


def _range(verb: str, allowed: KeySet, start: bytes, end: bytes) -> str:
    if allowed.has_range(start, end):
        return ""
    return f"{verb} all keys from {_shown(start) if start else 'the start'} to {_shown(end) if end else 'the end'}"


def _spans(verb: str, allowed: KeySet, spans: Iterable[kv.Span]) -> str:
    for start, end in spans:
        if lacking := _keys(verb, allowed, (start,)) if end is None else _range(verb, allowed, start, end):
            return lacking
    return ""


def _read_key(rights: Rights, request: kv.GetRequest | AwaitUnlockRequest) -> str:
    return "" if rights.read.has(request.key) else f"read the key {_shown(request.key)}"


def _read_keys(rights: Rights, request: kv.BatchGetRequest) -> str:
    return _keys("read", rights.read, request.keys)


def _read_range(rights: Rights, request: kv.ScanRequest | kv.ChangesRequest | AwaitChangeRequest) -> str:
    return _range("read", rights.read, request.start, request.end)


def _await_change(rights: Rights, request: AwaitChangeRequest) -> str:
    spans = () if request.turn is None else request.turn.spans
    return _read_range(rights, request) or _spans("read", rights.read, spans)


def _refresh(rights: Rights, request: kv.RefreshRequest) -> str:
    return _spans("read", rights.read, request.reads) if request.reads else _keys("read", rights.read, ())


def _mutations(rights: Rights, request: kv.OnePhaseRequest | kv.PrewriteRequest) -> str:
    return _keys("write", rights.write, [mutation.key for mutation in request.mutations])


def _extended_one_phase(rights: Rights, request: kv.ExtendedOnePhaseRequest) -> str:
    return _mutations(rights, request) or _spans("read", rights.read, request.reads)


def _conditional_write(rights: Rights, request: kv.ConditionalWriteRequest) -> str:
    lacking = _extended_one_phase(rights, request) or _secondaries(rights, request)
    return lacking or _spans("read", rights.read, (one.span for one in request.conditions))


def _coordinated(rights: Rights, request: CoordinatedRequest) -> str:
    return _conditional_write(rights, request) or _spans("read", rights.read, (one.span for one in request.leased))


def _secondaries(rights: Rights, request: kv.DecidingRequest) -> str:
    keys = [key for _store, _region, part in request.secondaries for key in part]
    return _keys("write", rights.write, keys) if keys else ""


def _prefixes(verb: str, allowed: KeySet, prefixes: Iterable[bytes]) -> str:
    return _spans(verb, allowed, ((prefix, prefix_end(prefix)) for prefix in prefixes))


def _lookup(rights: Rights, request: kv.LookupRequest) -> str:
    """With `follow`, the values of a page may refer to any key with the followed prefix, so all of these keys must be
    readable."""
    keys = (*request.keys, request.stable) if request.stable else request.keys
    ranges = [(page.start, page.end) for page in request.pages] + [(request.start, request.end)] * bool(request.limit)
    lacking = _keys("read", rights.read, keys) if keys or not ranges else ""
    followed = (request.follow.prefix,) if ranges and request.follow is not None else ()
    return lacking or _spans("read", rights.read, ranges) or _prefixes("read", rights.read, followed)


def _sequence(rights: Rights, request: kv.SequenceRequest) -> str:
    prefixes = (request.prefix, *(() if request.claim is None else request.claim.prefixes))
    return _keys("write", rights.write, (request.receipt,)) or _prefixes("write", rights.write, prefixes)


def _primary(rights: Rights, request: kv.PrewriteRequest | kv.CheckTxnStatusRequest | kv.TxnHeartbeatRequest) -> str:
    return _keys("write", rights.write, (request.primary,))


def _prewrite(rights: Rights, request: kv.PrewriteRequest) -> str:
    return _mutations(rights, request) or _primary(rights, request)


def _write_keys(rights: Rights, request: kv.CommitRequest | kv.BatchRollbackRequest) -> str:
    return _keys("write", rights.write, request.keys)


def _commit(rights: Rights, request: kv.CommitRequest) -> str:
    return _write_keys(rights, request) or _secondaries(rights, request)


def _resolve(rights: Rights, request: kv.ResolveLockRequest) -> str:
    if not request.keys:
        return "" if rights.write.is_everything else "resolve the locks of a whole region"
    return _keys("write", rights.write, [*request.keys, *(key for other in request.others for key in other.keys)])


def _atomic(rights: Rights, request: kv.AtomicRequest) -> str:
    return _keys("write", rights.write, (request.key,))


def _delete_range(rights: Rights, request: kv.DeleteRangeRequest) -> str:
    return _range("write", rights.write, request.start, request.end)


def _any_write(rights: Rights, keys: Sequence[bytes]) -> str:
    """The rule for a request that is harmless if it names no keys.

    Named keys must be writable. Without keys, the permission to write any key is enough.
    """
    if keys:
        return _keys("write", rights.write, keys)
    return "write any key" if rights.write.is_empty else ""


def _reserve(rights: Rights, request: ReserveRequest) -> str:
    if rights.write.is_empty:
        return "write any key"
    lacking = _keys("reserve", rights.read, request.keys) if request.keys else ""
    return lacking or _spans("reserve", rights.read, request.ranges)


def reservable_part(rights: Rights, request: ReserveRequest) -> ReserveRequest:
    """The request without the keys and ranges that the user may only read, because a reservation delays their writers.
    The request is not refused as a whole, because the transaction should still get the reservations for the keys that
    it writes."""
    keys = tuple(key for key in request.keys if rights.write.has(key))
    ranges = tuple(span for span in request.ranges if rights.write.has_range(*span))
    return msgspec.structs.replace(request, keys=keys, ranges=ranges)


# ---- control plane --------------------------------------------------------------------------------------------------


def _timestamps(rights: Rights, request: TsoRequest) -> str:
    if rights.is_empty:
        return "use this cluster"
    if request.above and not rights.admin:
        return "advance the timestamps of the cluster without the permission admin"
    if request.count > TIMESTAMPS_MAX and not rights.admin:
        return f"request more than {TIMESTAMPS_MAX} timestamps at once"
    return ""


def _schedulers(rights: Rights, request: SchedulersRequest) -> str:
    return (ADMIN if request.name else MONITOR).check(rights, request)


def _prepare_load(rights: Rights, request: PrepareLoadRequest) -> str:
    return _any_write(rights, request.starts)


RULES: Final[dict[int, Rule]] = {
    Kind.KV_GET: _rule(kv.GetRequest, _read_key),
    Kind.KV_BATCH_GET: _rule(kv.BatchGetRequest, _read_keys),
    Kind.KV_SCAN: _rule(kv.ScanRequest, _read_range),
    Kind.KV_CHANGES: _rule(kv.ChangesRequest, _read_range),
    Kind.KV_AWAIT_CHANGE: _rule(AwaitChangeRequest, _await_change),
    Kind.KV_AWAIT_UNLOCK: _rule(AwaitUnlockRequest, _read_key),
    Kind.KV_REFRESH: _rule(kv.RefreshRequest, _refresh),
    Kind.KV_ONE_PHASE: _rule(kv.OnePhaseRequest, _mutations),
    Kind.KV_ONE_PHASE_PREFETCHED: _rule(kv.OnePhaseRequest, _mutations),
    Kind.KV_EXTENDED_ONE_PHASE: _rule(kv.ExtendedOnePhaseRequest, _extended_one_phase),
    Kind.KV_CONDITIONAL_WRITE: _rule(kv.ConditionalWriteRequest, _conditional_write),
    Kind.KV_LEASED_WRITE: _rule(kv.ConditionalWriteRequest, _conditional_write),
    Kind.KV_COORDINATED: _rule(CoordinatedRequest, _coordinated),
    Kind.KV_SEQUENCE: _rule(kv.SequenceRequest, _sequence),
    Kind.KV_LOOKUP: _rule(kv.LookupRequest, _lookup),
    Kind.KV_ATOMIC: _rule(kv.AtomicRequest, _atomic),
    Kind.KV_ATOMIC_PREFETCHED: _rule(kv.AtomicRequest, _atomic),
    Kind.KV_DELETE_RANGE: _rule(kv.DeleteRangeRequest, _delete_range),
    Kind.KV_PREWRITE: _rule(kv.PrewriteRequest, _prewrite),
    Kind.KV_CHECKED_PREWRITE: _rule(kv.CheckedPrewriteRequest, _prewrite),
    Kind.KV_PREWRITE_UPDATES: _rule(kv.PrewriteUpdatesRequest, _prewrite),
    Kind.KV_COMMIT: _rule(kv.CommitRequest, _commit),
    Kind.KV_BATCH_ROLLBACK: _rule(kv.BatchRollbackRequest, _write_keys),
    Kind.KV_RESOLVE_LOCK: _rule(kv.ResolveLockRequest, _resolve),
    Kind.KV_CHECK_TXN_STATUS: _rule(kv.CheckTxnStatusRequest, _primary),
    Kind.KV_TXN_HEARTBEAT: _rule(kv.TxnHeartbeatRequest, _primary),
    Kind.KV_RESERVE: _rule(ReserveRequest, _reserve),  # the guard passes only its `reservable_part`
    Kind.KV_GC: _change(kv.GcRequest),
    Kind.TSO: _rule(TsoRequest, _timestamps),
    Kind.ROUTES: ANY_RIGHT,
    Kind.ACCESS: ANY_RIGHT,
    Kind.HOLD_SAFE_POINT: READER,
    Kind.PREPARE_LOAD: _rule(PrepareLoadRequest, _prepare_load),
    Kind.RAISE_FORMAT: ADMIN,
    Kind.NOTE: Rule(lambda rights, _body: "" if rights.gateway else "use notes without the permission gateway"),
    Kind.STATUS: MONITOR,
    Kind.STORE_LIST: MONITOR,
    Kind.SETTINGS: MONITOR,
    Kind.OPERATIONS: MONITOR,
    Kind.SCHEDULERS: _rule(SchedulersRequest, _schedulers),
    Kind.REPLICA_HASH: ADMIN_READ,
    Kind.JOIN: JOINING,
    Kind.READMIT_STORE: JOINING,
    Kind.ALLOC_IDS: _change(AllocIdsRequest),
    Kind.CHAOS: _change(ChaosRequest),
    Kind.TRANSFER_LEADER: _change(TransferLeaderRequest),
    Kind.SPLIT_REGION: _change(SplitRequest),
    Kind.MERGE_REGION: _change(MergeRequest),
    Kind.CHANGE_PEERS: _change(ChangePeersRequest),
    Kind.MOVE_WORKER: _change(MoveWorkerRequest),
    Kind.SCRUB: _change(ScrubRequest),
    Kind.COMPACT: _change(CompactRequest),
    Kind.DECOMMISSION: _change(DecommissionRequest),
    Kind.CHANGE_ACCESS: ADMIN,
    Kind.CHANGE_SETTINGS: _change(ChangeSettingsRequest),
}
"""Kind -> rule, for all kinds of the client plane except HELLO and PING, which every accepted key may send."""
