"""A write that began before a watch, or before `now`, is seen by a later get or returned by the watch."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

import nokv
from nokv.proto import kv
from nokv.proto.frame import Kind, encode, encode_body, split
from nokv.proto.ids import Ts
from nokv.testing import AsyncMemoryClient, ManualClock, MemoryClient, MemoryStore
from tests.client.fakes.memory_stores import CountingStore, RebuiltStore

KEY = b"z"
PUT = (kv.Mutation(kv.MutationOp.PUT, KEY, b"new"),)

Arrive = Callable[[], bool]
"""Lets the last request of a write arrive. Returns whether the write is committed."""


def send(store: MemoryStore, kind: Kind, build: Callable[..., kv.KvRequest], *fields: Any, **named: Any) -> bool:
    region = store.regions[-1]
    (reply,) = split(store.receive(encode(kind, 1, region.id, encode_body(build(region.epoch, *fields, **named)))))
    return reply.kind == Kind.OK


def put_in_flight(store: MemoryStore) -> Arrive:
    with MemoryClient(store) as other:
        start_ts = other.now()
    return lambda: send(store, Kind.KV_ONE_PHASE, kv.OnePhaseRequest, PUT, start_ts, True)


def commit_of_a_primary_in_flight(store: MemoryStore) -> Arrive:
    with MemoryClient(store) as other:
        start_ts = other.now()
        assert send(
            store, Kind.KV_PREWRITE, kv.PrewriteRequest, PUT, KEY, start_ts, 60_000, min_commit_ts=Ts(start_ts + 1)
        )
        commit_ts = other.now()

    def arrive() -> bool:
        with MemoryClient(store) as other:
            return send(store, Kind.KV_COMMIT, kv.CommitRequest, (KEY,), start_ts, commit_ts) or send(
                store, Kind.KV_COMMIT, kv.CommitRequest, (KEY,), start_ts, other.now()
            )

    return arrive


def ts_of_a_snapshot(db: nokv.Client) -> int:
    with db.snapshot() as snapshot:
        return snapshot.ts


in_flight = pytest.mark.parametrize("begin_write", [put_in_flight, commit_of_a_primary_in_flight])


@in_flight
def test_a_watch_returns_a_write_that_was_in_flight_when_it_began(begin_write: Callable[[MemoryStore], Arrive]) -> None:
    with MemoryClient(regions=4) as db:
        arrive = begin_write(db.store)
        changes = db.watch()
        assert db.get(KEY) is None
        assert arrive()
        with nokv.deadline(5):
            assert next(changes).value == b"new"


@in_flight
@pytest.mark.parametrize("take_timestamp", [nokv.Client.now, ts_of_a_snapshot])
def test_a_write_that_a_get_has_not_seen_commits_above_the_timestamp_before_the_get(
    begin_write: Callable[[MemoryStore], Arrive], take_timestamp: Callable[[nokv.Client], int]
) -> None:
    with MemoryClient(regions=4) as db:
        arrive = begin_write(db.store)
        since = take_timestamp(db)
        assert db.get(KEY) is None
        assert arrive()
        with db.watch(KEY, since=since) as changes, nokv.deadline(5):
            assert next(changes).value == b"new"


@in_flight
@pytest.mark.parametrize("takes_timestamp", [False, True])
async def test_concurrent_gets_in_asyncio_leave_no_gap_before_a_watch(
    begin_write: Callable[[MemoryStore], Arrive], takes_timestamp: bool
) -> None:
    async with AsyncMemoryClient(regions=4) as db:
        await db.connect()
        arrive = begin_write(db.store)
        changes = db.watch(KEY, since=await db.now()) if takes_timestamp else await db.watch(KEY).__aenter__()
        assert not any(await asyncio.gather(*(db.get(key) for key in (b"z1", b"z2", KEY, b"z3"))))
        assert arrive()
        with nokv.deadline(5):
            assert (await anext(changes)).value == b"new"


@pytest.mark.parametrize("take_timestamp", [nokv.Client.now, ts_of_a_snapshot])
def test_a_timestamp_of_a_new_cluster_replaces_the_higher_one_of_its_predecessor(
    take_timestamp: Callable[[nokv.Client], int],
) -> None:
    clock = ManualClock()
    store, successor = RebuiltStore(clock=clock), MemoryStore(clock=ManualClock(clock() - 30))
    with MemoryClient(store) as db:
        take_timestamp(db)
        store.successor = successor
        arrive = put_in_flight(successor)
        since = take_timestamp(db)
        assert db.get(KEY) is None
        assert arrive()
        with db.watch(KEY, since=since) as changes, nokv.deadline(5):
            assert next(changes).value == b"new"


def test_only_the_first_get_after_a_timestamp_sends_a_fence() -> None:
    store = CountingStore()
    with MemoryClient(store) as db:
        db.get(b"a")
        assert store.requests[Kind.KV_SCAN] == 0
        db.now()
        for key in (b"a", b"b", b"c"):
            db.get(key)
        assert store.requests[Kind.KV_SCAN] == 1
