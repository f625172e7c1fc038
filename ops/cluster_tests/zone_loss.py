"""A cluster with default settings loses each of its zones in turn under load.

All nodes of a zone fail at the same moment. They are killed, so that their connections close, or paused, so that they
only fall silent as behind a broken network. Each zone is lost in both ways, and comes back before the next loss. Before
some losses the load rests, so that the regions hibernate.

The run passes if `status` promises to survive the loss of a zone before each loss and not during it, every region
acknowledges a new write within --limit-s, no read is stale, no acknowledged write is lost, and all replicas are equal.

With --late-labels the cluster is founded without labels, and its nodes get them in a rolling restart.
"""

import asyncio
import time
from itertools import product
from typing import Annotated, Final

from msgspec import Meta, Struct, field

import nokv
from nokv.cli.common.reach import Reach
from nokv.cli.inspect.status import ask_health
from nokv.testing.cluster import ClusterError, LocalCluster
from nokv.testing.local_node import LocalNode
from ops.cluster_tests.load import CheckedLoad
from ops.cluster_tests.program import SETTINGS, Log, Program, settings_of

WAYS: Final = ("kill", "pause")
REST_S: Final = 3.0
"""Time without requests in which all regions begin to hibernate."""
SPREAD_TIMEOUT_S: Final = 180.0
POLL_S: Final = 0.5


class Options(Struct, frozen=True):
    """Options of a run."""

    zones: str = "a,a,b,b,c,c"
    regions: Annotated[int, Meta(ge=1)] = 24
    losses: Annotated[int, Meta(ge=1)] = 6
    seconds: float = 2.0
    limit_s: float = 10.0
    late_labels: int = 0
    settings: tuple[str, ...] = ()


class Loss(Struct):
    """One loss of a zone. `served_s`: until the last region acknowledged a write that began after the loss."""

    zone: str
    way: str
    hibernating: bool
    led_control_plane: bool
    served_s: float = 0.0
    noticed: bool = False
    """Whether `status` has stopped promising to survive the loss of a zone."""


class Report(Struct):
    """The result of a run."""

    limit_s: float
    rounds: int
    """Each round is one loss."""
    losses: list[Loss] = field(default_factory=list)
    acknowledged: int = 0
    stale: int = 0
    lost: int = 0
    unequal: int = 0
    complaints: list[str] = field(default_factory=list)

    @property
    def missed(self) -> list[str]:
        """One line for each condition of the run that does not hold."""
        faults = {
            f"a region took no write for more than {self.limit_s:g} s": any(
                loss.served_s > self.limit_s for loss in self.losses
            ),
            "`status` did not notice the loss of a zone": not all(loss.noticed for loss in self.losses),
            "reads were stale": self.stale,
            "writes were lost": self.lost,
            "replicas differ": self.unequal,
            "the logs of the nodes contain errors": self.complaints,
        }
        return [fault for fault, is_true in faults.items() if is_true]

    @property
    def passed(self) -> bool:
        """Whether every loss was survived in time, and nothing is wrong."""
        return not self.missed


def survives_a_zone(cluster: LocalCluster) -> bool:
    """Whether `nokv-node status` says that the cluster survives the loss of any zone."""
    with Reach(cluster.url, "") as reach:
        survives = ask_health(reach, cluster=True, timeout_ms=1000).survives
    return survives is not None and survives.losses.get("zone", 0) > 0


def wait_for_spread(cluster: LocalCluster) -> None:
    """Wait until all nodes serve and the cluster survives the loss of a zone. Raises ClusterError."""
    cluster.wait_ready()
    deadline = time.monotonic() + SPREAD_TIMEOUT_S
    while not survives_a_zone(cluster):
        if time.monotonic() >= deadline:
            raise ClusterError(f"the replicas are not spread after {SPREAD_TIMEOUT_S:g} s\n{cluster.log_tails()}")
        time.sleep(POLL_S)


def add_labels(cluster: LocalCluster, zones: list[str]) -> None:
    """Restart the nodes one at a time, each with its zone."""
    for node, zone in zip(cluster.nodes, zones, strict=True):
        node.stop()
        node.add_arguments("--label", f"zone={zone}")
        node.start()
        cluster.wait_ready()


def fail(nodes: list[LocalNode], way: str) -> None:
    """Let nodes fail together. They are paused first, so that none outlives another while it is being killed."""
    for node in nodes:
        node.pause()
    for node in nodes if way == "kill" else ():
        node.kill()


def bring_back(nodes: list[LocalNode], way: str) -> None:
    """Undo `fail`."""
    for node in nodes:
        if way == "kill":
            node.start()
        else:
            node.resume()


async def lose_zones(cluster: LocalCluster, zones: list[str], options: Options, log: Log) -> Report:
    """Lose zones under load, and check the data."""
    report = Report(options.limit_s, options.losses)
    load = CheckedLoad(cluster, log, writers=3 * options.regions, keys_each=4, readers=2)
    cases = list(product(WAYS, dict.fromkeys(zones)))
    async with nokv.AsyncClient(cluster.url) as db:
        for number in range(options.losses):
            way, zone = cases[number % len(cases)]
            nodes = [node for node, its_zone in zip(cluster.nodes, zones, strict=True) if its_zone == zone]
            async with load.running(db) as before:
                await asyncio.to_thread(wait_for_spread, cluster)
                await load.until_served("before the loss")
                await asyncio.sleep(options.seconds)
                leads = any(cluster.status(node).node.control_role == "leader" for node in nodes)
                loss = Loss(zone, way, hibernating=number % 2 == 1, led_control_plane=leads)
                if not loss.hibernating:
                    fail(nodes, way)
                    load.mark()
                    loss.served_s = await load.until_served(f"without zone {zone}")
            if loss.hibernating:
                await asyncio.sleep(REST_S)
                fail(nodes, way)
            async with load.running(db) as after:
                served_s = await load.until_served(f"without zone {zone}")
                loss.served_s = round(served_s if loss.hibernating else loss.served_s, 2)
                loss.noticed = not await asyncio.to_thread(survives_a_zone, cluster)
                bring_back(nodes, way)
            report.losses.append(loss)
            report.stale += before.stale + after.stale
            log(f"zone {zone} ({way}): every region took writes after {loss.served_s:.1f} s")
        await asyncio.to_thread(wait_for_spread, cluster)
        report.lost, report.unequal = await load.check_data(db)
    report.acknowledged, report.complaints = load.ledger.acknowledged, cluster.complaints()
    return report


def run(options: Options, *, log: Log) -> Report:
    """Run on a new cluster. Raises ClusterError."""
    zones = options.zones.split(",")
    with LocalCluster(
        len(zones),
        regions=options.regions,
        settings=settings_of(options.settings),
        fixed_layout=False,
        zones=() if options.late_labels else zones,
    ) as cluster:
        if options.late_labels:
            add_labels(cluster, zones)
        began = time.monotonic()
        wait_for_spread(cluster)
        log(f"the cluster survives the loss of a zone after {time.monotonic() - began:.1f} s")
        return asyncio.run(lose_zones(cluster, zones, options, log))


PROGRAM: Final = Program(
    "nokv.zone_loss/1",
    Options,
    run,
    __doc__,
    {
        "zones": {"help": "the zone of each node; three or four zones"},
        "losses": {"help": "how often a zone is lost"},
        "seconds": {"help": "time of load before each loss"},
        "limit_s": {"help": "time within which every region must take writes"},
        "late_labels": {"help": "1: give the labels to a running cluster", "choices": (0, 1)},
        "settings": SETTINGS,
    },
)
