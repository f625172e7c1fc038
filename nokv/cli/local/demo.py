"""`nokv-node demo`: start a cluster on this machine, kill a leader under load, and check every acknowledged write.

The demo uses real processes and sockets, and fdatasync on this disk. It kills all processes of the node that leads most
regions. Exit code 3: a guarantee was violated. Exit code 1: the cluster did not start.
"""

import asyncio
import shlex
import shutil
import sys
import time
from collections.abc import Callable
from pathlib import Path

import click
import uvloop
from msgspec import Struct, structs

import nokv
from nokv.cli.common.doubts import warn_of_ignored
from nokv.cli.common.entry import CommandError, exit_on
from nokv.cli.common.options import json_option
from nokv.cli.common.output import emit_json
from nokv.cli.common.paths import LocalPath
from nokv.cli.common.quantities import timeout_type
from nokv.config import HTTP_AUTO_STEP
from nokv.node.admin import AdminError
from nokv.node.startup.summary import counted
from nokv.proto.ids import StoreId
from nokv.proto.region import Region, printable
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE, EXIT_PORT, EXIT_UNEXPECTED
from nokv.testing.cluster import ClusterError, LocalCluster
from nokv.testing.local_node import LocalNode
from nokv.testing.lost_writes.audit import RegionView, compare_replicas, read_back
from nokv.testing.lost_writes.ledger import Finding, Ledger
from nokv.testing.lost_writes.writers import Writers
from nokv.testing.ports import is_free

PORT = 6658
PORT_STRIDE = 10
WRITERS = 32
KEYS_EACH = 32
POLL_S = 0.05
RECOVER_S = 60.0
"""Longest time until writes succeed again, and until the killed node is back."""


class Report(Struct):
    """The result as --json prints it. Times are seconds since the start of the load."""

    nodes: int
    workers: int
    ready_s: float
    first_put_ms: float = 0.0
    load_s: float = 0.0
    acknowledged: int = 0
    refused: int = 0
    unknown: int = 0
    keys: int = 0
    killed_node: int = 0
    killed_leaders: int = 0
    killed_at_s: float = 0.0
    writes_back_s: float = 0.0
    rejoined_at_s: float = 0.0
    caught_up_s: float = 0.0
    regions: int = 0
    replicas_equal: bool = False
    wrong_keys: int = 0
    passed: bool = False


@click.command("demo")
@click.option("--nodes", type=click.IntRange(1, 9), default=3, show_default=True)
@click.option("--workers", type=click.IntRange(1, 64), default=2, show_default=True, help="Workers of each node.")
@click.option("--regions", type=click.IntRange(1, 4096), help="Initial number of regions.  [default: 1]")
@click.option("--load", type=click.Choice(["put", "none"]), default="put", show_default=True)
@click.option("--chaos/--no-chaos", default=True, show_default=True, help="Kill the node that leads most regions.")
@click.option(
    "--for",
    "seconds",
    type=timeout_type(15, 1),
    default=15.0,
    show_default=True,
    help="Duration of the load.",
)
@click.option("--keep", is_flag=True, help="Keep the cluster running until Ctrl-C.")
@click.option("--data-dir", type=LocalPath(file_okay=False, path_type=Path), help="Keep the data here.")
@click.option(
    "--ports",
    type=click.Choice(["fixed", "auto"]),
    default="fixed",
    help="Use the ports 6658, 6668, 6678..., or free ports.  [default: fixed]",
)
@click.option("--ipv6", is_flag=True, help="Listen on [::1] instead of 127.0.0.1.")
@json_option
def demo(
    nodes: int,
    workers: int,
    regions: int | None,
    load: str,
    chaos: bool,
    seconds: float,
    keep: bool,
    data_dir: Path | None,
    ports: str,
    ipv6: bool,
    as_json: bool,
) -> int:
    """Run a small cluster, kill a leader, check every acknowledged write."""
    say: Callable[[str], None] = (lambda _text: None) if as_json else click.echo
    if chaos and nodes <= 2:
        warn_of_ignored("with fewer than 3 nodes", "--chaos")
    began = time.monotonic()
    with exit_on(ClusterError, code=EXIT_UNEXPECTED):
        pairs = choose_ports(nodes, ports, "[::1]" if ipv6 else "127.0.0.1")
        made = LocalCluster(
            nodes, workers, regions=regions, ports=pairs, http=True, data_dir=data_dir, fixed_layout=False, ipv6=ipv6
        )
        with made as cluster:
            report = Report(nodes, workers, time.monotonic() - began)
            addresses = ", ".join(node.client_addr for node in cluster.nodes)
            say(f"demo        {nodes} nodes x {workers} workers on {addresses}     ready in {report.ready_s:.1f} s")
            say(f"page        http://{cluster.nodes[0].http_addr}/")
            run = Run(cluster, report, say, chaos=chaos and nodes > 2, seconds=seconds)
            uvloop.run(run.go(with_load=load == "put"))
            if keep:
                wait_for_interrupt(cluster, say)
        if not keep:
            say(f"next        {program('nokv-node')} demo --keep{'' if ports == 'fixed' else f' --ports {ports}'}")
    if as_json:
        emit_json("nokv.demo.v1", structs.asdict(report))
    return EXIT_FINE if report.passed else EXIT_DEGRADED


def choose_ports(nodes: int, how: str, host: str = "127.0.0.1") -> list[tuple[int, int]] | None:
    """The (client, peer) ports of each node, or None if the cluster should choose free ports.

    Raises:
        CommandError: a fixed port is in use.
    """
    if not is_free(0, host):
        raise CommandError(f"this machine does not have the address {host}", EXIT_PORT)
    if how == "auto":
        return None
    pairs = [(PORT + PORT_STRIDE * at, PORT + PORT_STRIDE * at + 1) for at in range(nodes)]
    taken = [port for pair in pairs for port in (*pair, pair[0] + HTTP_AUTO_STEP) if not is_free(port, host)]
    if taken:
        raise CommandError(f"port {', '.join(map(str, taken))} is in use: give --ports auto", EXIT_PORT)
    return pairs


def program(name: str) -> str:
    """How to call a program of this installation: by its name if the shell finds it, else by its path."""
    own = Path(sys.executable).with_name(name)
    found = shutil.which(name)
    is_found = found is not None and own.exists() and Path(found).samefile(own)
    return name if is_found or not own.exists() else shlex.quote(str(own))


def wait_for_interrupt(cluster: LocalCluster, say: Callable[[str], None]) -> None:
    """Keep the cluster running until Ctrl-C or until all its nodes have stopped. Print commands to try it with."""
    address = cluster.nodes[0].client_addr
    flag = "" if address == f"127.0.0.1:{PORT}" else f" --url nokv://{address}"
    say(f"running     {cluster.url}     Ctrl-C stops it; in another terminal:")
    say(f"            {program('nokv')} put hello world{flag}")
    say(f"            {program('nokv')} get hello{flag}")
    say(f"            {program('nokv-node')} status{flag}")
    try:
        while any(node.is_running() for node in cluster.nodes):
            time.sleep(1)
    except KeyboardInterrupt:
        cluster.drain()


class Run:
    """One run of the demo on a cluster that is ready."""

    def __init__(
        self, cluster: LocalCluster, report: Report, say: Callable[[str], None], *, chaos: bool, seconds: float
    ) -> None:
        self._cluster = cluster
        self._report = report
        self._say = say
        self._chaos = chaos
        self._seconds = seconds
        self._ledger = Ledger()

        self._began = 0.0
        self._awaited: dict[int, float] = {}
        """Has an entry for each region that the killed node led, by region id. The value is the time at which the
        region first acknowledged a write that began after the kill, or 0 until then."""
        self._killed_at = 0.0
        self._routes: list[Region] = []

    async def go(self, *, with_load: bool) -> None:
        """Put and get a key, kill a node under load, and verify the acknowledged writes."""
        async with nokv.AsyncClient(self._cluster.url, timeout=10.0) as db:
            await self._hello(db)
            if with_load:
                await self._load(db)
            await self._verify(db)

    async def _hello(self, db: nokv.AsyncClient) -> None:
        began = time.monotonic()
        await db.put(b"hello", b"world")
        self._report.first_put_ms = (time.monotonic() - began) * 1000
        value = await db.get(b"hello")
        assert value == b"world", "the get did not return the value of the put"
        self._say(f"put/get     hello -> world  ok   ({self._report.first_put_ms:.1f} ms)")

    async def _load(self, db: nokv.AsyncClient) -> None:
        writers = Writers(db, self._ledger, count=WRITERS, keys_each=KEYS_EACH, on_ack=self._on_ack)
        self._began = time.monotonic()
        writers.start()
        await asyncio.sleep(self._seconds / 4)
        if self._chaos:
            await self._kill_and_restart()
        await asyncio.sleep(max(0.0, self._began + self._seconds - time.monotonic()))
        await writers.stop()
        report = self._report
        ledger = self._ledger
        report.load_s = time.monotonic() - self._began
        report.acknowledged = ledger.acknowledged
        report.refused = ledger.refused
        report.unknown = ledger.unknown
        report.keys = len(ledger.keys())
        rate = report.acknowledged / report.load_s
        more = f"      last error: {writers.last_error}" if writers.last_error else ""
        self._say(
            f"load        {report.acknowledged:,} writes acknowledged ({rate:,.0f}/s over {report.load_s:.1f} s, "
            f"{WRITERS} writers)   {report.refused} refused   {report.unknown} unknown{more}"
        )

    # ---- chaos ----

    async def _kill_and_restart(self) -> None:
        report = self._report
        counts = await asyncio.to_thread(self._cluster.leader_count)
        victim = self._cluster.node(max(counts, key=lambda store_id: (counts[store_id], -store_id)))
        routes = await asyncio.to_thread(self._cluster.routes)
        self._routes = [route.region for route in routes]
        led = {route.region.id for route in routes if route.leader_store == victim.store_id}
        self._killed_at = time.monotonic()
        await asyncio.to_thread(victim.kill)
        self._awaited = dict.fromkeys(sorted(led & self._written(self._routes)), 0.0)
        report.killed_node = victim.store_id
        report.killed_leaders = len(led)
        report.killed_at_s = self._killed_at - self._began
        await self._until(lambda: all(self._awaited.values()), "writes to come back")
        report.writes_back_s = max([at - self._killed_at for at in self._awaited.values()], default=0.0)
        await asyncio.sleep(max(0.0, self._began + self._seconds / 2 - time.monotonic()))
        await self._rejoin(victim)
        self._say(
            f"chaos       t={report.killed_at_s:.0f}s SIGKILL node {victim.store_id} ({counted(len(led), 'leader')})  "
            f"->  writes to its regions back after {report.writes_back_s:.1f} s   node {victim.store_id} rejoined "
            f"t={report.rejoined_at_s:.0f}s, caught up {report.caught_up_s:.1f} s"
        )

    async def _rejoin(self, victim: LocalNode) -> None:
        """Start the node again and wait until it has applied everything that was committed when it came back."""
        victim.start()
        await asyncio.to_thread(self._cluster.wait_ready, RECOVER_S)
        rejoined = time.monotonic()
        self._report.rejoined_at_s = rejoined - self._began
        goals = await asyncio.to_thread(self._committed)
        await self._until(lambda: self._has_applied(victim, goals), f"node {victim.store_id} to catch up")
        self._report.caught_up_s = time.monotonic() - rejoined

    def _written(self, regions: list[Region]) -> set[int]:
        """The regions that receive load."""
        keys = self._ledger.keys()
        return {region.id for region in regions if any(region.covers(key) for key in keys)}

    def _committed(self) -> dict[int, int]:
        """The highest commit index of any replica, for each region."""
        goals: dict[int, int] = {}
        for node in self._cluster.nodes:
            for region in self._cluster.status(node).regions:
                goals[region.region.id] = max(goals.get(region.region.id, 0), region.commit)
        return goals

    def _has_applied(self, node: LocalNode, goals: dict[int, int]) -> bool:
        try:
            regions = self._cluster.status(node).regions
        except AdminError:
            return False
        return all(region.applied >= goals.get(region.region.id, 0) for region in regions)

    def _on_ack(self, key: bytes, began: float, ended: float) -> None:
        if not self._awaited or began < self._killed_at:
            return
        for region in self._routes:
            if region.covers(key) and self._awaited.get(region.id) == 0.0:
                self._awaited[region.id] = ended

    async def _until(self, holds: Callable[[], bool], what: str) -> None:
        """Wait for a condition. It is tested in a thread, because it may ask a node."""
        deadline = time.monotonic() + RECOVER_S
        while not await asyncio.to_thread(holds):
            if time.monotonic() >= deadline:
                raise ClusterError(f"waited {RECOVER_S:g} s for {what}\n{self._cluster.log_tails()}")
            await asyncio.sleep(POLL_S)

    # ---- the verdict ----

    async def _verify(self, db: nokv.AsyncClient) -> None:
        findings = await read_back(db, self._ledger)
        self._conclude(findings, await asyncio.to_thread(self._compare_replicas))

    def _compare_replicas(self) -> list[RegionView]:
        cluster = self._cluster
        addresses = {StoreId(node.store_id): node.address for node in cluster.nodes}
        return compare_replicas(cluster.admin, addresses, cluster.routes(), settle_s=RECOVER_S, reload=cluster.routes)

    def _conclude(self, findings: list[Finding], views: list[RegionView]) -> None:
        report = self._report
        unequal = [view for view in views if not view.equal]
        report.regions = len(views)
        report.wrong_keys = len(findings)
        report.replicas_equal = not unequal
        report.passed = not findings and not unequal
        for finding in findings[:5]:
            self._say(f"wrong       {printable(finding.key)}: found {finding.found}, promised {finding.wanted}")
        for view in unequal[:5]:
            self._say(f"unequal     {view.describe()}")
        replicas = max((len(view.replicas) for view in views), default=0)
        self._say(
            f"verify      {report.acknowledged:,} acknowledged writes to {report.keys:,} keys: "
            f"{'all there' if not findings else f'{len(findings)} keys wrong'};   "
            f"{counted(len(views), 'region')} x {replicas} replicas: "
            f"{'all equal' if not unequal else f'{len(unequal)} unequal'}      "
            f"{'PASS' if report.passed else 'FAIL'}"
        )
