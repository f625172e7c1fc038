"""The messages between the leaders of regions about transactions and leases.

All five travel as PEER_TXN_STATUS or PEER_TXN_STATUS_REPLY, because the manifests and routers of all versions forward
these two kinds. This module converts them from and to the bodies of these kinds (control.py).
"""

from typing import Final

import msgspec
from msgspec import Struct

from nokv.proto.control import PeerTxnStatusReply, PeerTxnStatusRequest
from nokv.proto.frame import Frame, Kind, encode, encode_body
from nokv.proto.ids import RegionId, StoreId, Ts
from nokv.proto.kv import ValueLease


class StatusInquiry(Struct, frozen=True, kw_only=True):
    """A leader has found a lock, and asks for the outcome of its transaction. `store_id` and `region_id` are those of
    the sender."""

    store_id: StoreId
    region_id: RegionId
    primary: bytes
    start_ts: Ts
    current_ts: Ts
    """With 0, the inquiry never rolls the transaction back."""
    read_ts: Ts
    """A live transaction should commit above this timestamp, if that is possible."""


class TxnStatus(Struct, frozen=True):
    """The answer to a StatusInquiry. A transaction that has no commit_ts and is not alive was rolled back."""

    start_ts: Ts
    primary: bytes
    """Copied from the inquiry, because transactions of different users may have the same start_ts."""
    commit_ts: Ts = Ts(0)
    is_alive: bool = False
    min_commit_ts: Ts = Ts(0)
    """The min_commit_ts of the lock on the primary, if the transaction is alive."""


class CommitNotice(Struct, frozen=True):
    """A transaction has just committed, and still has locks on these keys (kv.Secondaries)."""

    start_ts: Ts
    commit_ts: Ts
    keys: tuple[bytes, ...]
    is_forwarded: bool = False


class LeaseRequest(Struct, frozen=True, kw_only=True):
    """A leader asks for a lease on the value of a key. `store_id` and `region_id` are those of the sender."""

    store_id: StoreId
    region_id: RegionId
    key: bytes
    number: int
    duration_ms: int


class LeaseReply(Struct, frozen=True):
    """The answer to a LeaseRequest.

    A reply without a lease has the bytes of a TxnStatus. So it is decoded as a TxnStatus
    whose start_ts is the number of the request, and only the sender of the request can recognise it.
    """

    key: bytes
    number: int
    lease: ValueLease | None = None
    left_ms: int = 0
    """About how long the lease still lasts."""
    certain_ms: int = 0
    """How long the key certainly stays locked in real time, whatever the oracle's time does. 0 promises nothing.

    It is sent as `min_commit_ts`.
    """


TxnMessage = StatusInquiry | TxnStatus | CommitNotice | LeaseRequest | LeaseReply

_request_decoder: Final = msgspec.msgpack.Decoder(PeerTxnStatusRequest)
_reply_decoder: Final = msgspec.msgpack.Decoder(PeerTxnStatusReply)


def decode_txn_message(frame: Frame) -> TxnMessage:
    """The message in a PEER_TXN_STATUS or PEER_TXN_STATUS_REPLY frame. Raises one of DECODE_ERRORS."""
    if frame.kind == Kind.PEER_TXN_STATUS:
        return _from_request(_request_decoder.decode(frame.body))
    return _from_reply(_reply_decoder.decode(frame.body))


def _from_request(body: PeerTxnStatusRequest) -> StatusInquiry | LeaseRequest:
    if body.lease_ms:
        return LeaseRequest(
            store_id=body.store_id,
            region_id=body.region_id,
            key=body.primary,
            number=body.start_ts,
            duration_ms=body.lease_ms,
        )
    return StatusInquiry(
        store_id=body.store_id,
        region_id=body.region_id,
        primary=body.primary,
        start_ts=body.start_ts,
        current_ts=body.current_ts,
        read_ts=body.read_ts,
    )


def _from_reply(body: PeerTxnStatusReply) -> TxnStatus | CommitNotice | LeaseReply:
    if body.lease is not None:
        return LeaseReply(body.primary, body.start_ts, body.lease, body.lease_ms, body.min_commit_ts)
    if body.keys:
        return CommitNotice(body.start_ts, body.commit_ts, body.keys, body.is_forwarded)
    return TxnStatus(body.start_ts, body.primary, body.commit_ts, body.alive, body.min_commit_ts)


def encode_txn_message(message: TxnMessage, to_region: int) -> bytes:
    """The frame of a message. A request is addressed to GROUP_ZERO, so that a manifest finds the region of its key."""
    body = _body_of(message)
    kind = Kind.PEER_TXN_STATUS if isinstance(body, PeerTxnStatusRequest) else Kind.PEER_TXN_STATUS_REPLY
    return encode(kind, 0, to_region, encode_body(body))


def _body_of(message: TxnMessage) -> PeerTxnStatusRequest | PeerTxnStatusReply:
    match message:
        case StatusInquiry():
            return PeerTxnStatusRequest(
                store_id=message.store_id,
                region_id=message.region_id,
                primary=message.primary,
                start_ts=message.start_ts,
                current_ts=message.current_ts,
                read_ts=message.read_ts,
            )
        case LeaseRequest():
            return PeerTxnStatusRequest(
                store_id=message.store_id,
                region_id=message.region_id,
                primary=message.key,
                start_ts=Ts(message.number),
                current_ts=Ts(0),
                lease_ms=message.duration_ms,
            )
        case TxnStatus(start_ts, primary, commit_ts, is_alive, min_commit_ts):
            return PeerTxnStatusReply(start_ts, commit_ts, is_alive, primary, min_commit_ts=min_commit_ts)
        case CommitNotice(start_ts, commit_ts, keys, is_forwarded):
            return PeerTxnStatusReply(start_ts, commit_ts, keys=keys, is_forwarded=is_forwarded)
        case LeaseReply(key, number, lease, left_ms, certain_ms):
            return PeerTxnStatusReply(
                Ts(number), Ts(0), alive=True, primary=key, lease=lease, lease_ms=left_ms, min_commit_ts=Ts(certain_ms)
            )
