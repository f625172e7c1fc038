"""The table of anomalies in docs/reference/transactions.md: each cell is a test.

The anomalies are those of Adya's thesis and of Bailis et al., "Highly Available Transactions".

Each function interleaves transactions so that the anomaly occurs if the level allows it, and returns whether it has.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import nokv
from nokv.testing import MemoryClient
from tests.client.conformance.backends import REGIONS

MANUAL = Path(__file__).parents[3] / "docs" / "reference" / "transactions.md"
LEVELS = ("snapshot", "serializable")
KEYS = {"one region": (b"k1", b"k2", b"k3", b"k4"), "several regions": (b"0", b"k", b"1", b"b")}


class Scene:
    """The keys x and y have the values 10 and 20. `new` has two keys without a value."""

    def __init__(self, db: nokv.Client, level: str, keys: tuple[bytes, ...], stack: ExitStack) -> None:
        self.db = db
        self.x, self.y, *self.new = keys
        self.begin = lambda: stack.enter_context(db.begin(isolation=level))
        db.put_many({self.x: b"10", self.y: b"20"})

    def state(self, tx: nokv.Txn | None = None) -> tuple[bytes, bytes]:
        return (tx or self.db).get(self.x), (tx or self.db).get(self.y)


def commits(tx: nokv.Txn) -> bool:
    try:
        tx.commit()
    except nokv.ConflictError:
        return False
    return True


def dirty_write(s: Scene) -> bool:
    one, two = s.begin(), s.begin()
    one.put(s.x, b"11")
    two.put(s.x, b"12")
    two.put(s.y, b"22")
    one.put(s.y, b"21")
    assert commits(one)
    commits(two)
    return s.state() not in ((b"11", b"21"), (b"12", b"22"))


def aborted_read(s: Scene) -> bool:
    one, two = s.begin(), s.begin()
    one.put_many({s.x: b"101", s.y: b"101"})
    before = s.state(two)
    s.db.put(s.x, b"10")
    assert not commits(one)  # it may have locked y
    return b"101" in (*before, *s.state(two), *s.state(s.begin()))


def intermediate_read(s: Scene) -> bool:
    one, two = s.begin(), s.begin()
    one.put(s.x, b"101")
    before = two.get(s.x)
    one.put(s.x, b"11")
    assert commits(one)
    return b"101" in (before, two.get(s.x), s.begin().get(s.x))


def circular_information_flow(s: Scene) -> bool:
    one, two = s.begin(), s.begin()
    one.put(s.x, b"11")
    two.put(s.y, b"22")
    seen = one.get(s.y), two.get(s.x)
    return [commits(one), commits(two)] == [True, True] and seen == (b"22", b"11")


def observed_transaction_vanishes(s: Scene) -> bool:
    one = s.begin()
    one.put_many({s.x: b"11", s.y: b"19"})
    assert commits(one)
    two, reader = s.begin(), s.begin()
    first = reader.get(s.x)
    two.put_many({s.x: b"12", s.y: b"18"})
    assert commits(two)
    return (first, *s.state(reader)) != (b"11", b"11", b"19")


def predicate_many_preceders(s: Scene) -> bool:
    one, two = s.begin(), s.begin()
    before = list(one.scan())
    two.put(s.new[0], b"30")
    assert commits(two)
    return list(one.scan()) != before


def lost_update(s: Scene) -> bool:
    both = s.begin(), s.begin()
    for tx in both:
        tx.put(s.x, b"%d" % (int(tx.get(s.x)) + 1))
    return [commits(tx) for tx in both] != [True, False]


def read_skew(s: Scene) -> bool:
    one, two = s.begin(), s.begin()
    first = one.get(s.x)
    two.put_many({s.x: b"12", s.y: b"18"})
    assert commits(two)
    return int(first) + int(one.get(s.y)) != 30


def write_skew(s: Scene) -> bool:
    one, two = s.begin(), s.begin()
    assert s.state(one) == s.state(two)
    one.put(s.x, b"11")
    two.put(s.y, b"21")
    assert commits(one)
    return commits(two)


def write_skew_on_a_predicate(s: Scene) -> bool:
    one, two = s.begin(), s.begin()
    assert len(list(one.scan())) == len(list(two.scan())) == 2
    one.put(s.new[0], b"30")
    two.put(s.new[1], b"42")
    assert commits(one)
    return commits(two)


ANOMALIES: dict[str, Callable[[Scene], bool]] = {
    "G0": dirty_write,
    "G1a": aborted_read,
    "G1b": intermediate_read,
    "G1c": circular_information_flow,
    "OTV": observed_transaction_vanishes,
    "PMP": predicate_many_preceders,
    "P4": lost_update,
    "G-single": read_skew,
    "G2-item": write_skew,
    "G2": write_skew_on_a_predicate,
}
ROW = re.compile(r"^\| (\S+) \| .* \| (prevented|possible) \| (prevented|possible) \|$", re.MULTILINE)
TABLE = {name: dict(zip(LEVELS, cells, strict=True)) for name, *cells in ROW.findall(MANUAL.read_text())}
ON_CLUSTER = pytest.param("cluster", marks=[pytest.mark.xdist_group("conformance-cluster"), pytest.mark.processes])


@pytest.fixture(params=["memory", ON_CLUSTER])
def client(request: pytest.FixtureRequest) -> Iterator[nokv.Client]:
    in_memory = request.param == "memory"
    with MemoryClient(regions=REGIONS) if in_memory else nokv.Client(request.getfixturevalue("cluster").url) as db:
        db.delete_range(b"")
        yield db


def test_the_manual_lists_every_anomaly() -> None:
    assert list(TABLE) == list(ANOMALIES)


@pytest.mark.parametrize("keys", KEYS)
@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("anomaly", ANOMALIES)
def test_an_anomaly_occurs_exactly_where_the_manual_says(
    client: nokv.Client, anomaly: str, level: str, keys: str
) -> None:
    with ExitStack() as stack:
        occurred = ANOMALIES[anomaly](Scene(client, level, KEYS[keys], stack))
    assert ("possible" if occurred else "prevented") == TABLE[anomaly][level]
