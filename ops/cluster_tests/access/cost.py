"""Measures the CPU time that the checks of access control add to a request, on three nodes with CURVE.

One client runs each case in rounds, with permissions disabled and enabled in turn. Its user, one of 100, has 20
prefixes.

The routers make the checks. Their CPU time is measured relative to that of the other processes, which do the same work
in both modes, so a change of the machine's speed cancels out. `share` is the added time as a part of the CPU time of a
request in the nodes and the client, and `share_of_nodes` leaves the client out. `total_change` compares the plain sums,
which vary more. The run passes if each `share` is at most 5 %.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from statistics import median
from typing import Final, NamedTuple

from msgspec import Struct

import nokv
from nokv.router.curve import CLIENTS_ALLOW, allow
from nokv.runtime.key_files import new_pair
from nokv.testing.cluster import LocalCluster
from nokv.testing.users import Users
from ops.bench.comparison.cpu_time import cpu_seconds
from ops.cluster_tests.program import Log, Program

SHARE_MAX: Final = 0.05
USERS: Final = 100
PREFIXES: Final = [b"app/%02d/" % number for number in range(20)]
KEYS: Final = [prefix + b"%08d" % number for prefix in PREFIXES for number in range(64)]
VALUE: Final = b"v" * 100

Call = Callable[[nokv.AsyncClient, int], Awaitable[object]]


async def _transaction(db: nokv.AsyncClient, at: int) -> None:
    async def change(tx: nokv.AsyncTxn) -> None:
        for key in (KEYS[at], KEYS[(at + len(KEYS) // 2) % len(KEYS)]):
            await tx.put(key, await tx.get(key) or VALUE)

    await db.run(change)


CASES: Final[dict[str, tuple[Call, int]]] = {
    "get": (lambda db, at: db.get(KEYS[at]), 1),
    "get-64": (lambda db, at: db.get(KEYS[at]), 64),
    "put": (lambda db, at: db.put(KEYS[at], VALUE), 1),
    "put-64": (lambda db, at: db.put(KEYS[at], VALUE), 64),
    "transaction": (_transaction, 1),
}
"""Name -> the call for an index of KEYS, and the number of tasks that make it."""


class Options(Struct, frozen=True):
    """Options of a run."""

    rounds: int = 10
    seconds: float = 1.0


class Cost(Struct):
    """The medians of one case. `request_us`: with permissions enabled."""

    request_us: float
    added_us: float
    share: float
    share_of_nodes: float
    total_change: float


class Report(Struct):
    """The result of a run."""

    cases: dict[str, Cost]

    @property
    def passed(self) -> bool:
        """Whether the checks are cheap enough in all cases."""
        return all(cost.share <= SHARE_MAX for cost in self.cases.values())


class Sample(NamedTuple):
    """CPU seconds."""

    routers: float
    other_processes: float
    client: float


def cpu_now(pids: dict[str, list[int]]) -> Sample:
    """The CPU time so far."""
    routers, others = (sum(map(cpu_seconds, pids[name])) for name in ("routers", "others"))
    return Sample(routers, others, time.process_time())


async def measure(url: str, call: Call, tasks: int, seconds: float, pids: dict[str, list[int]]) -> Sample:
    """The CPU time of one call."""
    calls = 0

    async def repeat(db: nokv.AsyncClient, until: float) -> None:
        nonlocal calls
        while time.monotonic() < until:
            calls += 1
            await call(db, calls % len(KEYS))

    async with nokv.AsyncClient(url, timeout=30) as db:
        await repeat(db, time.monotonic() + seconds / 10)
        calls, before, until = 0, cpu_now(pids), time.monotonic() + seconds
        await asyncio.gather(*(repeat(db, until) for _ in range(tasks)))
        return Sample(*((now - was) / calls for now, was in zip(cpu_now(pids), before, strict=True)))


def cost_of(pairs: list[tuple[Sample, Sample]]) -> Cost:
    """Compare the samples without and with permissions."""
    added = [on.routers - off.routers * (sum(on) - on.routers) / (sum(off) - off.routers) for off, on in pairs]
    rounds = list(zip(added, (on for _off, on in pairs), strict=True))
    return Cost(
        request_us=round(median(sum(on) for _off, on in pairs) * 1e6, 1),
        added_us=round(median(added) * 1e6, 2),
        share=round(median(one / sum(on) for one, on in rounds), 4),
        share_of_nodes=round(median(one / (sum(on) - on.client) for one, on in rounds), 4),
        total_change=round(median(sum(on) / sum(off) - 1 for off, on in pairs), 4),
    )


def run(options: Options, *, log: Log) -> Report:
    """Measure all cases on a new cluster."""
    report = Report({})
    with LocalCluster(nodes=3, workers=1, regions=1, curve=True) as cluster, Users(cluster) as users:
        assert cluster.keys is not None
        url, access = users.add("app", write=PREFIXES), users.admin.access
        for directory in cluster.keys.node_dirs:  # for the rounds without permissions
            allow(directory / CLIENTS_ALLOW, users.keys["app"].public.decode())
        for number in range(USERS - 2):
            access.add_user(f"user-{number}", keys=[new_pair().public.decode()], roles=["app"])
        users.admin.cluster.split(KEYS[len(KEYS) // 2])
        users.admin.put_many(dict.fromkeys(KEYS, VALUE))
        time.sleep(2)  # routers read their lists once a second
        routers = [process.pid for node in cluster.nodes for process in node.children("router")]
        others = [process.pid for node in cluster.nodes for process in node.processes() if process.pid not in routers]
        for name, (call, tasks) in CASES.items():
            pairs = []
            for number in range(options.rounds):
                samples = {}
                for enabled in (number % 2 == 0, number % 2 == 1):
                    (access.enable if enabled else access.disable)()
                    pids = {"routers": routers, "others": others}
                    samples[enabled] = asyncio.run(measure(url, call, tasks, options.seconds, pids))
                pairs.append((samples[False], samples[True]))
            report.cases[name] = cost_of(pairs)
            log(f"{name}: {report.cases[name]}")
    return report


PROGRAM: Final = Program("nokv.access-cost.v1", Options, run, __doc__, {"seconds": {"help": "length of one round"}})
