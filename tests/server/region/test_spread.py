"""The cost of a set of voters, and how many failure domains it can lose."""

from itertools import combinations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nokv.proto.ids import StoreId
from nokv.proto.labels import Labels
from nokv.region.spread import Spread, losses_survived
from tests.server.control.builders import labelled

LABELS = st.builds(Labels, st.sampled_from("abcd"), st.sampled_from("xy"), st.sampled_from("12"))


def ids(*stores: int) -> list[StoreId]:
    return [StoreId(store) for store in stores]


def test_a_wider_domain_decides_before_a_narrower_one() -> None:
    spread = Spread(labelled("a/r1/h1 a/r1/h1 a/r1/h2 a/r2/h3 b/r1/h1"))
    costs = [spread.cost(ids(1, other)) for other in (5, 4, 3, 2)]
    assert costs == sorted(set(costs))


@settings(max_examples=50)
@given(st.lists(LABELS, min_size=5, max_size=7), st.sampled_from([1, 3, 5]), st.sampled_from(["", "a"]))
def test_the_chosen_stores_have_the_lowest_cost(labels: list[Labels], count: int, leader_zone: str) -> None:
    stores = ids(*range(1, len(labels) + 1))
    spread = Spread(dict(zip(stores, labels, strict=True)), leader_zone)
    assert spread.cost(spread.choose((), stores, count)) == min(map(spread.cost, combinations(stores, count)))


def test_a_store_without_a_label_neither_gets_nor_loses_a_replica_for_the_spread() -> None:
    spread = Spread(labelled("a b c -"))
    one, _two, three, four = ids(1, 2, 3, 4)
    assert not spread.allows(ids(1, 2, 3), one, four)
    assert spread.allows(ids(1, 2, 4), four, three)
    assert not spread.improves(ids(1, 2, 4), four, three)


@pytest.mark.parametrize(
    ("labels", "down", "level", "losses"),
    [
        ("a b c", (), "zone", 1),
        ("a b c", (3,), "zone", 0),
        ("a a b", (), "zone", 0),
        ("a b -", (), "zone", 0),
        ("a a b b c", (), "zone", 1),
        ("a a b b c", (5,), "zone", 0),
        ("a a a b b c", (), "zone", 0),
        ("a b c d e", (), "zone", 2),
        ("a/r1 b/r1 c/r1", (), "rack", 1),
        ("a/r1 b b", (), "rack", 0),
        ("//h1 //h2 //h3", (), "host", 1),
    ],
)
def test_a_group_survives_losses_while_a_majority_is_left(
    labels: str, down: tuple[int, ...], level: str, losses: int
) -> None:
    stores = labelled(labels)
    assert losses_survived(stores.keys(), stores.keys() - set(down), Spread(stores).domains()[level]) == losses
