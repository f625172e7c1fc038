"""One connection without a network: handshake, answers in any order, and exactly one end for each request."""

import math
from itertools import chain

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from nokv.client.connections.link import (
    LOST_ANSWER,
    NO_ANSWER,
    UNSENT,
    Answer,
    Link,
    LinkState,
    Session,
    request_frame,
)
from nokv.client.errors import ProtocolError
from nokv.proto.control import Hello, HelloReply
from nokv.proto.errors import ClusterMismatch, ProtocolMismatch, ServerIsBusy, encode_error
from nokv.proto.frame import HEADER, MAGIC, VERSION, Kind, encode, encode_body, split
from nokv.proto.ids import ClusterId, StoreId


class Waiter:
    """Waits for a request, and records its only answer."""

    def __init__(self) -> None:
        self.answers: list[Answer] = []

    def __call__(self, answer: Answer) -> None:
        assert not self.answers
        self.answers.append(answer)


class Wire:
    """A connection that records its messages."""

    def __init__(self) -> None:
        self.messages: list[bytes] = []
        self.is_full = False

    def send(self, message: bytes) -> bool:
        if not self.is_full:
            self.messages.append(message)
        return not self.is_full

    def close(self) -> None:
        self.is_full = True


def wire_of(link: Link) -> Wire:
    assert isinstance(link._connection, Wire)
    return link._connection


def take(link: Link) -> list[bytes]:
    """Flush a link, and return its new messages after the Hello."""
    link.writable()
    messages = wire_of(link).messages
    taken, messages[1:] = messages[1:], []
    return taken


def hello_reply(cluster: int = 7, protocol: int = VERSION, limits: dict[str, int] | None = None) -> bytes:
    reply = HelloReply(protocol, ClusterId(cluster), StoreId(1), "x", limits or {}, reads_passes=True)
    return encode(Kind.OK, 1, 0, encode_body(reply))


@pytest.mark.parametrize(("version", "is_refused"), [("0.10.0", True), ("0.11.0", False), ("0.100.0", False)])
def test_a_node_that_does_not_know_the_serving_format_is_refused(version: str, is_refused: bool) -> None:
    refusal = Session().accept(HelloReply(VERSION, ClusterId(7), StoreId(1), version, reads_passes=True))
    assert ("upgrade the nodes to 0.11" in str(refusal)) == is_refused


def new_link(session: Session | None = None) -> Link:
    link = Link("h:1", session or Session(), lambda _link: None, hello_id=1, handshake_due=2.0)
    link.open(Wire())
    return link


def ready_link() -> Link:
    link = new_link()
    link.received(hello_reply())
    return link


def add(link: Link, request_id: int, due: float = 9.0, body: bytes = b"x") -> Waiter:
    waiter = Waiter()
    link.add(request_id, request_frame(request_id, Kind.KV_GET, 5, body, 0.1, 0), waiter, due)
    return waiter


def ids(messages: list[bytes]) -> list[list[int]]:
    return [[frame.request_id for frame in split(message)] for message in messages]


def flat(groups: list[list[int]]) -> list[int]:
    return list(chain.from_iterable(groups))


def test_no_request_is_sent_before_the_handshake() -> None:
    link = new_link(Session(client_name="me", cluster_id=7))
    (frame,) = split(wire_of(link).messages[0])
    assert frame.kind == Kind.HELLO
    assert msgspec.msgpack.decode(frame.body, type=Hello) == Hello(VERSION, ClusterId(7), "me")
    add(link, 2)
    assert take(link) == []
    link.received(hello_reply())
    assert link.state is LinkState.READY
    assert ids(take(link)) == [[2]]
    assert take(link) == []


def test_the_handshake_sets_the_cluster_and_its_limits() -> None:
    session = Session()
    new_link(session).received(hello_reply(9, limits={"key_bytes_max": 30, "txn_keys_max": -1, "strange": 5}))
    assert session.cluster_id == 9
    assert (session.limits.key_bytes_max, session.limits.txn_keys_max) == (30, 10_000)


@pytest.mark.parametrize(
    "answer",
    [
        hello_reply(cluster=8),
        hello_reply(protocol=VERSION + 1),
        encode(Kind.ERROR, 1, 0, encode_error(ClusterMismatch(8, 7))),
        encode(Kind.ERROR, 1, 0, encode_error(ProtocolMismatch(VERSION + 1, VERSION))),
        encode(Kind.OK, 1, 0, b"\xc1"),
        encode(Kind.PING, 1, 0),
        HEADER.pack(MAGIC, VERSION + 1, Kind.OK, 0, 0, 0, 1, 0),
        b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0",
    ],
)
def test_a_node_that_does_not_match_is_refused_for_good(answer: bytes) -> None:
    link = new_link(Session(cluster_id=7))
    waiter = add(link, 2)
    link.received(answer)
    assert link.state is LinkState.REFUSED
    assert isinstance(link.refusal, ProtocolError)
    assert waiter.answers[0][0] == UNSENT


def test_the_link_to_a_starting_node_is_lost_but_not_refused() -> None:
    link = new_link()
    link.received(encode(Kind.ERROR, 1, 0, encode_error(ServerIsBusy("starting", 900))))
    assert link.state is LinkState.LOST
    assert "starting" in str(link.refusal)
    assert link.retry_after_s == 0.9


def test_a_handshake_without_an_answer_loses_the_link() -> None:
    link = new_link()
    waiter = add(link, 2)
    assert link.expire(1.0) == 2.0
    assert link.expire(2.0) == math.inf
    assert link.state is LinkState.LOST
    assert waiter.answers[0][0] == UNSENT


def test_answers_arrive_in_any_order_and_late_ones_are_dropped() -> None:
    link = ready_link()
    first, second, third = add(link, 2), add(link, 3), add(link, 4)
    assert ids(take(link)) == [[2, 3, 4]]
    link.forget(3)
    replies = [encode(Kind.OK, request_id, 5, b"r%d" % request_id) for request_id in (4, 3, 99, 2, 2)]
    link.received(b"".join(replies))
    assert first.answers == [(Kind.OK, b"r2")]
    assert second.answers == []
    assert third.answers == [(Kind.OK, b"r4")]
    assert len(link.pending) == 0


def test_a_request_cancelled_before_sending_is_never_sent() -> None:
    link = ready_link()
    add(link, 2)
    add(link, 3)
    link.forget(2)
    assert ids(take(link)) == [[3]]
    add(link, 4)
    link.forget(4)
    assert take(link) == []


def test_expiry_ends_due_requests_and_returns_the_next_deadline() -> None:
    link = ready_link()
    early, late = add(link, 2, due=3.0), add(link, 3, due=5.0)
    take(link)
    unsent = add(link, 4, due=3.0)
    assert link.expire(2.0) == 3.0
    assert link.expire(3.0) == 5.0
    assert early.answers[0][0] == NO_ANSWER
    assert unsent.answers[0][0] == UNSENT
    assert late.answers == []
    assert take(link) == [], "a request that expired in the outbox is not sent"


def test_a_lost_link_separates_sent_from_unsent_requests() -> None:
    link = ready_link()
    sent = add(link, 2)
    take(link)
    unsent = add(link, 3)
    cancelled = add(link, 4)
    link.forget(4)
    link.lost("gone")
    assert not cancelled.answers
    assert sent.answers[0][0] == LOST_ANSWER
    assert unsent.answers[0][0] == UNSENT
    assert link.state is LinkState.LOST
    link.lost("again")
    assert len(sent.answers) == 1


def test_large_batches_are_split_into_several_messages() -> None:
    link = ready_link()
    for request_id in range(2, 12):
        add(link, request_id, body=b"x" * 300_000)
    messages = take(link)
    assert [len(group) for group in ids(messages)] == [3, 3, 3, 1]
    assert flat(ids(messages)) == list(range(2, 12))


def test_batches_are_split_at_the_nodes_limit_of_frames() -> None:
    link = new_link()
    for request_id in range(2, 12):
        add(link, request_id)
    link.received(hello_reply(limits={"message_frames_max": 4}))
    assert ids(take(link)) == [[2, 3, 4, 5], [6, 7, 8, 9], [10, 11]]


@given(st.lists(st.sampled_from(["add", "take", "answer", "forget", "expire"]), max_size=60), st.booleans())
def test_every_request_ends_exactly_once(steps: list[str], lose: bool) -> None:
    link = ready_link()
    waiters: dict[int, Waiter] = {}
    forgotten: set[int] = set()
    on_wire: list[int] = []
    now, next_id = 0.0, 2
    for step in steps:
        now += 1.0
        if step == "add":
            waiters[next_id] = add(link, next_id, due=now + 5)
            next_id += 1
        elif step == "take":
            on_wire += flat(ids(take(link)))
        elif step == "answer" and on_wire:
            link.received(encode(Kind.OK, on_wire.pop(0), 5, b"r"))
        elif step == "forget" and waiters:
            request_id = min(waiters)
            if not waiters[request_id].answers:
                forgotten.add(request_id)
            link.forget(request_id)
        elif step == "expire":
            link.expire(now)
    link.lost("gone") if lose else link.expire(math.inf)
    assert len(link.pending) == 0
    assert all(len(waiter.answers) == (request_id not in forgotten) for request_id, waiter in waiters.items())


@given(st.binary(max_size=200))
def test_arbitrary_bytes_do_not_raise(message: bytes) -> None:
    link = ready_link()
    waiter = add(link, 2)
    take(link)
    link.received(message)
    link.lost("end")
    assert len(waiter.answers) == 1


def test_requests_that_the_connection_does_not_accept_stay_unsent_and_in_order() -> None:
    link = ready_link()
    wire_of(link).is_full = True
    early, *_ = add(link, 2, due=1.0), add(link, 3)
    assert take(link) == []
    add(link, 4)
    link.expire(1.0)
    assert early.answers[0][0] == UNSENT
    wire_of(link).is_full = False
    assert ids(take(link)) == [[3, 4]]


def test_a_request_that_expires_before_the_handshake_names_an_unresolved_host() -> None:
    link, waiter = Link("nowhere:1", Session(), lambda _link: None, 1, handshake_due=2.1), Waiter()
    link.add(2, b"frame", waiter, due=2.0)
    link.looks_up(True)
    link.expire(2.0)
    ((code, reason),) = waiter.answers
    assert code == UNSENT
    assert b"the host name cannot be resolved" in reason


@pytest.mark.parametrize(
    ("directory", "limits", "known"), [(b"a", {"data_format": 1}, 5), (b"b", {"data_format": 4}, 4), (b"a", {}, 1)]
)
def test_only_another_directory_or_an_older_version_lowers_the_data_format(directory, limits, known) -> None:
    session = Session()
    session.accept(HelloReply(VERSION, 7, 1, "test", {"data_format": 5}, directory=b"a", reads_passes=True))

    session.accept(HelloReply(VERSION, 7, 1, "test", limits, directory=directory, reads_passes=True))

    assert session.limits.data_format == known
