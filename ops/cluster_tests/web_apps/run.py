"""Runs the FastAPI service of ops/examples/shop and a Django application under uvicorn and gunicorn, on a real node.

Each server gets three rounds of `--requests` requests, `--concurrency` at a time: orders, reads, exports, and exports
that the caller cancels after the first bytes. In the second round the node is killed and started again. A run passes if

- each response is correct and complete, or else an error that the caller sees, which only the second round may have,
- the server logs no traceback and no warning of Python in the other rounds,
- each acknowledged order exists, no refused order exists, and each order has one job,
- the file descriptors and threads of the idle server have not grown from the first round to the third.
"""

import asyncio
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from itertools import count
from pathlib import Path
from random import Random
from typing import Final

import h11
import msgspec
import psutil
from msgspec import Struct

from nokv.testing import redirected
from nokv.testing.cluster import ClusterError, LocalCluster
from nokv.testing.local_node import kill_processes
from nokv.testing.ports import PortLease
from ops.cluster_tests.program import Log, Program
from ops.examples.shop import store
from ops.examples.shop.store import Order

ROOT: Final = Path(__file__).parents[3]
SHOP: Final = "ops.examples.shop.app:app"
DJANGO: Final = "ops.cluster_tests.web_apps.django_shop"
UVICORN: Final = "uvicorn --host 127.0.0.1 --port {port} --log-level warning"
GUNICORN: Final = "gunicorn --bind 127.0.0.1:{port} --workers 2 --preload"
SERVERS: Final = {
    "fastapi-uvicorn": f"{UVICORN} {SHOP}",
    "fastapi-gunicorn": f"{GUNICORN} --worker-class uvicorn_worker.UvicornWorker {SHOP}",
    "django-uvicorn": f"{UVICORN} --lifespan off {DJANGO}:asgi",
    "django-gunicorn": f"{GUNICORN} --threads 16 {DJANGO}:wsgi",
}
EXPORTED: Final = [Order("large", number, "tea" * 30, number) for number in range(600)]
"""The orders of the customer that is exported. A scan needs several requests for them."""
LINES: Final = {b"line:%06d" % order.id: msgspec.json.encode(order) + b"\n" for order in EXPORTED}
EXPORTS: Final = ("/customers/large/export", "/customers/large/export?from=keys")
"""Tables and plain keys have different iterators, so the Django application exports both. The shop has only a table."""
CUSTOMERS: Final = 50
KINDS: Final = {"order": 40, "read": 50, "export": 4, "cancel": 6}
"""The kinds of requests, and their shares in percent."""
OUTAGE_ERRORS: Final = {"order 503", "read 503", "export aborted", "cancel aborted", "export 500", "cancel 500"}
"""An export fails after its view has returned. Gunicorn's threads answer 500 if they have sent nothing yet."""
REQUEST_S_MAX: Final = 60.0
"""A request that takes longer hangs: the timeouts of the client are at most 10 s."""
START_S_MAX: Final = 60.0
SETTLE_S: Final = 1.0
"""Time in which a server ends the threads and connections of its last requests."""
GROWTH_MAX: Final = 20
"""Allowed growth of descriptors and of threads. By default, a leak in the rarest kind of request adds 80."""


class Options(Struct, frozen=True):
    """Options of a run."""

    servers: tuple[str, ...] = tuple(SERVERS)
    requests: int = 1000
    concurrency: int = 200
    outage_s: float = 3.0
    seed: int = 1


class ServerReport(Struct):
    """The result of one server."""

    outcomes: dict[str, int] = {}
    """The number of requests by kind and outcome."""
    acknowledged: int = 0
    descriptors: list[int] = []
    """Of all processes of the idle server, after each round."""
    threads: list[int] = []
    seconds: float = 0.0
    faults: list[str] = []


class Report(Struct):
    """The result of a run."""

    servers: dict[str, ServerReport] = {}

    @property
    def passed(self) -> bool:
        """Whether no server had a fault."""
        return not any(server.faults for server in self.servers.values())


async def request(port: int, path: str, body: bytes | None = None, *, cancel: bool = False) -> tuple[int, bytes]:
    """GET, or POST a body, on a new connection. Returns the status and the body.

    With `cancel`, the connection is closed after the first bytes of the body.

    Raises:
        OSError, h11.RemoteProtocolError: the transfer was aborted.
    """
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with closing(writer):
        http = h11.Connection(h11.CLIENT)
        headers = {"Host": "127.0.0.1", "Content-Type": "application/json", "Content-Length": str(len(body or b""))}
        writer.write(http.send(h11.Request(method="POST" if body else "GET", target=path, headers=[*headers.items()])))
        writer.write(body or b"")
        status, received = 0, bytearray()
        while not (cancel and received):
            match http.next_event():
                case h11.NEED_DATA:
                    http.receive_data(await reader.read(1 << 16))
                case h11.Response(status_code=status):
                    pass
                case h11.Data(data=data):
                    received += data
                case _:
                    break
        return status, bytes(received)


class Load:
    """Sends requests to one server, and judges the responses."""

    def __init__(self, port: int, options: Options) -> None:
        self._port: Final = port
        self._options: Final = options
        self._random: Final = Random(options.seed)
        self._ids: Final = count()
        self._export: Final = b"".join(LINES.values())
        self.outcomes: Final = Counter[str]()
        self.faults: Final = Counter[str]()
        self.acknowledged: Final[list[Order]] = []
        self.refused: Final[list[Order]] = []
        """Orders whose 503 has the outcome "not_applied"."""

    async def round(self, outage: asyncio.Task[None] | None = None) -> None:
        """Send the requests of one round, and more until the outage has ended."""
        numbers = count()

        async def caller() -> None:
            while next(numbers) < self._options.requests or (outage and not outage.done()):
                (kind,) = self._random.choices([*KINDS], [*KINDS.values()])
                outcome = await self.outcome_of(kind)
                self.outcomes[f"{kind} {outcome}"] += 1
                if outcome != "ok":
                    if not (outage and f"{kind} {outcome}" in OUTAGE_ERRORS):
                        self.faults[f"{kind} {outcome}"] += 1
                    await asyncio.sleep(0.1)

        await asyncio.gather(*(caller() for _ in range(self._options.concurrency)))

    async def outcome_of(self, kind: str) -> str:
        """Send one request. Returns "ok", the status of an error, or what else went wrong."""
        send = {"order": self._order, "read": self._read, "export": self._export_all, "cancel": self._cancel}[kind]
        try:
            status, is_correct = await asyncio.wait_for(send(), REQUEST_S_MAX)
        except TimeoutError:
            return "hangs"
        except OSError, h11.RemoteProtocolError:
            return "aborted"
        if status >= 300:
            return str(status)
        return "ok" if is_correct else "wrong or incomplete"

    async def _order(self) -> tuple[int, bool]:
        order = Order(f"c{self._random.randrange(CUSTOMERS)}", next(self._ids), "tea", 250)
        new = msgspec.json.encode({"id": order.id, "product": order.product, "cents": order.cents})
        status, body = await request(self._port, f"/customers/{order.customer}/orders", new)
        if status == 201:
            self.acknowledged.append(order)
        elif status == 503 and msgspec.json.decode(body)["outcome"] == "not_applied":
            self.refused.append(order)
        return status, status == 201 and msgspec.json.decode(body, type=Order) == order

    async def _read(self) -> tuple[int, bool]:
        order = self._random.choice(self.acknowledged or EXPORTED)
        status, body = await request(self._port, f"/customers/{order.customer}/orders/{order.id}")
        return status, status == 200 and msgspec.json.decode(body, type=Order) == order

    async def _export_all(self) -> tuple[int, bool]:
        status, body = await request(self._port, self._random.choice(EXPORTS))
        return status, body == self._export

    async def _cancel(self) -> tuple[int, bool]:
        status, body = await request(self._port, self._random.choice(EXPORTS), cancel=True)
        return status, bool(body) and self._export.startswith(body)


@contextmanager
def serving(name: str, port: int, cluster: LocalCluster) -> Iterator[psutil.Process]:
    """Run a server during the block. Its output goes to server.log in the directory of the cluster."""
    command = [sys.executable, "-m", *SERVERS[name].format(port=port).split()]
    environment = {**os.environ, "NOKV_URL": cluster.url, "XDG_RUNTIME_DIR": str(cluster.run_root)}
    with (
        (cluster.run_root / "server.log").open("wb") as output,
        psutil.Popen(command, cwd=ROOT, env=environment, stdout=output, stderr=subprocess.STDOUT) as server,
    ):
        try:
            yield server
        finally:
            kill_processes([server, *server.children(recursive=True)])


async def wait_for_server(port: int, cluster: LocalCluster) -> None:
    """Wait until the server answers. Raises ClusterError."""
    until = time.monotonic() + START_S_MAX
    while time.monotonic() < until:
        with suppress(OSError, h11.RemoteProtocolError):
            if (await asyncio.wait_for(request(port, "/customers/large/orders/0"), START_S_MAX))[0] == 200:
                return
        await asyncio.sleep(0.1)
    raise ClusterError(f"the web server did not start:\n{(cluster.run_root / 'server.log').read_text()}")


def restart(cluster: LocalCluster, outage_s: float) -> None:
    """Kill the node when the load has begun, and start it again."""
    time.sleep(0.5)
    cluster.nodes[0].kill()
    time.sleep(outage_s)
    cluster.nodes[0].start()
    cluster.wait_ready()


async def faults_of_data(load: Load) -> list[str]:
    """Compare the stored orders and jobs with the responses."""
    stored = {order.id: order async for order in store.orders.scan() if order.customer != "large"}
    counts = {
        "acknowledged orders are lost": sum(stored.get(order.id) != order for order in load.acknowledged),
        "refused orders exist": sum(order.id in stored for order in load.refused),
        "more jobs than orders": await store.mails.size() - len(stored),
        "differences between table and index": len((await store.orders.check()).differences),
    }
    return [f"{number} {text}" for text, number in counts.items() if number]


def faults_of_growth(report: ServerReport) -> list[str]:
    """Compare the last round with the first."""
    return [
        f"the {name} have grown: {counts}"
        for name, counts in (("descriptors", report.descriptors), ("threads", report.threads))
        if counts[-1] > counts[0] + GROWTH_MAX
    ]


async def check_server(name: str, cluster: LocalCluster, port: int, options: Options, log: Log) -> ServerReport:
    """Load one server, and check the result."""
    report, load, began = ServerReport(), Load(port, options), time.monotonic()
    async with store.db:
        await store.orders.create()
        await store.orders.put_many(EXPORTED)
        await store.db.put_many(LINES)
        with serving(name, port, cluster) as server, (cluster.run_root / "server.log").open() as output:
            await wait_for_server(port, cluster)
            for has_outage in (False, True, False):
                if has_outage:
                    outage = asyncio.create_task(asyncio.to_thread(restart, cluster, options.outage_s))
                    await asyncio.gather(load.round(outage), outage)
                else:
                    await load.round()
                await asyncio.sleep(SETTLE_S)
                logged = output.read()
                if not has_outage and ("Traceback" in logged or "Warning" in logged):
                    report.faults.append(f"the server has logged: {logged[:2000]}")
                processes = [server, *server.children(recursive=True)]
                report.descriptors.append(sum(process.num_fds() for process in processes))
                report.threads.append(sum(process.num_threads() for process in processes))
                sent = load.outcomes.total()
                log(f"{name}: {sent} requests, {report.descriptors[-1]} descriptors, {report.threads[-1]} threads")
        report.faults += [f"{number} x {text}" for text, number in load.faults.items()]
        report.faults += await faults_of_data(load) + faults_of_growth(report)
    report.outcomes, report.acknowledged = dict(sorted(load.outcomes.items())), len(load.acknowledged)
    report.seconds = round(time.monotonic() - began, 1)
    return report


def run(options: Options, *, log: Log) -> Report:
    """Run each server on a new node. Raises ClusterError."""
    report = Report()
    for name in options.servers:
        with LocalCluster(nodes=1) as cluster, closing(PortLease(1)) as lease, redirected(store.db, cluster.url):
            report.servers[name] = asyncio.run(check_server(name, cluster, lease.ports[0], options, log))
    return report


PROGRAM: Final = Program(
    "nokv.web-apps.v1",
    Options,
    run,
    __doc__,
    {
        "servers": {"nargs": "+", "choices": tuple(SERVERS)},
        "requests": {"help": "in each round"},
        "outage_s": {"help": "time between the kill of the node and its start"},
    },
)
