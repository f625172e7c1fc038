"""The safe point of the cluster: it never decreases, respects holds, and versions are collected when every region is
cleared."""

from random import Random
from types import SimpleNamespace

import pytest

from nokv.config import GcSection
from nokv.control.replicated.directory import Directory
from nokv.control.replicated.safe_point import HOLDERS_MAX, RETRY_MS, SafePoint, SafePointSchedule
from nokv.control.replicated.state import ControlState
from nokv.manifest.group_zero.access import hold_prefix
from nokv.manifest.group_zero.safe_point import SafePointDriver
from nokv.manifest.role_usage import own_safe_point
from nokv.proto.access import AccessPolicy, User
from nokv.proto.control import (
    AdvanceCollection,
    AdvanceSafePoint,
    HoldSafePoint,
    HoldSafePointReply,
    HoldSafePointRequest,
    RegionRoute,
)
from nokv.proto.errors import InvalidArgument, LimitExceeded, SnapshotTooOld
from nokv.proto.ids import PeerId, RegionId, StoreId, Ts, ts_of
from nokv.proto.region import Peer, Region, RegionEpoch
from nokv.proto.stats import GcStats, Hold
from nokv.status.holds import blocking_holds, described
from nokv.storage.memory_engine import MemoryEngine
from tests.server.control.builders import copy_state, snapshot_of

LIFETIME_MS = 600_000


def region(number: int, start: bytes, end: bytes, version: int = 1) -> Region:
    return Region(RegionId(number), start, end, RegionEpoch(version, 1), (Peer(PeerId(number), StoreId(1)),))


def hold(name: str, at_ms: int, until_ms: int = 1 << 40) -> HoldSafePoint:
    return HoldSafePoint(name, ts_of(at_ms), until_ms)


def advance(to_ms: int, now_ms: int = 0) -> AdvanceSafePoint:
    return AdvanceSafePoint(ts_of(to_ms), now_ms)


# ---- the replicated part --------------------------------------------------------------------------------------------


def test_the_safe_point_never_decreases() -> None:
    state = ControlState(MemoryEngine())
    for to_ms, expected_ms in ((100, 100), (50, 100), (100, 100), (300, 300)):
        assert state.apply(advance(to_ms)) is None
        assert state.safe_point.ts == ts_of(expected_ms)


def test_the_safe_point_does_not_pass_the_lowest_hold() -> None:
    """A hold protects the versions that an open snapshot reads."""
    state = ControlState(MemoryEngine())
    assert state.apply(hold("a", 200)) == HoldSafePointReply(Ts(0))
    state.apply(hold("b", 150))
    state.apply(advance(500))
    assert state.safe_point.ts == state.safe_point.held_ts == ts_of(150)
    state.apply(HoldSafePoint("b", Ts(0), 0))
    state.apply(advance(500))
    assert state.safe_point.ts == ts_of(200)
    state.apply(HoldSafePoint("a", Ts(0), 0))
    state.apply(advance(500))
    assert state.safe_point == SafePoint(ts_of(500))


def test_a_hold_below_the_safe_point_is_refused() -> None:
    state = ControlState(MemoryEngine())
    state.apply(advance(100))
    assert state.apply(hold("a", 99)) == SnapshotTooOld(ts_of(99), ts_of(100))
    assert state.safe_point.holders == ()
    assert state.apply(hold("a", 100)) == HoldSafePointReply(ts_of(100))


def test_a_hold_expires_by_the_oracles_clock() -> None:
    state = ControlState(MemoryEngine())
    state.apply(hold("a", 10, until_ms=1000))
    state.apply(advance(500, now_ms=999))
    assert state.safe_point.ts == ts_of(10)
    state.apply(advance(500, now_ms=1000))
    assert state.safe_point == SafePoint(ts_of(500))


def test_a_renewed_hold_replaces_the_old_one() -> None:
    state = ControlState(MemoryEngine())
    state.apply(hold("a", 10, until_ms=1000))
    state.apply(hold("a", 40, until_ms=3000))
    assert state.safe_point.holders == (Hold("a", ts_of(40), 3000),)


@pytest.mark.parametrize("name", ["", "x" * 65, "ä" * 33])
def test_names_of_holders_have_a_limited_length(name: str) -> None:
    state = ControlState(MemoryEngine())
    assert isinstance(state.apply(hold(name, 10)), InvalidArgument)


def test_holders_can_renew_when_their_maximum_is_reached() -> None:
    state = ControlState(MemoryEngine())
    for number in range(HOLDERS_MAX):
        assert isinstance(state.apply(hold(f"h{number}", 10)), HoldSafePointReply)
    assert isinstance(state.apply(hold("one more", 10)), LimitExceeded)
    assert isinstance(state.apply(hold("h7", 12)), HoldSafePointReply)


def test_collection_never_passes_the_safe_point_nor_decreases() -> None:
    state = ControlState(MemoryEngine())
    state.apply(advance(100))
    for wanted_ms, expected_ms in ((70, 70), (60, 70), (200, 100)):
        state.apply(AdvanceCollection(ts_of(wanted_ms)))
        assert state.safe_point.collect_ts == ts_of(expected_ms)


def test_the_safe_point_survives_a_restart_and_is_part_of_snapshots() -> None:
    engine = MemoryEngine()
    state = ControlState(engine)
    state.apply(hold("a", 90))
    state.apply(advance(70))
    state.apply(AdvanceCollection(ts_of(50)))
    assert ControlState(engine).safe_point == state.safe_point
    spare = MemoryEngine()
    other = ControlState(spare)
    copy_state(other, spare, engine)
    assert other.safe_point == state.safe_point
    assert snapshot_of(other) == snapshot_of(state)


@pytest.mark.parametrize("seed", range(50))
def test_an_accepted_hold_is_respected_until_it_expires(seed: int) -> None:
    """The test uses random commands."""
    rng = Random(seed)
    state = ControlState(MemoryEngine())
    granted: dict[str, tuple[Ts, int]] = {}
    now_ms, last = 0, Ts(0)
    for _ in range(300):
        now_ms += rng.randrange(20)
        match rng.randrange(3):
            case 0:
                name, at, until_ms = rng.choice("abcd"), ts_of(rng.randrange(now_ms + 1)), now_ms + rng.randrange(1, 99)
                if rng.random() < 0.2:
                    at = Ts(0)
                reply = state.apply(HoldSafePoint(name, at, until_ms))
                if at and isinstance(reply, HoldSafePointReply):
                    granted[name] = (at, until_ms)
                elif not at:
                    granted.pop(name, None)
            case 1:
                state.apply(AdvanceSafePoint(ts_of(rng.randrange(now_ms + 1)), now_ms))
            case _:
                state.apply(AdvanceCollection(ts_of(rng.randrange(now_ms + 1))))
        granted = {name: (at, until_ms) for name, (at, until_ms) in granted.items() if until_ms > now_ms}
        safe_point = state.safe_point
        assert safe_point.ts >= last
        assert safe_point.collect_ts <= safe_point.ts
        assert all(at >= safe_point.ts for at, _until_ms in granted.values())
        names = [holder.name for holder in safe_point.holders]
        assert 0 <= safe_point.collect_ts <= safe_point.ts
        assert names == sorted(set(names))
        assert all(holder.ts >= safe_point.ts for holder in safe_point.holders)
        last = safe_point.ts


# ---- the leader's schedule ------------------------------------------------------------------------------------------


def make_schedule(interval_ms: int = 1000) -> SafePointSchedule:
    return SafePointSchedule(lifetime_ms=LIFETIME_MS, interval_ms=interval_ms)


def test_the_safe_point_follows_the_oracles_clock_after_the_lifetime() -> None:
    schedule = make_schedule()
    now_ms, clock_ms = 5_000, 2_000_000
    command = schedule.advance(SafePoint(), clock_ms, now_ms)
    assert command == AdvanceSafePoint(ts_of(clock_ms - LIFETIME_MS), clock_ms)
    assert schedule.advance(SafePoint(), clock_ms, now_ms + 999) is None, (
        "the safe point must not be proposed twice within the interval"
    )
    assert schedule.advance(SafePoint(), clock_ms, now_ms + 1000) == command, (
        "a command that was never applied is proposed again"
    )
    assert schedule.advance(SafePoint(command.target), clock_ms, now_ms + 2000) is None, (
        "the clock has not changed, so there is no new safe point"
    )


def test_the_safe_point_stays_below_the_timestamps_of_the_next_leader() -> None:
    """An oracle that gets no requests has no window of timestamps, and the clock of the next leader may be behind."""
    schedule = SafePointSchedule(lifetime_ms=LIFETIME_MS, interval_ms=1000)
    ahead = ts_of(5_000_000)
    command = schedule.advance(SafePoint(), 9_000_000 + LIFETIME_MS, 0, tso_ahead=ahead)
    assert command is not None
    assert command.target == ahead
    assert schedule.advance(SafePoint(ahead), 9_500_000 + LIFETIME_MS, 2000, tso_ahead=ahead) is None, (
        "the safe point must not pass tso_ahead"
    )


def test_the_safe_point_does_not_move_if_the_clock_jumps_back() -> None:
    schedule = make_schedule()
    assert schedule.advance(SafePoint(ts_of(900_000)), 900_000, 0) is None
    assert schedule.advance(SafePoint(), LIFETIME_MS, 2000) is None


def test_interval_zero_disables_the_safe_point() -> None:
    assert make_schedule(0).advance(SafePoint(), 2_000_000, 5_000) is None


def test_collection_waits_until_every_region_is_cleared_in_its_present_epoch() -> None:
    left, right = region(1, b"", b"m"), region(2, b"m", b"")
    directory = Directory((left, right))
    safe_point = SafePoint(ts_of(100), ts_of(10))
    schedule = make_schedule()
    assert schedule.collect(safe_point, directory, 0) is None
    assert schedule.uncleared_regions(safe_point, directory) == 2
    schedule.record_reports([RegionRoute(left, StoreId(1), ts_of(100))])
    assert schedule.collect(safe_point, directory, 0) is None, (
        "collection must wait for the region that has not reported yet"
    )
    schedule.record_reports([RegionRoute(right, StoreId(1), ts_of(60))])
    assert schedule.collect(safe_point, directory, 0) == AdvanceCollection(ts_of(60))
    assert schedule.collect(safe_point, directory, RETRY_MS - 1) is None
    assert schedule.uncleared_regions(safe_point, directory) == 1
    schedule.record_reports([RegionRoute(right, StoreId(1), ts_of(120)), RegionRoute(left, StoreId(1), ts_of(20))])
    assert schedule.collect(safe_point, directory, RETRY_MS) == AdvanceCollection(ts_of(100)), (
        "a lower report does not replace an earlier, higher report"
    )
    directory.put(region(1, b"", b"m", version=2))
    assert schedule.collect(safe_point, directory, 2 * RETRY_MS) is None, (
        "a report does not count for a region whose epoch has changed since"
    )


def test_collection_waits_while_the_directory_has_a_gap() -> None:
    """The second region of a split is not reported yet, and may contain old locks."""
    left = region(1, b"", b"m")
    schedule = make_schedule()
    schedule.record_reports([RegionRoute(left, StoreId(1), ts_of(100))])
    assert schedule.collect(SafePoint(ts_of(100)), Directory((left,)), 0) is None


def test_a_lowered_lifetime_leaves_clients_time_to_hold_their_snapshots() -> None:
    schedule, clock_ms = SafePointSchedule(lifetime_ms=600_000, interval_ms=30_000), 1_000_000
    schedule.set_intervals(lifetime_ms=60_000, interval_ms=30_000)
    assert schedule.advance(SafePoint(), clock_ms, 0) is None
    schedule.set_intervals(lifetime_ms=60_000, interval_ms=30_000)  # another setting has changed
    assert schedule.advance(SafePoint(), clock_ms, 9_999) is None
    assert schedule.advance(SafePoint(), clock_ms, 10_000) == AdvanceSafePoint(ts_of(940_000), clock_ms)


def test_only_a_hold_at_which_the_safe_point_has_stopped_is_reported() -> None:
    stopped, recent = Hold("backup-1", ts_of(1000), 9000), Hold("client-1", ts_of(5000), 9000)
    reports = [GcStats(ts_of(10)), GcStats(ts_of(1000), holds=(stopped, recent))]
    assert blocking_holds(reports) == [stopped]
    assert "a continuous backup: the hold 'backup-1'" in described(stopped)


def test_the_safe_point_for_the_quota_of_a_role_passes_only_the_holds_of_others() -> None:
    state = ControlState(MemoryEngine())
    policy = AccessPolicy(True, tuple(User(name, (), (name,)) for name in "abc"))
    for command in hold(hold_prefix("a") + "1", 100), hold(hold_prefix("b") + "1", 200), advance(500):
        state.apply(command)
    assert [own_safe_point(state, policy, role) for role in "abc"] == [None, ts_of(200), ts_of(500)]


def test_a_hold_names_its_user_and_its_purpose() -> None:
    state, oracle = SimpleNamespace(tso_ahead=9), SimpleNamespace(leading=True, clock_ms=0)
    driver = SafePointDriver(GcSection(), 1, 1, state, oracle, SimpleNamespace(leads=True), workers=1)

    safe_point, _reply = SafePoint().held(driver.hold(HoldSafePointRequest("a", 5, 1000, "export"), "ada"))

    assert safe_point.holders == (Hold("a", 5, 1000, "ada", "export"),)
    assert "(ada) (export)" in described(safe_point.holders[0])
