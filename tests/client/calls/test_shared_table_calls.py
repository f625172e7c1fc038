"""Concurrent inserts and finds of a table with several regions share requests, and keep their own results."""

import asyncio
from random import Random

import pytest

import nokv
from nokv.proto import kv
from nokv.proto.frame import Kind
from nokv.proto.region import FIRST_EPOCH
from tests.client.fakes.fake_cluster import COORDINATING, FakeCluster, Fault
from tests.client.fakes.simulation import Simulation

CUTS = (b"_table/t/i/", b"_table/t/i/mail/", b"_table/t/r/")


def run(scenario, **options) -> None:
    sim = Simulation(FakeCluster(cuts=CUTS, limits=COORDINATING))

    async def main() -> None:
        async with sim.client(**options) as db:
            indexes = {"city": nokv.Index("city"), "mail": nokv.Index("mail", unique=True)}
            await (table := nokv.AsyncTable(db, "t", nokv.Json(dict), key="id", indexes=indexes)).create()
            await table.insert(user(-1))
            assert await table.find("mail", -1).first()
            await asyncio.sleep(0.1)
            sim.cluster.received.clear()
            await scenario(table, sim.cluster, db)

    sim.run(main())


def user(number: int, mail: int | None = None) -> dict:
    return {"id": number, "mail": number if mail is None else mail, "city": number % 3}


def data_requests(cluster: FakeCluster) -> list[Kind]:
    return [one.kind for one in cluster.received if one.kind in (*kv.REQUEST_OF, Kind.KV_COORDINATED)]


def test_concurrent_inserts_share_one_request() -> None:
    async def scenario(table, cluster, db) -> None:
        await asyncio.gather(*(table.insert(user(number)) for number in range(20)))
        assert data_requests(cluster) == [Kind.KV_COORDINATED]
        assert (await table.check()).entries == {"city": 21, "mail": 21}

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_concurrent_inserts_with_duplicates_have_the_results_of_some_order(seed: int) -> None:
    async def scenario(table, cluster, db) -> None:
        random, stored = Random(seed), {-1: user(-1)}
        for _ in range(4):
            users = [user(random.randrange(120), random.randrange(120)) for _ in range(random.randrange(2, 40))]
            results = await asyncio.gather(*map(table.insert, users), return_exceptions=True)
            for one in [one for one, result in zip(users, results, strict=True) if result is None]:
                assert one["id"] not in stored
                stored[one["id"]] = one
            mails = {one["mail"] for one in stored.values()}
            assert len(mails) == len(stored)
            for one, result in zip(users, results, strict=True):
                assert result is None or isinstance(result, nokv.UniqueError)
                assert one["id"] in stored or one["mail"] in mails
        assert await table.scan().all() == [stored[number] for number in sorted(stored)]
        assert (await table.check()).differences == ()

    run(scenario)


@pytest.mark.parametrize("loss", Fault, ids=lambda loss: loss.name)
def test_each_insert_with_an_unknown_outcome_resolves_to_its_own_outcome(loss: Fault) -> None:
    async def scenario(table, cluster, db) -> None:
        users = [user(1), user(2), user(3, mail=2), user(4)]
        cluster.rule(lambda received: loss if received.kind == Kind.KV_COORDINATED else None)
        errors = await asyncio.gather(*map(table.insert, users), return_exceptions=True)
        cluster.rules.clear()
        outcomes = [error.outcome == "unknown" and bool(await error.resolve()) for error in errors]
        assert outcomes == [await table.get(one["id"]) is not None for one in users]
        assert outcomes == [loss is Fault.LOSE_REPLY and one["id"] != 3 for one in users]

    run(scenario, timeout=3.0, txn_timeout=3.0)


def test_an_insert_needs_no_locks_after_a_split_has_cut_off_only_the_definition() -> None:
    sim = Simulation(FakeCluster())

    async def main() -> None:
        async with sim.client() as db:
            await (table := nokv.AsyncTable(db, "t", nokv.Json(dict), key="id")).create()
            await table.insert(user(1))
            sim.cluster.split(b"_table/t/r/")
            sim.cluster.received.clear()
            await table.insert(user(2))
            assert set(data_requests(sim.cluster)) == {Kind.KV_CONDITIONAL_WRITE}  # refused at first, then with a lease
            assert await table.get(2) == user(2)

    sim.run(main())


def test_a_cancelled_insert_does_not_stop_the_others() -> None:
    async def scenario(table, cluster, db) -> None:
        tasks = [asyncio.create_task(table.insert(user(number))) for number in range(3)]
        cluster.rule(lambda received: tasks[0].cancel() and None if received.kind == Kind.KV_PREWRITE else None)
        await asyncio.gather(*tasks[1:])
        assert len(await table.get_many([1, 2])) == 2
        assert (await table.check()).differences == ()

    run(scenario)


def test_concurrent_finds_share_requests_and_return_what_separate_finds_do() -> None:
    async def scenario(table, cluster, db) -> None:
        await table.put_many([user(number) for number in range(30)])
        finds = [table.find("mail", number).first for number in (*range(25, 35), 25)]
        finds += [lambda back=back: table.find("mail", start=7, reverse=back).page(4) for back in (False, True)]
        separate = [await find() for find in finds]
        cluster.received.clear()
        assert await asyncio.gather(*(find() for find in finds)) == separate
        assert data_requests(cluster).count(Kind.KV_LOOKUP) == 2  # the entries, then the records

    run(scenario)


@pytest.mark.parametrize("prefix", [b"_table/t/i/mail/", b"_table/t/r/"], ids=["entry", "record"])
def test_a_lock_delays_only_the_find_that_needs_its_key(prefix: bytes) -> None:
    async def scenario(table, cluster, db) -> None:
        await table.put_many([user(number) for number in range(3)])
        key = (await anext(aiter(db.scan(prefix=prefix, reverse=True)))).key
        delete = kv.Mutation(kv.MutationOp.DELETE, key)
        cluster.apply(kv.PrewriteRequest(FIRST_EPOCH, (delete,), b"primary", cluster.next_ts(), 60_000))
        *found, blocked = await asyncio.gather(
            *(table.find("mail", number).first() for number in range(3)), return_exceptions=True
        )
        assert found == [user(0), user(1)]
        assert isinstance(blocked, nokv.NokvError)

    run(scenario, timeout=3.0)
