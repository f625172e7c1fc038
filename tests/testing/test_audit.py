"""The comparison of replicas waits for those that lag, and reports those that stay different."""

import time

import pytest

from nokv.proto.control import RegionRoute
from nokv.proto.ids import StoreId
from nokv.testing.lost_writes import audit
from tests.server.workers.cluster import region

SETTLE_S = 0.2


def compare(monkeypatch: pytest.MonkeyPatch, applied_by_second: list[int], first_look_s: float = 0.0) -> bool:
    """Whether two replicas count as equal. The first has applied 5 entries; the second changes with each look."""
    pauses = [first_look_s]

    def look(*_arguments: object) -> audit.RegionView:
        time.sleep(pauses.pop() if pauses else 0)
        applied = applied_by_second.pop(0) if len(applied_by_second) > 1 else applied_by_second[0]
        return audit.RegionView(1, (audit.ReplicaView(StoreId(1), 5), audit.ReplicaView(StoreId(2), applied)))

    monkeypatch.setattr(audit, "look_at_region", look)
    (view,) = audit.compare_replicas(None, {}, [RegionRoute(region(1))], settle_s=SETTLE_S)
    return view.equal


def test_a_replica_that_lags_is_read_again_however_long_the_first_look_takes(monkeypatch: pytest.MonkeyPatch) -> None:
    assert compare(monkeypatch, [4, 5], first_look_s=2 * SETTLE_S)


def test_a_replica_that_stays_behind_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    assert not compare(monkeypatch, [4])


def test_a_region_that_was_removed_meanwhile_is_not_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def look(_admin: object, _addresses: object, route: RegionRoute) -> audit.RegionView:
        return audit.RegionView(route.region.id, (audit.ReplicaView(StoreId(1), error="gone" * (route is removed)),))

    kept, removed = RegionRoute(region(1)), RegionRoute(region(2))
    monkeypatch.setattr(audit, "look_at_region", look)
    views = audit.compare_replicas(None, {}, [kept, removed], reload=lambda: [kept])
    assert [(view.region_id, view.equal) for view in views] == [(1, True)]
