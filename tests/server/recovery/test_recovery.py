"""The decisions of a recovery, for logs that random runs rarely produce."""

from itertools import count
from random import Random

import pytest
from msgspec.structs import replace

from nokv.cli.recover.text import describe
from nokv.control.replicated.state import ControlState
from nokv.manifest.identity import UnfinishedRecoveryError, read_identity
from nokv.proto.control import AllocIds, ExtendTsoWindow
from nokv.proto.ids import LogIndex, Ts, physical_ms, ts_of
from nokv.proto.replication.region_changes import CommitMerge, PrepareMerge, Split
from nokv.proto.stores import StoreState
from nokv.recovery import survey
from nokv.recovery.plan import Loss, Plan, RecoveryRefusedError, make_plan
from nokv.recovery.transactions import TxnState
from nokv.region.merge import frozen, merged
from nokv.region.split import FIRST_TERM, split
from nokv.runtime import fault_sites
from nokv.storage.engine import ColumnFamily, StorageError
from nokv.storage.keys import control_key
from tests.server.recovery.stores import (
    NOW_MS,
    Store,
    append,
    at,
    change,
    commit,
    plan_for,
    prewrite,
    put,
    recover,
    region,
)

LEFT, RIGHT = region(1, b"", b"m"), region(2, b"m", b"")
BOTH = (LEFT, RIGHT)
HOUR_MS = 3_600_000


def ranges(plan: Plan) -> list[tuple[bytes, list[int], Loss]]:
    return [(one.region.start, [peer.store_id for peer in one.region.peers], one.loss) for one in plan.ranges]


def states(plan: Plan) -> list[tuple[TxnState, bytes]]:
    return [(txn.state, b"".join(txn.keys)) for txn in plan.transactions]


def test_unconfirmed_entries_take_effect_and_do_not_count_as_complete() -> None:
    store = Store(1, BOTH)
    store.log(LEFT, put(LEFT, b"a", at(10)))
    store.log(LEFT, put(LEFT, b"b", at(30)), committed=False)
    left = recover(store).ranges[0]
    assert store.values(b"ab") == b"ab"
    assert (left.loss, left.complete_until, left.unconfirmed) == (Loss.RECENT, at(5), 1)


def test_each_range_comes_from_its_most_advanced_replica_and_equal_replicas_stay() -> None:
    one, two = Store(1, BOTH), Store(2, BOTH)
    one.log(LEFT, put(LEFT, b"a", at(1)), put(LEFT, b"b", at(2)), committed=False)
    two.log(LEFT, put(LEFT, b"c", at(3)), term=7)
    one.log(RIGHT, put(RIGHT, b"x", at(1)))
    two.log(RIGHT, put(RIGHT, b"x", at(1)), b"")
    assert ranges(recover(one, two)) == [(b"", [2], Loss.RECENT), (b"m", [2, 1], Loss.RECENT)]
    assert (one.values(b"abcx"), two.values(b"abcx")) == (b"x", b"cx")


def test_a_region_with_a_majority_loses_nothing_and_one_without_a_replica_everything() -> None:
    regions = region(1, b"", b"m", (1, 2, 3)), region(2, b"m", b"", (3, 4, 5))
    assert ranges(plan_for(Store(1, regions), Store(2, regions))) == [
        (b"", [1, 2], Loss.NONE),
        (b"m", [1, 2], Loss.ALL),
    ]


def test_a_split_that_was_never_committed_does_not_outrank_newer_writes() -> None:
    one, two = Store(1, BOTH), Store(2, BOTH)
    one.log(LEFT, change(LEFT, Split((b"f",), 100)), committed=False)
    two.log(LEFT, put(LEFT, b"g", at(1)), term=7)
    assert ranges(recover(one, two))[0] == (b"", [2], Loss.RECENT)
    assert two.values(b"g") == b"g"


def test_a_write_at_the_new_version_proves_that_a_split_was_committed() -> None:
    store, (first, _second) = Store(1, BOTH), split(LEFT, (b"f",), 100)
    store.log(LEFT, change(LEFT, Split((b"f",), 100)), put(first, b"a", at(1)), committed=False)
    assert [start for start, _stores, _loss in ranges(recover(store))] == [b"", b"f", b"m"]
    assert store.values(b"a") == b"a"


def merging_store(*, on_two_workers: bool) -> Store:
    """RIGHT was merged into LEFT, which has written since. The replica of RIGHT has missed its last entries."""
    store, leader = Store(1, BOTH, [RIGHT] * on_two_workers), Store(2, BOTH)
    entries = leader.log(RIGHT, put(RIGHT, b"x", at(1)), change(RIGHT, PrepareMerge(LEFT, LogIndex(6))), term=7)
    store.log(RIGHT, put(RIGHT, b"y", at(1)), committed=False)
    merge, whole = CommitMerge(frozen(RIGHT), LogIndex(6), FIRST_TERM, entries), merged(LEFT, frozen(RIGHT))
    store.log(
        LEFT, change(LEFT, merge), put(whole, b"z", at(2)), prewrite(whole, b"a", b"a", at(3), 1), committed=False
    )
    return store


@pytest.mark.parametrize("on_two_workers", [False, True])
def test_a_committed_merge_is_completed_with_the_entries_that_it_contains(on_two_workers: bool) -> None:
    store = merging_store(on_two_workers=on_two_workers)
    assert ranges(recover(store)) == [(b"", [1], Loss.RECENT)]
    assert store.values(b"xyz") == b"xz"


@pytest.mark.slow
@pytest.mark.parametrize("on_two_workers", [False, True])
def test_a_rewrite_gives_the_same_data_after_a_power_failure_at_any_site(on_two_workers: bool) -> None:
    def data(store: Store) -> object:
        return [list(engine.scan(family, b"", b"")) for engine, _disk in store.disks for family in ColumnFamily]

    whole = merging_store(on_two_workers=on_two_workers)
    plan, refused = recover(whole), 0
    for number in count(1):
        store, sites = merging_store(on_two_workers=on_two_workers), count(1)

        def fail(_name: str, sites: count[int] = sites, number: int = number) -> None:
            if next(sites) == number:
                raise StorageError("power failure")

        fault_sites.arm(fail)
        try:
            store.rewrite(plan)
            break
        except StorageError:
            for engine, disk in store.disks:
                engine.crash()
                disk.crash(Random(number))
        finally:
            fault_sites.arm(None)
        try:
            read_identity(store.disks[0][0])
        except UnfinishedRecoveryError:
            refused += 1
        store.rewrite(plan)
        assert data(store) == data(whole), f"site {number}"
    assert refused > 20


def test_locks_are_committed_if_any_key_has_committed_and_else_rolled_back() -> None:
    store = Store(1, BOTH)
    store.log(LEFT, prewrite(LEFT, b"a", b"a", at(1), 2), prewrite(LEFT, b"b", b"y", at(2), 2))
    store.log(RIGHT, prewrite(RIGHT, b"x", b"a", at(1), 2), commit(RIGHT, b"x", at(1)))
    plan = recover(store)
    assert states(plan) == [(TxnState.COMPLETED, b"ax"), (TxnState.ROLLED_BACK, b"b")]
    assert store.values(b"abx") == b"ax"
    assert not list(store.disks[1][0].scan(ColumnFamily.LOCK, b"", b""))


def test_a_foreign_commit_with_the_same_start_ts_commits_no_lock_whose_primary_has_survived() -> None:
    complete = region(1, b"", b"m", stores=(1,))
    store = Store(1, (complete, RIGHT))
    store.log(complete, prewrite(complete, b"a", b"a", at(1), 2))
    store.log(RIGHT, prewrite(RIGHT, b"w", b"a", at(1), 2))
    store.log(RIGHT, prewrite(RIGHT, b"x", b"y", at(1), 2), put(RIGHT, b"y", at(1), has_secondaries=True))
    plan = recover(store)
    assert states(plan) == [(TxnState.ROLLED_BACK, b"aw"), (TxnState.COMPLETED, b"xy")]
    assert store.values(b"awxy") == b"xy"


def test_transactions_without_a_lock_are_reported_if_keys_are_or_may_be_missing() -> None:
    store = Store(1, BOTH)
    store.log(LEFT, put(LEFT, b"a", at(1), has_secondaries=True), put(LEFT, b"b", at(20)))
    store.log(RIGHT, prewrite(RIGHT, b"x", b"c", at(30), 2), commit(RIGHT, b"x", at(30)))
    store.log(RIGHT, put(RIGHT, b"y", at(31), has_secondaries=True), put(RIGHT, b"z", at(32)))
    assert states(plan_for(store)) == [(TxnState.INCOMPLETE, b"x"), (TxnState.UNVERIFIED, b"y")]


def test_an_append_to_a_queue_is_complete_if_its_region_has_kept_its_range() -> None:
    store = Store(1, BOTH)
    store.log(LEFT, append(LEFT, b"a", at(30)))
    store.log(RIGHT, append(RIGHT, b"n", at(31)), change(RIGHT, Split((b"n/j",), 100)))

    (reported,) = plan_for(store).transactions

    assert (reported.state, reported.start_ts) == (TxnState.UNVERIFIED, at(31))
    assert store.survey().sizes == {at(30): 3}


def test_transactions_are_whole_in_a_replica_of_all_keys() -> None:
    whole = region(1, b"", b"")
    store = Store(1, [whole])
    store.log(whole, put(whole, b"a", at(1), has_secondaries=True))
    assert states(plan_for(store)) == []


def test_a_damaged_replica_is_used_only_without_an_equal_one() -> None:
    one, two = Store(1, BOTH), Store(2, BOTH)
    one.log(RIGHT, put(RIGHT, b"x", at(1)))
    first = one.survey()
    damaged = replace(first, replicas=tuple(replace(replica, is_damaged=True) for replica in first.replicas))
    plan = make_plan([damaged, two.survey()], above=Ts(0), secret=b"")
    assert ranges(plan) == [(b"", [2], Loss.RECENT), (b"m", [1], Loss.RECENT)]
    assert [planned.is_damaged for planned in plan.ranges] == [False, True]


def test_the_plan_warns_of_timestamps_far_ahead() -> None:
    store = Store(1, BOTH)
    assert "warning" not in describe(plan_for(store))
    assert "can never go back" in describe(plan_for(store, above=ts_of(NOW_MS + HOUR_MS)))


def test_a_lock_stays_if_the_commit_of_its_primary_may_not_be_listed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(survey, "COMMITS_MAX", 1)
    store = Store(1, BOTH)
    store.log(LEFT, prewrite(LEFT, b"a", b"x", at(1), 2))
    store.log(RIGHT, put(RIGHT, b"x", at(1), has_secondaries=True), put(RIGHT, b"y", at(2), has_secondaries=True))
    plan = recover(store)
    assert (states(plan)[0], plan.unlisted_until) == ((TxnState.UNDECIDED, b"a"), at(1) + 1)
    assert len(list(store.disks[1][0].scan(ColumnFamily.LOCK, b"", b""))) == 1


@pytest.mark.parametrize(
    ("oracle_ms", "idle_ms", "wall_ms", "above_ms", "issued_ms"),
    [
        pytest.param(NOW_MS - HOUR_MS, 0, NOW_MS, 0, NOW_MS, id="the survivor lags"),
        pytest.param(NOW_MS - HOUR_MS, HOUR_MS, NOW_MS - 9 * HOUR_MS, 0, NOW_MS, id="and its clock is behind"),
        pytest.param(NOW_MS + HOUR_MS, 60_000, NOW_MS, 0, NOW_MS + HOUR_MS + 60_000, id="the oracle is ahead"),
        pytest.param(NOW_MS, 0, NOW_MS, NOW_MS + HOUR_MS, NOW_MS + HOUR_MS, id="the operator knows more"),
    ],
)
def test_timestamps_continue_a_little_above_those_of_the_lost_oracle(
    oracle_ms: int, idle_ms: int, wall_ms: int, above_ms: int, issued_ms: int
) -> None:
    store = Store(1, BOTH)
    store.control.apply(ExtendTsoWindow(ts_of(oracle_ms)))
    store.wall_ms, store.idle_ms = wall_ms, idle_ms
    assert 0 < physical_ms(plan_for(store, above=ts_of(above_ms)).origin) - issued_ms <= 15_000


def test_the_control_plane_keeps_other_records_and_gives_up_the_lost_stores() -> None:
    store = Store(1, BOTH)
    engine = store.disks[0][0]
    engine.put(ColumnFamily.META, control_key(b"z"), b"of a later version")
    store.control.apply(AllocIds(500))
    store.sync()
    plan, state = recover(store), ControlState(engine)
    assert engine.get(ColumnFamily.META, control_key(b"z")) == b"of a later version"
    assert state.tso_origin == state.tso_unused_from == state.safe_point.ts == plan.origin
    assert [record.state for record in state.store_records().values()] == [StoreState.UP, *[StoreState.TOMBSTONE] * 4]
    assert list(state.directory) == [planned.region for planned in plan.ranges]
    assert state.next_id > max(one.id for one in state.directory) > store.control.next_id


def test_a_new_plan_combines_a_recovered_store_with_one_that_has_missed_the_plan() -> None:
    one, two = Store(1, BOTH), Store(2, BOTH)
    one.log(LEFT, put(LEFT, b"a", at(1)))
    two.log(RIGHT, put(RIGHT, b"x", at(1)))
    plan = plan_for(one, two)
    one.rewrite(plan)
    two.log(RIGHT, b"")
    with pytest.raises(RecoveryRefusedError, match="store 2 was started or changed after its survey"):
        two.rewrite(plan)
    assert ranges(recover(one, two)) == [(b"", [1], Loss.NONE), (b"m", [2], Loss.RECENT)]
    assert (one.values(b"ax"), two.values(b"ax")) == (b"a", b"x")


def test_a_plan_is_refused_for_a_majority_a_repeated_store_and_a_lost_store() -> None:
    one, two, three = (Store(store_id, BOTH) for store_id in (1, 2, 3))
    with pytest.raises(RecoveryRefusedError, match=r"no recovery is needed.*decommission 4 --force"):
        plan_for(one, two, three)
    with pytest.raises(RecoveryRefusedError, match="store 1 is named twice"):
        plan_for(one, one)
    plan = recover(one)
    with pytest.raises(RecoveryRefusedError, match="store 2 of cluster 7 is not a survivor in this plan"):
        two.rewrite(plan)
    with pytest.raises(RecoveryRefusedError, match="store 2 has left the cluster"):
        plan_for(one, two)


@pytest.mark.parametrize("knows", [(), (2, 3, 4)], ids=["alone", "with a majority"])
@pytest.mark.parametrize("is_recovered", [False, True])
def test_a_store_that_was_founded_again_is_no_survivor(knows: tuple[int, ...], is_recovered: bool) -> None:
    one, again = Store(1, BOTH), Store(2, BOTH, nonce=b"again", knows=knows)
    again.log(LEFT, put(LEFT, b"a", at(1)), term=9)
    if is_recovered:
        recover(one, Store(2, BOTH))
    with pytest.raises(RecoveryRefusedError, match="different histories: store 2 was founded again"):
        plan_for(one, again)


def test_without_a_common_nonce_the_first_timestamps_tell_histories_apart() -> None:
    one, two, again = (Store(id_, BOTH, nonce=b"%d" % id_, knows=()) for id_ in (1, 2, 3))
    for store, origin in ((one, Ts(0)), (two, Ts(0)), (again, at(1))):
        store.control.apply(ExtendTsoWindow(at(5), origin=origin))
    assert len(plan_for(one, two).survivors) == 2
    with pytest.raises(RecoveryRefusedError, match="different histories"):
        plan_for(one, again)


def test_survivors_of_separate_plans_and_waiting_founders_are_refused() -> None:
    one, two = Store(1, BOTH), Store(2, BOTH)
    with pytest.raises(RecoveryRefusedError, match="store 2 has no data"):
        make_plan([one.survey(), replace(two.survey(), awaits_founders=True)], above=Ts(0), secret=b"")
    recover(one)
    recover(two)
    with pytest.raises(RecoveryRefusedError, match="recovered with separate plans"):
        plan_for(one, two)
