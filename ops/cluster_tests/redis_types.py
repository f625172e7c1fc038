"""Records histories of Redis clients on two gateways while gateways and nodes are killed, and checks them.

- Commands, MULTI blocks and scripts append to lists and sorted sets and read them. They must be strictly serializable.
- Jobs are taken with BLMOVE and finished by a script. Each acknowledged job must be finished exactly once.
- Jobs are taken with BLPOP and BZPOPMIN. No job is taken twice, and only a pop without a reply can take a job with it.

The run passes if there is no anomaly, and each kind of call has succeeded on both gateways after the last fault.
"""

import asyncio
import signal
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from functools import partial
from itertools import count
from random import Random
from typing import Any, Final

import redis
from msgspec import Struct
from redis.asyncio import Connection

import nokv
from nokv.gateway.resp import MAY_BE_APPLIED
from nokv.proto.gateway_keys import MARK
from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call, History, Outcome
from nokv.testing.checkers.operations import (
    AppendTo,
    CountJobs,
    FinishJob,
    ListTransaction,
    Operation,
    PutJob,
    ReadList,
    Step,
    TakeJob,
)
from nokv.testing.checkers.serializability.lists import check_serial_lists
from nokv.testing.cluster import ClusterError, LocalCluster
from nokv.testing.ports import PortLease
from ops.cluster_tests.checks.queues import check_queue
from ops.cluster_tests.program import Log, Program

GATEWAYS: Final = 2
WRITERS: Final = 3
"""Clients of each gateway that run transactions."""
FORMS: Final = ("command", "multi", "script")
QUEUES: Final = ("blmove", "blpop", "bzpopmin")
"""Each queue has the name of the command that takes its jobs."""
TRANSACTIONS: Final = "transactions"
SPLITS: Final = (b"blpop" + MARK + b"\0", b"list:1", b"zset:1")
"""Most transactions span regions, and the metadata of one queue is not in the region of its elements."""
NUMBERS_PER_KEY: Final = 200
"""New keys are used after this many elements and jobs, which keeps the replies short."""
BLOCK_S: Final = 0.5
PAUSE_S: Final = 0.1
REPLY_S: Final = 20.0
RECOVERY_S: Final = 90.0
FAULT_S: Final = 3.0

STEPS_SCRIPT: Final = """
local replies = {}
for at, key in ipairs(KEYS) do
    local is_list, element = key:sub(1, 4) == 'list', ARGV[at]
    if element == '' then
        replies[at] = redis.call(is_list and 'LRANGE' or 'ZRANGE', key, 0, -1)
    elseif is_list then
        replies[at] = redis.call('RPUSH', key, element)
    else
        replies[at] = redis.call('ZADD', key, redis.call('ZCARD', key), element)
    end
end
return replies
"""
FINISH_SCRIPT: Final = "return redis.call('HINCRBY', KEYS[2], ARGV[1], redis.call('LREM', KEYS[1], 0, ARGV[1]))"

Command = tuple[str | float, ...]


class Options(Struct, frozen=True):
    """Options of a run."""

    seconds: float = 60.0
    seed: int = 1


class Report(Struct):
    """The result of a run. `calls`: their numbers by history and outcome."""

    faults: list[str]
    calls: dict[str, dict[str, int]]
    anomalies: list[Anomaly]
    complaints: list[str]

    @property
    def passed(self) -> bool:
        """Whether nothing was wrong."""
        return not self.anomalies and not self.complaints


class Records:
    """What the clients of a run share."""

    def __init__(self, seed: int) -> None:
        self.rng: Final = Random(seed)
        self.numbers: Final = count(1)
        self.histories: Final = {name: History() for name in (TRANSACTIONS, *QUEUES)}
        self.keys: Final[set[str]] = set()
        self.succeeded: Final[set[tuple[int, str]]] = set()
        """Ports with the forms and queues that have worked there."""
        self.unexpected_errors: Final[set[str]] = set()


class Client:
    """One connection that records its calls and never repeats a command."""

    def __init__(self, port: int, records: Records) -> None:
        self._port: Final = port
        self._records: Final = records
        self._connection: Final = Connection(host="127.0.0.1", port=port, socket_timeout=REPLY_S, protocol=2)

    async def repeat(self, act: Callable[[Client], Awaitable[None]], stop: asyncio.Event) -> None:
        """Make calls until the end of the run."""
        while not stop.is_set():
            await act(self)
        await self._connection.disconnect()

    async def transact(self) -> None:
        """Run a random transaction. Only a script can append to a sorted set, because the score depends on a read."""
        records, rng = self._records, self._records.rng
        form, steps = rng.choice(FORMS), list[Step]()
        for _ in range(1 if form == "command" else rng.randint(1, 4)):
            kind, number = rng.choice(("list", "zset")), next(records.numbers)
            records.keys.add(key := f"{kind}:{rng.randrange(2)}:{number // NUMBERS_PER_KEY}")
            appends = rng.random() < 0.6 and (kind == "list" or form == "script")
            steps.append(AppendTo(key, number) if appends else ReadList(key))
        if await self._run_steps(form, steps):
            records.succeeded.add((self._port, form))

    async def put(self, queue: str) -> None:
        """Add a job. The pause lets the queue become empty, so that pops block."""
        job = next(self._records.numbers)
        command: Command = ("ZADD", queue, job, job) if queue == "bzpopmin" else ("RPUSH", queue, job)
        await self._call(queue, PutJob(job), [command], lambda _: PutJob(job))
        await asyncio.sleep(self._records.rng.uniform(0, 2 * PAUSE_S))

    async def take(self, queue: str) -> None:
        """Wait for a job, and finish it."""
        if job := await self._take(queue):
            self._records.succeeded.add((self._port, queue))
            await self._finish(queue, job)

    async def read_final_state(self) -> None:
        """Read all lists and sorted sets, finish the remaining jobs, and read their counters."""
        for key in sorted(self._records.keys):
            while not await self._run_steps("command", [ReadList(key)]):
                pass
        for queue in QUEUES:
            while (job := await self._take(queue)) != 0:
                if job is not None:
                    await self._finish(queue, job)
        while working := await self._send([("LRANGE", "working", 0, -1)]):
            await self._finish("blmove", int(working[0]))
        counts = list(map(int, await self._send([("HGETALL", "finished")])))
        for queue in QUEUES:
            self._note(queue, CountJobs(tuple(zip(counts[::2], counts[1::2], strict=True))))
        await self._connection.disconnect()

    async def _run_steps(self, form: str, steps: Sequence[Step]) -> bool:
        def result(reply: Any) -> Operation:
            pairs = zip(steps, [reply] if form == "command" else reply, strict=True)
            done = (ReadList(step.key, tuple(map(int, one))) if type(step) is ReadList else step for step, one in pairs)
            return ListTransaction(tuple(done))

        return await self._call(TRANSACTIONS, ListTransaction(tuple(steps)), _commands(form, steps), result) is not None

    async def _take(self, queue: str) -> int | None:
        """The job; 0 if the queue is empty, None if the call has failed."""

        def result(reply: Any) -> Operation:
            return TakeJob() if reply is None else TakeJob(int(reply if queue == "blmove" else reply[1]), attempt=1)

        destination = ("working", "LEFT", "RIGHT") if queue == "blmove" else ()
        taken = await self._call(queue, TakeJob(), [(queue.upper(), queue, *destination, BLOCK_S)], result)
        return taken.job if isinstance(taken, TakeJob) else None

    async def _finish(self, queue: str, job: int) -> None:
        if queue == "blmove":
            finish = FinishJob(job, is_counted=True)
            await self._call(queue, finish, [("EVAL", FINISH_SCRIPT, 2, "working", "finished", job)], lambda _: finish)
        else:
            self._note(queue, FinishJob(job))

    def _note(self, name: str, operation: Operation) -> None:
        history = self._records.histories[name]
        history.invoke(process := history.new_process(), operation, time.monotonic_ns())
        history.ok(process, operation, time.monotonic_ns())

    async def _call(
        self, name: str, operation: Operation, commands: Sequence[Command], result: Callable[[Any], Operation]
    ) -> Operation | None:
        """Record a call. An error reply counts as a failure without effect, unless its text says otherwise."""
        history = self._records.histories[name]
        try:
            await self._connection.connect()
        except redis.RedisError:
            await asyncio.sleep(PAUSE_S)
            return None
        history.invoke(process := history.new_process(), operation, time.monotonic_ns())
        try:
            done = result(await self._send(commands))
        except redis.RedisError as error:
            is_unknown = not isinstance(error, redis.ResponseError) or MAY_BE_APPLIED in str(error)
            (history.unknown if is_unknown else history.fail)(process, time.monotonic_ns(), str(error))
            if not is_unknown and not isinstance(
                error, redis.exceptions.TryAgainError | redis.exceptions.ClusterDownError
            ):
                self._records.unexpected_errors.add(f"{name}: {error}")
            await self._connection.disconnect()
            await asyncio.sleep(PAUSE_S)
            return None
        history.ok(process, done, time.monotonic_ns())
        return done

    async def _send(self, commands: Sequence[Command]) -> Any:
        """Returns the last reply."""
        await self._connection.send_packed_command(self._connection.pack_commands(commands))
        return [await self._connection.read_response() for _ in commands][-1]


def _commands(form: str, steps: Sequence[Step]) -> list[Command]:
    if form == "script":
        elements = [str(step.element) if isinstance(step, AppendTo) else "" for step in steps]
        return [("EVAL", STEPS_SCRIPT, len(steps), *(step.key for step in steps), *elements)]
    commands: list[Command] = [
        ("RPUSH", step.key, step.element)
        if isinstance(step, AppendTo)
        else ("LRANGE" if step.key.startswith("list") else "ZRANGE", step.key, 0, -1)
        for step in steps
    ]
    return [("MULTI",), *commands, ("EXEC",)] if form == "multi" else commands


def _anomalies(name: str, calls: Sequence[Call]) -> list[Anomaly]:
    if name == TRANSACTIONS:
        return check_serial_lists(calls, total_max=0)
    found = check_queue(calls)
    others = [one for one in found if one.name != "lost job"]
    unanswered = sum(isinstance(call.operation, TakeJob) and call.outcome is Outcome.UNKNOWN for call in calls)
    return others if name != "blmove" and len(found) - len(others) <= unanswered else found


async def _recovery(records: Records) -> None:
    """Wait until each kind of call has succeeded again on each gateway."""
    records.succeeded.clear()
    ends = time.monotonic() + RECOVERY_S
    while len(records.succeeded) < GATEWAYS * (len(FORMS) + len(QUEUES)):
        if time.monotonic() > ends:
            raise ClusterError(f"only {sorted(records.succeeded)} succeed; errors: {records.unexpected_errors}")
        await asyncio.sleep(PAUSE_S)


async def _inject_faults(cluster: LocalCluster, records: Records, options: Options, log: Log) -> list[str]:
    """Kill a gateway and a node in turn, each at least once."""
    await _recovery(records)
    rng, ends, faults = Random(options.seed), time.monotonic() + options.seconds, list[str]()
    while not faults or time.monotonic() < ends:
        host, node = rng.choice(cluster.nodes[:GATEWAYS]), rng.choice(cluster.nodes)
        faults.append(f"kill the gateway of node {host.store_id}, then node {node.store_id}")
        log(faults[-1])
        await asyncio.sleep(rng.uniform(0, FAULT_S))
        host.signal_child("gateway", signal.SIGKILL)
        await asyncio.sleep(rng.uniform(0, FAULT_S))
        await asyncio.to_thread(node.kill)
        await asyncio.sleep(FAULT_S)
        node.start()
        await asyncio.to_thread(cluster.wait_ready, RECOVERY_S)
        await _recovery(records)
    return faults


async def _record(cluster: LocalCluster, ports: Sequence[int], options: Options, log: Log) -> Report:
    records, stop = Records(options.seed), asyncio.Event()
    acts: list[Callable[[Client], Awaitable[None]]] = [Client.transact] * WRITERS
    acts += [partial(act, queue=queue) for act in (Client.put, Client.take) for queue in QUEUES]
    clients = asyncio.gather(*(Client(port, records).repeat(act, stop) for port in ports for act in acts))
    try:
        faults = await _inject_faults(cluster, records, options, log)
    finally:
        stop.set()
        await clients
    await asyncio.wait_for(Client(ports[0], records).read_final_state(), RECOVERY_S + options.seconds)
    calls = {name: history.calls() for name, history in records.histories.items()}
    return Report(
        faults,
        {name: dict(Counter(call.outcome.value for call in own)) for name, own in calls.items()},
        [anomaly for name, own in calls.items() for anomaly in _anomalies(name, own)],
        [*sorted(records.unexpected_errors), *cluster.complaints()],
    )


def run(options: Options, *, log: Log) -> Report:
    """Run the clients and the faults on a new cluster."""
    with closing(PortLease(GATEWAYS)) as lease:
        cluster = LocalCluster(nodes=3, regions=1)
        for node, port in zip(cluster.nodes, lease.ports, strict=False):
            node.add_arguments("--redis", f"127.0.0.1:{port}")
        with cluster:
            with nokv.Client(cluster.url, timeout=RECOVERY_S) as db:
                for key in SPLITS:
                    db.cluster.split(key)
            report = asyncio.run(_record(cluster, lease.ports, options, log))
            if not report.passed:
                cluster.keep_data()
                log(f"data and logs are kept in {cluster.data_root}")
            return report


PROGRAM: Final = Program("nokv.redis-types.v1", Options, run, __doc__, {"seconds": {"help": "time with faults"}})
