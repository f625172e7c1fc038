"""A saturated leader that moves to a new node lets another voter send the copy."""

import pytest

from nokv.config import MIB, ScheduleSection
from nokv.control.cluster_view import ClusterView, RegionView, StoreView, Worker
from nokv.control.execution.steps import AddLearner, TransferLeader
from nokv.control.schedulers.common import HEARD_MS
from nokv.control.schedulers.worker_loads import WorkerLoads
from nokv.proto.placement.scheduling import OperationKind, RegionLoad
from nokv.proto.stats import WorkerStats
from tests.server.control.builders import region


def first_step(*, other_leader=1, wait_ms=50, follower_age_ms=0):
    """The first step of moving region 1 from store 1 to the empty store 4."""
    descriptions = [region(1, b"", b"m"), region(2, b"m", b"")]
    stores = {4: StoreView(4, 0, 1)}
    for store_id, cores in ((1, 1.0), (2, 0.7), (3, 0.6)):
        cost_us = cores * 1e6 / 2
        loads = {one.id: RegionLoad(one.id, 0, cost_us, leads=store_id == 1, size_bytes=MIB) for one in descriptions}
        cpu = {0: WorkerStats(input_wait_ms=wait_ms)}
        stores[store_id] = StoreView(store_id, follower_age_ms * (store_id > 1), 1, loads=loads, cpu=cpu)
    leaders = zip(descriptions, (1, other_leader), strict=True)
    view = ClusterView(stores, {one.id: RegionView(one, at, load=stores[at].loads[one.id]) for one, at in leaders})

    shifts = WorkerLoads(view, ScheduleSection()).shifts(Worker(1, 0), view.regions[1], stores[1].loads[1])
    (move,) = [shift for shift in shifts if shift.kind is OperationKind.REPLACE_PEER]
    return move.steps[0]


def test_the_voter_with_the_least_load_sends_the_copy():
    assert first_step() == TransferLeader(3)


@pytest.mark.parametrize("why", [{"other_leader": 2}, {"wait_ms": 0}, {"follower_age_ms": HEARD_MS + 1}], ids=str)
def test_the_leader_sends_the_copy_if_a_transfer_would_not_help(why):
    assert first_step(**why) == AddLearner(4)
