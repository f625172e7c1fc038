"""The choice of the replicas that move when the number of workers has changed."""

from collections import Counter
from random import Random

import pytest

from nokv.manifest.moves.placement import plan_moves
from nokv.proto.ids import RegionId, WorkerId


def placement(*workers: int) -> list[tuple[RegionId, WorkerId]]:
    return [(RegionId(at + 1), WorkerId(worker)) for at, worker in enumerate(workers)]


def after(before: list[tuple[RegionId, WorkerId]], moves: dict[RegionId, WorkerId]) -> dict[RegionId, WorkerId]:
    return {region: moves.get(region, worker) for region, worker in before}


@pytest.mark.parametrize(("old", "new", "regions"), [(8, 3, 64), (3, 8, 64), (2, 1, 7), (1, 5, 3), (4, 4, 10)])
def test_workers_get_equal_shares_with_as_few_moves_as_possible(old: int, new: int, regions: int) -> None:
    before = placement(*(at % old for at in range(regions)))
    moves = plan_moves(before, new, spread=new > old)
    counts = Counter(after(before, moves).values())
    assert set(counts) <= set(range(new))
    assert max(counts.values()) - min(counts[WorkerId(worker)] for worker in range(new)) <= 1
    share = -(-regions // new)
    kept = sum(min(count, share) for worker, count in Counter(w for _, w in before).items() if worker < new)
    assert regions - len(moves) <= kept
    assert len(moves) >= sum(worker >= new for _, worker in before)
    if new < old:
        assert all(worker >= new for region, worker in before if region in moves)


def test_with_fewer_workers_only_their_replicas_move() -> None:
    before = placement(0, 0, 0, 0, 0, 1, 2)
    assert plan_moves(before, 2, spread=False) == {7: 1}


def test_replicas_that_depend_on_each_other_stay_together() -> None:
    before = placement(0, 1, 2, 2, 2, 3)
    moves = plan_moves(before, 2, spread=False, bundles=[{RegionId(3), RegionId(4), RegionId(5)}])
    assert len({moves[RegionId(3)], moves[RegionId(4)], moves[RegionId(5)]}) == 1
    assert plan_moves(placement(0, 0, 0, 0), 2, spread=True, bundles=[set(map(RegionId, range(1, 5)))]) == {}
    assert set(plan_moves(placement(0, 0, 0, 0), 2, spread=True, bundles=[{RegionId(1)}])) <= {2, 3, 4}


def test_every_replica_gets_an_existing_worker() -> None:
    rng = Random(7)
    for _ in range(500):
        new, before = rng.randint(1, 9), placement(*(rng.randrange(9) for _ in range(rng.randrange(30))))
        bundles = [
            {region for region, placed in before if placed == worker and rng.random() < 0.5}
            for worker in range(9)
            if rng.random() < 0.3
        ]
        moves = plan_moves(before, new, spread=rng.random() < 0.5, bundles=bundles)
        placed = after(before, moves)
        assert all(0 <= worker < new for worker in placed.values())
        for bundle in bundles:
            assert len({placed[region] for region in bundle}) <= 1
