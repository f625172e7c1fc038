"""The types of the public interface. test_surface.py checks this file with `mypy --strict`; it is not executed."""

from collections.abc import Iterator, MutableMapping
from typing import Literal, assert_type

import nokv
from nokv.proto.control import RegionRoute, StoreInfo


def blocking(db: nokv.Client) -> None:
    assert_type(db.get(b"k"), bytes | None)
    assert_type(db.get(b"k", b"d"), bytes)
    assert_type(db.get(b"k", 5), bytes | int)
    assert_type(db.get_many([b"k"]), dict[bytes, bytes])
    assert_type(db.exists(b"k"), bool)
    assert_type(db.scan(), nokv.Scan)
    assert_type(next(db.scan()), nokv.KV)
    assert_type([key for key, _ in db.scan()], list[bytes])
    assert_type(db.cas(b"k", None, b"v"), nokv.CasResult)
    assert_type(db.cas(b"k", None, b"v").current, bytes | None)
    assert_type(db.add(b"k"), int)
    assert_type(db.min(b"k", 5), int)
    assert_type(db.append(b"k", b"v"), int)
    assert_type(db.delete_range(prefix=b"k"), int)
    assert_type(db.ttl(b"k"), float | None)
    assert_type(db.touch(b"k", 1.5), bool)
    assert_type(db.now(), int)
    assert_type(db.loader([(b"k", b"v")], ttl=5).run(on_progress=print), int)
    assert_type(db.resolve(nokv.NokvError("x")), int | None)
    assert_type(db.cluster.nodes(), tuple[StoreInfo, ...])
    assert_type(db.cluster.regions(), tuple[RegionRoute, ...])
    assert_type(db.cluster.status(), nokv.ClusterStatus)
    with db.snapshot() as snapshot, nokv.deadline(1):
        assert_type(snapshot, nokv.Snapshot)
        assert_type(snapshot.ts, int)
        assert_type(snapshot.get(b"k", "none"), bytes | str)
        assert_type(snapshot.scan(), nokv.Scan)
    assert_type(db.watch(b"k"), nokv.Watch[nokv.Change[bytes, bytes]])
    for change in db.watch(prefix=b"k"):
        assert_type(change.value, bytes | None)
    for batch in db.watch(batches=True):
        assert_type(batch, tuple[nokv.Change[bytes, bytes], ...])
    pairs: Iterator[nokv.KV] = db.scan()
    db.put_many(pairs)
    db.put_many({b"k": b"v"})
    db.put_many({b"k": bytearray(b"v")})


def spaces(db: nokv.Client) -> None:
    users = db.space(b"user:", key=nokv.Utf8(), value=nokv.Json(dict[str, int]))
    assert_type(users, nokv.Space[str, dict[str, int]])
    assert_type(users["ada"], dict[str, int])
    assert_type(users.get("ada"), dict[str, int] | None)
    assert_type(users.get("ada", 5), dict[str, int] | int)
    assert_type(list(users), list[str])
    assert_type(list(users.items("a", "b")), list[tuple[str, dict[str, int]]])
    assert_type(list(users.scan(after="a", errors=print)), list[tuple[str, dict[str, int]]])
    assert_type(list(users.scan_keys(errors="ignore")), list[str])
    assert_type(users.loader({"ada": {}}).run(), int)
    assert_type(users.cas("ada", None, {}).current, dict[str, int] | None)
    assert_type(next(users.watch("ada")), nokv.Change[str, dict[str, int]])
    assert_type(next(users.watch(batches=True))[0].key, str)
    pairs = db.space(b"p:", key=nokv.Tuple(nokv.Utf8(), nokv.Int()), value=nokv.Raw())
    assert_type(pairs, nokv.Space[tuple[str, int], bytes])
    with db.begin() as tx, db.snapshot() as snapshot:
        assert_type(users.on(tx), nokv.Space[str, dict[str, int]])
        assert_type(users.on(snapshot)["ada"], dict[str, int])
    mapping: MutableMapping[str, dict[str, int]] = users
    mapping.update({})
    users[b"ada"] = {}  # type: ignore[index]
    users["ada"] = 5  # type: ignore[assignment]
    db.space(b"x", key=nokv.Utf8(), value=str)  # type: ignore[arg-type]


async def awaited_spaces(db: nokv.AsyncClient) -> None:
    users = db.space(b"user:", key=nokv.Utf8(), value=nokv.Counter())
    assert_type(users, nokv.AsyncSpace[str, int])
    assert_type(await users.get("ada"), int | None)
    assert_type([pair async for pair in users.items()], list[tuple[str, int]])
    assert_type([key async for key in users], list[str])
    assert_type([key async for key in users.scan_keys(after="a", errors="ignore")], list[str])
    assert_type(await users.loader({"ada": 5}).run(), int)
    async with db.begin() as tx:
        assert_type(await users.on(tx).get("ada", 0), int)


async def asynchronous(db: nokv.AsyncClient) -> None:
    assert_type(await db.get(b"k"), bytes | None)
    assert_type(await db.get(b"k", b"d"), bytes)
    assert_type(await db.get_many([b"k"]), dict[bytes, bytes])
    assert_type(db.scan(), nokv.AsyncScan)
    assert_type([pair async for pair in db.scan()], list[nokv.KV])
    assert_type(await db.cas(b"k", None, b"v"), nokv.CasResult)
    assert_type(await db.cluster.status(), nokv.ClusterStatus)
    async with db.snapshot(at=5) as snapshot:
        assert_type(snapshot, nokv.AsyncSnapshot)
        assert_type(await snapshot.get(b"k"), bytes | None)
    async with nokv.AsyncClient() as same:
        assert_type(same, nokv.AsyncClient)


@nokv.transactional
def transfer(tx: nokv.Txn, source: bytes, amount: int = 1) -> str:
    assert_type(tx.get(source), bytes | None)
    assert_type(tx.get(source, b"0", for_update=True), bytes)
    assert_type(tx.get_many([source]), dict[bytes, bytes])
    assert_type(tx.scan(), nokv.TxnScan)
    assert_type(tx.start_ts, int)
    assert_type(tx.commit_ts, int | None)
    assert_type(tx.outcome, Literal["open", "committed", "rolled_back", "unknown"])
    tx.put(source, b"%d" % amount, ttl=3)
    tx.lock(source, source)
    return "done"


@nokv.transactional_async(timeout=1, max_attempts=2)
async def transfer_async(tx: nokv.AsyncTxn, source: bytes, amount: int = 1) -> str:
    assert_type(await tx.get(source), bytes | None)
    assert_type([pair async for pair in tx.scan()], list[nokv.KV])
    await tx.put(source, b"%d" % amount)
    return "done"


class Accounts(nokv.Space[str, int]):
    @nokv.transactional
    def move(self, source: str, amount: int = 1) -> int:
        return self[source] - amount

    @nokv.transactional(timeout=1)
    def close(self, tx: nokv.Txn, source: str) -> bytes | None:
        return tx.get(source.encode())


class Service:
    @nokv.transactional
    def move(self, tx: nokv.Txn, source: bytes, amount: int = 1) -> int:
        return amount

    @nokv.transactional_async
    async def move_async(self, tx: nokv.AsyncTxn, source: bytes, amount: int = 1) -> int:
        return amount


@nokv.transactional
def move(accounts: nokv.Space[str, int], source: str) -> int:
    return accounts[source]


async def methods(db: nokv.Client, adb: nokv.AsyncClient, accounts: Accounts, service: Service) -> None:
    assert_type(accounts.move("ada", amount=5), int)
    assert_type(move(accounts, "ada"), int)
    assert_type(service.move(db, b"ada", 5), int)
    assert_type(await service.move_async(adb, b"ada", amount=5), int)
    service.move(db, "ada")  # type: ignore[arg-type]
    accounts.move(b"ada")  # type: ignore[arg-type]


def transactions(db: nokv.Client) -> int:
    assert_type(transfer(db, b"a", amount=2), str)
    assert_type(db.run(transfer, b"a", amount=2), str)
    for attempt in db.attempts(timeout=10):
        with attempt as tx:
            assert_type(tx, nokv.Txn)
            assert_type(transfer(tx, b"a"), str)
    with db.begin() as tx:
        return tx.attempt


async def transactions_async(db: nokv.AsyncClient) -> int:
    assert_type(await transfer_async(db, b"a", amount=2), str)
    assert_type(await db.run(transfer_async, b"a", amount=2), str)
    async for attempt in db.attempts():
        async with attempt as tx:
            assert_type(await transfer_async(tx, b"a"), str)
    async with db.begin() as tx:
        return tx.attempt


async def unknown(db: nokv.AsyncClient, one: nokv.CommitUnknownError, other: nokv.AsyncCommitUnknownError) -> None:
    assert_type(one.resolve(), int | None)
    assert_type(await other.resolve(db, timeout=2), int | None)
    assert_type(await db.locks.status(b"a", 5), nokv.TxnStatus)


def mistakes_in_transactions(db: nokv.Client, other: nokv.AsyncClient) -> None:
    transfer(other, b"a")  # type: ignore[arg-type]
    transfer(db, "a")  # type: ignore[arg-type]
    db.run(transfer, b"a", b"no number")  # type: ignore[call-overload]
    db.run(transfer, b"a", b"no number", isolation="serializable")  # type: ignore[arg-type, call-arg]


def mistakes(db: nokv.Client) -> None:
    db.get("text")  # type: ignore[call-overload]
    db.put(b"k", "text")  # type: ignore[arg-type]
    db.put(b"k", b"v", ttl="5")  # type: ignore[arg-type]
    db.put(b"k", b"v", 5)  # type: ignore[call-arg]


def errors(error: nokv.NokvError) -> None:
    assert_type(error.retryable, bool)
    assert_type(error.elapsed, float)
    if isinstance(error, nokv.BusyError):
        assert_type(error.retry_after, float)
