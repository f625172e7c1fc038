"""The progress of copies, from the views of the control plane's leader."""

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView, RegionView, StoreView
from nokv.control.execution.operations import STALL_MS
from nokv.control.observations.copies import Copies
from nokv.control.work import finish
from nokv.proto.placement.scheduling import CopyProgress, RegionLoad
from tests.server.control.builders import region


def growing(region_id: int, copied_bytes: int = 0, filled: int = 0) -> RegionView:
    """A region of 1,000 bytes with one voter and two learners."""
    load = RegionLoad(region_id, 0, leads=True, size_bytes=1000, copied_bytes=copied_bytes, filled_learners=filled)
    return RegionView(region(region_id, learners=(2, 3)), 1, load=load)


def complete(region_id: int) -> RegionView:
    return RegionView(region(region_id), 1, load=RegionLoad(region_id, 0, leads=True, size_bytes=1000))


def measure(copies: Copies, now_ms: int, *regions: RegionView, is_blocked: bool = False) -> CopyProgress | None:
    view = ClusterView({id_: StoreView(id_, 0) for id_ in (1, 2, 3)}, {one.id: one for one in regions})
    finish(copies.measure(view, ScheduleSection(), (), now_ms, is_blocked=is_blocked))
    return copies.progress


def test_finished_copies_stay_done_and_the_wait_before_them_is_no_throughput() -> None:
    copies = Copies()

    assert measure(copies, 0, growing(1), growing(2)) == CopyProgress(4, 0, 4000, None)
    measure(copies, 20_000, growing(1), growing(2))
    assert measure(copies, 21_000, growing(1, 1000), growing(2)) == CopyProgress(4, 1000, 3000, 3000)
    assert measure(copies, 21_500, growing(1, 500, filled=1), growing(2)) == CopyProgress(4, 1500, 2500, 2500)
    assert measure(copies, 23_000, complete(1), growing(2, 1000)) == CopyProgress(2, 3000, 1000, 1000)
    assert measure(copies, 24_000, complete(1), complete(2)) is None


def test_a_stalled_copy_has_no_estimate() -> None:
    copies = Copies()
    measure(copies, 0, growing(1))
    measure(copies, 1000, growing(1, 500))
    assert copies.are_advancing(1000)

    assert measure(copies, 1000 + STALL_MS, growing(1, 500)) == CopyProgress(2, 500, 1500, None)
    assert not copies.are_advancing(1000 + STALL_MS)


def test_replicas_that_need_an_administrator_are_not_being_copied() -> None:
    assert measure(Copies(), 0, growing(1), is_blocked=True) is None
