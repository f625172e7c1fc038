"""Damages the files of one node of three, again and again, and compares all answers with a dict.

Each round writes some keys, and then damages a page of the worker's data file or log. The node leads all regions or
none, and is stopped or running. The round then reads all keys in several ways, writes again, and runs one scrub.

The run passes if each round ends without an operator, either with equal and right replicas or with a reported
difference. Wrong answers before the scrub are counted. After a difference or a failure, a new cluster begins.

With --layout single or one-down, no repair is possible. Each round then starts from the same directories, provokes the
damage, and measures what stays readable and what backup --skip-damaged saves. The run passes if the undamaged regions
serve, unless a shared structure is damaged, and if the backup lists every key that it lacks or has in an older state.
"""

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from itertools import cycle, islice, product
from random import Random
from typing import Final, NamedTuple

from msgspec import Struct

import nokv
from nokv.node.admin import AdminError
from nokv.node.scrubs import ClusterScrub
from nokv.proto.region import PeerRole
from nokv.storage.datadir import read_condition
from nokv.storage.engine import CorruptionError
from nokv.testing.cluster import ClusterError, LocalCluster
from ops.cluster_tests.damage import unrepaired
from ops.cluster_tests.damage.faults import PLACES, WAYS, damage_page, file_of, pages_of
from ops.cluster_tests.load import unequal_regions
from ops.cluster_tests.program import SETTINGS, Log, Program, settings_of

KEYS: Final = [b"%c-key-%04d" % (number * 7 % 200 + 32, number) for number in range(1500)]
CHANGES: Final = 60
CHECKPOINT_S: Final = 0.3
TIMEOUT_S: Final = 60.0
DAMAGED_STORE: Final = 3
THREE: Final = "three"
EQUAL: Final = "equal and right"
DIFFERENT: Final = "difference reported"


class Options(Struct, frozen=True):
    """Options of a run."""

    damages: int = 300
    seed: int = 1
    place: str = ""
    settings: tuple[str, ...] = ()
    layout: str = THREE


class Damage(NamedTuple):
    """One of the cases. A run takes all of them in turn, in random order."""

    place: str
    way: str
    role: str
    state: str


class Report(Struct):
    """The number of rounds by their first sign of the damage, and by their end."""

    first: Counter[str]
    ends: Counter[str]
    wrong_answers: list[str] = []
    failures: list[str] = []

    @property
    def passed(self) -> bool:
        """Whether no round needed an operator, or ended with wrong data that nothing reports."""
        return not self.failures


class Rounds:
    """The rounds on one cluster."""

    def __init__(self, cluster: LocalCluster, db: nokv.Client, random: Random) -> None:
        self._cluster: Final = cluster
        self._db: Final = db
        self._random: Final = random
        self._node: Final = cluster.node(DAMAGED_STORE)
        self._part: Final = cluster.data_root / f"node-{DAMAGED_STORE}" / "worker-00"
        self._model: Final[dict[bytes, bytes]] = {}
        self._condition = read_condition(self._part)
        self.place = ""
        self.first = ""
        """The first sign of the last damage; "" if there was none."""
        self._write(len(KEYS))

    def run(self, damage: Damage) -> str:
        """Run one round, and return its end. Raises ClusterError or NokvError."""
        self._condition, self.first = read_condition(self._part), ""
        self._inflict(damage)
        if not self._answers_are_right():
            self.first = "wrong answer"
        self._write(CHANGES)
        self._note_finding("found by a read")
        scrub = ClusterScrub(self._cluster.admin, {node.store_id: node.address for node in self._cluster.nodes})
        if not all(one.has_ended for one in scrub.run(lambda one: one.has_ended, timeout_s=TIMEOUT_S)):
            raise ClusterError("the scrub has not ended")
        self._note_finding("found by the scrub")
        self._wait_for_voters()
        if not self._is_found() and any(node.differences for node in scrub.nodes.values()):
            self.first = self.first or "found by the scrub"
            return DIFFERENT
        if unequal := unequal_regions(self._cluster):
            raise ClusterError(f"no difference is reported, but: {unequal[0]}")
        if not self._answers_are_right():
            raise ClusterError("the replicas are equal, but wrong")
        return EQUAL

    def _inflict(self, damage: Damage) -> None:
        earlier = file_of(self._part, damage.place).read_bytes()
        self._write(CHANGES)
        self._place_leaders(damage)
        if damage.state == "stopped":
            self._node.stop()
        else:
            time.sleep(2 * CHECKPOINT_S)
            self._node.pause()  # so that the page is still in use when it is damaged
        file = file_of(self._part, damage.place)
        self.place = damage_page(file, pages_of(file, damage.place), damage.way, earlier, self._random)
        if damage.state == "running":
            self._node.resume()
            return
        self._node.start()
        self._cluster.wait_ready(TIMEOUT_S)
        self._note_finding("found at the start")
        if not self.first:
            with suppress(nokv.NokvError):  # the node may meet the damage meanwhile
                self._place_leaders(damage)

    def _place_leaders(self, damage: Damage) -> None:
        for route in self._cluster.routes():
            self._db.cluster.transfer_leader(route.region.id, DAMAGED_STORE if damage.role == "leader" else 1)

    def _write(self, count: int) -> None:
        random = self._random
        with self._db.begin() as tx:
            for key in random.sample(KEYS, count):
                if random.random() < 0.1:
                    tx.delete(key)
                    self._model.pop(key, None)
                else:
                    self._model[key] = random.randbytes(6000 if random.random() < 0.02 else 40)
                    tx.put(key, self._model[key])

    def _answers_are_right(self) -> bool:
        """Read single keys first, because a scan notices more damage and so would protect them."""
        pairs = sorted(self._model.items())
        return (
            all(self._db.get(key) == self._model.get(key) for key in self._random.sample(KEYS, CHANGES))
            and self._db.get_many(KEYS) == self._model
            and list(self._db.scan()) == pairs
            and list(self._db.scan(reverse=True)) == pairs[::-1]
        )

    def _is_found(self) -> bool:
        now = read_condition(self._part)
        return bool(now.finding) or now.replacements > self._condition.replacements

    def _note_finding(self, sign: str) -> None:
        if not self.first and self._is_found():
            self.first = sign

    def _wait_for_voters(self) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:
            with suppress(AdminError):
                if not read_condition(self._part).finding:
                    hosted = {one.peer_id for one in self._cluster.status(self._node).regions}
                    peers = [route.region.peer_on(self._node.store_id) for route in self._cluster.routes()]
                    if all(peer and peer.role is PeerRole.VOTER and peer.id in hosted for peer in peers):
                        return
            time.sleep(0.2)
        raise ClusterError("the replicas have not returned")


def run(options: Options, *, log: Log) -> Report | unrepaired.Report:
    """Run the rounds on new clusters. Raises ClusterError if one does not start."""
    random, report = Random(options.seed), Report(Counter(), Counter())
    places = [options.place] if options.place else PLACES
    if options.layout != THREE:
        return unrepaired.run(options.layout, places, options.damages, random, settings_of(options.settings), log)

    cases = [Damage(*case) for case in product(places, WAYS, ("leader", "follower"), ("stopped", "running"))]
    damages = islice(cycle(random.sample(cases, len(cases))), options.damages)
    settings = {"storage.checkpoint_ms": int(CHECKPOINT_S * 1000)}
    while report.ends.total() < options.damages:
        with (
            LocalCluster(regions=2, settings={**settings, **settings_of(options.settings)}) as cluster,
            nokv.Client(cluster.url, timeout=TIMEOUT_S) as db,
        ):
            _run_while_equal(cluster, Rounds(cluster, db, random), damages, report, log)
    return report


def _run_while_equal(
    cluster: LocalCluster, rounds: Rounds, damages: Iterator[Damage], report: Report, log: Log
) -> None:
    for damage in damages:
        began, failure = time.monotonic(), ""
        try:
            end = rounds.run(damage)
        except (ClusterError, CorruptionError, nokv.NokvError) as error:
            end, failure = "failed", f"{error!r:.200} (data and logs: {cluster.data_root})"
            cluster.keep_data()
        name, first = f"{', '.join(damage)}, {rounds.place}", rounds.first or ("none" if failure else "harmless")
        log(f"{name}: {first}; {end} after {time.monotonic() - began:.0f} s {failure}")
        report.first[first] += 1
        report.ends[end] += 1
        if first == "wrong answer":
            report.wrong_answers.append(name)
        if failure:
            report.failures.append(f"{name}: {failure}")
        if end != EQUAL:
            return


PROGRAM: Final = Program(
    "nokv.damage.v1",
    Options,
    run,
    __doc__,
    {
        "place": {"choices": PLACES, "help": "damage only this"},
        "layout": {
            "choices": (THREE, *unrepaired.LAYOUTS),
            "help": "three nodes, a single node, or three nodes of which one is down",
        },
        "settings": SETTINGS,
    },
)
