"""Checks that need only the request and no data. A command that cannot be applied must be refused before it is
proposed, because an entry in the log must have a result on every replica. A request that passes can be evaluated on
any state.
"""

from collections.abc import Sequence
from operator import lt
from typing import Final, assert_never

from nokv.mvcc.atomic import INTEGER_OPS
from nokv.mvcc.limits import LIMITS, Limits
from nokv.mvcc.records import TXN_SIZE_MAX
from nokv.proto.errors import CommitTsTooLow, InvalidArgument, LimitExceeded
from nokv.proto.frame import DECODE_ERRORS
from nokv.proto.ids import LATEST, Ts, physical_ms
from nokv.proto.kv import (
    LISTED_ITEMS_MAX,
    NAME_DIGITS,
    PAGES_PAIRS_MAX,
    SECONDARIES_MAX,
    SPANS_MAX,
    AtomicOp,
    AtomicRequest,
    BatchGetRequest,
    BatchRollbackRequest,
    ChangesRequest,
    CheckedPrewriteRequest,
    CheckTxnStatusRequest,
    CommitRequest,
    ConditionalWriteRequest,
    DecidingRequest,
    DeleteRangeRequest,
    ExtendedOnePhaseRequest,
    GcRequest,
    GetRequest,
    KvRequest,
    LookupRequest,
    Mutation,
    MutationOp,
    OnePhaseRequest,
    PrewriteRequest,
    PrewriteUpdatesRequest,
    RefreshRequest,
    ResolveLockRequest,
    ScanRequest,
    SequenceRequest,
    Span,
    TxnHeartbeatRequest,
    Until,
    integer_of,
    name_at,
)
from nokv.proto.region import KEY_BYTES_MAX, prefix_end
from nokv.proto.updates import Append, Assign, decode_steps
from nokv.proto.waiting.changes import AwaitChangeRequest

Refusal = InvalidArgument | LimitExceeded | CommitTsTooLow

_UPDATE: Final = MutationOp.UPDATE
GIVING_VALUES: Final = frozenset({MutationOp.PUT, MutationOp.INSERT})
"""The mutations that store a value, and so must obey the configured `limits.key_bytes_max`.

Deletes and locks are exempt, so that existing long keys can still be removed after the limit was lowered.
"""


def validate(request: KvRequest, limits: Limits) -> Refusal | None:
    """The first fault of the request, or None. Fields are named like `mutations[3].key`."""
    match request:
        case GetRequest():
            return _key("key", request.key) or _read_ts(request.ts)
        case OnePhaseRequest():
            return _one_phase(request, limits)
        case BatchGetRequest():
            return _read_keys(request.keys, limits) or _read_ts(request.ts)
        case ScanRequest():
            return (
                bounds_fault(request.start, request.end)
                or _at_least("limit", request.limit, 0)
                or _read_ts(request.ts, snapshot=True)
            )
        case LookupRequest():
            return (
                _read_keys(request.keys, limits)
                or bounds_fault(request.start, request.end)
                or _at_least("limit", request.limit, 0)
                or _read_ts(request.ts)
                or (None if request.follow is None else _key("follow", request.follow.prefix))
                or (_pages(request) if request.pages else None)
            )
        case SequenceRequest():
            return _sequence(request, limits)
        case ChangesRequest():
            return (
                bounds_fault(request.start, request.end)
                or _at_least("limit", request.limit, 1)
                or _read_ts(request.ts, snapshot=True)
                or _ts("after_ts", request.after_ts, least=0)
                or _ts("start_ts", request.start_ts, least=0)
            )
        case RefreshRequest():
            return (
                _spans(request.reads)
                or _ts("start_ts", request.start_ts)
                or _ts("ts", request.ts, least=request.start_ts)
            )
        case PrewriteRequest():
            return _prewrite(request, limits)
        case CommitRequest():
            return (
                _txn_keys(request.keys, limits)
                or _ts("start_ts", request.start_ts)
                or _ts("commit_ts", request.commit_ts)
                or _commit_ts(request.keys, request.start_ts, request.commit_ts)
                or _secondaries(request)
            )
        case BatchRollbackRequest():
            return _txn_keys(request.keys, limits) or _ts("start_ts", request.start_ts)
        case ResolveLockRequest():
            return _resolve(request, limits)
        case CheckTxnStatusRequest():
            return (
                _key("primary", request.primary)
                or _ts("lock_ts", request.lock_ts)
                or _ts("caller_start_ts", request.caller_start_ts, least=0, most=LATEST)
                or _ts("current_ts", request.current_ts, least=0)
            )
        case TxnHeartbeatRequest():
            return (
                _key("primary", request.primary)
                or _ts("start_ts", request.start_ts)
                or _ttl("advise_ttl_ms", request.advise_ttl_ms, limits)
            )
        case AtomicRequest():
            return (
                _key("key", request.key, KEY_BYTES_MAX if request.operand is None else limits.key_bytes_max)
                or _ts("start_ts", request.start_ts)
                or _atomic(request, limits)
            )
        case DeleteRangeRequest():
            return (
                bounds_fault(request.start, request.end)
                or _at_least("limit", request.limit, 1)
                or _ts("start_ts", request.start_ts)
            )
        case GcRequest():
            return (
                bounds_fault(request.start, b"")
                or _at_least("limit", request.limit, 0)
                or _ts("safe_point", request.safe_point)
            )
        case _:
            assert_never(request)


# ---- requests -------------------------------------------------------------------------------------------------------


def _one_phase(request: OnePhaseRequest, limits: Limits) -> Refusal | None:
    # At least one mutation is required. Otherwise the request would leave no record by which a repetition is
    # recognised.
    refusal = (
        _at_least("mutations", len(request.mutations), 1)
        or _mutations(request.mutations, limits, updates=type(request) is not OnePhaseRequest)
        or _ts("start_ts", request.start_ts)
        or _ts("min_commit_ts", request.min_commit_ts, least=0)
    )
    if refusal is not None or not isinstance(request, ExtendedOnePhaseRequest):
        return refusal
    if request.blind and (request.reads or not isinstance(request, ConditionalWriteRequest)):
        return InvalidArgument("blind", "an extended commit cannot be blind")
    if not isinstance(request, ConditionalWriteRequest):
        return _spans(request.reads)
    if request.secondaries and (refusal := _secondaries(request)):
        return refusal
    return _spans(request.reads) or _conditions(request, limits) or _ts("commit_before", request.commit_before, least=0)


def _secondaries(request: DecidingRequest) -> Refusal | None:
    keys: list[bytes] = []
    for store_id, region_id, part in request.secondaries:
        if not (part and 0 < store_id < 1 << 63 and 0 < region_id < 1 << 63):
            return InvalidArgument(
                "secondaries", f"store {store_id}, region {region_id} and {len(part)} keys were given"
            )
        keys += part
    return LimitExceeded("secondaries_max", SECONDARIES_MAX, len(keys)) if len(keys) > SECONDARIES_MAX else _keys(keys)


def _conditions(request: ConditionalWriteRequest, limits: Limits) -> Refusal | None:
    size_bytes = 0
    spans = []
    for at, condition in enumerate(request.conditions):
        spans.append((condition.key, condition.end))
        if condition.value is not None:
            if condition.end is not None:
                return InvalidArgument(f"conditions[{at}].value", "a value was given for a range")
            size_bytes += condition.value_bytes
    if size_bytes > limits.txn_bytes_max:
        return LimitExceeded("txn_bytes_max", limits.txn_bytes_max, size_bytes)
    return _spans(spans)


def _sequence(request: SequenceRequest, limits: Limits) -> Refusal | None:
    """Check a SequenceRequest.

    The names of the items are not known yet, so the mutations are checked with the shortest possible name. A claim
    later leaves out the items whose marks would have too long keys.
    """
    claim = request.claim
    name = name_at(request.start_ts)[:NAME_DIGITS]
    names = request.names
    is_listed = claim is not None and claim.listed_ts != 0
    if bool(names) != is_listed or (claim is None) == (not request.appended):
        return InvalidArgument("claim", "the request must have appended items, a claim, or a listed claim with names")
    if len(names) > LISTED_ITEMS_MAX or not all(map(lt, (b"", *names), names, strict=False)):
        return InvalidArgument("names", f"the {len(names)} names do not ascend, or are more than {LISTED_ITEMS_MAX}")
    mutations = [Mutation(MutationOp.PUT, request.prefix + name + suffix, value) for suffix, value in request.appended]
    mutations += [] if claim is None else claim.marks_of(name)
    if claim is not None and (line := claim.line) is not None:
        if is_listed or bool(line.joins) == bool(line.leaves):
            return InvalidArgument("line", "the claim is listed, or does not either join or leave its line")
        mutations.append(line.new_ticket(request.start_ts) if line.joins else line.removal())
    prefixes = (request.prefix, *(() if claim is None else claim.prefixes))
    if not all(map(prefix_end, prefixes)) or (request.receipt.startswith(prefixes) and not is_listed):
        return InvalidArgument("prefix", "a prefix has no end, or the receipt begins with it")
    size_bytes = 0 if claim is None else claim.limit * sum([len(mark.value) for mark in mutations])
    if size_bytes > limits.txn_bytes_max:
        return LimitExceeded("txn_bytes_max", limits.txn_bytes_max, size_bytes)
    return (
        _key("receipt", request.receipt)
        or _ts("start_ts", request.start_ts)
        or _keys(prefixes)
        or _mutations(mutations, limits, updates=True)
    )


def _prewrite(request: PrewriteRequest, limits: Limits) -> Refusal | None:
    updates = isinstance(request, PrewriteUpdatesRequest)
    if updates and any(mutation.op is not _UPDATE for mutation in request.mutations):
        return InvalidArgument("mutations", "a mutation is not an update")
    if isinstance(request, CheckedPrewriteRequest):
        keys = {mutation.key for mutation in request.mutations}
        for at, condition in enumerate(request.conditions):
            if condition.end is not None or condition.key not in keys or at >= SPANS_MAX:
                return InvalidArgument(
                    f"conditions[{at}]", f"it concerns no locked key, or more than {SPANS_MAX} were given"
                )
    return (
        _mutations(request.mutations, limits, updates=updates)
        or _key("primary", request.primary)
        or _ts("start_ts", request.start_ts)
        or _ts("min_commit_ts", request.min_commit_ts, least=0)
        or _ttl("lock_ttl_ms", request.lock_ttl_ms, limits)
        or _at_least("txn_size", request.txn_size, 0)
        or (LimitExceeded("txn_size", TXN_SIZE_MAX, request.txn_size) if request.txn_size > TXN_SIZE_MAX else None)
    )


def _resolve(request: ResolveLockRequest, limits: Limits) -> Refusal | None:
    refusal = (
        _txn_keys([*request.keys, *(key for other in request.others for key in other.keys)], limits)
        or bounds_fault(request.start, b"")
        or _decided("", request.keys, request.start_ts, request.commit_ts)
    )
    if refusal is None and request.others and not request.keys:
        return InvalidArgument("others", "others is given, but keys is empty")
    for at, other in enumerate(request.others if refusal is None else ()):
        refusal = _at_least(f"others[{at}].keys", len(other.keys), 1)
        refusal = refusal or _decided(f"others[{at}].", other.keys, other.start_ts, other.commit_ts)
        if refusal is not None:
            break
    return refusal


def _decided(at: str, keys: Sequence[bytes], start_ts: Ts, commit_ts: Ts) -> Refusal | None:
    """The error in a transaction's outcome, which is a commit_ts, or 0 if the transaction was rolled back. None if the
    outcome is valid."""
    refusal = _ts(f"{at}start_ts", start_ts) or _ts(f"{at}commit_ts", commit_ts, least=0)
    return refusal or (_commit_ts(keys, start_ts, commit_ts) if commit_ts else None)


def _atomic(request: AtomicRequest, limits: Limits) -> Refusal | None:
    if request.op is AtomicOp.COMPARE_AND_SET:
        bytes_refusal = _value(request.operand or b"", limits) or _value(request.expect or b"", limits)
        return bytes_refusal or _value_ttl("ttl_ms", request.ttl_ms, limits)
    if request.op is AtomicOp.TOUCH:
        if request.operand is not None or request.expect is not None:
            return InvalidArgument("operand", "TOUCH was given an operand or an expected value, but takes neither")
        return _value_ttl("ttl_ms", request.ttl_ms, limits)
    if request.ttl_ms and request.op is not AtomicOp.ADD:
        return InvalidArgument("ttl_ms", f"{request.ttl_ms} was given, but {request.op.name} cannot set an expiry")
    if request.operand is None:
        return InvalidArgument("operand", f"the operand of {request.op.name} is missing")
    if request.expect is not None:
        return InvalidArgument("expect", f"an expected value was given, but {request.op.name} takes none")
    if request.op in INTEGER_OPS and integer_of(request.operand) is None:
        return InvalidArgument("operand", "the operand is not a canonical decimal integer of 64 bits")
    return _value(request.operand, limits) or (_value_ttl("ttl_ms", request.ttl_ms, limits) if request.ttl_ms else None)


# ---- fields ---------------------------------------------------------------------------------------------------------


def _mutations(mutations: Sequence[Mutation], limits: Limits, *, updates: bool = False) -> Refusal | None:
    if len(mutations) > limits.txn_keys_max:
        return LimitExceeded("txn_keys_max", limits.txn_keys_max, len(mutations))
    seen: set[bytes] = set()
    total_bytes = 0
    key_bytes_max = limits.key_bytes_max
    value_bytes_max = limits.value_bytes_max
    for at, mutation in enumerate(mutations):
        key = mutation.key
        value_bytes = len(mutation.value)
        is_update = mutation.op is _UPDATE
        if is_update and not updates:
            return InvalidArgument(f"mutations[{at}].op", "this kind of request cannot contain an update")
        is_too_long = len(key) > key_bytes_max or value_bytes > value_bytes_max
        if not key or is_too_long or is_update or mutation.ttl_ms or key in seen:
            refusal = _mutation(f"mutations[{at}]", mutation, limits, twice=key in seen)
            if refusal is not None:
                return refusal
        seen.add(key)
        total_bytes += len(key) + value_bytes
    if total_bytes > limits.txn_bytes_max:
        return LimitExceeded("txn_bytes_max", limits.txn_bytes_max, total_bytes)
    return None


def _mutation(field: str, mutation: Mutation, limits: Limits, *, twice: bool) -> Refusal | None:
    """The error in one mutation, or None if it is valid."""
    if mutation.op is _UPDATE:
        refusal = _key(f"{field}.key", mutation.key, limits.key_bytes_max) or _steps(field, mutation.value, limits)
    else:
        key_bytes_max = limits.key_bytes_max if mutation.op in GIVING_VALUES else KEY_BYTES_MAX
        refusal = _key(f"{field}.key", mutation.key, key_bytes_max) or _value(mutation.value, limits)
    if refusal is None and mutation.ttl_ms:
        refusal = _mutation_ttl(f"{field}.ttl_ms", mutation, limits)
    return refusal or (InvalidArgument(f"{field}.key", "the key occurs twice in the request") if twice else None)


def _steps(field: str, value: bytes, limits: Limits) -> Refusal | None:
    try:
        steps = decode_steps(value)
    except DECODE_ERRORS as error:
        return InvalidArgument(f"{field}.value", f"the steps of the update are invalid: {error}")
    assigned = [step.value for step in steps if isinstance(step, Assign)]
    return _value(b"".join(assigned + [step.suffix for step in steps if isinstance(step, Append)]), limits)


def _spans(spans: Sequence[Span]) -> Refusal | None:
    if len(spans) > SPANS_MAX:
        return LimitExceeded("spans_max", SPANS_MAX, len(spans))
    for start, end in spans:
        if (refusal := _key("reads", start) if end is None else bounds_fault(start, end)) is not None:
            return refusal
    return None


def _pages(request: LookupRequest) -> Refusal | None:
    if (pairs := sum([page.limit for page in request.pages])) > PAGES_PAIRS_MAX:
        return LimitExceeded("pages_pairs_max", PAGES_PAIRS_MAX, pairs)
    return _spans([(page.start, page.end) for page in request.pages]) or _read_ts(request.ts, snapshot=True)


def _read_keys(keys: Sequence[bytes], limits: Limits) -> Refusal | None:
    if len(keys) > limits.batch_keys_max:
        return LimitExceeded("batch_keys_max", limits.batch_keys_max, len(keys))
    return _keys(keys)


def _txn_keys(keys: Sequence[bytes], limits: Limits) -> Refusal | None:
    """Check the keys whose locks are to be removed.

    The default number of keys is always allowed, because the limit may have been lowered since the keys were locked.
    """
    keys_max = max(limits.txn_keys_max, LIMITS.txn_keys_max)
    if len(keys) > keys_max:
        return LimitExceeded("txn_keys_max", keys_max, len(keys))
    return _keys(keys)


def _keys(keys: Sequence[bytes]) -> Refusal | None:
    for at, key in enumerate(keys):
        if not 0 < len(key) <= KEY_BYTES_MAX:
            return _key(f"keys[{at}]", key)
    return None


def _key(field: str, key: bytes, bytes_max: int = KEY_BYTES_MAX) -> Refusal | None:
    if not key:
        return InvalidArgument(field, "the key is empty")
    if len(key) > bytes_max:
        return LimitExceeded("key_bytes_max", bytes_max, len(key))
    return None


def _value(value: bytes, limits: Limits) -> Refusal | None:
    if len(value) > limits.value_bytes_max:
        return LimitExceeded("value_bytes_max", limits.value_bytes_max, len(value))
    return None


def wait_fault(request: AwaitChangeRequest) -> Refusal | None:
    """The error in a request that waits for a change, or None."""
    turn = request.turn
    refusal = bounds_fault(request.start, request.end)
    if refusal is not None or turn is None:
        return refusal
    if not all(map(prefix_end, (request.start, turn.line, turn.claims))) or request.end != prefix_end(request.start):
        return InvalidArgument("turn", "a prefix has no end, or the range is not that of a prefix")
    return _keys((request.start, turn.line + turn.ticket, turn.claims)) or _ts("after_ts", request.after_ts)


def bounds_fault(start: bytes, end: bytes) -> Refusal | None:
    """The error in the bounds of a range, or None. A bound may be one byte longer than a key, because it may be the
    successor of the longest key."""
    longest = max(len(start), len(end))
    if longest > KEY_BYTES_MAX + 1:
        return LimitExceeded("key_bytes_max", KEY_BYTES_MAX + 1, longest)
    return None


def _ts(field: str, ts: Ts, least: int = 1, most: int = LATEST - 1) -> Refusal | None:
    if not least <= ts <= most:
        return InvalidArgument(field, f"timestamp {ts} is outside {least} to {most}")
    return None


def _read_ts(ts: Ts, *, snapshot: bool = False) -> Refusal | None:
    if ts != LATEST:
        return _ts("ts", ts, least=0, most=LATEST)
    if snapshot:
        return InvalidArgument("ts", "a range cannot be read at LATEST: give the timestamp of a snapshot")
    return None


def _commit_ts(keys: Sequence[bytes], start_ts: Ts, commit_ts: Ts) -> Refusal | None:
    if commit_ts <= start_ts:
        return CommitTsTooLow(keys[0] if keys else b"", start_ts, commit_ts, Ts(start_ts + 1))
    return None


def _ttl(field: str, ttl_ms: int, limits: Limits) -> Refusal | None:
    if ttl_ms > limits.ttl_ms_max:
        return LimitExceeded("ttl_ms_max", limits.ttl_ms_max, ttl_ms)
    return _at_least(field, ttl_ms, 0)


def _mutation_ttl(field: str, mutation: Mutation, limits: Limits) -> Refusal | None:
    if mutation.op not in GIVING_VALUES and mutation.op is not _UPDATE:
        return InvalidArgument(field, f"{mutation.op.name} writes no value that could expire")
    if isinstance(mutation.ttl_ms, Until):
        if mutation.op is _UPDATE:
            return InvalidArgument(field, "UPDATE was given a fixed expiry, but takes only a time to live")
        expire_ms = mutation.ttl_ms.expire_ms
        most = physical_ms(LATEST) - 1
        return None if 0 < expire_ms <= most else InvalidArgument(field, f"expiry {expire_ms} is outside 1 to {most}")
    return _value_ttl(field, mutation.ttl_ms, limits)


def _value_ttl(field: str, ttl_ms: int, limits: Limits) -> Refusal | None:
    if ttl_ms > limits.value_ttl_ms_max:
        return LimitExceeded("value_ttl_ms_max", limits.value_ttl_ms_max, ttl_ms)
    return _at_least(field, ttl_ms, 0)


def _at_least(field: str, number: int, least: int) -> Refusal | None:
    return None if number >= least else InvalidArgument(field, f"{number} is below {least}")
