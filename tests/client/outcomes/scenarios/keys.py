"""The calls of the client, and of its transactions, snapshots, spaces and loaders."""

import operator
from contextlib import suppress

import nokv
from nokv.recipes import AsyncCachedSpace
from tests.client.outcomes.contracts import atomic, read_only, repeatable, resumable
from tests.client.outcomes.scenario import DAY_S, Subject, scenarios

KEYS = (b"n:a", b"n:k", b"n:z")
A, K, Z = KEYS


class Keys(Subject):
    splits = (b"n:h", b"n:p", b"t")

    async def arrange(self):
        self.began = await self.other.now()
        await self.db.put_many(dict.fromkeys(KEYS, b"5"))
        self.space = self.db.space(b"n:", key=nokv.Utf8(), value=nokv.Counter())
        self.loader = self.db.loader((key, b"%d" % number) for number, key in enumerate([*KEYS, b"n:b", Z, A, K]))
        self.space_loader = self.space.loader({"a": 1, "z": 2})

    async def read(self):
        return [(pair.key, pair.value, bool(pair.expire_ms)) async for pair in self.other.scan()]


async def listed(items):
    return [item async for item in items]


async def has_time(s):
    return await s.db.now() > 0


async def read_snapshot(s):
    async with s.db.snapshot() as view:
        return await view.get(A), await view.get_many(KEYS), await listed(view.scan(page=2))


async def first_change(watch):
    async with watch as changes:
        return (await anext(changes)).value


async def read_cached(s):
    async with AsyncCachedSpace(s.space) as cached:
        await cached.refresh()
        return dict(cached)


async def transfer(tx):
    await tx.put(A, b"%d" % (int(await tx.get(A)) - 1))
    await tx.put(Z, b"%d" % (int(await tx.get(Z)) + 1))


async def transfer_in_block(s):
    async with s.db.begin() as tx:
        await transfer(tx)


async def transfer_and_commit(s):
    async with s.db.begin() as tx:
        await tx.start()
        await transfer(tx)
        tx.before_commit(lambda: tx.add(K, 1))
        await tx.commit()


async def transfer_and_roll_back(s):
    async with s.db.begin() as tx:
        await transfer(tx)
        await tx.rollback()


async def transfer_in_attempts(s):
    async for attempt in s.db.attempts(lazy=True):
        async with attempt as tx:
            await transfer(tx)
            await tx.commit()


async def transfer_after_conflict(s):
    async def conflicting(tx):
        await transfer(tx)
        if tx.attempt == 1:
            with suppress(nokv.NokvError):  # the fault also reaches the other program
                await s.other.add(Z, 0)

    await s.db.run(conflicting)


def in_transaction(call, **options):
    """The call `call(s, tx)` in a transaction that also has a write of its own."""

    async def function(tx, s):
        await call(s, tx)
        await tx.append(b"ticket", b"x")

    return lambda s: s.db.run(function, s, **options)


READS = {
    "Client.get": lambda s: s.db.get(A),
    "Client.exists": lambda s: s.db.exists(A),
    "Client.get_many": lambda s: s.db.get_many(KEYS),
    "Client.scan": lambda s: listed(s.db.scan(page=2)),
    "Client.ttl": lambda s: s.db.ttl(A),
    "Client.now": has_time,
    "Client.snapshot Snapshot.get Snapshot.get_many Snapshot.scan": read_snapshot,
    "Txn.rollback": transfer_and_roll_back,
    "Space.get": lambda s: s.space.get("a"),
    "Space.exists": lambda s: s.space.exists("a"),
    "Space.get_many": lambda s: s.space.get_many(["a", "z"]),
    "Space.count": lambda s: s.space.count(),
    "Space.ttl": lambda s: s.space.ttl("a"),
    "Space.scan": lambda s: listed(s.space.scan()),
    "Space.scan_keys": lambda s: listed(s.space.scan_keys()),
    "Space.items": lambda s: listed(s.space.items()),
    "Space.keys": lambda s: listed(s.space.keys()),
}
WRITES = {
    "Client.put": lambda s: s.db.put(A, b"1"),
    "Client.put: with a ttl": lambda s: s.db.put(A, b"1", ttl=DAY_S),
    "Client.put_many": lambda s: s.db.put_many(dict.fromkeys(KEYS, b"1")),
    "Client.delete": lambda s: s.db.delete(A),
    "Client.delete_many": lambda s: s.db.delete_many(KEYS),
    "Client.touch": lambda s: s.db.touch(A, DAY_S),
    "Client.cas": lambda s: s.db.cas(A, b"5", b"1"),
    "Client.add": lambda s: s.db.add(A),
    "Client.min": lambda s: s.db.min(A, 1),
    "Client.max": lambda s: s.db.max(A, 9),
    "Client.append": lambda s: s.db.append(A, b"0"),
    "Space.put": lambda s: s.space.put("a", 1),
    "Space.put_many": lambda s: s.space.put_many({"a": 1, "z": 1}),
    "Space.delete": lambda s: s.space.delete("a"),
    "Space.delete_many": lambda s: s.space.delete_many(["a", "z"]),
    "Space.touch": lambda s: s.space.touch("a", DAY_S),
    "Space.cas": lambda s: s.space.cas("a", 5, 1),
    "Space.add": lambda s: s.space.add("a", 1),
}
TRANSACTIONS = {
    "Client.run Txn.get Txn.put": lambda s: s.db.run(transfer),
    "Client.run: after a conflict": transfer_after_conflict,
    "Client.begin": transfer_in_block,
    "Client.attempts": transfer_in_attempts,
    "transactional": lambda s: nokv.transactional_async(transfer)(s.db),
    "Txn.start Txn.before_commit Txn.commit": transfer_and_commit,
    "Txn.exists": in_transaction(lambda s, tx: tx.exists(A), isolation="serializable"),
    "Txn.scan": in_transaction(lambda s, tx: listed(tx.scan(A, Z)), isolation="serializable"),
    "Txn.get_many": in_transaction(lambda s, tx: tx.get_many(KEYS, for_update=True)),
    "Txn.written_at": in_transaction(lambda s, tx: tx.written_at(A)),
    "Txn.expect_unchanged": in_transaction(lambda s, tx: tx.expect_unchanged([A])),
    "Txn.lock": in_transaction(lambda s, tx: tx.lock(A)),
    "Txn.put_many": in_transaction(lambda s, tx: tx.put_many({A: b"1", Z: b"1"})),
    "Txn.put_until": in_transaction(lambda s, tx: tx.put_until(A, b"1", 1_801_000_000_000)),
    "Txn.write_many": in_transaction(lambda s, tx: tx.write_many({A: b"1", Z: None})),
    "Txn.delete": in_transaction(lambda s, tx: tx.delete(A)),
    "Txn.delete_many": in_transaction(lambda s, tx: tx.delete_many(KEYS)),
    "Txn.add": in_transaction(lambda s, tx: tx.add(A, 1, max=6)),
    "Txn.min": in_transaction(lambda s, tx: tx.min(A, 1)),
    "Txn.max": in_transaction(lambda s, tx: tx.max(A, 9)),
    "Txn.append": in_transaction(lambda s, tx: tx.append(A, b"0")),
    "Space.on Space.lock": in_transaction(lambda s, tx: s.space.on(tx).lock("a")),
    "Space.add: with a bound": in_transaction(lambda s, tx: s.space.on(tx).add("a", 1, max=6)),
}
BULK_WRITES = {
    "Client.delete_range": lambda s: s.db.delete_range(prefix=b"n:"),
    "Space.delete_range": lambda s: s.space.delete_range(),
    "Client.loader Loader.run: several rounds": lambda s: s.loader.run(),
    "Space.loader: one round": lambda s: s.space_loader.run(),
}
MAPPING_WRITES = {
    "Space.put: as an item": lambda s: operator.setitem(s.space, "a", 1),
    "Space.delete: as an item": lambda s: operator.delitem(s.space, "a"),
    "Space.pop": lambda s: s.space.pop("a"),
    "Space.popitem": lambda s: s.space.popitem(),
    "Space.setdefault": lambda s: s.space.setdefault("b", 1),
}
WATCHES = {
    "Client.watch": lambda s: first_change(s.db.watch(prefix=b"n:", since=s.began)),
    "Space.watch": lambda s: first_change(s.space.watch(since=s.began)),
    "CachedSpace.start CachedSpace.refresh CachedSpace.close": read_cached,
}

SCENARIOS = [
    *scenarios(Keys, read_only, READS),
    *scenarios(Keys, atomic, WRITES | TRANSACTIONS),
    *scenarios(Keys, repeatable, BULK_WRITES),
    *scenarios(Keys, read_only, {"Space.values": lambda s: list(s.space.values())}, only="blocking"),
    *scenarios(Keys, atomic, MAPPING_WRITES, only="blocking"),
    *scenarios(Keys, repeatable, {"Space.clear": lambda s: s.space.clear()}, only="blocking"),
    *scenarios(Keys, resumable, {"Space.update": lambda s: s.space.update({"a": 1, "k": 2}, z=3)}, only="blocking"),
    *scenarios(Keys, read_only, WATCHES, only="asyncio"),
]
