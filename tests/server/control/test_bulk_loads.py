"""Regions that loads announce are created and placed while they are empty, on model clusters."""

from collections import Counter
from collections.abc import Sequence

import msgspec
import pytest

from nokv.access.rights import Caller, Rights
from nokv.config import MIB, ScheduleSection
from nokv.control.cluster_view import ClusterView, RegionView, StoreView
from nokv.control.execution.operations import Operation, OperationQueue
from nokv.control.observations.bulk_loads import ANNOUNCED_MAX, INTERVAL_MS, OF_USER_MAX, BulkLoads
from nokv.control.schedulers import SCHEDULERS
from nokv.control.work import finish
from nokv.proto import errors
from nokv.proto.access import Role
from nokv.proto.ids import RegionId, StoreId, WorkerId
from nokv.proto.placement.scheduling import (
    LOAD_HOLD_MS,
    LOAD_STARTS_MAX,
    OperationKind,
    OperationState,
    PrepareLoadReply,
    PrepareLoadRequest,
    RegionLoad,
)
from nokv.proto.region import FIRST_EPOCH, KEY_BYTES_MAX, Region
from tests.server.control.model import Model, key_at

SETTINGS = ScheduleSection()


def starts_of(regions: int) -> list[bytes]:
    return [b"", *(key_at(number / regions) for number in range(1, regions))]


def prepare(model: Model, starts: Sequence[bytes], settings: ScheduleSection = SETTINGS) -> list[Operation]:
    """Announce regions to a new leader until they are ready. Returns the operations."""
    loads, queue = BulkLoads(), OperationQueue(queue_max=64, burst=4, cooldown_ms=5000)
    ended: list[Operation] = []
    queue.observers.append(ended.append)
    for now_ms in range(0, 20_000, INTERVAL_MS):
        reply = loads.announce(PrepareLoadRequest(tuple(starts)), SETTINGS, now_ms)
        assert isinstance(reply, PrepareLoadReply)
        if not loads.begin_pass(now_ms, interval_ms_min=0):
            assert not reply.pending and not queue.pending()
            assert all(operation.state is OperationState.DONE for operation in ended)
            return ended
        view = finish(loads.annotate(model.view(), settings, 0))
        for plan in finish(loads.plan(finish(queue.expected_view(view)), settings)):
            queue.offer(plan, now_ms)
        for _operation, request in queue.tick(view, now_ms):
            model.do(request)
    raise AssertionError("the regions do not become ready")


def spread(counts: Counter[object], places: int) -> int:
    return max(counts.values()) - (min(counts.values()) if len(counts) == places else 0)


@pytest.mark.parametrize(("stores", "workers", "regions"), [(1, 4, 12), (1, 1, 70), (3, 4, 8), (5, 2, 10)])
def test_announced_regions_are_spread_evenly_over_stores_and_workers(stores: int, workers: int, regions: int) -> None:
    model = Model(1, stores=stores, regions=1, replicas=min(stores, 3), workers=workers)
    prepare(model, starts_of(regions))
    assert sorted(region.start for region in model.regions.values()) == starts_of(regions)
    assert all(region.automatic_start for region in model.regions.values() if region.start)
    replicas = [(region.id, peer.store_id) for region in model.regions.values() for peer in region.peers]
    assert spread(Counter(store_id for _, store_id in replicas), stores) <= 1
    for store_id in model.stores:
        assert spread(Counter(model.workers[one] for one in replicas if one[1] == store_id), workers) <= 1
    assert prepare(model, starts_of(regions)) == [], "a new leader of group 0 finds nothing to do"


def test_the_empty_region_ahead_of_a_loader_moves_and_the_filled_region_stays() -> None:
    model = Model(1, stores=4, regions=1, replicas=3, workers=2)
    model.bytes_total = 192.0 * MIB
    before = model.regions[RegionId(1)].peers
    prepare(model, [key_at(0.999)])
    filled, empty = model.regions.values()
    assert filled.peers == before
    assert {peer.store_id for peer in (*filled.peers, *empty.peers)} == set(model.stores)
    shared = [peer.store_id for peer in empty.peers if filled.peer_on(peer.store_id)]
    assert [(model.workers[filled.id, id_], model.workers[empty.id, id_]) for id_ in shared] == [(0, 1)] * 2


def test_a_region_with_data_is_not_moved() -> None:
    model = Model(1, stores=4, regions=1, replicas=3, workers=2)
    model.bytes_total = 200.0 * MIB
    assert [operation.plan.kind for operation in prepare(model, [key_at(0.7)])] == [OperationKind.SPLIT]


def test_nothing_moves_if_the_balancing_schedulers_are_off() -> None:
    model = Model(1, stores=4, regions=1, replicas=3, workers=2)
    done = prepare(model, starts_of(4), ScheduleSection(balance_replicas=False, balance_workers=False))
    assert [operation.plan.kind for operation in done] == [OperationKind.SPLIT]


def test_no_replica_moves_to_a_store_that_is_leaving() -> None:
    model = Model(1, stores=4, regions=1, replicas=3)
    (spare,) = (id_ for id_ in model.stores if not model.regions[RegionId(1)].peer_on(id_))
    model.stores[spare] = StoreView(spare, age_ms=0, workers=1, leaving=True)
    assert [operation.plan.kind for operation in prepare(model, starts_of(4))] == [OperationKind.SPLIT]


@pytest.mark.parametrize("merge_fixed", [False, True])
def test_an_announced_region_is_not_merged_until_the_load_stops_renewing_it(merge_fixed: bool) -> None:
    model, settings = Model(1, stores=1, regions=2, replicas=1), ScheduleSection(merge_fixed=merge_fixed)
    loads = BulkLoads()

    def is_merged(now_ms: int) -> bool:
        loads.begin_pass(now_ms, interval_ms_min=0)
        return bool(finish(SCHEDULERS["merge-small"].plan(finish(loads.annotate(model.view(), settings, 0)), settings)))

    for now_ms in (0, LOAD_HOLD_MS // 2):
        loads.announce(PrepareLoadRequest((key_at(0.5),)), settings, now_ms)
    assert not is_merged(LOAD_HOLD_MS)
    assert is_merged(2 * LOAD_HOLD_MS)


def test_no_data_is_moved_to_a_worker_that_a_restore_is_going_to_fill() -> None:
    model, loads = Model(1, stores=1, regions=1, replicas=1, workers=2), BulkLoads()
    prepare(model, starts_of(4))
    loads.announce(PrepareLoadRequest(tuple(starts_of(4))), SETTINGS, 0)
    assert finish(loads.plan(finish(loads.annotate(model.view(), SETTINGS, 0)), SETTINGS)) == []
    view = model.view()
    for region in view.regions.values():
        if region.load is not None and region.load.worker_id == 0:
            filled = msgspec.structs.replace(region.load, size_bytes=192 * MIB)
            view = view.with_changed_region(msgspec.structs.replace(region, load=filled))
    assert finish(SCHEDULERS["balance-workers"].plan(view, SETTINGS))
    assert finish(SCHEDULERS["balance-workers"].plan(finish(loads.annotate(view, SETTINGS, 0)), SETTINGS)) == []


def test_too_many_or_too_long_keys_are_refused() -> None:
    loads = BulkLoads()

    def is_refused(*starts: bytes) -> bool:
        return isinstance(loads.announce(PrepareLoadRequest(starts), SETTINGS, 0), errors.LimitExceeded)

    keys = [b"%d" % number for number in range(ANNOUNCED_MAX)]
    assert is_refused(b"k" * (KEY_BYTES_MAX + 1))
    assert is_refused(*keys[: LOAD_STARTS_MAX + 1])
    assert not any(is_refused(*keys[at : at + LOAD_STARTS_MAX]) for at in range(0, len(keys), LOAD_STARTS_MAX))
    assert is_refused(b"one more")
    assert not is_refused(keys[0])


def caller(user: str) -> Caller:
    return Caller(user, Rights([Role(user, write=(user.encode() + b"/",))]), user)


@pytest.mark.parametrize("filled", [0, 5])
def test_a_user_gets_further_regions_only_for_those_that_it_has_filled(filled: int) -> None:
    regions, loads = {}, BulkLoads()
    for id_ in map(RegionId, range(OF_USER_MAX)):
        region = Region(id_, b"shop/%03d" % id_, b"shop/%03d" % (id_ + 1), FIRST_EPOCH, (), automatic_start=True)
        load = RegionLoad(id_, WorkerId(0), leads=True, size_bytes=SETTINGS.split_bytes // 2 if id_ < filled else 0)
        regions[id_] = RegionView(region, StoreId(1), load=load)
    finish(loads.annotate(ClusterView({}, regions), SETTINGS, 0))
    more = PrepareLoadRequest(tuple(b"shop/new%d" % number for number in range(50)))
    assert loads.announce(more, SETTINGS, 0, caller("shop")).pending == filled


def test_users_cannot_take_all_announcements() -> None:
    loads = BulkLoads()

    def pending(user: str) -> int:
        starts = tuple(b"%s/%04d" % (user.encode(), number) for number in range(1024))
        return loads.announce(PrepareLoadRequest(starts), SETTINGS, 0, caller(user) if user else None).pending

    assert [pending(user) for user in ("shop", "shop", "crm")] == [OF_USER_MAX] * 3
    assert [pending(f"user{number}") for number in range(30)][-1] == 0
    assert pending("") == 1024
