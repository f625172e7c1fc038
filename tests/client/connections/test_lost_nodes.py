"""A client that has connected to a recovered cluster refuses the nodes that the recovery has given up."""

from nokv.client.connections.link import Link, LinkState, Session
from nokv.proto.control import HelloReply
from nokv.proto.frame import VERSION, Kind, encode, encode_body
from nokv.proto.ids import ClusterId, StoreId


def connect(session: Session, store_id: int, directory: bytes, *lost: tuple[StoreId, bytes]) -> Link:
    link = Link(f"node{store_id}:1", session, lambda _link: None, hello_id=1, handshake_due=1.0)
    reply = HelloReply(VERSION, ClusterId(7), StoreId(store_id), "", {}, directory, lost, reads_passes=True)
    link.received(encode(Kind.OK, 1, 0, encode_body(reply)))
    return link


def test_open_and_new_connections_to_a_lost_node_are_refused_but_not_those_to_a_new_cluster() -> None:
    session = Session()
    opened = connect(session, 2, b"lost")
    assert connect(session, 1, b"survivor", (StoreId(2), b"lost")).state is LinkState.READY

    opened.received(encode(Kind.OK, 2, 0, b""))
    assert opened.state is LinkState.REFUSED
    assert "a recovery has removed" in str(opened.take_warning())
    assert connect(session, 2, b"lost").state is LinkState.REFUSED
    assert connect(session, 2, b"").state is LinkState.REFUSED, "an older version sends no digest"
    assert connect(session, 2, b"founded again").state is LinkState.READY


def test_a_lost_node_whose_directory_no_survivor_knew_is_refused_by_its_id() -> None:
    session = Session()
    connect(session, 1, b"survivor", (StoreId(2), b""))
    assert connect(session, 2, b"lost").state is LinkState.REFUSED
