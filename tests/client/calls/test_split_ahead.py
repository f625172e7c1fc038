"""A load of ascending keys announces a new region whenever it has filled one, and never fails for that."""

from collections.abc import Iterable
from random import Random

import msgspec
import pytest

from nokv.client._async.loader import ROUND_BYTES
from nokv.client._async.split_ahead import REQUEST_S, WAIT_S, SplitAhead
from nokv.config import MIB
from nokv.proto import errors
from nokv.proto.frame import Kind
from nokv.proto.placement.scheduling import PrepareLoadReply, PrepareLoadRequest
from nokv.tables.values import encode
from tests.client.fakes.fake_cluster import FakeCluster, Fault, ReceivedRequest
from tests.client.fakes.simulation import Simulation

SIZES = PrepareLoadReply(region_bytes=10 * MIB + 1000, region_keys=1_000_000, structure_regions=3)


def key(number: int) -> bytes:
    return b"k%04d" % number


def cluster_that_answers(answer: object, *, cuts: tuple[bytes, ...] = ()) -> tuple[Simulation, list[bytes]]:
    """A cluster that gives this answer to requests with keys, and the list of the announced keys."""
    sim = Simulation(FakeCluster(cuts=cuts))
    announced: list[bytes] = []

    def rule(received: ReceivedRequest) -> object:
        if received.kind is not Kind.PREPARE_LOAD:
            return None
        starts = msgspec.msgpack.decode(received.body, type=PrepareLoadRequest).starts
        announced.extend(start for start in starts if start not in announced)
        return answer if starts else SIZES

    sim.cluster.rules.append(rule)
    return sim, announced


def follow(sim: Simulation, batches: Iterable[tuple[int, int]], size_bytes: int = MIB) -> float:
    """Pass batches with these lowest and highest keys to a SplitAhead. Returns the seconds that it took."""
    took: list[float] = []

    async def scenario() -> None:
        async with sim.client() as db:
            ahead, began = SplitAhead(db.cluster), sim.loop.time()
            for numbers in batches:
                await ahead.before_writing([key(number) for number in numbers], size_bytes)
            took.append(sim.loop.time() - began)

    sim.run(scenario())
    return took[0]


def ascending(count: int) -> list[tuple[int, int]]:
    return [(10 * number, 10 * number + 9) for number in range(count)]


def requests(sim: Simulation) -> int:
    return sum(received.kind is Kind.PREPARE_LOAD for received in sim.cluster.received)


def test_a_new_region_begins_at_the_first_batch_that_does_not_fit() -> None:
    sim, announced = cluster_that_answers(SIZES)
    follow(sim, ascending(30))
    assert announced == [key(100), key(200)]


@pytest.mark.parametrize(
    ("batches_per_shop", "expected"),
    [(7, [(4,), (5,), (6,)]), (20, [(1,), (2,)]), (50, [(0, 30)])],
)
def test_a_region_begins_at_a_partition_once_the_table_is_too_large(
    batches_per_shop: int, expected: list[tuple[int, ...]]
) -> None:
    sim, announced = cluster_that_answers(SIZES)

    async def scenario() -> None:
        async with sim.client() as db:
            ahead = SplitAhead(db.cluster)
            for number in range(50):
                await ahead.before_writing([b"_table/t/r/" + encode(divmod(number, batches_per_shop))], MIB)
                if announced and announced[-1] not in [route.region.start for route in await db.cluster.regions()]:
                    await db.cluster.split(announced[-1])

    sim.run(scenario())
    assert announced == [b"_table/t/r/" + encode(columns) for columns in expected]


def test_only_the_batches_after_the_last_boundary_count() -> None:
    sim, announced = cluster_that_answers(SIZES, cuts=(key(60),))
    follow(sim, ascending(20))
    assert announced == [key(160)]


def test_keys_in_another_order_cause_no_split() -> None:
    random = Random(1)
    for batches in (ascending(30)[::-1], [(random.randrange(50), 9000 + number) for number in range(30)]):
        sim, announced = cluster_that_answers(SIZES)
        follow(sim, batches)
        assert announced == []


def test_a_small_load_sends_no_request() -> None:
    sim, _announced = cluster_that_answers(SIZES)
    follow(sim, ascending(30), size_bytes=1000)
    assert requests(sim) == 0


def test_a_cluster_of_an_earlier_version_is_asked_once() -> None:
    sim = Simulation(FakeCluster())
    follow(sim, ascending(30))
    assert requests(sim) == 1


@pytest.mark.parametrize(
    "answer", [msgspec.structs.replace(SIZES, pending=1), Fault.LOSE_REQUEST, errors.LimitExceeded("any", 1, 2)]
)
def test_a_preparation_that_is_slow_or_fails_delays_the_load_only_briefly(answer: object) -> None:
    sim, announced = cluster_that_answers(answer)
    assert follow(sim, ascending(15)) <= WAIT_S + REQUEST_S + 1
    assert announced == [key(100)]


def test_a_loader_announces_a_region_before_it_writes_there() -> None:
    sim, announced = cluster_that_answers(SIZES)
    pairs_per_round, progress = 16, list[list[bytes]]()
    value = bytes(ROUND_BYTES // pairs_per_round)

    async def scenario() -> None:
        async with sim.client() as db:
            load = db.loader((key(number), value) for number in range(2 * pairs_per_round))
            await load.run(on_progress=lambda _written: progress.append(list(announced)))

    sim.run(scenario())
    assert progress == [[], [key(pairs_per_round)]]
