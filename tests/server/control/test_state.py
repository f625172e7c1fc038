"""The state machine of group 0: it is deterministic and durable, and its timestamps and ids never decrease."""

from collections.abc import Sequence
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nokv.control.leader.tso import TS_MAX, ClockReading, Oracle
from nokv.control.replicated.allocator import IDS_COUNT_MAX
from nokv.control.replicated.state import ControlSeedError, ControlState, decode_command, read_regions
from nokv.proto.control import AllocIds, AllocIdsReply, ControlCommand, ExtendTsoWindow, PutRegion, PutStore, StoreInfo
from nokv.proto.errors import InvalidArgument, LimitExceeded
from nokv.proto.frame import encode_body
from nokv.proto.ids import RegionId, StoreId, Term, Ts, ts_of
from nokv.proto.region import Region, RegionState
from nokv.storage.engine import ColumnFamily, CorruptionError, Engine
from nokv.storage.keys import (
    CONTROL_NEXT_ID_KEY,
    CONTROL_TSO_KEY,
    apply_state_key,
    control_region_key,
    control_store_key,
)
from nokv.storage.lmdb_engine.engine import LmdbEngine
from nokv.storage.memory_engine import MemoryEngine
from tests.server.control.builders import copy_state, region, snapshot_of, store, three_regions

META = ColumnFamily.META


def founded(engine: Engine | None = None) -> ControlState:
    """A cluster with three stores and three regions."""
    return ControlState.seed(engine or MemoryEngine(), stores=[store(s) for s in (1, 2, 3)], regions=three_regions())


# ---- seed -----------------------------------------------------------------------------------------------------------


def test_a_new_cluster_has_its_topology_and_only_unused_ids() -> None:
    state = founded()
    assert state.stores() == (store(1), store(2), store(3))
    assert state.store(StoreId(2)) == store(2)
    assert state.store(StoreId(9)) is None
    assert tuple(state.directory) == three_regions()
    assert state.tso_ahead == 0
    assert state.next_id == 304  # peer 303 has the highest id in use


def test_the_first_free_id_can_be_set_higher() -> None:
    state = ControlState.seed(MemoryEngine(), stores=[store(1)], regions=[region(1, stores=(1,))], next_id=5_000)
    assert state.apply(AllocIds(1)) == AllocIdsReply(5_000, 1)


def test_all_founding_stores_derive_the_same_state_in_any_order() -> None:
    one = founded()
    other = ControlState.seed(
        MemoryEngine(), stores=[store(s) for s in (3, 1, 2)], regions=tuple(reversed(three_regions()))
    )
    assert snapshot_of(one) == snapshot_of(other)


@pytest.mark.parametrize(
    ("stores", "regions", "reason"),
    [
        ([], [region(1)], "no store"),
        ([store(1), store(1)], [region(1, stores=(1,))], "twice"),
        ([store(0)], [region(1, stores=(1,))], "is below 1"),
        ([StoreInfo(StoreId(1), "", "x:1")], [region(1, stores=(1,))], "address"),
        ([store(1)], [], "no region"),
        ([store(1)], [region(1, stores=(1, 2))], "store 2"),
        ([store(1)], [region(1, b"", b"m", stores=(1,))], "gap"),
        ([store(1)], [region(1, stores=(1,), state=RegionState.NEW)], "NEW"),
        ([store(1)], [region(1, b"", b"m", stores=(1,)), region(2, b"a", b"", stores=(1,))], "overlap"),
        (
            [store(1)],
            [
                region(1, b"", b"m", stores=(1,)),
                msgspec.structs.replace(region(2, b"m", b""), peers=region(1, stores=(1,)).peers),
            ],
            "peer id",
        ),
    ],
)
def test_an_inconsistent_topology_is_refused_without_effect(
    stores: Sequence[StoreInfo], regions: Sequence[Region], reason: str
) -> None:
    engine = MemoryEngine()
    with pytest.raises(ControlSeedError, match=reason):
        ControlState.seed(engine, stores=stores, regions=regions)
    assert engine.seek(META, b"\0") is None


def test_a_cluster_can_be_founded_only_once() -> None:
    engine = MemoryEngine()
    founded(engine)
    with pytest.raises(AssertionError):
        founded(engine)


# ---- commands -------------------------------------------------------------------------------------------------------


def test_tso_ahead_never_decreases() -> None:
    state = founded()
    assert state.apply(ExtendTsoWindow(ts_of(5_000))) is None
    assert state.apply(ExtendTsoWindow(ts_of(4_000))) is None
    assert state.tso_ahead == ts_of(5_000)


@pytest.mark.parametrize("until", [0, -1, TS_MAX + 1, (1 << 64) - 1])
def test_a_window_out_of_range_is_refused_without_effect(until: int) -> None:
    state = founded()
    reply = state.apply(ExtendTsoWindow(Ts(until)))
    assert isinstance(reply, InvalidArgument)
    assert state.tso_ahead == 0


def test_no_id_is_allocated_twice() -> None:
    state = founded()
    assert state.apply(AllocIds(10)) == AllocIdsReply(304, 10)
    assert state.apply(AllocIds(1)) == AllocIdsReply(314, 1)


def test_an_allocation_out_of_range_is_refused_without_effect() -> None:
    state = founded()
    before = snapshot_of(state)
    assert state.apply(AllocIds(0)) == InvalidArgument("count", "0 is below 1")
    assert state.apply(AllocIds(IDS_COUNT_MAX + 1)) == LimitExceeded("ids_count_max", IDS_COUNT_MAX, IDS_COUNT_MAX + 1)
    assert snapshot_of(state) == before


def test_a_store_can_be_registered_and_changed() -> None:
    state = founded()
    assert state.apply(PutStore(store(4))) is True
    assert state.apply(PutStore(store(4))) is False
    assert state.apply(PutStore(store(4, port=9000))) is True
    assert state.store(StoreId(4)) == store(4, port=9000)
    assert isinstance(state.apply(PutStore(store(0))), InvalidArgument)


def test_a_store_keeps_its_first_nonce() -> None:
    state = founded()
    assert state.nonces() == ()
    assert state.apply(PutStore(store(2), b"first")) is True
    assert state.apply(PutStore(store(2), b"later")) is False
    assert state.apply(PutStore(store(2, port=9000), b"later")) is True
    assert state.nonces() == ((StoreId(2), b"first"),)


def test_only_a_newer_epoch_changes_a_region() -> None:
    state = founded()
    assert state.apply(PutRegion(region(1, b"", b"h"))) is False
    assert state.apply(PutRegion(region(1, b"", b"h", conf_ver=2, stores=(1, 2)))) is True
    assert state.apply(PutRegion(region(1, b"", b"h"))) is False
    found = state.directory.get(RegionId(1))
    assert found is not None
    assert found.epoch.conf_ver == 2
    assert isinstance(state.apply(PutRegion(region(1, b"z", b"a", version=9))), InvalidArgument)


def test_ids_of_a_reported_region_are_never_allocated() -> None:
    state = founded()
    state.apply(PutRegion(region(1, b"", b"d", version=2)))
    state.apply(PutRegion(region(400, b"d", b"h", version=2)))  # the region's peers have the ids 40001..40003
    assert state.apply(AllocIds(1)) == AllocIdsReply(40_004, 1)


def test_a_merged_region_is_deleted_from_the_engine_too() -> None:
    engine = MemoryEngine()
    state = founded(engine)
    assert state.apply(PutRegion(region(1, b"", b"p", version=2))) is True
    assert engine.get(META, control_region_key(RegionId(2))) is None
    assert [r.id for r in read_regions(engine)] == [1, 3]
    assert tuple(ControlState(engine).directory) == tuple(state.directory)


def test_leader_hints_are_not_replicated() -> None:
    one, other = founded(), founded()
    one.directory.note_leader(RegionId(1), StoreId(2), Term(3))
    assert snapshot_of(one) == snapshot_of(other)


def test_commands_can_be_encoded_and_decoded() -> None:
    for command in (ExtendTsoWindow(Ts(7)), AllocIds(3), PutStore(store(1)), PutRegion(region(1))):
        assert decode_command(encode_body(command)) == command
    with pytest.raises(msgspec.DecodeError):
        decode_command(b"\x93\x09\x01\x02")


# ---- durability -----------------------------------------------------------------------------------------------------


def test_state_and_applied_index_return_to_the_same_checkpoint_after_a_crash() -> None:
    engine = MemoryEngine()
    state = founded(engine)
    log: list[ControlCommand] = [
        ExtendTsoWindow(ts_of(1_000)),
        AllocIds(5),
        PutStore(store(4)),
        PutRegion(region(1, b"", b"d", version=2)),
        AllocIds(7),
        ExtendTsoWindow(ts_of(9_000)),
    ]
    replies = []
    for at, command in enumerate(log):
        replies.append(state.apply(command))
        engine.put(META, apply_state_key(RegionId(0)), b"%d" % (at + 1))
        if at == 2:
            engine.checkpoint()
    reached = snapshot_of(state)
    engine.crash()

    state = ControlState(engine)
    applied = int(engine.get(META, apply_state_key(RegionId(0))) or b"0")
    assert applied == 3
    assert state.tso_ahead == ts_of(1_000)
    assert [state.apply(command) for command in log[applied:]] == replies[applied:]
    assert snapshot_of(state) == reached


def test_state_survives_a_restart_on_lmdb(tmp_path: Path) -> None:
    engine = LmdbEngine(tmp_path / "env")
    state = founded(engine)
    state.apply(ExtendTsoWindow(ts_of(1_000)))
    state.apply(AllocIds(5))
    state.apply(PutRegion(region(1, b"", b"p", version=2)))
    engine.checkpoint()
    kept = snapshot_of(state)
    state.apply(ExtendTsoWindow(ts_of(2_000)))
    engine.close()

    engine = LmdbEngine(tmp_path / "env")
    assert snapshot_of(ControlState(engine)) == kept
    engine.close()


def test_after_a_restart_the_oracle_issues_above_everything_before() -> None:
    """An oracle that started with the time of its clock would repeat timestamps."""
    engine = MemoryEngine()
    issued: list[int] = []
    founded(engine)
    for now_ms in (50_000, 50_001, 10_000, 5, 60_000):
        state = ControlState(engine)
        oracle = Oracle()
        oracle.lead(state.tso_ahead)
        until = oracle.wanted_window(ClockReading(0, now_ms, now_ms))
        assert until is not None
        state.apply(ExtendTsoWindow(until))
        engine.checkpoint()
        oracle.window_committed(until)
        for _ in range(3):
            reply = oracle.grant(ClockReading(0, now_ms, now_ms), 2)
            assert reply is not None
            issued += [reply.first, reply.first + reply.step]
        engine.crash()
    assert issued == sorted(set(issued))


@pytest.mark.parametrize(
    "key",
    [CONTROL_TSO_KEY, CONTROL_NEXT_ID_KEY, control_store_key(StoreId(1)), control_region_key(RegionId(1))],
)
def test_a_damaged_record_raises_corruption_error(key: bytes) -> None:
    engine = MemoryEngine()
    founded(engine)
    engine.put(META, key, b"\xc1")
    with pytest.raises(CorruptionError):
        ControlState(engine)


# ---- snapshots ------------------------------------------------------------------------------------------------------


def test_a_snapshot_replaces_the_state_in_memory_and_in_the_engine() -> None:
    engines = MemoryEngine(), MemoryEngine()
    ahead, behind = founded(engines[0]), founded(engines[1])
    ahead.apply(ExtendTsoWindow(ts_of(8_000)))
    ahead.apply(AllocIds(100))
    ahead.apply(PutStore(store(4)))
    ahead.apply(PutRegion(region(1, b"", b"p", version=2)))
    copy_state(behind, engines[1], engines[0])
    assert snapshot_of(behind) == snapshot_of(ahead) == snapshot_of(ControlState(engines[1]))
    assert behind.apply(AllocIds(1)) == ahead.apply(AllocIds(1))


def test_a_snapshot_with_lower_timestamps_or_ids_is_refused() -> None:
    engines = MemoryEngine(), MemoryEngine()
    ahead, behind = founded(engines[0]), founded(engines[1])
    ahead.apply(ExtendTsoWindow(ts_of(8_000)))
    with pytest.raises(AssertionError):
        copy_state(ahead, engines[0], engines[1])
    behind.apply(AllocIds(1))
    behind.apply(ExtendTsoWindow(ts_of(9_000)))
    with pytest.raises(AssertionError):
        copy_state(behind, engines[1], engines[0])


def test_a_snapshot_may_have_a_gap_while_a_split_is_being_reported() -> None:
    engines = MemoryEngine(), MemoryEngine()
    ahead, behind = founded(engines[0]), founded(engines[1])
    ahead.apply(PutRegion(region(9, b"c", b"h", version=2)))
    assert ahead.directory.fault() is not None
    copy_state(behind, engines[1], engines[0])
    assert tuple(behind.directory) == tuple(ahead.directory)


# ---- any commands ---------------------------------------------------------------------------------------------------

keys = st.sampled_from([b"", b"d", b"h", b"m", b"p", b"z"])
regions = st.builds(
    region,
    st.integers(0, 5),
    keys,
    keys,
    version=st.integers(0, 4),
    conf_ver=st.integers(1, 3),
    stores=st.sampled_from([(1, 2, 3), (1,), (2, 3), ()]),
)
commands = st.one_of(
    st.builds(ExtendTsoWindow, st.integers(-1, 10_000).map(lambda n: Ts(n * 1000))),
    st.builds(AllocIds, st.integers(-1, 50)),
    st.builds(PutStore, st.builds(store, st.integers(0, 5), port=st.integers(7000, 7001))),
    st.builds(PutRegion, regions),
)


@pytest.mark.soak
@settings(max_examples=300, deadline=None)
@given(log=st.lists(commands, max_size=30), restart_at=st.integers(0, 30))
def test_replicas_engines_and_snapshots_agree_after_any_commands(log: list[ControlCommand], restart_at: int) -> None:
    engines = MemoryEngine(), MemoryEngine()
    leader, follower = founded(engines[0]), founded(engines[1])
    tso_ahead, next_id, allocated = leader.tso_ahead, leader.next_id, set[int]()
    for at, command in enumerate(log):
        reply = leader.apply(command)
        if at == restart_at:
            follower = ControlState(engines[1])  # restart
        assert follower.apply(command) == reply
        if isinstance(reply, AllocIdsReply):
            fresh = set(range(reply.first, reply.first + reply.count))
            assert not allocated & fresh
            allocated |= fresh
        assert leader.tso_ahead >= tso_ahead
        assert leader.next_id >= next_id
        tso_ahead, next_id = leader.tso_ahead, leader.next_id
    assert snapshot_of(leader) == snapshot_of(follower) == snapshot_of(ControlState(engines[0]))
    engine = MemoryEngine()
    restored = founded(engine)
    copy_state(restored, engine, engines[0])
    assert snapshot_of(restored) == snapshot_of(leader)
    used = {i for r in leader.directory for i in (r.id, *(p.id for p in r.peers))}
    assert max(used, default=0) < leader.next_id


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(log=st.lists(commands.filter(lambda c: not isinstance(c, AllocIds)), max_size=20))
def test_applying_a_command_twice_has_no_further_effect(log: list[ControlCommand]) -> None:
    once, twice = founded(), founded()
    for command in log:
        once.apply(command)
        twice.apply(command)
        again = twice.apply(command)
        assert again is None or again is False or isinstance(again, InvalidArgument)
    assert snapshot_of(once) == snapshot_of(twice)


def test_an_origin_within_an_earlier_window_is_ignored() -> None:
    engine = MemoryEngine()
    state = ControlState(engine)
    state.apply(ExtendTsoWindow(ts_of(5_000), origin=ts_of(2_000)))
    state.apply(ExtendTsoWindow(ts_of(6_000), origin=ts_of(3_000)))
    assert state.tso_origin == ControlState(engine).tso_origin == ts_of(2_000)
