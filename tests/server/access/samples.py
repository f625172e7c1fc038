"""Requests of every kind that clients may send. The kinds come from `Kind`, so a new kind is tested at once."""

from collections.abc import Callable
from typing import Final

from msgspec import Struct

from nokv.proto import kv
from nokv.proto.control import TsoRequest
from nokv.proto.coordination import CoordinatedRequest
from nokv.proto.formats import RaiseFormatRequest
from nokv.proto.frame import Kind, Plane, encode_body, plane_allows
from nokv.proto.ids import LATEST, Ts
from nokv.proto.placement.scheduling import PrepareLoadRequest, SchedulersRequest
from nokv.proto.region import RegionEpoch
from nokv.proto.waiting.changes import AwaitChangeRequest, Turn
from nokv.proto.waiting.reservations import AwaitUnlockRequest, ReserveRequest

CLIENT_KINDS: Final = [
    kind for kind in Kind if plane_allows(Plane.CLIENT, kind) and kind not in (Kind.HELLO, Kind.PING)
]

OWN: Final = b"a/1"
EPOCH: Final = RegionEpoch(1, 1)
TS: Final = Ts(1 << 30)
LATER: Final = Ts(1 << 31)

Samples = dict[Kind, Callable[[bytes], list[Struct]]]
"""Kind -> a function that makes one request for each field that can name a key. The other fields have OWN."""


def _puts(*keys: bytes, op: kv.MutationOp = kv.MutationOp.PUT) -> tuple[kv.Mutation, ...]:
    return tuple(kv.Mutation(op, key, b"v") for key in keys)


def _after(key: bytes) -> bytes:
    return key + b"\0"


def _one_phase(key: bytes) -> list[Struct]:
    return [kv.OnePhaseRequest(EPOCH, _puts(OWN) + _puts(key, op=op), TS) for op in kv.MutationOp]


def _marks(prefix: bytes) -> tuple[kv.Mark, ...]:
    return (kv.Mark(kv.MutationOp.PUT, prefix),)


def _atomic(key: bytes) -> list[Struct]:
    return [kv.AtomicRequest(EPOCH, op, key, b"1", TS) for op in kv.AtomicOp]


def _prewrite(key: bytes) -> list[Struct]:
    return [kv.PrewriteRequest(EPOCH, _puts(OWN, key), OWN, TS, 1), kv.PrewriteRequest(EPOCH, _puts(OWN), key, TS, 1)]


READS: Final[Samples] = {
    Kind.KV_GET: lambda key: [kv.GetRequest(EPOCH, key, LATEST)],
    Kind.KV_BATCH_GET: lambda key: [kv.BatchGetRequest(EPOCH, (OWN, key, OWN), LATEST)],
    Kind.KV_SCAN: lambda key: [kv.ScanRequest(EPOCH, key, _after(key), 9, TS, reverse) for reverse in (False, True)],
    Kind.KV_CHANGES: lambda key: [kv.ChangesRequest(EPOCH, key, _after(key), TS, LATER, 9)],
    Kind.KV_AWAIT_CHANGE: lambda key: [
        AwaitChangeRequest(EPOCH, key, _after(key), TS, 1),
        AwaitChangeRequest(EPOCH, OWN, _after(OWN), TS, 1, Turn(key, b"", OWN, 0)),
        AwaitChangeRequest(EPOCH, OWN, _after(OWN), TS, 1, Turn(OWN, b"", key, 0)),
    ],
    Kind.KV_AWAIT_UNLOCK: lambda key: [AwaitUnlockRequest(EPOCH, key, TS, 1)],
    Kind.KV_REFRESH: lambda key: [
        kv.RefreshRequest(EPOCH, ((OWN, None), (key, end)), TS, LATER) for end in (None, _after(key))
    ],
    Kind.KV_EXTENDED_ONE_PHASE: lambda key: [
        kv.ExtendedOnePhaseRequest(EPOCH, _puts(OWN), TS, reads=((key, end),)) for end in (None, _after(key))
    ],
    Kind.KV_CONDITIONAL_WRITE: lambda key: [
        *(kv.ConditionalWriteRequest(EPOCH, _puts(OWN), TS, reads=((key, end),)) for end in (None, _after(key))),
        *(
            kv.ConditionalWriteRequest(EPOCH, _puts(OWN), TS, conditions=(kv.Condition(key, None, end),))
            for end in (None, _after(key))
        ),
    ],
    Kind.KV_LOOKUP: lambda key: [
        kv.LookupRequest(EPOCH, (OWN, key), LATEST),
        kv.LookupRequest(EPOCH, (OWN,), LATEST, key, _after(key), 9),
        kv.LookupRequest(EPOCH, (), LATEST, OWN, _after(OWN), 9, follow=kv.Follow(key)),
        kv.LookupRequest(EPOCH, (OWN,), LATEST, stable=key),
        kv.LookupRequest(EPOCH, (OWN,), TS, pages=(kv.Page(OWN, _after(OWN), 1), kv.Page(key, _after(key), 1))),
        kv.LookupRequest(EPOCH, (), TS, follow=kv.Follow(key), pages=(kv.Page(OWN, _after(OWN), 1),)),
    ],
}
READS[Kind.KV_LEASED_WRITE] = READS[Kind.KV_CONDITIONAL_WRITE]
READS[Kind.KV_COORDINATED] = lambda key: [
    *READS[Kind.KV_CONDITIONAL_WRITE](key),
    CoordinatedRequest(EPOCH, _puts(OWN), TS, leased=(kv.Condition(key),)),
]
WRITES: Final[Samples] = {
    Kind.KV_ONE_PHASE: _one_phase,
    Kind.KV_ONE_PHASE_PREFETCHED: _one_phase,
    Kind.KV_EXTENDED_ONE_PHASE: _one_phase,
    Kind.KV_CONDITIONAL_WRITE: lambda key: [
        *_one_phase(key),
        kv.ConditionalWriteRequest(EPOCH, _puts(OWN), TS, secondaries=((1, 2, (OWN, key)),)),
    ],
    Kind.KV_SEQUENCE: lambda key: [
        kv.SequenceRequest(EPOCH, key, TS, OWN, ((b"", b""),)),
        kv.SequenceRequest(EPOCH, OWN, TS, OWN, claim=kv.Claim(1, _marks(OWN), unless=(key,))),
        kv.SequenceRequest(EPOCH, OWN, TS, OWN, claim=kv.Claim(1, _marks(OWN), unless_prefixed=(key,))),
        kv.SequenceRequest(EPOCH, OWN, TS, OWN, claim=kv.Claim(1, _marks(OWN), line=kv.Line(key, b"1"))),
        kv.SequenceRequest(EPOCH, OWN, TS, key, ((b"", b""),)),
        kv.SequenceRequest(EPOCH, OWN, TS, OWN, claim=kv.Claim(1, _marks(key))),
        kv.SequenceRequest(EPOCH, OWN, TS, key, claim=kv.Claim(1, _marks(OWN))),
    ],
    Kind.KV_ATOMIC: _atomic,
    Kind.KV_ATOMIC_PREFETCHED: _atomic,
    Kind.KV_DELETE_RANGE: lambda key: [kv.DeleteRangeRequest(EPOCH, key, _after(key), TS, 9)],
    Kind.KV_PREWRITE: _prewrite,
    Kind.KV_CHECKED_PREWRITE: _prewrite,
    Kind.KV_PREWRITE_UPDATES: _prewrite,
    Kind.KV_COMMIT: lambda key: [
        kv.CommitRequest(EPOCH, (OWN, key), TS, LATER),
        kv.CommitRequest(EPOCH, (OWN,), TS, LATER, ((1, 2, (OWN, key)),)),
    ],
    Kind.KV_BATCH_ROLLBACK: lambda key: [kv.BatchRollbackRequest(EPOCH, (OWN, key), TS)],
    Kind.KV_RESOLVE_LOCK: lambda key: [
        kv.ResolveLockRequest(EPOCH, TS, LATER, (OWN, key)),
        kv.ResolveLockRequest(EPOCH, TS, LATER, (OWN,), others=(kv.TxnOutcome(TS, Ts(0), (key,)),)),
    ],
    Kind.KV_CHECK_TXN_STATUS: lambda key: [kv.CheckTxnStatusRequest(EPOCH, key, TS, LATER, LATER)],
    Kind.KV_TXN_HEARTBEAT: lambda key: [kv.TxnHeartbeatRequest(EPOCH, key, TS, 1)],
    Kind.KV_RESERVE: lambda key: [
        ReserveRequest(EPOCH, (OWN, key), TS, 1, 1),
        ReserveRequest(EPOCH, (OWN,), TS, 1, 1, ranges=((key, _after(key)),)),
    ],
    Kind.PREPARE_LOAD: lambda key: [PrepareLoadRequest((OWN, key))],
}
WRITES[Kind.KV_LEASED_WRITE] = WRITES[Kind.KV_COORDINATED] = WRITES[Kind.KV_CONDITIONAL_WRITE]

FOR_APPLICATIONS: Final = {Kind.TSO, Kind.ROUTES, Kind.ACCESS, Kind.HOLD_SAFE_POINT}
"""The kinds without keys that a user with a prefix may send."""

_BODIES: Final[dict[Kind, Struct]] = {
    Kind.TSO: TsoRequest(1),
    Kind.RAISE_FORMAT: RaiseFormatRequest(2),
    Kind.SCHEDULERS: SchedulersRequest(),
}


def bodies_of(kind: Kind, key: bytes) -> list[bytes]:
    """Requests of a kind that name `key`, if the kind has keys. Other bodies are empty unless their rule reads them."""
    requests = [request for samples in (READS, WRITES) if kind in samples for request in samples[kind](key)]
    return [encode_body(request) for request in requests or [_BODIES.get(kind, ())]]
