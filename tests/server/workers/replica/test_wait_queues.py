"""Leaders serve reservations of contended keys in the order of their age, and tell waiting clients when a lock ends."""

import msgspec
import pytest

from nokv.config import LimitsSection, NodeConfig, RaftSection
from nokv.proto import errors, kv
from nokv.proto.frame import HEADER, HEADER_BYTES, Kind
from nokv.proto.ids import StoreId, Ts
from nokv.proto.region import FIRST_EPOCH, RegionEpoch
from nokv.proto.replication.link import caller_tag, client_prefix
from nokv.proto.waiting.reservations import (
    RESERVED_KEYS_MAX,
    AwaitUnlockRequest,
    ReserveReply,
    ReserveRequest,
    decode_await_unlock_reply,
    decode_reserve_reply,
    reserved_key,
)
from tests.server.workers.cluster import Answer, Cluster

Token = tuple[bytes, int]


def send(cluster: Cluster, kind: Kind, body: msgspec.Struct, trace: int, client: bytes = b"Cx") -> Token:
    leader = cluster.leader()
    token = cluster.send(leader, kind, body, client=client)
    inbox = cluster.stores[StoreId(leader)].inbox
    address, frame = inbox.pop()
    fields = list(HEADER.unpack_from(frame))
    fields[3] = trace
    inbox.append((address, HEADER.pack(*fields) + frame[HEADER_BYTES:]))
    return token


def reserve(
    cluster: Cluster, priority: Ts, *keys: bytes, trace: int = 0, hold_ms: int = 3000, strict: bool = False
) -> Token:
    return send(cluster, Kind.KV_RESERVE, ReserveRequest(FIRST_EPOCH, keys, priority, 500, hold_ms, strict), trace)


def reply(cluster: Cluster, token: Token) -> ReserveReply:
    return decode_reserve_reply(cluster.answer(token).frame.body)


def waits(cluster: Cluster, token: Token) -> bool:
    cluster.run(30)
    return token not in cluster.answers


def write_of(cluster: Cluster, key: bytes, start_ts: int = 0) -> kv.OnePhaseRequest:
    mutation = kv.Mutation(kv.MutationOp.PUT, key, b"v")
    return kv.OnePhaseRequest(FIRST_EPOCH, (mutation,), Ts(start_ts) or cluster.timestamp(), blind=True)


def put(cluster: Cluster, key: bytes, *, trace: int, start_ts: int = 0, client: bytes = b"Cy") -> Answer:
    return cluster.answer(send(cluster, Kind.KV_ONE_PHASE, write_of(cluster, key, start_ts), trace, client))


def lock(cluster: Cluster, key: bytes) -> Ts:
    start_ts = cluster.timestamp()
    request = kv.PrewriteRequest(FIRST_EPOCH, (kv.Mutation(kv.MutationOp.PUT, key, b"v"),), key, start_ts, 3000)
    assert not cluster.answer(send(cluster, Kind.KV_PREWRITE, request, 0)).refused
    return start_ts


def unlock(cluster: Cluster, key: bytes, start_ts: Ts) -> None:
    cluster.answer(send(cluster, Kind.KV_BATCH_ROLLBACK, kv.BatchRollbackRequest(FIRST_EPOCH, (key,), start_ts), 0))


def test_reservations_are_granted_one_at_a_time_by_age_and_end_with_the_write() -> None:
    cluster = Cluster()
    first, second, third = (cluster.timestamp() for _ in range(3))
    assert reply(cluster, reserve(cluster, first, b"a", b"b", trace=1)) == ReserveReply(True)
    last = reserve(cluster, third, b"b", trace=3)
    middle = reserve(cluster, second, b"b", b"c", trace=2)
    assert waits(cluster, middle)

    assert not put(cluster, b"a", trace=1).refused

    assert reply(cluster, middle) == ReserveReply(True, (b"b",))
    assert waits(cluster, last)


def test_an_older_reservation_goes_ahead_of_a_granted_one() -> None:
    cluster = Cluster()
    older, younger = cluster.timestamp(), cluster.timestamp()
    assert reply(cluster, reserve(cluster, younger, b"k", trace=2)).granted

    assert reply(cluster, reserve(cluster, older, b"k", trace=1)).granted

    assert reserved_key(put(cluster, b"k", trace=2).detail) == b"k"
    assert not put(cluster, b"k", trace=1).refused


def test_only_younger_writes_of_a_reserved_key_are_refused() -> None:
    cluster = Cluster()
    before = cluster.timestamp()
    reply(cluster, reserve(cluster, cluster.timestamp(), b"k", trace=1))

    assert reserved_key(put(cluster, b"k", trace=2).detail) == b"k"
    assert not put(cluster, b"other", trace=3).refused
    assert not put(cluster, b"k", trace=4, start_ts=before).refused


def test_a_connection_that_repeats_a_refused_write_is_admitted_for_a_second() -> None:
    cluster = Cluster()
    reply(cluster, reserve(cluster, cluster.timestamp(), b"k", trace=1))
    assert put(cluster, b"k", trace=2).refused

    assert not put(cluster, b"k", trace=2).refused
    assert not put(cluster, b"k", trace=3).refused
    assert put(cluster, b"k", trace=4, client=b"Cz").refused
    cluster.run(1100)
    assert put(cluster, b"k", trace=5).refused


def test_a_connection_that_queues_is_admitted_only_with_the_repeated_write() -> None:
    cluster = Cluster()
    reply(cluster, reserve(cluster, cluster.timestamp(), b"k", trace=1))
    assert put(cluster, b"k", trace=2, client=b"Cx").refused

    assert not put(cluster, b"k", trace=2, client=b"Cx").refused
    assert put(cluster, b"k", trace=3, client=b"Cx").refused


def test_a_strict_reservation_refuses_repeated_writes() -> None:
    cluster = Cluster()
    reply(cluster, reserve(cluster, cluster.timestamp(), b"k", trace=1, strict=True))

    assert all(put(cluster, b"k", trace=2).refused for _ in range(3))
    assert not put(cluster, b"k", trace=1).refused


def test_a_write_without_keys_is_answered_while_keys_are_reserved() -> None:
    cluster = Cluster()
    reply(cluster, reserve(cluster, cluster.timestamp(), b"k", trace=1))
    empty = kv.PrewriteRequest(FIRST_EPOCH, (), b"k", cluster.timestamp(), 3000)

    assert not cluster.answer(send(cluster, Kind.KV_PREWRITE, empty, 2)).refused


def test_a_call_that_has_queued_after_a_refusal_is_refused_again() -> None:
    cluster = Cluster()
    reply(cluster, reserve(cluster, cluster.timestamp(), b"k", trace=1))
    assert put(cluster, b"k", trace=2, client=b"Cx").refused

    assert waits(cluster, reserve(cluster, cluster.timestamp(), b"k", trace=2))

    assert put(cluster, b"k", trace=2, client=b"Cx").refused


def test_callers_that_hold_nothing_continue_together() -> None:
    cluster = Cluster()
    holder = cluster.timestamp()
    reply(cluster, reserve(cluster, holder, b"k"))
    waiting = [reserve(cluster, cluster.timestamp(), b"k", hold_ms=0) for _ in range(3)]
    assert all(waits(cluster, token) for token in waiting)

    reply(cluster, reserve(cluster, holder))

    assert all(reply(cluster, token).granted for token in waiting)
    assert not cluster.core(cluster.leader()).wait_queues.regions


def test_the_reservation_of_a_dead_client_expires() -> None:
    cluster = Cluster()
    reply(cluster, reserve(cluster, cluster.timestamp(), b"k", hold_ms=200))
    following = reserve(cluster, cluster.timestamp(), b"k")

    assert waits(cluster, following)
    assert reply(cluster, following).granted


def test_a_reservation_keeps_its_position_after_a_wait_without_success() -> None:
    cluster = Cluster()
    holder, patient, late = (cluster.timestamp() for _ in range(3))
    reply(cluster, reserve(cluster, holder, b"k"))
    assert not reply(cluster, reserve(cluster, patient, b"k")).granted

    reply(cluster, reserve(cluster, holder))

    assert waits(cluster, reserve(cluster, late, b"k"))
    assert reply(cluster, reserve(cluster, patient, b"k")).granted


def test_a_lock_delays_a_reservation_and_is_reported_if_it_stays() -> None:
    cluster = Cluster()
    start_ts, priority = lock(cluster, b"k"), cluster.timestamp()

    found = reply(cluster, reserve(cluster, priority, b"k"))
    unlock(cluster, b"k", start_ts)

    assert not found.granted
    assert found.lock is not None and found.lock.start_ts == start_ts
    assert reply(cluster, reserve(cluster, priority, b"k")).granted


def test_a_reservation_is_granted_while_the_last_lock_is_being_removed() -> None:
    cluster = Cluster()
    start_ts = lock(cluster, b"k")
    leader = cluster.leader()
    cluster.cut(leader)
    waiting = reserve(cluster, cluster.timestamp(), b"k")

    rollback = cluster.send(leader, Kind.KV_BATCH_ROLLBACK, kv.BatchRollbackRequest(FIRST_EPOCH, (b"k",), start_ts))

    assert reply(cluster, waiting).granted
    assert rollback not in cluster.answers


@pytest.mark.parametrize("ends", [True, False])
def test_a_wait_for_a_lock_ends_with_the_lock_or_with_its_time(ends: bool) -> None:
    cluster = Cluster()
    start_ts = lock(cluster, b"k")
    token = send(cluster, Kind.KV_AWAIT_UNLOCK, AwaitUnlockRequest(FIRST_EPOCH, b"k", start_ts, 500), 0)
    assert waits(cluster, token)

    if ends:
        unlock(cluster, b"k", start_ts)

    assert decode_await_unlock_reply(cluster.answer(token).frame.body).unlocked is ends


@pytest.mark.parametrize(
    ("request_", "refusal"),
    [
        (ReserveRequest(RegionEpoch(9, 9), (b"k",), Ts(16), 0, 0), errors.EpochNotMatch),
        (ReserveRequest(FIRST_EPOCH, (b"",), Ts(16), 0, 0), errors.MalformedFrame),
        (ReserveRequest(FIRST_EPOCH, (b"k",) * (RESERVED_KEYS_MAX + 1), Ts(16), 0, 0), errors.MalformedFrame),
        (ReserveRequest(FIRST_EPOCH, (b"k",), Ts(16), 0, 10**9), errors.MalformedFrame),
    ],
)
def test_invalid_reservations_are_refused(request_: ReserveRequest, refusal: type) -> None:
    cluster = Cluster()
    assert isinstance(cluster.answer(send(cluster, Kind.KV_RESERVE, request_, 0)).detail, refusal)


def test_a_stamped_write_is_as_old_as_its_wait_and_not_as_its_start_timestamp() -> None:
    cluster = Cluster()
    request = kv.OnePhaseRequest(FIRST_EPOCH, (kv.Mutation(kv.MutationOp.PUT, b"k", b"v"),), cluster.timestamp(), True)
    holder, own, younger = (cluster.timestamp() for _ in range(3))
    reply(cluster, reserve(cluster, holder, b"k", trace=1))
    assert reserved_key(cluster.answer(send(cluster, Kind.KV_ONE_PHASE_PREFETCHED, request, 2)).detail) == b"k"
    waited, behind = reserve(cluster, own, b"k", trace=2, hold_ms=0), reserve(cluster, younger, b"k", trace=3)

    assert not put(cluster, b"k", trace=1).refused
    assert reply(cluster, waited).granted and reply(cluster, behind).granted

    assert not cluster.answer(send(cluster, Kind.KV_ONE_PHASE_PREFETCHED, request, 2)).refused


def reserve_range(cluster: Cluster, priority: Ts, key: bytes, *, trace: int) -> Token:
    request = ReserveRequest(FIRST_EPOCH, (key,), priority, 500, 3000, ranges=((b"r", b"s"),))
    return send(cluster, Kind.KV_RESERVE, request, trace)


def test_a_reserved_range_keeps_younger_writers_waiting_but_not_other_readers() -> None:
    cluster = Cluster()
    before = cluster.timestamp()
    assert reply(cluster, reserve_range(cluster, cluster.timestamp(), b"a", trace=1)).granted

    assert reserved_key(put(cluster, b"r1", trace=2).detail) == b"r1"
    assert not put(cluster, b"s", trace=3).refused
    assert not put(cluster, b"r2", trace=4, start_ts=before).refused
    writer = reserve(cluster, cluster.timestamp(), b"r1", trace=2)
    assert reply(cluster, reserve_range(cluster, cluster.timestamp(), b"b", trace=5)).granted
    assert waits(cluster, writer)

    assert not put(cluster, b"a", trace=1).refused
    assert reply(cluster, writer).granted


def test_a_reserved_range_does_not_refuse_the_write_of_an_older_call() -> None:
    cluster = Cluster()
    older, younger = cluster.timestamp(), cluster.timestamp()
    assert reply(cluster, reserve_range(cluster, younger, b"r2", trace=2)).granted
    assert reply(cluster, reserve_range(cluster, older, b"r1", trace=1)).granted

    assert reserved_key(put(cluster, b"r2", trace=2, client=b"Cx").detail) == b"r2"
    assert not put(cluster, b"r1", trace=1, client=b"Cx").refused


def test_a_range_stays_reserved_after_the_prewrite_of_its_holder() -> None:
    cluster = Cluster()
    reply(cluster, reserve_range(cluster, cluster.timestamp(), b"a", trace=1))
    request = kv.PrewriteRequest(FIRST_EPOCH, (kv.Mutation(kv.MutationOp.PUT, b"a"),), b"a", cluster.timestamp(), 3000)

    assert not cluster.answer(send(cluster, Kind.KV_PREWRITE, request, 1)).refused

    assert reserved_key(put(cluster, b"r1", trace=2).detail) == b"r1"


def test_a_full_region_accepts_the_writes_for_which_other_calls_wait() -> None:
    cluster = Cluster(config=NodeConfig(limits=LimitsSection(proposals_max=1)))
    locked_ts = lock(cluster, b"locked")
    assert reply(cluster, reserve(cluster, cluster.timestamp(), b"reserved", trace=1)).granted
    first, surplus, holder = (write_of(cluster, key) for key in (b"a", b"b", b"reserved"))

    sent = [
        send(cluster, Kind.KV_ONE_PHASE, first, 2),
        send(cluster, Kind.KV_ONE_PHASE, surplus, 3),
        send(cluster, Kind.KV_ONE_PHASE, holder, 1),
        send(cluster, Kind.KV_BATCH_ROLLBACK, kv.BatchRollbackRequest(FIRST_EPOCH, (b"locked",), locked_ts), 4),
    ]

    assert [cluster.answer(token).refused for token in sent] == [False, True, False, False]


def test_a_call_keeps_its_reservation_if_the_replica_refuses_its_write_as_busy() -> None:
    cluster = Cluster(config=NodeConfig(raft=RaftSection(uncommitted_bytes=1)))
    older, younger = cluster.timestamp(), cluster.timestamp()
    assert reply(cluster, reserve(cluster, older, b"k", trace=1)).granted
    behind = reserve(cluster, younger, b"k", trace=2)
    other, own = write_of(cluster, b"other"), write_of(cluster, b"k")

    send(cluster, Kind.KV_ONE_PHASE, other, 3)
    refusal = cluster.answer(send(cluster, Kind.KV_ONE_PHASE, own, 1)).detail

    assert refusal == errors.ServerIsBusy("uncommitted_bytes")
    assert waits(cluster, behind)
    assert not put(cluster, b"k", trace=1).refused
    assert reply(cluster, behind).granted


def address_of(user: str, connection: bytes = b"1") -> bytes:
    return client_prefix(0) + caller_tag(user * 40, is_node=False) + connection


@pytest.mark.parametrize("keys", [(), (b"own",)], ids=["release", "replacement"])
def test_only_its_user_can_end_a_reservation(keys: tuple[bytes, ...]) -> None:
    cluster = Cluster()
    held = ReserveRequest(FIRST_EPOCH, (b"a",), cluster.timestamp(), 500, 3000)
    ending = msgspec.structs.replace(held, keys=keys)
    assert reply(cluster, send(cluster, Kind.KV_RESERVE, held, 1, address_of("c"))).granted
    younger = reserve(cluster, cluster.timestamp(), b"a", trace=2)

    reply(cluster, send(cluster, Kind.KV_RESERVE, ending, 1, address_of("s")))
    assert waits(cluster, younger)
    reply(cluster, send(cluster, Kind.KV_RESERVE, ending, 1, address_of("c", b"2")))
    assert reply(cluster, younger).granted


def test_a_rollback_of_other_keys_with_the_start_ts_of_a_lock_grants_no_reservation() -> None:
    cluster = Cluster()
    start_ts = lock(cluster, b"a")
    waiting = reserve(cluster, cluster.timestamp(), b"a")

    unlock(cluster, b"other", start_ts)

    assert not reply(cluster, waiting).granted
