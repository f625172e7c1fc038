"""Invalid requests are refused before they are proposed, and the keys and timestamps of each request are known."""

from typing import get_args

import msgspec
import pytest

from nokv.mvcc.evaluate import NEEDS_COMMIT_TS, evaluate, evaluate_read, validate
from nokv.mvcc.footprint import footprint_of
from nokv.mvcc.limits import APPLY_LIMITS, LIMITS, ApplyLimits, Limits
from nokv.proto.errors import CommitTsTooLow, InvalidArgument, LimitExceeded
from nokv.proto.ids import LATEST, U64_MAX, Ts
from nokv.proto.kv import (
    REQUEST_OF,
    AtomicOp,
    BatchGetRequest,
    ChangesRequest,
    CheckedPrewriteRequest,
    CheckTxnStatusRequest,
    Condition,
    ConditionalWriteRequest,
    DeleteRangeRequest,
    ExtendedOnePhaseRequest,
    Follow,
    GcRequest,
    GetRequest,
    KvRequest,
    LookupRequest,
    Mutation,
    MutationOp,
    OnePhaseRequest,
    PrewriteRequest,
    PrewriteUpdatesRequest,
    ReadRequest,
    RefreshRequest,
    ResolveLockRequest,
    ScanRequest,
    SequenceRequest,
    TxnOutcome,
    WriteRequest,
)
from nokv.proto.region import FIRST_EPOCH
from nokv.proto.updates import Add, encode_steps
from nokv.storage.memory_engine import MemoryEngine
from tests.server.mvcc.backends.ask import (
    absent,
    atomic,
    check,
    collect,
    commit_keys,
    delete,
    delete_range,
    get,
    heartbeat,
    insert,
    lock,
    ms,
    one_phase,
    prewrite,
    put,
    resolve,
    rollback,
    scan,
)

SMALL = Limits(
    key_bytes_max=4, value_bytes_max=300, txn_keys_max=2, batch_keys_max=3, ttl_ms_max=1000, batch_get_bytes_max=300
)
E = FIRST_EPOCH
UPDATE = Mutation(MutationOp.UPDATE, b"k", encode_steps((Add(1),)))
LONG_KEY = LimitExceeded("key_bytes_max", 4, 5)
LONGEST = b"k" * 400
TOO_LONG = LimitExceeded("key_bytes_max", 400, 401)
LONG_BOUND = LimitExceeded("key_bytes_max", 401, 402)
LONG_VALUE = LimitExceeded("value_bytes_max", 300, 301)
MANY = LimitExceeded("txn_keys_max", 2, 3)
KEYS = tuple(b"%d" % number for number in range(LIMITS.txn_keys_max))
MANY_LOCKS = LimitExceeded("txn_keys_max", len(KEYS), len(KEYS) + 1)
VALUE = b"v" * 301

FINE: list[KvRequest] = [
    get(b"k", 10),
    GetRequest(E, b"kkkk", LATEST),
    GetRequest(E, b"k", Ts(0)),
    BatchGetRequest(E, (), ms(1)),
    BatchGetRequest(E, (b"k", b"k", b"k"), ms(1)),
    scan(10, b"kkkkk", b"kkkkk", 0),
    ChangesRequest(E, b"kkkkk", b"", Ts(0), ms(1), 1),
    RefreshRequest(E, ((b"k", None), (b"", b"")), ms(1), ms(1)),
    one_phase(10, put(b"k", b"v" * 300), absent(b"kkkk")),
    ExtendedOnePhaseRequest(E, (UPDATE,), ms(10), reads=((b"r", None),)),
    ConditionalWriteRequest(
        E, (UPDATE,), ms(10), True, conditions=(Condition(b"c", b"v"), Condition(b"d", None, b"e"))
    ),
    LookupRequest(E, (b"k",), ms(1), b"a", b"b", 1, follow=Follow(b"r", 1)),
    PrewriteUpdatesRequest(E, (UPDATE,), b"k", ms(10), 1000),
    CheckedPrewriteRequest(E, (put(b"k"),), b"k", ms(10), 1000, conditions=(Condition(b"k"),)),
    prewrite(10, primary=b"p", ttl=1),
    prewrite(10, put(b"k", b""), ttl=0),
    prewrite(10, put(b"k"), primary=b"p", ttl=1000, min_commit=1),
    msgspec.structs.replace(prewrite(10, primary=b"p", ttl=1), assign_min_commit_ts=True),
    commit_keys(10, 11, b"k"),
    commit_keys(10, 11),
    rollback(10),
    rollback(10, b"k", b"k"),
    resolve(10, 0),
    resolve(10, 11, b"k"),
    resolve(10, 11, begin=b"kkkkk"),
    check(b"k", 10),
    CheckTxnStatusRequest(E, b"k", ms(1), LATEST, ms(1)),
    heartbeat(b"k", 10, 0),
    heartbeat(b"k", 10, 1000),
    atomic(AtomicOp.ADD, b"k", b"1", 10),
    atomic(AtomicOp.COMPARE_AND_SET, b"k", None, 10, None),
    atomic(AtomicOp.APPEND, b"k", b"", 10),
    delete_range(10),
    delete_range(10, b"kkkkk", b"kkkkk", 1),
    collect(10),
    collect(10, b"kkkkk"),
    # A key of this length may have been written before the limit was lowered.
    get(LONGEST, 10),
    scan(10, LONGEST, LONGEST + b"\0"),
    one_phase(10, delete(LONGEST)),
    prewrite(10, delete(LONGEST), lock(b"kkkkkk"), primary=LONGEST, ttl=1),
    commit_keys(10, 11, LONGEST),
    rollback(10, LONGEST),
    resolve(10, 0, LONGEST),
    delete_range(10, LONGEST, LONGEST + b"\0"),
    atomic(AtomicOp.COMPARE_AND_SET, LONGEST, None, 10, b"old"),
    atomic(AtomicOp.TOUCH, LONGEST, None, 10),
]


@pytest.mark.parametrize("request_", FINE, ids=lambda request: type(request).__name__)
def test_valid_requests_can_be_evaluated(request_: KvRequest) -> None:
    """The requests run on an empty store, on which wrong assumptions would cause errors."""
    assert validate(request_, SMALL) is None
    if isinstance(request_, ReadRequest):
        evaluate_read(MemoryEngine(), request_)
    else:
        evaluate(MemoryEngine(), request_, commit_ts=ms(100))
        evaluate(MemoryEngine(), request_, commit_ts=ms(100), safe_point=ms(99), collected=ms(99))


@pytest.mark.parametrize(
    ("request_", "refusal"),
    [
        (get(b"", 1), InvalidArgument("key", "the key is empty")),
        (get(LONGEST + b"k", 1), TOO_LONG),
        (BatchGetRequest(E, (b"k", b""), ms(1)), InvalidArgument("keys[1]", "the key is empty")),
        (BatchGetRequest(E, (b"k", LONGEST + b"k"), ms(1)), TOO_LONG),
        (BatchGetRequest(E, (b"k",) * 4, ms(1)), LimitExceeded("batch_keys_max", 3, 4)),
        (scan(1, LONGEST + b"kk"), LONG_BOUND),
        (scan(1, b"", LONGEST + b"kk"), LONG_BOUND),
        (scan(1, limit=-1), InvalidArgument("limit", "-1 is below 0")),
        (one_phase(1), InvalidArgument("mutations", "0 is below 1")),
        (one_phase(1, put(b"a"), put(b"")), InvalidArgument("mutations[1].key", "the key is empty")),
        (
            one_phase(1, put(b"a"), insert(b"a")),
            InvalidArgument("mutations[1].key", "the key occurs twice in the request"),
        ),
        (one_phase(1, put(b"kkkkk")), LONG_KEY),
        (one_phase(1, put(b"k", VALUE)), LONG_VALUE),
        (one_phase(1, put(b"a"), put(b"b"), put(b"c")), MANY),
        (prewrite(1, put(b"")), InvalidArgument("mutations[0].key", "the key is empty")),
        (
            prewrite(1, put(b"a"), absent(b"a")),
            InvalidArgument("mutations[1].key", "the key occurs twice in the request"),
        ),
        (prewrite(1, put(b"k", VALUE)), LONG_VALUE),
        (prewrite(1, put(b"k"), primary=b""), InvalidArgument("primary", "the key is empty")),
        (prewrite(1, put(b"k"), primary=LONGEST + b"k"), TOO_LONG),
        (prewrite(1, put(b"k"), ttl=1001), LimitExceeded("ttl_ms_max", 1000, 1001)),
        (prewrite(1, put(b"k"), ttl=-1), InvalidArgument("lock_ttl_ms", "-1 is below 0")),
        (
            PrewriteRequest(E, (put(b"k"),), b"k", ms(1), 1, Ts(0), 1 << 32),
            LimitExceeded("txn_size", (1 << 32) - 1, 1 << 32),
        ),
        (
            PrewriteRequest(E, (put(b"k"),), b"k", ms(1), 1, Ts(0), -1),
            InvalidArgument("txn_size", "-1 is below 0"),
        ),
        (commit_keys(1, 2, b""), InvalidArgument("keys[0]", "the key is empty")),
        (commit_keys(1, 2, b"a", *KEYS), MANY_LOCKS),
        (commit_keys(2, 2, b"k"), CommitTsTooLow(b"k", ms(2), ms(2), Ts(ms(2) + 1))),
        (commit_keys(2, 1), CommitTsTooLow(b"", ms(2), ms(1), Ts(ms(2) + 1))),
        (rollback(1, b"k", b""), InvalidArgument("keys[1]", "the key is empty")),
        (rollback(1, LONGEST + b"k"), TOO_LONG),
        (resolve(1, 0, b""), InvalidArgument("keys[0]", "the key is empty")),
        (resolve(1, 0, begin=LONGEST + b"kk"), LONG_BOUND),
        (resolve(2, 2, b"k"), CommitTsTooLow(b"k", ms(2), ms(2), Ts(ms(2) + 1))),
        (resolve(1, 0, b"a", others=(TxnOutcome(ms(1), ms(2), KEYS),)), MANY_LOCKS),
        (
            resolve(1, 0, others=(TxnOutcome(ms(1), ms(2), (b"b",)),)),
            InvalidArgument("others", "others is given, but keys is empty"),
        ),
        (
            resolve(1, 0, b"a", others=(TxnOutcome(ms(1), ms(2), ()),)),
            InvalidArgument("others[0].keys", "0 is below 1"),
        ),
        (
            resolve(1, 0, b"a", others=(TxnOutcome(ms(2), ms(2), (b"b",)),)),
            CommitTsTooLow(b"b", ms(2), ms(2), Ts(ms(2) + 1)),
        ),
        (check(b"", 1), InvalidArgument("primary", "the key is empty")),
        (heartbeat(b"", 1, 1), InvalidArgument("primary", "the key is empty")),
        (heartbeat(b"k", 1, 1001), LimitExceeded("ttl_ms_max", 1000, 1001)),
        (heartbeat(b"k", 1, -1), InvalidArgument("advise_ttl_ms", "-1 is below 0")),
        (atomic(AtomicOp.ADD, b"", b"1", 1), InvalidArgument("key", "the key is empty")),
        (atomic(AtomicOp.ADD, b"k", None, 1), InvalidArgument("operand", "the operand of ADD is missing")),
        (atomic(AtomicOp.APPEND, b"k", None, 1), InvalidArgument("operand", "the operand of APPEND is missing")),
        (
            atomic(AtomicOp.MAX, b"k", b"1x", 1),
            InvalidArgument("operand", "the operand is not a canonical decimal integer of 64 bits"),
        ),
        (
            atomic(AtomicOp.ADD, b"k", b"1", 1, b"1"),
            InvalidArgument("expect", "an expected value was given, but ADD takes none"),
        ),
        (atomic(AtomicOp.APPEND, b"k", VALUE, 1), LONG_VALUE),
        (atomic(AtomicOp.COMPARE_AND_SET, b"k", VALUE, 1), LONG_VALUE),
        (atomic(AtomicOp.COMPARE_AND_SET, b"k", b"", 1, VALUE), LONG_VALUE),
        (delete_range(1, limit=0), InvalidArgument("limit", "0 is below 1")),
        (delete_range(1, LONGEST + b"kk"), LONG_BOUND),
        (collect(1, limit=-1), InvalidArgument("limit", "-1 is below 0")),
        (collect(1, LONGEST + b"kk"), LONG_BOUND),
    ],
)
def test_invalid_requests_are_refused(request_: KvRequest, refusal: object) -> None:
    assert validate(request_, SMALL) == refusal


@pytest.mark.parametrize("bad", [Ts(0), Ts(-1), LATEST, Ts(U64_MAX + 1)])
def test_timestamps_of_writes_are_in_range(bad: Ts) -> None:
    """Zero means "no timestamp", and the last timestamp has no successor. So neither zero nor the last timestamp can
    identify a transaction."""
    requests: list[tuple[str, KvRequest]] = [
        ("start_ts", OnePhaseRequest(E, (put(b"k"),), bad)),
        ("start_ts", PrewriteRequest(E, (put(b"k"),), b"k", bad, 1)),
        ("start_ts", type(commit_keys(1, 2))(E, (b"k",), bad, ms(9))),
        ("commit_ts", type(commit_keys(1, 2))(E, (b"k",), ms(1), bad)),
        ("start_ts", type(rollback(1))(E, (b"k",), bad)),
        ("start_ts", ResolveLockRequest(E, bad, ms(9))),
        ("others[0].start_ts", resolve(1, 2, b"k", others=(TxnOutcome(bad, ms(9), (b"k",)),))),
        ("lock_ts", CheckTxnStatusRequest(E, b"k", bad, ms(1), ms(1))),
        ("start_ts", type(heartbeat(b"k", 1, 1))(E, b"k", bad, 1)),
        ("start_ts", type(atomic(AtomicOp.ADD, b"k", b"1", 1))(E, AtomicOp.ADD, b"k", b"1", bad)),
        ("start_ts", DeleteRangeRequest(E, b"", b"", bad, 1)),
        ("safe_point", GcRequest(E, bad, b"", 1)),
    ]
    for field, request in requests:
        refusal = validate(request, LIMITS)
        assert isinstance(refusal, InvalidArgument), request
        assert refusal.field == field


@pytest.mark.parametrize("bad", [Ts(-1), Ts(U64_MAX + 1)])
def test_other_timestamps_are_in_range(bad: Ts) -> None:
    requests: list[KvRequest] = [
        GetRequest(E, b"k", bad),
        BatchGetRequest(E, (b"k",), bad),
        ScanRequest(E, b"", b"", 1, bad),
        PrewriteRequest(E, (put(b"k"),), b"k", ms(1), 1, bad),
        ResolveLockRequest(E, ms(1), bad),
        CheckTxnStatusRequest(E, b"k", ms(1), bad, ms(1)),
        CheckTxnStatusRequest(E, b"k", ms(1), ms(1), bad),
    ]
    for request in requests:
        assert isinstance(validate(request, LIMITS), InvalidArgument), request


def test_a_transaction_can_be_finished_after_the_limit_of_its_keys_was_lowered() -> None:
    keys = (b"a", b"b", b"c")
    for request in (commit_keys(1, 2, *keys), rollback(1, *keys), resolve(1, 2, *keys)):
        assert validate(request, SMALL) is None


def test_latest_raises_no_lock_above_all_timestamps() -> None:
    """A request with the last timestamp is refused, because it would raise a lock's min_commit_ts so high that the
    transaction could not commit."""
    assert validate(PrewriteRequest(E, (put(b"k"),), b"k", ms(1), 1, LATEST), LIMITS) is not None
    assert validate(CheckTxnStatusRequest(E, b"k", ms(1), ms(1), LATEST), LIMITS) is not None


# ---- keys, ranges and timestamps of requests ------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("request_", "keys", "span", "observed"),
    [
        (get(b"k", 5), (b"k",), None, ms(5)),
        (GetRequest(E, b"k", LATEST), (b"k",), None, Ts(0)),
        (BatchGetRequest(E, (b"b", b"a"), ms(5)), (b"b", b"a"), None, ms(5)),
        (scan(5, b"a", b"c"), (), (b"a", b"c"), ms(5)),
        (one_phase(5, put(b"b"), absent(b"a")), (b"b", b"a"), None, ms(5)),
        (prewrite(5, put(b"b"), absent(b"a"), primary=b"z"), (b"b", b"a"), None, ms(5)),
        (commit_keys(5, 6, b"b", b"a"), (b"b", b"a"), None, Ts(0)),
        (rollback(5, b"b", b"a"), (b"b", b"a"), None, Ts(0)),
        (resolve(5, 6, b"b", b"a"), (b"b", b"a"), None, Ts(0)),
        (resolve(5, 6, begin=b"a"), (), (b"a", b""), Ts(0)),
        (check(b"k", 5, caller=7, current=8), (b"k",), None, Ts(0)),
        (heartbeat(b"k", 5, 1), (b"k",), None, Ts(0)),
        (atomic(AtomicOp.ADD, b"k", b"1", 5), (b"k",), None, ms(5)),
        (delete_range(5, b"a", b"c"), (), (b"a", b"c"), ms(5)),
        (collect(5, b"a"), (), (b"a", b""), Ts(0)),
    ],
)
def test_each_request_has_the_expected_keys_range_and_observed_timestamp(
    request_: KvRequest, keys: tuple[bytes, ...], span: tuple[bytes, bytes] | None, observed: Ts
) -> None:
    assert footprint_of(request_).keys == keys
    assert footprint_of(request_).bounds == span
    assert footprint_of(request_).read_ts == observed


def test_every_kind_of_request_is_tried_here() -> None:
    """The keys of a sequence are longer than SMALL allows, so writes/test_conditions.py has its requests."""
    assert {type(request) for request in FINE} | {SequenceRequest} == {*get_args(KvRequest), *REQUEST_OF.values()}
    assert all(issubclass(kind, get_args(WriteRequest)) for kind in NEEDS_COMMIT_TS)


# ---- limits ---------------------------------------------------------------------------------------------------------


def test_default_limits_allow_what_the_scenario_files_assume() -> None:
    assert LIMITS.key_bytes_max == 400
    assert LIMITS.value_bytes_max >= 70_000
    assert LIMITS.txn_keys_max >= 1_000
    APPLY_LIMITS.check()


@pytest.mark.parametrize(
    "limits",
    [
        Limits(key_bytes_max=0),
        Limits(key_bytes_max=401),
        Limits(value_bytes_max=255),
        Limits(value_bytes_max=(1 << 20) + 1),
        Limits(txn_keys_max=0),
        Limits(batch_keys_max=0),
        Limits(txn_bytes_max=0),
        Limits(ttl_ms_max=0),
        Limits(ttl_ms_max=1 << 32),
        Limits(batch_get_bytes_max=1 << 19),
        Limits(scan_pairs_max=0),
        Limits(scan_bytes_max=0),
        Limits(scan_visited_max=0),
        ApplyLimits(append_bytes_max=0),
        ApplyLimits(resolve_visited_max=0),
        ApplyLimits(delete_range_visited_max=0),
        ApplyLimits(delete_range_keys_max=0),
        ApplyLimits(gc_visited_max=0),
        ApplyLimits(gc_records_max=0),
    ],
)
def test_contradictory_limits_are_refused(limits: Limits | ApplyLimits) -> None:
    with pytest.raises(AssertionError):
        limits.check()


def test_one_request_writes_at_most_a_transactions_bytes() -> None:
    limits = Limits(txn_bytes_max=600)
    assert validate(one_phase(5, put(b"a", b"v" * 299), put(b"b", b"v" * 299)), limits) is None
    refused = validate(one_phase(5, put(b"a", b"v" * 299), put(b"b", b"v" * 300)), limits)
    assert refused == LimitExceeded("txn_bytes_max", 600, 601)
