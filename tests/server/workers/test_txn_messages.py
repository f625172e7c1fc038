"""The messages about transactions and leases have the bytes that nodes of all versions know."""

import msgspec
import pytest

from nokv.proto.frame import Kind, split
from nokv.proto.ids import RegionId, StoreId, Ts
from nokv.proto.kv import ValueLease
from nokv.proto.replication.txn_messages import (
    CommitNotice,
    LeaseReply,
    LeaseRequest,
    StatusInquiry,
    TxnMessage,
    TxnStatus,
    decode_txn_message,
    encode_txn_message,
)

STORE, REGION = StoreId(1), RegionId(2)
INQUIRY = StatusInquiry(store_id=STORE, region_id=REGION, primary=b"k", start_ts=Ts(3), current_ts=Ts(4), read_ts=Ts(5))
LEASE_REQUEST = LeaseRequest(store_id=STORE, region_id=REGION, key=b"k", number=3, duration_ms=1000)
LEASE_REPLY = LeaseReply(b"k", 3, ValueLease(b"v", Ts(4), Ts(5)), 900)


@pytest.mark.parametrize(
    ("message", "kind", "fields"),
    [
        (INQUIRY, Kind.PEER_TXN_STATUS, [1, 2, b"k", 3, 4, 0, 5]),
        (LEASE_REQUEST, Kind.PEER_TXN_STATUS, [1, 2, b"k", 3, 0, 1000, 0]),
        (TxnStatus(Ts(3), b"k", Ts(4)), Kind.PEER_TXN_STATUS_REPLY, [3, 4, False, b"k", [], False, None, 0, 0]),
        (
            TxnStatus(Ts(3), b"k", is_alive=True, min_commit_ts=Ts(5)),
            Kind.PEER_TXN_STATUS_REPLY,
            [3, 0, True, b"k", [], False, None, 0, 5],
        ),
        (
            CommitNotice(Ts(3), Ts(4), (b"k",), is_forwarded=True),
            Kind.PEER_TXN_STATUS_REPLY,
            [3, 4, False, b"", [b"k"], True, None, 0, 0],
        ),
        (LEASE_REPLY, Kind.PEER_TXN_STATUS_REPLY, [3, 0, True, b"k", [], False, [b"v", 4, 5], 900, 0]),
        (
            LeaseReply(b"k", 3, ValueLease(b"v", Ts(4), Ts(5)), 900, certain_ms=800),
            Kind.PEER_TXN_STATUS_REPLY,
            [3, 0, True, b"k", [], False, [b"v", 4, 5], 900, 800],
        ),
    ],
)
def test_a_message_has_the_released_fields_and_keeps_its_type(
    message: TxnMessage, kind: Kind, fields: list[object]
) -> None:
    (frame,) = split(encode_txn_message(message, REGION))

    assert (frame.kind, frame.region_id, msgspec.msgpack.decode(frame.body)) == (kind, REGION, fields)
    assert decode_txn_message(frame) == message


def test_a_refused_lease_arrives_as_the_status_of_a_live_transaction() -> None:
    (frame,) = split(encode_txn_message(LeaseReply(b"k", 3, lease=None), REGION))

    assert decode_txn_message(frame) == TxnStatus(Ts(3), b"k", is_alive=True)
