"""Runs transactions while servers and clients are killed, and checks every one of them.

Client processes run the workloads of nokv.testing.workloads (banks, lists, registers, counters, pairs, a ring, scans,
watches, serializable transactions) on a real cluster. A random server process is killed every 3 s, and a random client
every 5 s. A new client replaces each killed one, so other clients must resolve its locks. `--hurt node` kills whole
nodes and starts them again, `--hurt pause` suspends server processes, and `--hurt mix` does all three. At the end,
every second client is killed, the others stop, and all data are read once more. With `--late`, all connections pass a
proxy that delivers some writes and some messages of coordinators late (ops.cluster_tests.late_messages). The run passes
if:

- all histories are valid: registers are linearizable; lists have no anomaly that snapshot isolation in real time
  forbids (G0, G1a, G1b, G1c, lost update and all other cycles); serializable transactions have no cycle at all; every
  audit has the right sum; counters, ring and scans pass their checkers;
- the outcome of every transaction is known, or the client has found it out later, or the client was killed;
- no lock is left 10 s after the last client has ended, all replicas are equal, and no log contains a traceback;
- the run proves something: enough operations, at least one fault of each kind, and half of the operations succeeded.

`--workload counter --clients 32 --count 1000 --by add|run` kills nothing: 32 clients increment a counter 1,000 times
each, and it must then be exactly 32,000 (ops.cluster_tests.checks.counter_sum).
"""

import asyncio
import tempfile
import time
from collections import Counter as Tally
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from random import Random
from typing import Final

import uvloop
from msgspec import Struct

import nokv
from nokv.proto.ids import StoreId, Ts
from nokv.proto.region import printable
from nokv.testing.checkers.history import PROCESSES_MAX, Call, Event, History, Outcome, Phase, calls_of, merge, tally
from nokv.testing.checkers.operations import Audit, ListTransaction, Rotate, Transfer, Walk, WriteTogether
from nokv.testing.cluster import ClusterError, LocalCluster
from nokv.testing.faults import pick_child, suspended
from nokv.testing.left_locks import left_locks
from nokv.testing.local_node import kill_processes
from nokv.testing.workloads.catalog import WORKLOADS
from nokv.testing.workloads.client_process import ClientProcess, ClientSettings
from nokv.testing.workloads.site import Site, Workload
from ops.cluster_tests.checks.counter_sum import Options as SumOptions
from ops.cluster_tests.checks.counter_sum import Sum, add_up
from ops.cluster_tests.late_messages import LateMessages
from ops.cluster_tests.load import SHOWN, unequal_regions
from ops.cluster_tests.program import Log, Program

MIXED: Final = "mixed"
COUNTER: Final = "counter"
TRANSACTIONS: Final = (Transfer, Audit, ListTransaction, Rotate, Walk, WriteTogether)
"""Operations whose outcome a client can always find out later."""
MIX: Final = "mix"
HURTS: Final = ("child", "node", "pause", MIX)
PAUSE_S: Final = (0.1, 2.5)
"""Longer than a leader lease, and sometimes longer than an election timeout."""
STOP_S: Final = 60.0
"""Time that clients have to complete their operations and to find out unknown outcomes."""
READY_S: Final = 60.0
CONCLUDE_S: Final = 60.0
OPERATIONS_MIN_PER_S: Final = 20
"""With fewer operations of all workloads together, for each second of the run, the run proves nothing."""
LONGER: Final = 5
"""If there are too few operations after `seconds`, the run continues, for up to this multiple of them."""


class Options(Struct, frozen=True):
    """Options of a run."""

    workload: str = MIXED
    seconds: float = 60.0
    processes: int = len(WORKLOADS)
    clients: int = 4
    nodes: int = 3
    workers: int = 2
    hurt: str = "child"
    kill_server_s: float = 3.0
    kill_client_s: float = 5.0
    late: float = 0.0
    timeout_s: float = 3.0
    """Shorter than some outages, so that there are both retries and unknown outcomes."""
    locks_gone_s: float = 10.0
    count: int = 1000
    by: str = "add"
    seed: int = 1
    data_dir: str = ""


class WorkloadResult(Struct):
    """The checked history of one workload."""

    workload: str
    operations: int
    ok: int
    failed: int
    unknown: int
    """Operations with an unknown outcome, including those of killed clients."""
    unknown_at_first: int
    """Outcomes that clients did not learn at once."""
    found_out: int
    """Number of operations whose unknown outcome the clients found out later."""
    left_unknown: int
    """Transactions whose outcome a client could not find out although it was not killed."""
    reasons: dict[str, int]
    anomalies: list[str]
    judged_s: float

    def line(self) -> str:
        """The result as a line of text."""
        return (
            f"{self.workload:<10} {self.operations:6} operations  ok {self.ok:6}  failed {self.failed:5}  "
            f"unknown {self.unknown:4}  found out {self.found_out:3}  anomalies {len(self.anomalies)}  "
            f"checked in {self.judged_s:.1f} s"
        )


class Report(Struct):
    """The result of a run."""

    workload: str
    seconds: float
    seed: int
    servers_hurt: int
    clients_killed: int
    late_messages: int
    coordinated_commits: int
    """Only the proxy of `late` counts them."""
    operations: int
    ok: int
    failed: int
    unknown: int
    anomalies: int
    left_unknown: int
    left_locks: int
    differing: int
    complaints: list[str]
    void: list[str]
    """Reasons why the run proves nothing."""
    passed: bool
    each: list[WorkloadResult]


def run(options: Options, *, log: Log) -> Report | Sum:
    """Run on a new cluster.

    Raises:
        ClusterError: the cluster did not start, did not recover, or did not answer the last reads.
    """
    if options.workload == COUNTER:
        counter = SumOptions(options.by, options.clients, options.count, options.nodes, options.workers)
        return add_up(counter, say=log)
    data_dir = Path(options.data_dir) if options.data_dir else None
    with LocalCluster(options.nodes, options.workers, data_dir=data_dir, relayed=bool(options.late)) as cluster:
        with tempfile.TemporaryDirectory(prefix="nokv-histories-") as directory:
            histories = cluster.data_root / "histories" if data_dir is not None else Path(directory)
            histories.mkdir(exist_ok=True)
            report = _Run(cluster, options, histories, log).play()
        if not report.passed:
            cluster.keep_data()
            log(f"data and logs are kept in {cluster.data_root}")
        return report


class _Run:
    """One run on a cluster that is ready."""

    def __init__(self, cluster: LocalCluster, options: Options, directory: Path, log: Log) -> None:
        self._cluster = cluster
        self._options = options
        self._log = log
        self._random = Random(options.seed)
        names = list(WORKLOADS) if options.workload == MIXED else [options.workload]
        self._workloads: dict[str, Workload] = {name: WORKLOADS[name]() for name in names}

        self._settings = ClientSettings(cluster.url, directory, options.clients, options.timeout_s, options.seed)

        self._clients: list[ClientProcess] = []
        self._began = time.monotonic()
        self._servers_hurt = 0
        self._clients_killed = 0
        self._proxy = LateMessages(Random(options.seed), options.late)
        if cluster.network is not None:
            cluster.network.lateness = self._proxy.lateness
        self._own = {name: History() for name in names}
        """Reads after the run, by workload."""
        self._now = Ts(0)
        self._void: list[str] = []

    def play(self) -> Report:
        """The steps of the run."""
        self._step("cluster ready")
        self._drive(self._prepare, READY_S)
        names = list(self._workloads)
        try:
            for at in range(self._options.processes):
                self._start_client(names[at % len(names)])
            self._run_faults()
            self._proxy.share = 0.0
            self._stop_clients()
        finally:
            for client in self._clients:
                client.kill()
        ended = time.monotonic()
        self._cluster.wait_ready(READY_S)
        self._step("all processes run again")
        self._drive(self._conclude, CONCLUDE_S)
        self._step("last reads done")
        results = [self._check(name) for name in names]
        locks = self._locks_after(ended)
        return self._report(results, locks, self._differing())

    # ---- load and faults ----

    def _start_client(self, workload: str) -> None:
        """Start another client process. Recorder 0 is this process."""
        self._clients.append(ClientProcess(self._settings, workload, len(self._clients) + 1))

    def _run_faults(self) -> None:
        """Kill servers and clients until the time is over and there are enough operations."""
        options, now = self._options, time.monotonic()
        end, last = now + options.seconds, now + LONGER * options.seconds
        next_server = now + options.kill_server_s if options.kill_server_s else last
        next_client = now + options.kill_client_s if options.kill_client_s else last
        while True:
            now = min(next_server, next_client, end)
            time.sleep(max(0.0, now - time.monotonic()))
            if now == end:
                if end >= last or not proves_nothing(self._counts(), options.seconds):
                    return
                end += 1.0
            elif now == next_server:
                self._fail_server()
                next_server = max(now + options.kill_server_s, time.monotonic())
            else:
                next_client += options.kill_client_s
                self._kill_client()

    def _counts(self) -> dict[str, tuple[int, int]]:
        """Operations so far and how many succeeded, by workload."""
        calls = {name: calls_of(self._events(name)) for name in self._workloads}
        return {name: (len(found), tally(found)[Outcome.OK]) for name, found in calls.items()}

    def _fail_server(self) -> None:
        """Kill or pause something of a random node, as the option says."""
        hurt = self._random.choice(HURTS[:-1]) if self._options.hurt == MIX else self._options.hurt
        node = self._random.choice(self._cluster.nodes)
        if hurt == "node":
            node.kill()
            node.start()
            self._count_fault(f"killed node {node.store_id} and started it again")
            return
        try:
            victim = pick_child(node, self._random)
        except ValueError:
            self._step(f"node {node.store_id} has no such process: nothing was killed")
            return
        if hurt == "pause":
            seconds = self._random.uniform(*PAUSE_S)
            with suspended(victim.process):
                time.sleep(seconds)
            self._count_fault(f"paused {victim.name} for {seconds:.1f} s")
        else:
            kill_processes([victim.process])
            self._count_fault(f"killed {victim.name}")

    def _count_fault(self, text: str) -> None:
        self._servers_hurt += 1
        self._step(text)

    def _kill_client(self) -> None:
        """Kill a random client process, and start another one with its workload."""
        client = self._random.choice([client for client in self._clients if client.exit_code is None])
        client.kill()
        self._clients_killed += 1
        self._start_client(client.workload)
        self._step(f"killed {client.name}")

    def _stop_clients(self) -> None:
        """Kill every second client, and let the others complete their operations."""
        living = [client for client in self._clients if client.exit_code is None]
        for client in living[1::2]:
            client.kill()
            self._clients_killed += 1
        for client in living[::2]:
            client.ask_to_stop()
        for client in living[::2]:
            code = client.wait(STOP_S)
            if code is None:
                self._void.append(f"{client.name} did not end within {STOP_S:g} s")
        for client in self._clients:
            if client.exit_code and not client.killed:
                self._void.append(f"{client.name} ended with {client.exit_code}")
        self._step(f"{len(living[1::2])} clients killed, {len(living[::2])} stopped")

    # ---- preparation and last reads ----

    def _drive(self, work: Callable[[str, Site], Awaitable[None]], timeout_s: float) -> None:
        """Run a step of all workloads at once, with a client in this process.

        Raises:
            ClusterError: it took longer than `timeout_s`.
        """
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            try:
                runner.run(self._drive_all(work, timeout_s))
            except TimeoutError as error:
                raise ClusterError(f"no answers within {timeout_s:g} s\n{self._cluster.log_tails()}") from error

    async def _drive_all(self, work: Callable[[str, Site], Awaitable[None]], timeout_s: float) -> None:
        async with asyncio.timeout(timeout_s), nokv.AsyncClient(self._cluster.url) as db:
            sites = {
                name: Site(db, Random(at), time.monotonic_ns, self._own[name])
                for at, name in enumerate(self._workloads)
            }
            await asyncio.gather(*(work(name, site) for name, site in sites.items()))
            self._now = Ts(await db.now())

    async def _prepare(self, name: str, site: Site) -> None:
        await self._workloads[name].prepare(site)

    async def _conclude(self, name: str, site: Site) -> None:
        await self._workloads[name].conclude(site)

    # ---- checks ----

    def _check(self, name: str) -> WorkloadResult:
        """Check the history of a workload."""
        began = time.monotonic()
        killed = {client.recorder for client in self._clients if client.killed}
        events = self._events(name)
        calls = calls_of(events)
        anomalies = self._workloads[name].check(calls)
        counts = tally(calls)
        unknown = [event for event in events if event.phase is Phase.UNKNOWN]
        settled = sum(event.phase in (Phase.APPLIED, Phase.DROPPED) for event in events)
        left = [call for call in calls if _must_be_known(call) and call.process // PROCESSES_MAX not in killed]
        result = WorkloadResult(
            workload=name,
            operations=len(calls),
            ok=counts[Outcome.OK],
            failed=counts[Outcome.FAIL],
            unknown=counts[Outcome.UNKNOWN],
            unknown_at_first=len(unknown),
            found_out=settled,
            left_unknown=len(left),
            reasons=dict(Tally(event.reason for event in events if event.reason).most_common()),
            anomalies=[anomaly.describe() for anomaly in anomalies],
            judged_s=round(time.monotonic() - began, 2),
        )
        self._log(result.line())
        for text in [*result.anomalies[:SHOWN], *(f"not found out: {call.describe()}" for call in left[:SHOWN])]:
            self._log(text)
        return result

    def _events(self, name: str) -> list[Event]:
        """The events of a workload so far, from all clients and this process."""
        clients = [client for client in self._clients if client.workload == name]
        return merge([*(client.history() for client in clients), self._own[name].events])

    def _locks_after(self, ended: float) -> int:
        """The number of locks `locks_gone_s` after the last client has ended. Nobody reads their keys meanwhile."""
        time.sleep(max(0.0, ended + self._options.locks_gone_s - time.monotonic()))
        self._drive(_no_work, CONCLUDE_S)
        addresses = {StoreId(node.store_id): node.address for node in self._cluster.nodes}
        locks = left_locks(self._cluster.admin, addresses, self._cluster.routes(), self._now)
        self._step(f"{len(locks)} locks left")
        for lock in locks[:SHOWN]:
            self._log(f"lock   {printable(lock.key)} of {lock.start_ts}, {lock.age_ms} ms old")
        return len(locks)

    def _differing(self) -> int:
        """The number of regions whose replicas differ."""
        unequal = unequal_regions(self._cluster)
        for text in unequal[:SHOWN]:
            self._log(f"unequal  {text}")
        self._step(f"replicas compared, {len(unequal)} regions differ")
        return len(unequal)

    def _report(self, results: list[WorkloadResult], locks: int, differing: int) -> Report:
        options = self._options
        operations, ok = sum(one.operations for one in results), sum(one.ok for one in results)
        void = list(self._void)
        void += proves_nothing({one.workload: (one.operations, one.ok) for one in results}, options.seconds)
        if options.kill_server_s and not self._servers_hurt:
            void.append("no server was killed or paused")
        if options.kill_client_s and not self._clients_killed:
            void.append("no client was killed")
        if options.late:
            self._step(f"{self._proxy.late} late messages, {self._proxy.commits} coordinated commits")
            if not self._proxy.late:
                void.append("no message was late")
        report = Report(
            workload=options.workload,
            seconds=options.seconds,
            seed=options.seed,
            servers_hurt=self._servers_hurt,
            clients_killed=self._clients_killed,
            late_messages=self._proxy.late,
            coordinated_commits=self._proxy.commits,
            operations=operations,
            ok=ok,
            failed=sum(one.failed for one in results),
            unknown=sum(one.unknown for one in results),
            anomalies=sum(len(one.anomalies) for one in results),
            left_unknown=sum(one.left_unknown for one in results),
            left_locks=locks,
            differing=differing,
            complaints=self._cluster.complaints(),
            void=void,
            passed=False,
            each=results,
        )
        bad = report.anomalies or report.left_unknown or locks or differing or report.complaints or void
        report.passed = not bad
        for text in [*void, *report.complaints[:SHOWN]]:
            self._log(f"failed   {text}")
        self._step("passed" if report.passed else "failed")
        return report

    def _step(self, text: str) -> None:
        self._log(f"{time.monotonic() - self._began:6.1f} s  {text}")


def proves_nothing(counts: Mapping[str, tuple[int, int]], seconds: float) -> list[str]:
    """Reasons why histories prove nothing. `counts`: operations and how many succeeded, by workload."""
    operations = sum(count for count, _ in counts.values())
    few = [f"only {operations} operations"] if operations < OPERATIONS_MIN_PER_S * seconds else []
    return few + [f"{name}: fewer than half succeeded" for name, (count, ok) in counts.items() if 2 * ok < count]


async def _no_work(_name: str, _site: Site) -> None:
    """Do nothing. `_drive` then only updates the time."""


def _must_be_known(call: Call) -> bool:
    """Whether the outcome is unknown although the client can find it out."""
    if isinstance(call.operation, ListTransaction) and call.operation.is_single_write:
        return False
    can_find_out = isinstance(call.operation, TRANSACTIONS) or call.reason == nokv.CommitUnknownError.default_code
    return call.outcome is Outcome.UNKNOWN and can_find_out


PROGRAM: Final = Program(
    "nokv.txn_chaos.v1",
    Options,
    run,
    __doc__,
    {
        "workload": {"choices": (MIXED, *WORKLOADS)},
        "seconds": {"help": f"length of the run; up to {LONGER} times as long on a slow machine"},
        "processes": {"help": "client processes"},
        "clients": {"help": "concurrent clients in each process; counter: of all processes"},
        "hurt": {"choices": HURTS, "help": "what happens to servers"},
        "kill_server_s": {"help": "time between two faults; 0: none"},
        "kill_client_s": {"help": "time between two killed clients; 0: none"},
        "late": {"help": "share of the writes that a proxy delivers late, such as 0.01"},
        "timeout_s": {"help": "of each call and transaction"},
        "locks_gone_s": {"help": "time after which no lock may be left"},
        "count": {"help": "counter: increments of each client"},
        "by": {"choices": ("add", "run"), "help": "counter: how to increment"},
        "data_dir": {"help": "keep data, logs and histories here"},
    },
)
