"""Each workload and its checker find the planted bugs for which they are made, and report nothing on a
correct store."""

import asyncio
from collections.abc import Callable
from random import Random
from typing import cast

import pytest

import nokv
from nokv.region.presplit import split_keys
from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call, History, Outcome, dump, tally
from nokv.testing.checkers.operations import Get, Put
from nokv.testing.workloads.bank import Bank
from nokv.testing.workloads.catalog import WORKLOADS
from nokv.testing.workloads.counter import Counter
from nokv.testing.workloads.lists import Lists, decode_list, encode_list
from nokv.testing.workloads.naming import key_of
from nokv.testing.workloads.pairs import Pairs
from nokv.testing.workloads.registers import Registers
from nokv.testing.workloads.ring import Ring
from nokv.testing.workloads.scans import Scans
from nokv.testing.workloads.site import Actor, Declined, Site, Workload
from nokv.testing.workloads.watch import Watching
from tests.client.fakes.simulation import VirtualLoop
from tests.testing.workloads.planted_store import BUGS, PlantedStore, Unknown

pytestmark = pytest.mark.slow

CLIENTS = 6
OPERATIONS = 60

SMALL: dict[str, Callable[[], Workload]] = {
    "registers": lambda: Registers(4, 2),
    "lists": lambda: Lists(5, 15),
    "bank": lambda: Bank(6, 30),
    "counter": lambda: Counter(1),
    "pairs": lambda: Pairs(2, 2),
    "ring": lambda: Ring(6),
    "scans": lambda: Scans(8),
    "watch": lambda: Watching(6, expires=False),
}

MADE_FOR: dict[str, set[str]] = {
    "registers": {"stale read", "lost write", "repeated write"},
    "lists": {"failed yet done", "lost update", "read committed", "half visible"},
    "bank": {"failed yet done", "lost update", "read committed", "half visible"},
    "counter": {"stale read", "lost write", "repeated write", "failed yet done", "lost update"},
    "pairs": {"lost write", "repeated write", "failed yet done", "half visible"},
    "ring": {"lost update", "read committed", "half visible"},
    "scans": {"lost write", "page lost", "page repeated"},
    "watch": {"failed yet done", "half visible", "change missed", "change repeated"},
}
"""Workload -> the bugs that it finds. `ring` cannot detect a transaction that was reported as failed but took effect.
`bank` and `lists` can."""


def play(workload: Workload, seed: int, bug: str = "") -> tuple[list[Anomaly], list[Call], PlantedStore, History]:
    """Run a workload once on virtual time."""
    loop = VirtualLoop()
    random = Random(seed)
    store = PlantedStore(random, bug)
    history = History()

    def site(client: int) -> Site:
        db = cast("nokv.AsyncClient", store)
        return Site(db, Random(seed * 100 + client), lambda: int(loop.time() * 1e6), history, client)

    async def all_of_it() -> None:
        await workload.prepare(site(0))
        await asyncio.gather(*(workload.work(site(client), OPERATIONS) for client in range(1, CLIENTS + 1)))
        await asyncio.gather(*store.late)
        await workload.conclude(site(CLIENTS + 1))

    try:
        loop.run_until_complete(all_of_it())
    finally:
        loop.close()
    calls = history.calls()
    return workload.check(calls), calls, store, history


def test_every_workload_is_tested_and_every_planted_bug_has_a_workload_that_finds_it() -> None:
    """test_serializable.py has the two workloads that need the real client."""
    assert set(SMALL) == set(MADE_FOR) == set(WORKLOADS) - {"serial-lists", "serial-ranges"}
    assert set().union(*MADE_FOR.values()) == set(BUGS)
    assert [make().name for make in WORKLOADS.values()] == list(WORKLOADS)


@pytest.mark.sample(1)
@pytest.mark.parametrize("name", SMALL)
def test_a_correct_store_gives_no_anomaly(name: str) -> None:
    unknown = 0
    for seed in range(8):
        anomalies, calls, _store, _history = play(SMALL[name](), seed)
        assert anomalies == [], f"seed {seed}: {anomalies[0].describe()}"
        counts = tally(calls)
        assert counts[Outcome.OK] > len(calls) / 3, f"too few calls succeeded: {counts}"
        assert len(calls) >= CLIENTS * OPERATIONS
        unknown += sum(
            call.outcome is Outcome.UNKNOWN or (call.outcome is Outcome.OK and not call.told) for call in calls
        )
    assert unknown > 8, "a run without unknown outcomes proves little"


@pytest.mark.parametrize(
    ("name", "bug"),
    [
        pytest.param(name, bug, marks=pytest.mark.soak if at else ())
        for name in SMALL
        for at, bug in enumerate(sorted(MADE_FOR[name], reverse=True))
    ],
)
def test_a_planted_bug_is_found(name: str, bug: str) -> None:
    found = struck = 0
    for seed in range(8):
        anomalies, _calls, store, _history = play(SMALL[name](), seed, bug)
        struck += store.struck > 0
        found += bool(anomalies)
    assert struck == 8
    assert found >= 6, f"the bug was found in only {found} of 8 runs"


@pytest.mark.parametrize("name", SMALL)
def test_the_same_seed_gives_the_same_history(name: str) -> None:
    assert dump(play(SMALL[name](), 5)[3].events) == dump(play(SMALL[name](), 5)[3].events)


# ---- the actor ------------------------------------------------------------------------------------------------------


def site_of(history: History, db: object = None) -> Site:
    ticks = iter(range(10_000))
    return Site(cast("nokv.AsyncClient", db), Random(1), lambda: next(ticks), history)


async def fails_with(error: BaseException, _asked: Get) -> Get:
    raise error


def unknown_error() -> nokv.NokvError:
    error = nokv.TimeoutError("no answer")
    error.outcome = "unknown"
    return error


@pytest.mark.parametrize(
    ("error", "outcome", "reason"),
    [
        (nokv.BusyError("full"), Outcome.FAIL, "busy"),
        (nokv.TimeoutError("too late to send"), Outcome.FAIL, "timeout"),
        (unknown_error(), Outcome.UNKNOWN, "timeout"),
        (Declined("no reason to"), Outcome.FAIL, "no reason to"),
    ],
)
async def test_an_error_is_a_failure_only_if_nothing_was_written(
    error: Exception, outcome: Outcome, reason: str
) -> None:
    history = History()
    actor = Actor(site_of(history))
    for _ in range(2):
        assert await actor.perform(Get("k"), lambda asked: fails_with(error, asked)) is None
    calls = history.calls()
    assert [(call.outcome, call.reason) for call in calls] == [(outcome, reason)] * 2
    assert (calls[0].process == calls[1].process) == (outcome is Outcome.FAIL), (
        "after an unknown outcome, the client continues as a new process"
    )


@pytest.mark.parametrize("committed", [True, False])
async def test_a_client_asks_for_an_unknown_outcome_until_it_gets_an_answer(committed: bool) -> None:
    history = History()
    store = Stubborn(Random(1))
    actor = Actor(site_of(history, store))
    error = Unknown("the answer got lost", start_ts=1)
    error.committed = committed
    assert await actor.perform(Get("k"), lambda asked: fails_with(error, asked)) is None
    assert history.calls()[0].outcome is Outcome.UNKNOWN
    await actor.settle()
    assert store.asked == 3
    (settled,) = history.calls()
    assert (settled.outcome, settled.told) == (Outcome.OK if committed else Outcome.FAIL, False)
    await actor.settle()
    assert len(history.events) == 3, "a client must not ask again for a known outcome"


class Stubborn(PlantedStore):
    """A store that tells an outcome only after the third request."""

    asked = 0

    async def resolve(self, error: Unknown) -> int | None:
        self.asked += 1
        if self.asked < 3:
            raise nokv.TimeoutError("not now")
        return await super().resolve(error)


async def test_a_cancelled_operation_has_an_unknown_outcome() -> None:
    history = History()
    actor = Actor(site_of(history))
    with pytest.raises(asyncio.CancelledError):
        await actor.perform(Get("k"), lambda asked: fails_with(asyncio.CancelledError(), asked))
    (call,) = history.calls()
    assert (call.outcome, call.reason) == (Outcome.UNKNOWN, "gone")


async def test_an_error_in_a_workload_is_raised() -> None:
    history = History()
    with pytest.raises(nokv.UsageError):
        await Actor(site_of(history)).perform(Get("k"), lambda asked: fails_with(nokv.UsageError("empty key"), asked))
    assert history.calls()[0].outcome is Outcome.FAIL


async def test_an_operation_is_recorded_before_its_request_is_sent() -> None:
    history = History()
    seen = []

    async def look(asked: Put) -> Put:
        seen.append(history.events[-1].operation)
        return asked

    await Actor(site_of(history)).perform(Put("k", 1), look)
    assert seen == [Put("k", 1)]


def test_values_are_never_used_twice() -> None:
    one, two = (Actor(site_of(History())._replace(client=client)) for client in (1, 2))
    values = [actor.new_value() for actor in (one, two) for _ in range(1000)]
    assert len(set(values)) == 2000


# ---- names ----------------------------------------------------------------------------------------------------------


def test_the_keys_of_a_workload_are_spread_over_all_regions() -> None:
    for regions in (2, 4, 8):
        cuts = split_keys(regions)
        counts = [0] * regions
        for at in range(50 * regions):
            counts[sum(cut <= key_of(f"a{at}") for cut in cuts)] += 1
        assert min(counts) > 10, counts


def test_encoded_lists_can_be_decoded() -> None:
    for elements in ((), (1,), (3, 1_000_007, 2)):
        assert decode_list(encode_list(elements)) == elements
    assert decode_list(None) == ()
