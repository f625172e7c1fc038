"""A store in memory that contains one planted bug, with the part of the interface of `AsyncClient` that workloads use.
Tests use the store to check that each workload and its checker find the bugs that they are made for.

The store also loses responses, so every history contains operations of unknown outcome.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from random import Random
from typing import Final

import nokv
from nokv.client.results import KV, CasResult

BUGS: Final = (
    "stale read",  # A get returns the version before the newest one.
    "lost write",  # A write is acknowledged but never carried out.
    "repeated write",  # An addition or a write of several keys is carried out twice.
    "failed yet done",  # A conflict is reported, but the writes take effect.
    "lost update",  # There is no conflict check.
    "read committed",  # Transactions and snapshots read the newest version instead of their snapshot.
    "half visible",  # The writes of a transaction become visible one after the other.
    "page lost",  # A scan leaves out a key where a page ends.
    "page repeated",  # A scan returns a key twice where a page ends.
    "change missed",  # A watch leaves out a commit.
    "change repeated",  # A watch returns a commit twice.
)
LAG_S: Final = 0.01
LOST_ANSWERS: Final = 0.03
"""Share of writes whose response is lost. Half of the writes without a response are carried out, some of them late."""
BUG_STRIKES: Final = 0.3


class Unknown(nokv.CommitUnknownError):
    """A commit whose response was lost. `committed` is the actual outcome of the commit."""

    committed: bool | None = None


class PlantedStore:
    """A store in memory with versions. `bug` is one of BUGS, or "" for none."""

    def __init__(self, random: Random, bug: str = "") -> None:
        assert not bug or bug in BUGS
        self._random = random
        self._bug = bug
        self.time = 1
        self.versions: dict[bytes, list[tuple[int, bytes | None]]] = {}
        self.struck = 0
        self.late: set[asyncio.Task[None]] = set()

    # ---- single keys ----

    async def get(self, key: bytes, *, read_mode: str = "lease") -> bytes | None:
        await self.lag()
        value = self.read(key, self.time)
        if self.strikes("stale read"):
            value = self.read(key, self.time - 3)
        await self.lag()
        return value

    async def put(self, key: bytes, value: bytes) -> None:
        await self._write(lambda: self.commit({key: value}))

    async def delete(self, key: bytes) -> None:
        await self._write(lambda: self.commit({key: None}))

    async def cas(self, key: bytes, expect: bytes | None, new: bytes | None) -> CasResult:
        result = CasResult(False, None)

        def swap() -> None:
            nonlocal result
            current = self.read(key, self.time)
            result = CasResult(current == expect, new if current == expect else current)
            if result.swapped:
                self.commit({key: new})

        await self._write(swap)
        return result

    async def add(self, key: bytes, n: int) -> int:
        total = 0

        def add() -> None:
            nonlocal total
            total = int(self.read(key, self.time) or b"0") + n
            self.commit({key: b"%d" % total})

        await self._write(add)
        if self.strikes("repeated write"):
            add()
        return total

    # ---- transactions ----

    def begin(self, isolation: str = "") -> PlantedTxn:
        return PlantedTxn(self)

    async def run(self, function: Callable[..., Awaitable[int]], *args: object, isolation: str = "") -> int:
        while True:
            try:
                async with self.begin() as tx:
                    return await function(tx, *args)
            except nokv.ConflictError:
                await self.lag()

    async def resolve(self, error: Unknown) -> int | None:
        return 1 if error.committed else None

    async def get_many(self, keys: Iterable[bytes]) -> dict[bytes, bytes]:
        async with self.snapshot() as snapshot:
            return await snapshot.get_many(keys)

    async def put_many(self, pairs: dict[bytes, bytes | None]) -> None:
        await self._write(lambda: self.commit(pairs))
        if self.strikes("repeated write"):
            self._carry_out_perhaps(lambda: self.commit(pairs))

    async def delete_many(self, keys: Iterable[bytes]) -> None:
        await self.put_many(dict.fromkeys(keys))

    def snapshot(self) -> PlantedTxn:
        return PlantedTxn(self)

    async def scan(
        self, start: bytes, end: bytes | None, *, reverse: bool = False, page: int = 1000
    ) -> AsyncIterator[KV]:
        await self.lag()
        at = self.time
        keys = sorted((key for key in self.versions if start <= key and (end is None or key < end)), reverse=reverse)
        pairs = [KV(key, value) for key in keys if (value := self.read(key, at)) is not None]
        for number, pair in enumerate(pairs):
            boundary = number % page == page - 1
            if boundary:
                await self.lag()
            if boundary and self.strikes("page lost"):
                continue
            yield pair
            if boundary and self.strikes("page repeated"):
                yield pair

    async def now(self) -> int:
        return self.time

    def watch(
        self, key: bytes = b"", *, since: int | None = None, batches: bool = False, progress: bool = False
    ) -> PlantedWatch:
        assert key or (batches and progress), "of the watch of one key, only the position is used"
        return PlantedWatch(self, since)

    # ---- within ----

    async def lag(self) -> None:
        await asyncio.sleep(self._random.uniform(0, LAG_S))

    def strikes(self, bug: str) -> bool:
        if self._bug != bug or self._random.random() >= BUG_STRIKES:
            return False
        self.struck += 1
        return True

    def read(self, key: bytes, at: int) -> bytes | None:
        return next((value for ts, value in reversed(self.versions.get(key, ())) if ts <= at), None)

    def changes_at(self, ts: int) -> tuple[nokv.Change[bytes, bytes], ...]:
        """The changes of one commit."""
        return tuple(
            nokv.Change("put" if value is not None else "delete", key, value, ts)
            for key in sorted(self.versions)
            for at, value in self.versions[key]
            if at == ts and (value is not None or self.read(key, ts - 1) is not None)
        )

    def commit(self, writes: dict[bytes, bytes | None]) -> None:
        self.time += 1
        for key, value in writes.items():
            self.versions.setdefault(key, []).append((self.time, value))

    async def _write(self, write: Callable[[], None]) -> None:
        await self.lag()
        if self._random.random() < LOST_ANSWERS:
            self._carry_out_perhaps(write)
            error = nokv.TimeoutError("the answer got lost")
            error.outcome = "unknown"
            raise error
        if not self.strikes("lost write"):
            write()
        await self.lag()

    def _carry_out_perhaps(self, write: Callable[[], None]) -> None:
        dice = self._random.random()
        if dice < 0.25:
            write()
        elif dice < 0.5:
            task = asyncio.get_running_loop().create_task(self._later(write))
            self.late.add(task)
            task.add_done_callback(self.late.discard)

    async def _later(self, write: Callable[[], None]) -> None:
        await asyncio.sleep(self._random.uniform(0, 20 * LAG_S))
        write()

    async def commit_transaction(self, start_ts: int, writes: dict[bytes, bytes | None]) -> None:
        """Commit all writes of a transaction, or do what the planted bug does."""
        await self.lag()
        newest = [self.versions[key][-1][0] for key in writes if key in self.versions]
        conflict = any(ts > start_ts for ts in newest) and not self.strikes("lost update")
        if conflict and not self.strikes("failed yet done"):
            raise nokv.ConflictError("somebody was faster")
        if not conflict and self._random.random() < LOST_ANSWERS:
            unknown = Unknown("the answer got lost", start_ts=start_ts)
            unknown.committed = self._random.random() < 0.5
            if unknown.committed:
                self.commit(writes)
            raise unknown
        if len(writes) > 1 and self.strikes("half visible"):
            for key, value in writes.items():
                self.commit({key: value})
                await self.lag()
        else:
            self.commit(writes)
        if conflict:
            raise nokv.ConflictError("somebody was faster")
        await self.lag()


class PlantedWatch:
    """A watch of all keys."""

    def __init__(self, store: PlantedStore, since: int | None) -> None:
        self._store = store
        self.position = store.time if since is None else since

    async def __aenter__(self) -> PlantedWatch:
        await self._store.lag()
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        self.close()

    def close(self) -> None:
        """Nothing has to be released."""

    def request_progress(self) -> None:
        """Do nothing: this watch never waits."""

    async def __anext__(self) -> tuple[nokv.Change[bytes, bytes], ...]:
        store = self._store
        await store.lag()
        if self.position == store.time:
            return (nokv.Change("progress", b"", None, self.position),)
        at = self.position + 1
        if not store.strikes("change repeated"):
            self.position = at
        changes = store.changes_at(at)
        if not changes or store.strikes("change missed"):
            return (nokv.Change("progress", b"", None, at),)
        return changes


class PlantedTxn:
    """A transaction, or a snapshot if nothing is written."""

    def __init__(self, store: PlantedStore) -> None:
        self._store = store
        self._writes: dict[bytes, bytes | None] = {}
        self.start_ts = 0

    @property
    def ts(self) -> int:
        return self.start_ts

    async def __aenter__(self) -> PlantedTxn:
        await self._store.lag()
        self.start_ts = self._store.time
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        if kind is None and self._writes:
            await self._store.commit_transaction(self.start_ts, self._writes)

    async def get(self, key: bytes) -> bytes | None:
        await self._store.lag()
        if key in self._writes:
            return self._writes[key]
        at = self._store.time if self._store.strikes("read committed") else self.start_ts
        return self._store.read(key, at)

    async def get_many(self, keys: Iterable[bytes]) -> dict[bytes, bytes]:
        found = {key: await self.get(key) for key in keys}
        return {key: value for key, value in found.items() if value is not None}

    async def put(self, key: bytes, value: bytes) -> None:
        self._writes[key] = value

    async def add(self, key: bytes, n: int) -> None:
        self._writes[key] = b"%d" % (int(await self.get(key) or b"0") + n)

    async def delete(self, key: bytes) -> None:
        self._writes[key] = None

    async def lock(self, *keys: bytes) -> None:
        """Do nothing: workloads lock only keys that no other client writes."""
