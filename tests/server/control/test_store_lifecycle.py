"""The states of stores in group 0: how stores join and leave, and which requests are refused."""

from collections.abc import Set
from itertools import product

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nokv.control.replicated.state import ControlState
from nokv.control.replicated.store_lifecycle import (
    STORES_MAX,
    TRANSITIONS,
    DecommissionContext,
    decommission_fault,
)
from nokv.proto.control import ControlCommand, PutRegion, PutStore
from nokv.proto.errors import InvalidArgument, StoreRefused
from nokv.proto.ids import StoreId
from nokv.proto.region import Region
from nokv.proto.stores import (
    ChangeStore,
    RegisterStore,
    StoreEvent,
    StoreInfo,
    StoreRecord,
    StoreRefusalReason,
    StoreState,
)
from nokv.storage.engine import ColumnFamily, Engine
from nokv.storage.keys import control_store_state_key
from nokv.storage.memory_engine import MemoryEngine
from tests.server.control.builders import copy_state, region, snapshot_of, store, three_regions

S3 = StoreId(3)


def founded(engine: Engine | None = None) -> ControlState:
    """Three stores, and three regions with replicas on all of them."""
    return ControlState.seed(engine or MemoryEngine(), stores=[store(s) for s in (1, 2, 3)], regions=three_regions())


def change(state: ControlState, event: StoreEvent, at: StoreId = S3) -> StoreState | StoreRefusalReason:
    """Apply an event. Returns the new state, or the reason why the event was refused."""
    reply = state.apply(ChangeStore(at, event))
    if isinstance(reply, StoreRecord):
        return reply.state
    assert isinstance(reply, StoreRefused)
    return StoreRefusalReason(reply.code)


def register(state: ControlState, nonce: bytes, *, port: int, store_id: int = 0) -> StoreInfo | StoreRefusalReason:
    """Let a store ask to join. Returns the registered store, or the reason why it was refused."""
    info = StoreInfo(StoreId(store_id), f"127.0.0.1:{port}", f"127.0.0.1:{port + 1}")
    reply = state.apply(RegisterStore(info, nonce))
    if isinstance(reply, StoreInfo):
        return reply
    assert isinstance(reply, StoreRefused)
    return StoreRefusalReason(reply.code)


def empty(state: ControlState, at: int = 3) -> None:
    """Remove all replicas of a store from the directory."""
    for one in tuple(state.directory):
        left = tuple(peer.store_id for peer in one.peers if peer.store_id != at)
        state.apply(PutRegion(region(one.id, one.start, one.end, conf_ver=one.epoch.conf_ver + 1, stores=left)))


# ---- joining --------------------------------------------------------------------------------------------------------


def test_a_joining_store_gets_an_unused_id() -> None:
    state = founded()
    before = state.next_id
    new = register(state, b"a", port=9000)
    assert isinstance(new, StoreInfo) and new.id == before and state.next_id == before + 1
    assert state.store_record(new.id) == StoreRecord(StoreState.UP, b"a")
    own = register(state, b"b", port=9010, store_id=5000)
    assert isinstance(own, StoreInfo) and own.id == 5000 and state.next_id == 5001


def test_requests_to_join_with_the_same_nonce_give_the_same_store() -> None:
    state = founded()
    first = register(state, b"a", port=9000)
    again = register(state, b"a", port=9999)
    assert first == again and len(state.stores()) == 4
    assert register(state, b"b", port=9000) is StoreRefusalReason.ADDRESS_TAKEN
    assert register(state, b"b", port=9001) is StoreRefusalReason.ADDRESS_TAKEN
    assert register(state, b"b", port=9100, store_id=1) is StoreRefusalReason.ID_TAKEN
    assert register(state, b"", port=9100) is StoreRefusalReason.WRONG_STATE
    assert register(state, b"x" * 65, port=9100) is StoreRefusalReason.WRONG_STATE
    assert isinstance(state.apply(RegisterStore(StoreInfo(StoreId(0), "", "a:1"), b"c")), InvalidArgument)


def test_the_number_of_stores_is_limited() -> None:
    state = founded()
    for at in range(STORES_MAX - 3):
        assert isinstance(register(state, b"n%d" % at, port=10_000 + 2 * at), StoreInfo)
    assert register(state, b"one more", port=9000) is StoreRefusalReason.TOO_MANY_STORES


# ---- leaving --------------------------------------------------------------------------------------------------------


def test_a_store_leaves_in_three_steps_once_it_has_no_replicas() -> None:
    engine = MemoryEngine()
    state = founded(engine)
    assert change(state, StoreEvent.DECOMMISSION) is StoreState.LEAVING
    assert change(state, StoreEvent.EMPTIED) is StoreRefusalReason.WRONG_STATE, "a store with replicas is not empty"
    assert change(state, StoreEvent.CANCEL) is StoreState.UP
    assert change(state, StoreEvent.DECOMMISSION) is StoreState.LEAVING
    empty(state)
    assert change(state, StoreEvent.REMOVED) is StoreRefusalReason.WRONG_STATE
    assert change(state, StoreEvent.EMPTIED) is StoreState.OFFLINE
    assert change(state, StoreEvent.CANCEL) is StoreRefusalReason.WRONG_STATE
    state.apply(PutRegion(region(1, b"", b"h", conf_ver=3, learners=(3,))))
    assert change(state, StoreEvent.REMOVED) is StoreRefusalReason.WRONG_STATE, (
        "a store that was just given a learner cannot be removed"
    )
    state.apply(PutRegion(region(1, b"", b"h", conf_ver=4, stores=(1, 2))))
    assert change(state, StoreEvent.REMOVED) is StoreState.TOMBSTONE
    assert change(state, StoreEvent.DECOMMISSION) is StoreRefusalReason.WRONG_STATE
    assert [info.id for info in state.stores()] == [1, 2]
    assert snapshot_of(ControlState(engine)) == snapshot_of(state)


def test_the_key_of_a_store_that_has_left_stays_known() -> None:
    """Other stores must still accept connections of this store, to tell it that it has left."""
    engine = MemoryEngine()
    state = founded(engine)
    state.apply(PutStore(msgspec.structs.replace(store(3), server_key="k" * 40)))
    empty(state)
    for event in (StoreEvent.DECOMMISSION, StoreEvent.EMPTIED):
        change(state, event)
        assert state.removed_store_keys() == ()
    for _again in range(2):
        assert change(state, StoreEvent.REMOVED) is StoreState.TOMBSTONE
        assert state.removed_store_keys() == ControlState(engine).removed_store_keys() == ("k" * 40,)


def test_records_of_an_older_format_can_be_read() -> None:
    engine = MemoryEngine()
    founded(engine)
    engine.put(ColumnFamily.META, control_store_state_key(StoreId(9)), msgspec.msgpack.encode((3, b"nonce")))
    state = ControlState(engine)
    assert state.store_record(StoreId(9)) == StoreRecord(StoreState.TOMBSTONE, b"nonce")
    assert state.removed_store_keys() == ()


def test_a_store_that_has_left_cannot_come_back_but_its_address_is_free() -> None:
    state = founded()
    left = register(state, b"a", port=9000)
    assert isinstance(left, StoreInfo)
    for event in (StoreEvent.DECOMMISSION, StoreEvent.EMPTIED, StoreEvent.REMOVED):
        change(state, event, left.id)
    assert isinstance(state.apply(PutStore(left)), InvalidArgument)
    assert register(state, b"a", port=9000) is StoreRefusalReason.WRONG_STATE, (
        "a store that has left cannot register again with its old nonce"
    )
    assert register(state, b"b", port=9100, store_id=left.id) is StoreRefusalReason.ID_TAKEN
    again = register(state, b"c", port=9000)
    assert isinstance(again, StoreInfo) and again.id > left.id
    record = state.store_record(left.id)
    assert record is not None and record.state is StoreState.TOMBSTONE


def test_events_of_an_unknown_store_are_refused() -> None:
    state = founded()
    assert state.store_record(StoreId(99)) is None
    for event in StoreEvent:
        assert change(state, event, StoreId(99)) is StoreRefusalReason.UNKNOWN


def test_states_only_advance_except_for_a_cancelled_decommission() -> None:
    for state, event in product(StoreState, StoreEvent):
        after = TRANSITIONS.get((state, event))
        assert after is None or after >= state or (state, after) == (StoreState.LEAVING, StoreState.UP)
    after_tombstone = {after for (state, _event), after in TRANSITIONS.items() if state is StoreState.TOMBSTONE}
    assert after_tombstone == {StoreState.TOMBSTONE}


events = st.builds(ChangeStore, st.sampled_from([1, 2, 3, 4, 9]).map(StoreId), st.sampled_from(list(StoreEvent)))
joins = st.builds(
    lambda id_, port, nonce: RegisterStore(StoreInfo(StoreId(id_), f"a:{port}", f"a:{port + 1}"), nonce),
    st.sampled_from([0, 0, 3, 9]),
    st.sampled_from([7030, 9000, 9010]),
    st.sampled_from([b"a", b"b", b""]),
)
moves = st.builds(
    lambda version, stores: PutRegion(region(1, b"", b"h", conf_ver=version, stores=stores)),
    st.integers(1, 5),
    st.sampled_from([(1, 2, 3), (1, 2), (1, 2, 4)]),
)


@pytest.mark.soak
@settings(max_examples=300, deadline=None)
@given(log=st.lists(st.one_of(events, joins, moves), max_size=40), restart_at=st.integers(0, 40))
def test_ids_are_never_used_again_and_addresses_never_shared_after_any_commands(
    log: list[ControlCommand], restart_at: int
) -> None:
    engines = MemoryEngine(), MemoryEngine()
    one, other = founded(engines[0]), founded(engines[1])
    for state in (one, other):
        for at in (2, 3):  # so that store 3 can leave
            state.apply(PutRegion(region(at, *((b"h", b"p") if at == 2 else (b"p", b"")), conf_ver=2, stores=(1, 2))))
    dead: set[StoreId] = set()
    for at, command in enumerate(log):
        reply = one.apply(command)
        if at == restart_at:
            other = ControlState(engines[1])
        assert other.apply(command) == reply
        alive = {info.id for info in one.stores()}
        assert not alive & dead
        dead |= {id_ for id_, record in one.store_records().items() if record.state is StoreState.TOMBSTONE}
        assert dead == {id_ for id_, record in one.store_records().items() if record.state is StoreState.TOMBSTONE}
        addresses = [address for info in one.stores() for address in (info.client_addr, info.peer_addr)]
        assert len(set(addresses)) == len(addresses)
    assert snapshot_of(one) == snapshot_of(other)
    engine = MemoryEngine()
    restored = ControlState(engine)
    copy_state(restored, engine, engines[0])
    assert snapshot_of(restored) == snapshot_of(one)


# ---- the check before -----------------------------------------------------------------------------------------------


def group_zero(*stores: int, learners: tuple[int, ...] = ()) -> Region:
    """Group 0 with these members."""
    return region(0, stores=(*stores, *learners), learners=learners)


def refusal(
    store_id: int, directory: tuple[Region, ...], zero: Region, alive: set[int], leaving: Set[int] = frozenset()
) -> StoreRefusalReason | None:
    """The reason why a store should not leave. The stores in `alive` send heartbeats. Stores are UP unless they are in
    `leaving`."""
    others, going = frozenset(map(StoreId, alive)), frozenset(map(StoreId, leaving))
    refused = decommission_fault(StoreId(store_id), directory, zero, DecommissionContext(others - going, others, going))
    return None if refused is None else StoreRefusalReason(refused.code)


def test_a_store_can_leave_if_its_replicas_find_stores_and_majorities_remain() -> None:
    three = three_regions()
    assert refusal(3, three, group_zero(1, 2, 3), {1, 2}) is StoreRefusalReason.TOO_FEW_STORES
    assert refusal(3, three, group_zero(1, 2, 3), {1, 2, 4}) is None
    assert refusal(3, three, group_zero(1, 2, 3), {1, 4, 5}) is StoreRefusalReason.NO_QUORUM
    assert refusal(4, three, group_zero(1, 2, 3), {1, 2, 3}) is None, "store 4 has no replicas, so it can leave"
    assert refusal(4, three, group_zero(1, 2, 3), set()) is None
    assert refusal(4, three, group_zero(1, 2, 3, 4), {1}) is StoreRefusalReason.NO_QUORUM
    alone = (region(1, stores=(1,)),)
    assert refusal(1, alone, group_zero(1), {2}) is None, "a single replica can move away while its store is alive"
    assert refusal(1, alone, group_zero(1), set()) is StoreRefusalReason.TOO_FEW_STORES


def test_a_second_store_cannot_leave_if_the_first_one_needs_it() -> None:
    """Store 2 can leave because its replicas can move to store 3. While store 2 leaves, store 3 must stay, although it
    has no replicas yet."""
    two, zero = (region(1, stores=(1, 2)),), group_zero(1, 2, 3)
    assert refusal(2, two, zero, {1, 3}) is None
    assert refusal(3, two, zero, {1, 2}, {2}) is StoreRefusalReason.TOO_FEW_STORES
    assert refusal(3, two, zero, {1, 2, 4}, {2}) is None
    on_its_way = (region(1, stores=(1, 2, 4), learners=(4,)),)
    assert refusal(3, on_its_way, zero, {1, 2, 4}, {2}) is None, (
        "the region has two remaining replicas and a learner that replaces the third"
    )
