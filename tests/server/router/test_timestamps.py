"""The router combines the timestamp requests of its clients, and gives each client its share of the reply."""

import msgspec
import pytest

from nokv.config import LimitsSection, ManifestSection, NodeConfig, NodeSection, RouterSection
from nokv.proto.control import TsoReply, TsoRequest
from nokv.proto.errors import ErrorDetail, NotLeader, ServerIsBusy, decode_error, encode_error
from nokv.proto.frame import Frame, Kind, encode, encode_body, split
from nokv.proto.ids import GROUP_ZERO, Incarnation, StoreId, Ts
from nokv.proto.replication.link import combiner_address
from nokv.router.dispatch import Dispatcher
from nokv.router.timestamps import BUDGET_MAX, LOST_MS, OBSERVE_MS, PATIENCE_MS, TimestampCombiner
from tests.server.router.wire import dispatcher, get, links, routing, routing_message

ALICE, BOB, CAROL = b"\0aaaa", b"\0bbbb", b"\0cccc"
ORIGIN = Ts(7)


def tso(request_id: int, count: int = 1, *, deadline_ms: int = 100) -> bytes:
    return encode(Kind.TSO, request_id, 0, encode_body(TsoRequest(count)), deadline_ms=deadline_ms)


def started(config: NodeConfig, incarnation: int = 1) -> Dispatcher:
    made = Dispatcher(config, "9.9", Incarnation(incarnation))
    made.from_link(routing_message(routing()))
    return made


def combined(d: Dispatcher, now_ms: int = 0) -> list[Frame]:
    """The combined requests that the dispatcher now sends."""
    return [next(split(frame)) for address, frame in links(d, now_ms).get(b"m", []) if address[:1] == b"T"]


def count_of(request: Frame) -> int:
    return msgspec.msgpack.decode(request.body, type=TsoRequest).count


def grant(d: Dispatcher, request: Frame, first: int, count: int = 0) -> None:
    body = encode_body(TsoReply(Ts(first), count or count_of(request), 16, ORIGIN))
    d.from_link([b"m", combiner_address(0), encode(Kind.OK, request.request_id, 0, body)])


def outcomes(d: Dispatcher) -> dict[tuple[bytes, int], TsoReply | ErrorDetail]:
    """The replies by client and request id."""
    return {
        (identity, frame.request_id): (
            msgspec.msgpack.decode(frame.body, type=TsoReply) if frame.kind == Kind.OK else decode_error(frame.body)
        )
        for identity, message in d.take_replies(0)
        for frame in split(message)
    }


def test_the_requests_of_a_pass_become_one_request_and_each_gets_its_own_timestamps() -> None:
    d = dispatcher()
    d.from_client(ALICE, tso(1, deadline_ms=50))
    d.from_client(BOB, get(7, 1) + tso(8, 3, deadline_ms=900) + tso(9))
    (request,) = combined(d)
    assert (count_of(request), request.deadline_ms) == (5, 900)
    grant(d, request, 1600)
    assert outcomes(d) == {
        (ALICE, 1): TsoReply(Ts(1600), 1, 16, ORIGIN),
        (BOB, 8): TsoReply(Ts(1616), 3, 16, ORIGIN),
        (BOB, 9): TsoReply(Ts(1664), 1, 16, ORIGIN),
    }
    assert (d.counters.timestamp_requests, d.counters.replies) == (3, 3)
    assert d.wait_ms(0, 1000) == 1000


def test_a_lone_client_never_waits() -> None:
    d = dispatcher()
    for number in range(1000):
        d.from_client(ALICE, tso(number))
        (request,) = combined(d, number // 4)
        grant(d, request, 16 * number)


def test_a_request_does_not_join_a_combined_request_that_was_sent() -> None:
    d = dispatcher()
    d.from_client(ALICE, tso(1))
    (first,) = combined(d)
    d.from_client(BOB, tso(2))
    d.from_client(CAROL, tso(3))
    assert not combined(d)
    grant(d, first, 1600, count=3)
    assert list(outcomes(d)) == [(ALICE, 1)]
    (second,) = combined(d)
    assert count_of(second) == 2


def test_every_member_gets_the_error_of_the_combined_request() -> None:
    d = dispatcher()
    d.from_client(ALICE, tso(1))
    d.from_client(BOB, tso(2))
    (request,) = combined(d)
    error = NotLeader(GROUP_ZERO, StoreId(3))
    d.from_link([b"m", b"T\0", encode(Kind.ERROR, request.request_id, 0, encode_error(error))])
    assert outcomes(d) == {(ALICE, 1): error, (BOB, 2): error}


def test_a_short_reply_serves_the_first_members_and_refuses_the_others() -> None:
    d = dispatcher()
    d.from_client(ALICE, tso(1, 3) + tso(2))
    grant(d, *combined(d), 1600, count=2)
    assert outcomes(d) == {(ALICE, 1): TsoReply(Ts(1600), 2, 16, ORIGIN), (ALICE, 2): ServerIsBusy("tso_count_max", 20)}


def test_members_are_refused_at_once_if_the_manifest_is_down() -> None:
    d = dispatcher()
    d.from_client(ALICE, tso(1) + tso(2))
    d.link_gone(*d.take_links(0)[0])
    assert outcomes(d) == dict.fromkeys([(ALICE, 1), (ALICE, 2)], ServerIsBusy("the manifest is down", 20))
    assert d.counters.busy_replies == 2


def test_a_lost_request_delays_the_next_one_briefly_and_its_members_are_refused_in_the_end() -> None:
    d = dispatcher()
    d.from_client(ALICE, tso(1))
    (lost,) = combined(d)
    d.from_client(BOB, tso(2))
    assert d.wait_ms(0, 1000) == PATIENCE_MS
    grant(d, *combined(d, PATIENCE_MS), 1600)
    assert list(outcomes(d)) == [(BOB, 2)]
    lost_ms = NodeConfig().limits.read_timeout_ms + LOST_MS
    assert d.wait_ms(100, 10_000) == lost_ms - 100
    assert not combined(d, lost_ms)
    assert outcomes(d) == {(ALICE, 1): ServerIsBusy("the manifest does not answer", 20)}
    grant(d, lost, 800)
    assert not outcomes(d)


def test_a_reply_to_an_earlier_process_of_the_router_is_ignored() -> None:
    before, after = started(NodeConfig(), 1 << 40), started(NodeConfig(), 1 << 50)
    for d in (before, after):
        d.from_client(ALICE, tso(1))
    assert combined(after)
    grant(after, *combined(before), 1600)
    assert not outcomes(after)


def test_a_combined_request_asks_for_no_more_than_the_oracle_issues_at_once() -> None:
    d = started(NodeConfig(manifest=ManifestSection(tso_count_max=10)))
    d.from_client(ALICE, tso(1, 6) + tso(2, 4) + tso(3, 1))
    assert [count_of(request) for request in combined(d)] == [10, 1]


def test_the_number_of_waiting_requests_is_limited() -> None:
    d = started(NodeConfig(limits=LimitsSection(requests_waiting_max=2)))
    d.from_client(ALICE, tso(1) + tso(2) + tso(3))
    assert outcomes(d) == {(ALICE, 3): ServerIsBusy("requests_waiting_max", 20)}

    d.from_link(routing_message(routing(settings={"limits.requests_waiting_max": 3})))
    d.from_client(ALICE, tso(4) + tso(5))
    assert outcomes(d) == {(ALICE, 5): ServerIsBusy("requests_waiting_max", 20)}


@pytest.mark.parametrize(
    "frame",
    [
        tso(1, 0),
        tso(1, 1 << 20),
        tso(1, deadline_ms=0),
        encode(Kind.TSO, 1, 0, b"\xc1", deadline_ms=100),
        encode(Kind.TSO, 1, 0, encode_body(TsoRequest(1, Ts(99))), deadline_ms=100),
    ],
    ids=["no timestamps", "too many", "expired", "malformed", "moves the clock"],
)
def test_an_unusual_request_reaches_the_manifest_as_it_is(frame: bytes) -> None:
    d = dispatcher()
    d.from_client(ALICE, frame)
    ((address, forwarded),) = links(d)[b"m"]
    assert address.endswith(ALICE) and forwarded == frame


def crowd(d: Dispatcher, *, asking: int, answered: int) -> None:
    """Within one observation, many clients ask for timestamps, and a worker answers many in one pass."""
    d.from_client(ALICE, tso(0))
    grant(d, *combined(d, 1), 16)
    for number in range(asking):
        d.from_client(b"%d" % number, tso(1))
    grant(d, *combined(d, 1), 32)
    d.from_link([b"w0", *(part for at in range(answered) for part in (b"C\0%d" % at, encode(Kind.OK, 1, 1)))])


@pytest.mark.parametrize(
    ("routers", "asking", "answered", "sent_ms"),
    [
        (1, 128, 128, 264),
        (4, 32, 32, 264),
        (1, 2000, 2000, 272),
        (1, 63, 63, 257),
        (1, 256, 4, 257),
        (1, 1, 256, 257),
        (64, 2, 2, 257),
    ],
)
def test_requests_wait_for_an_interval_only_while_many_clients_queue_at_a_worker(
    routers: int, asking: int, answered: int, sent_ms: int
) -> None:
    d = started(NodeConfig(node=NodeSection(routers=routers)))
    crowd(d, asking=asking, answered=answered)
    d.from_client(ALICE, tso(1))
    assert next(now_ms for now_ms in range(257, 300) if combined(d, now_ms)) == sent_ms


def test_the_interval_ends_with_the_load() -> None:
    d = dispatcher()
    crowd(d, asking=256, answered=256)
    d.from_client(ALICE, tso(1))
    assert combined(d, 2 * OBSERVE_MS + 1)


def test_the_setting_replaces_the_automatic_interval() -> None:
    never, always = (started(NodeConfig(router=RouterSection(timestamp_interval_ms=ms))) for ms in (1, 8))
    crowd(never, asking=256, answered=256)
    for d in (never, always):
        d.from_client(ALICE, tso(1))
    assert combined(never, 257) and not combined(always, 257)
    assert always.wait_ms(257, 1000) == 7 and combined(always, 264)


def test_a_flood_of_large_requests_cannot_move_the_time_of_the_cluster() -> None:
    combiner, asked = TimestampCombiner(NodeConfig(), Incarnation(1), lambda *_reply: None), 0
    for now_ms in range(0, 1000, PATIENCE_MS):
        for number in range(100):
            combiner.add(ALICE, tso(number + 1, 2048))
        asked += sum(count_of(next(split(frame))) for frame in combiner.take(now_ms))
    assert BUDGET_MAX < asked < 3 * BUDGET_MAX < 16_384 * 1000 // 20
