"""On the store in memory, the serializable workloads have no anomaly, and have cycles with snapshot isolation. The
simulator finds their planted bugs (tests/sim/mutants/serializable.py)."""

import asyncio
from random import Random

import pytest

from nokv.client.limits import Isolation
from nokv.testing import AsyncMemoryClient
from nokv.testing.checkers.history import Call, History, Outcome, calls_of, dump, load, tally
from nokv.testing.workloads.serializable.lists import SerialLists
from nokv.testing.workloads.serializable.ranges import SerialRanges
from nokv.testing.workloads.site import Site
from tests.client.fakes.simulation import VirtualLoop

pytestmark = pytest.mark.slow

CLIENTS = 6
OPERATIONS = 40

KINDS = pytest.mark.parametrize("kind", [SerialLists, SerialRanges], ids=lambda kind: kind.name)


def play(kind: type[SerialLists | SerialRanges], isolation: Isolation) -> tuple[set[str], list[Call]]:
    """Run a workload on virtual time. Returns the names of the anomalies, and the history as a file has it."""
    loop, history = VirtualLoop(), History()
    workload = kind(4, isolation) if kind is SerialRanges else kind(2, isolation)
    splits = sorted([b"A", b"a", *SerialRanges(4).boundaries()])

    async def all_of_it() -> None:
        async with AsyncMemoryClient(splits=splits, clock=lambda: 1e9 + loop.time(), random=Random(0)) as db:
            sites = [Site(db, Random(at), lambda: int(loop.time() * 1e6), history, at) for at in range(CLIENTS + 1)]
            await workload.prepare(sites[0])
            await asyncio.gather(*(workload.work(site, OPERATIONS) for site in sites[1:]))
            await workload.conclude(sites[0])

    try:
        loop.run_until_complete(all_of_it())
    finally:
        loop.close()
    calls = calls_of(load(dump(history.events)))
    return {anomaly.name.removesuffix("-realtime") for anomaly in workload.check(calls)}, calls


@KINDS
def test_serializable_transactions_give_no_anomaly(kind: type[SerialLists | SerialRanges]) -> None:
    anomalies, calls = play(kind, "serializable")
    assert anomalies == set()
    assert tally(calls)[Outcome.OK] > 0.6 * CLIENTS * OPERATIONS


@KINDS
def test_snapshot_isolation_gives_cycles(kind: type[SerialLists | SerialRanges]) -> None:
    """An atomic append does not conflict with the writer of a key that was read, so lists also have G-single."""
    anomalies, _calls = play(kind, "snapshot")
    assert anomalies
    assert anomalies <= ({"G2", "G2-item"} if kind is SerialRanges else {"G2-item", "G-single"})
