"""Plays a script of faults against one shape of a write, on virtual time, and describes what happened.

Each write request that reaches a leader takes the next step of the script. When the calls have ended, the lost requests
arrive and the locks expire. Then the store shows which calls were applied.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from random import Random
from unittest.mock import patch

import nokv
from nokv.client.transactions.write import PendingWrite, Write
from nokv.mvcc.key_state import outcome_of
from nokv.proto import errors, kv
from nokv.proto.fixed_texts import NO_LEASE, ORACLE_IS_SILENT, REFRESH_LIMIT, RESERVED
from nokv.proto.frame import Kind
from nokv.proto.ids import StoreId, Ts, physical_ms, ts_of
from nokv.proto.kv import Condition, Mutation, MutationOp
from nokv.recipes import AsyncQueue
from nokv.storage.keys import encode_key
from tests.client.fakes.fake_cluster import FakeCluster, Fault, ReceivedRequest
from tests.client.fakes.simulation import Simulation

DAY_S = 86_400
BORDERS = (b"h", b"p")
STORED = [(b"a/old", b"5"), (b"b/stable", b"1"), (b"k/old", b"5"), (b"z/old", b"5"), (b"y/stable", b"1")]
TIMEOUT_S = 4.0


# ---- shapes ---------------------------------------------------------------------------------------------------------


@dataclass
class Call:
    """One call of the program. It changes only keys with these prefixes."""

    prefixes: Sequence[bytes]
    run: Callable[[], Awaitable[object]]
    state: Callable[[], str] = lambda: ""
    """What the transaction or the `Write` says about itself afterwards."""


SHAPES: dict[str, Callable[[Play], Awaitable[list[Call]]]] = {}


def shape(function):
    SHAPES[function.__name__] = function
    return function


def puts(*keys: bytes, ttl_ms: object = 0) -> list[Mutation]:
    return [Mutation(MutationOp.PUT, key, b"v", ttl_ms) for key in keys]


def commit_of(db: nokv.AsyncClient, write: Write) -> Call:
    return Call([put.key for put in write.mutations], lambda: db.commit(write), lambda: write.progress.state)


def insert_of(db: nokv.AsyncClient, *keys: bytes, stable: bytes = b"b/stable", **options) -> Call:
    conditions = [Condition(key) for key in keys]
    return commit_of(db, Write(puts(*keys), conditions, stable=[Condition(stable, b"1")], **options))


async def transaction_of(db: nokv.AsyncClient, *keys: bytes, read: bytes = b"a/old", **options) -> Call:
    tx = await db.begin(**{"isolation": "snapshot"} | options).__aenter__()
    await tx.get(read)
    for key in keys:
        await tx.put(key, b"v")
    return Call(keys, tx.commit, lambda: tx.outcome)


def within(seconds: float, call: Call) -> Call:
    async def run() -> object:
        with nokv.deadline(seconds):
            return await call.run()

    return Call(call.prefixes, run, call.state)


@shape
async def put(play):
    return [Call([b"a/1"], lambda: play.db.put(b"a/1", b"v"))]


@shape
async def put_with_ttl(play):
    return [Call([b"a/1"], lambda: play.db.put(b"a/1", b"v", ttl=DAY_S))]


@shape
async def concurrent_puts(play):
    calls = [Call([key], lambda key=key: play.db.put(key, b"v")) for key in (b"a/1", b"a/2", b"c/3")]
    return [*calls[:2], within(TIMEOUT_S - 1.5, calls[2])]


@shape
async def put_many_in_one_region(play):
    return [Call([b"a/1", b"c/1"], lambda: play.db.put_many({b"a/1": b"v", b"c/1": b"v"}))]


@shape
async def put_many_in_three_regions(play):
    keys = b"a/1", b"k/1", b"z/1"
    return [Call(keys, lambda: play.db.put_many(dict.fromkeys(keys, b"v")))]


@shape
async def add(play):
    return [Call([b"a/old"], lambda: play.db.add(b"a/old"))]


@shape
async def transaction_in_one_region(play):
    return [await transaction_of(play.db, b"a/1", b"c/1")]


@shape
async def transaction_in_two_regions(play):
    return [await transaction_of(play.db, b"a/1", b"z/1")]


@shape
async def transaction_in_two_phases(play):
    return [await transaction_of(play.db, b"a/1", b"k/1", read=b"z/old", isolation="serializable")]


@shape
async def transaction_with_only_updates(play):
    tx = await play.db.begin(isolation="snapshot").__aenter__()
    await tx.get(b"a/1")
    await tx.add(b"a/old")
    return [Call([b"a/old"], tx.commit, lambda: tx.outcome)]


@shape
async def insert_in_one_region(play):
    return [insert_of(play.db, b"a/1", b"a/2")]


@shape
async def insert_with_lease(play):
    return [insert_of(play.db, b"a/1", stable=b"y/stable")]


@shape
async def insert_in_two_regions(play):
    return [insert_of(play.db, b"a/1", b"z/1")]


@shape
async def concurrent_inserts(play):
    calls = [insert_of(play.db, b"a/%d" % number, b"z/%d" % number) for number in range(2)]
    dependent = commit_of(play.db, Write(puts(b"a/3", b"z/3"), [Condition(b"k/old", b"5")]))
    return [calls[0], within(TIMEOUT_S - 1, calls[1]), within(TIMEOUT_S - 1.5, dependent)]


@shape
async def fenced_write(play):
    return [commit_of(play.db, Write(puts(b"a/1"), fence=lambda *, is_late: None))]


@shape
async def expiry_time(play):
    until = kv.Until(physical_ms(Ts(play.cluster.last_ts)) + 1000 * DAY_S)
    return [commit_of(play.db, Write(puts(b"a/1", ttl_ms=until), [Condition(b"a/1")]))]


@shape
async def write_if(play):
    write = PendingWrite(*puts(b"a/1", b"c/1"))
    return [Call([b"a/1", b"c/1"], lambda: play.db.write_if(write, Condition(b"a/1")), lambda: write.progress.state)]


@shape
async def loader(play):
    keys = b"a/1", b"c/1", b"z/1"
    return [Call(keys, play.db.loader([(key, b"v") for key in keys]).run)]


@shape
async def loader_run_twice(play):
    keys = b"a/1", b"c/1"
    loader = play.db.loader([(key, b"v") for key in keys])

    async def run() -> int:
        try:
            return await loader.run()
        except nokv.NokvError:
            return await loader.run()

    return [Call(keys, run)]


@shape
async def delete_range(play):
    return [Call([b"a/", b"b/", b"k/"], lambda: play.db.delete_range(b"a", b"l"))]


@shape
async def queue_put(play):
    queue = AsyncQueue(play.db, b"e/", nokv.Json(int))

    async def run() -> None:
        await queue.put(1)

    return [Call([b"e/"], run)]


@shape
async def queue_get(play):
    queue = AsyncQueue(play.db, b"e/", nokv.Json(int))
    await queue.put(1)

    async def run() -> int:
        return (await queue.get(timeout=TIMEOUT_S)).value

    return [Call([b"e/"], run)]


@shape
async def queue_get_of_idle_worker(play):
    """An idle worker has no job to lose, so the call reports no effect although it may leave a ticket that expires."""
    queue = AsyncQueue(play.db, b"e/", nokv.Json(int))
    waiting = asyncio.ensure_future(queue.get(timeout=TIMEOUT_S))
    await asyncio.sleep(0.02)
    await queue.put(1)
    await (await waiting).finish()
    return [Call([], lambda: queue.get(timeout=0.02))]


# ---- steps ----------------------------------------------------------------------------------------------------------

REFUSALS: dict[str, Callable[[ReceivedRequest], errors.ErrorDetail]] = {
    "not_leader": lambda request: errors.NotLeader(request.region_id),
    "busy": lambda _: errors.ServerIsBusy("queue"),
    "reserved": lambda request: errors.ServerIsBusy(RESERVED, key=first_key(request)),
    "disk_full": lambda _: errors.DiskFull(StoreId(1), 1, 2),
    "no_lease": lambda _: errors.ServerIsBusy(NO_LEASE),
    "silent_oracle": lambda _: errors.ServerIsBusy(ORACLE_IS_SILENT),
    "too_old": lambda _: errors.SnapshotTooOld(Ts(1), Ts(2)),
    "fault": lambda _: errors.ServerFault("checksum", "damaged"),
}
"""Refusals before the log. They say nothing about earlier requests."""

STEPS = (
    *("ok", "lose_request", "lose_reply", "leader_lost", "unreadable", "split"),
    *REFUSALS,
    *("locked", "low_ts", "too_large", "conflict", "late"),
)
ENDINGS = ("deadline", "always_busy", "outage", "crash", "cancel", "cancel_in_pause", "close")
"""Last steps, after which the write cannot succeed."""


def first_key(request: ReceivedRequest) -> bytes:
    match request.decoded():
        case kv.SequenceRequest(receipt=key) | kv.AtomicRequest(key=key) | kv.DeleteRangeRequest(start=key):
            return key
        case kv.CommitRequest(keys=keys):
            return keys[0]
        case write:
            return write.mutations[0].key


SCRIPTED_KINDS = kv.WRITE_KINDS - {
    Kind.KV_BATCH_ROLLBACK,
    Kind.KV_CHECK_TXN_STATUS,
    Kind.KV_RESOLVE_LOCK,
    Kind.KV_TXN_HEARTBEAT,
}


@dataclass
class Ending:
    """How a call has ended, and whether the store has its changes."""

    result: object
    state: str
    is_applied: bool

    def __str__(self) -> str:
        match self.result:
            case nokv.NokvError() as error:
                text = f"{type(error).__name__.removesuffix('Error')}:{error.code}:{error.outcome}"
            case BaseException() as error:
                text = type(error).__name__.removesuffix("Error")
            case result:
                text = "ok" if isinstance(result, int) and result > 1000 else f"ok:{result}"
        return " ".join(filter(None, [text, self.state, "applied" * self.is_applied]))


@dataclass
class Play:
    """One run of a script."""

    shape: str
    script: Sequence[str]
    seed: int = 1
    hooks: tuple[nokv.Hooks, ...] = ()
    requests: list[ReceivedRequest] = field(default_factory=list)
    endings: list[Ending] = field(default_factory=list)

    def run(self) -> Play:
        self.cluster = FakeCluster(cuts=BORDERS)
        self.cluster.put(STORED)
        self.sim = Simulation(self.cluster, seed=self.seed)
        self._steps = list(self.script)
        self._delayed: list[ReceivedRequest] = []
        with patch("nokv.recipes._async.retries.Random", partial(Random, self.seed)):  # the pauses of a queue
            self.sim.run(self._play())
        return self

    def __str__(self) -> str:
        endings = ", ".join(map(str, self.endings))
        return f"{' '.join(self.script)} | {self._describe_requests()} | {endings}"

    async def _play(self) -> None:
        options = {"timeout": TIMEOUT_S, "txn_timeout": TIMEOUT_S, "hooks": self.hooks}
        async with self.sim.client(**options) as self.db, self.sim.client() as observer:
            await self.db.get_many([key for key, _ in STORED])  # connects to all stores
            await self.db.put(b"x/first", b"")  # prefetches timestamps
            calls = await SHAPES[self.shape](self)
            before = [await self._values(observer, call) for call in calls]

            first = len(self.cluster.received)
            self.cluster.rule(self._answer)
            self._tasks = [asyncio.ensure_future(call.run()) for call in calls]
            results = await asyncio.gather(*self._tasks, return_exceptions=True)
            states = [call.state() for call in calls]
            await asyncio.sleep(0.1)
            self.requests = self.cluster.received[first:]

            self.cluster.rules.clear()
            self.sim.net.down.clear()
            await self.db.close()
            await asyncio.sleep(60)  # the background work of a queue ends
            for request in self._delayed:
                self.cluster.serve(request)
            self.cluster.last_ts += ts_of(8000)
            for call, result, state, old in zip(calls, results, states, before, strict=True):
                self.endings.append(Ending(result, state, await self._values(observer, call) != old))

    @staticmethod
    async def _values(db: nokv.AsyncClient, call: Call) -> list[tuple[bytes, bytes]]:
        return [pair for prefix in call.prefixes async for pair in db.scan(prefix=prefix)]

    def _answer(self, request: ReceivedRequest) -> object:
        is_at_leader = self.cluster.leaders.get(request.region_id) == request.store_id
        if request.kind not in SCRIPTED_KINDS or not is_at_leader or not self._steps:
            return None
        step = self._steps[0]
        if step in ENDINGS:
            return self._end(step, request)
        del self._steps[0]

        match step:
            case "ok":
                return None
            case "lose_request":
                self._delayed.append(request)
                return Fault.LOSE_REQUEST
            case "lose_reply":
                return Fault.LOSE_REPLY
            case "leader_lost":
                self._delayed.append(request)
                return errors.OutcomeUnknown(request.region_id)
            case "unreadable":
                return repr(self.cluster.serve(request))
            case "split":
                if self.cluster.region_of(b"b").start != b"b":
                    self.cluster.split(b"b")
                return None
            case _ if step in REFUSALS:
                return REFUSALS[step](request)
        return self._evaluate(step, request)

    def _evaluate(self, step: str, request: ReceivedRequest) -> object:
        """A refusal from the log. As in a real region, a write that has committed gets its first result instead."""
        body = request.decoded()
        key = first_key(request)
        if isinstance(body, kv.DeleteRangeRequest):
            key = next(key for key, _ in STORED if key >= body.start)
        if outcome_of(self.cluster.engine, encode_key(key), body.start_ts):
            return None
        is_commit = isinstance(body, kv.CommitRequest)

        match step:
            case "locked" if not is_commit:
                return errors.KeyIsLocked(key, b"x/other", Ts(body.start_ts - 16), 3000, 0, Ts(0))
            case "low_ts":
                return errors.CommitTsTooLow(key, body.start_ts, body.start_ts, self.cluster.next_ts())
            case "too_large" if not is_commit:
                return errors.LimitExceeded(REFRESH_LIMIT, 1, 2)
            case "conflict" | "late" if request.kind != Kind.KV_DELETE_RANGE:
                keys = [put.key for put in getattr(body, "mutations", ())] or [key]
                self.cluster.apply(kv.BatchRollbackRequest(body.epoch, tuple(keys), body.start_ts))
                return errors.ReadConflict(key, body.start_ts) if step == "late" and not is_commit else None
        return None

    def _end(self, step: str, request: ReceivedRequest) -> object:
        loop = self.sim.loop
        match step:
            case "outage" | "crash":
                # After the last answer of an outage, further requests cannot leave the client.
                for store_id in self.cluster.stores:
                    loop.call_later(0.001 if step == "outage" else 0, self.sim.net.crash, store_id)
            case "cancel" | "cancel_in_pause":
                for task in self._tasks:
                    loop.call_later(0.001, task.cancel)
            case "close":
                self._closing = loop.create_task(self.db.close(timeout=0))
        is_refused = step in ("always_busy", "outage", "cancel_in_pause")
        return errors.ServerIsBusy("queue") if is_refused else Fault.LOSE_REPLY

    def _describe_requests(self) -> str:
        """The kinds of the requests. A number identifies the start timestamp, and `*` marks a stamped request."""
        numbers: dict[int, int] = {}
        names = []
        for request in self.requests:
            name = request.kind.name.removeprefix("KV_").lower()
            if request.kind in SCRIPTED_KINDS:
                number = numbers.setdefault(request.decoded().start_ts, len(numbers) + 1)
                name += f"{'*' * request.stamped}{number}"
            if request.kind not in (Kind.HELLO, Kind.ROUTES):
                names.append(name)
        runs = [(name, len(list(run))) for name, run in groupby(names)]
        shown = [name if count == 1 else f"{name}({count})" for name, count in runs]
        return " ".join(shown if len(shown) <= 14 else [*shown[:12], f"... {len(names)} in all"])
