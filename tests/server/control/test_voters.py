"""Which stores vote in group 0, and how the members of group 0 change one step at a time."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from nokv.control.leader.voters import (
    CAUGHT_UP_ENTRIES,
    GroupZeroMembers,
    MemberStep,
    control_voters_wanted,
    next_steps,
    spread_voters,
    successor,
    surplus_voters,
)
from nokv.proto.ids import GROUP_ZERO, PeerId, StoreId
from nokv.proto.region import FIRST_EPOCH, Peer, PeerRole, Region
from nokv.proto.replication.region_changes import PeerChangeKind
from nokv.proto.stores import StoreState
from nokv.proto.vitals import ABSENT_MS
from nokv.region.membership import with_changes, without_joint
from nokv.region.spread import Spread
from tests.server.control.builders import labelled


def members(
    zero: Region, *, states: dict[int, StoreState] | None = None, silent: dict[int, int] | None = None, **more: int
) -> GroupZeroMembers:
    """The information that the leader on store 1 has. All stores are UP, alive and up to date, except as given."""
    stores = {peer.store_id: StoreState.UP for peer in zero.peers}
    stores |= {StoreId(id_): state for id_, state in (states or {}).items()}
    silence_ms = dict.fromkeys(stores, 100) | {StoreId(id_): ms for id_, ms in (silent or {}).items()}
    lag = more.get("lag", 0)
    matches = {peer.id: 1000 - (lag if peer.role is PeerRole.LEARNER else 0) for peer in zero.peers}
    return GroupZeroMembers(StoreId(1), zero, stores, silence_ms, matches, 1000)


def step(group: GroupZeroMembers, *, voters_max: int = 5) -> tuple[int, ...] | None:
    """The kind and the stores of the next membership change of group 0."""
    changes = next(next_steps(group, voters_max=voters_max, gone_ms=60_000), None)
    return None if changes is None else (changes[0].kind, *(change.store_id for change in changes))


def zero(*stores: int, learners: tuple[int, ...] = ()) -> Region:
    """Group 0 with these members. The peer id of a store is its store id."""
    peers = [Peer(PeerId(store), StoreId(store), PeerRole.VOTER) for store in stores]
    peers += [Peer(PeerId(store), StoreId(store), PeerRole.LEARNER) for store in learners]
    return Region(GROUP_ZERO, b"", b"", FIRST_EPOCH, tuple(peers))


ADD, PROMOTE = PeerChangeKind.ADD_LEARNER, PeerChangeKind.PROMOTE
REMOVE, DEMOTE = PeerChangeKind.REMOVE, PeerChangeKind.DEMOTE
UP, LEAVING, OFFLINE = StoreState.UP, StoreState.LEAVING, StoreState.OFFLINE


@pytest.mark.parametrize(
    ("group", "expected"),
    [
        (members(zero(1, 2, 3)), None),
        (members(zero(1, 2, 3), states={4: UP}), (ADD, 4)),
        (members(zero(1, 2, 3), states={4: UP}, silent={4: ABSENT_MS}), None),
        (members(zero(1, 2, 3), states={4: OFFLINE}), None),
        (members(zero(1, 2, 3, learners=(4,))), None),
        (members(zero(1, 2, 3, learners=(4, 5))), (PROMOTE, 4, 5)),
        (members(zero(1, 2, 3, 4, learners=(5,))), (PROMOTE, 5)),
        (members(zero(1, 2, 3, 4, learners=(5,)), lag=CAUGHT_UP_ENTRIES + 1), None),
        (members(zero(1, 2, 3, 4, learners=(5,)), lag=1000), None),
        (members(zero(1, 2, 3, 4, learners=(5,)), states={5: LEAVING}), None),
        (members(zero(1, 2, 3, 4, learners=(5,)), silent={5: ABSENT_MS}), None),
        (members(zero(1, learners=(2,))), None),
        (members(zero(1, learners=(2, 3))), (PROMOTE, 2, 3)),
        (members(zero(1, learners=(2, 3)), silent={2: ABSENT_MS}), None),
        (members(zero(1, learners=(2, 3, 4)), silent={2: ABSENT_MS}), (PROMOTE, 3, 4)),
        (replace(members(zero(1, learners=(2, 3))), labels=labelled("a b c")), (PROMOTE, 2, 3)),
        (replace(members(zero(1, learners=(2, 3)), silent={2: ABSENT_MS}), labels=labelled("a b c")), None),
        (members(zero(1, learners=(2,)), states={1: LEAVING}), (PROMOTE, 2)),
        (members(zero(1, 2)), None),
        (members(zero(1, 2, 3), silent={3: 60_000}), None),
        (members(zero(1, 2, 3, learners=(4,)), silent={3: 59_999}), None),
        (members(zero(1, 2, 3, learners=(4,)), silent={3: 60_000}), (PROMOTE, 4)),
        (members(zero(1, 2, 3, 4), silent={4: 60_000}), (DEMOTE, 4)),
        (members(zero(1, 2, 3, 4, 5), silent={4: 60_000, 5: 60_000}), (DEMOTE, 4)),
        (members(zero(1, 2, 3, 4, 5, learners=(6, 7))), None),
        (members(zero(1, 2, 3, 4, 5, learners=(6,)), silent={5: 60_000}), (PROMOTE, 6)),
        (members(zero(1, 2, 3, 4, 5, 6), silent={5: 60_000}), (DEMOTE, 5)),
        (members(zero(1, 2, 3, 4, 5, learners=(6,)), silent={5: 59_999}), None),
        (members(zero(1, 2, 3, 4, 5), silent={5: 60_000}), None),
        (members(zero(1, 2, 3), states={3: LEAVING}), None),
        (members(zero(1, 2, 3), states={3: OFFLINE}), (DEMOTE, 3)),
        (members(zero(1, 2, learners=(3,)), states={3: OFFLINE}), None),
        (members(zero(1, 2, learners=(3,)), states={3: OFFLINE}, silent={3: ABSENT_MS}), (REMOVE, 3)),
        (members(zero(1, 2, 3), states={1: OFFLINE}), None),
    ],
)
def test_the_next_change_of_group_zeros_members(group: GroupZeroMembers, expected: tuple[int, ...] | None) -> None:
    assert step(group) == expected


def test_a_change_that_is_impossible_does_not_block_others() -> None:
    """Store 2 has left, but its vote cannot be removed while store 3 is dead. A new store can still join and become a
    voter."""
    group = members(zero(1, 2, 3), states={2: OFFLINE, 4: UP}, silent={3: 100_000})
    steps = [(one.kind, one.store_id) for (one,) in next_steps(group, voters_max=5, gone_ms=60_000)]
    assert steps == [(DEMOTE, 2), (ADD, 4)]


def test_a_leader_that_leaves_transfers_its_leadership_first() -> None:
    assert successor(members(zero(1, 2, 3))) is None
    assert successor(members(zero(1, 2, 3), states={1: LEAVING})) == 2
    assert successor(members(zero(1, 2, 3), states={1: LEAVING}, silent={2: ABSENT_MS, 3: ABSENT_MS})) is None
    assert successor(members(zero(1, learners=(2,)), states={1: LEAVING})) is None


def test_two_leaving_stores_do_not_transfer_the_leadership_back_and_forth() -> None:
    """If the leadership were transferred, the new leader, which is leaving too, would transfer the leadership back in
    its next tick."""
    assert successor(members(zero(1, 2, 3), states={1: LEAVING, 2: LEAVING})) == 3
    assert successor(members(zero(1, 2), states={1: LEAVING, 2: LEAVING})) is None
    assert successor(members(zero(1, 2), states={1: OFFLINE, 2: LEAVING})) == 2, (
        "store 2 becomes leader, so that it can remove the vote of store 1"
    )
    assert successor(members(zero(1, 2), states={1: OFFLINE, 2: OFFLINE})) is None


def after_step(group: Region, changes: MemberStep) -> Region:
    after = with_changes(group, changes)
    return without_joint(after) if after.joint else after


def at_rest(start: Region, states: dict[int, StoreState], *, dead: set[int], voters_max: int = 5) -> Region:
    """The members of group 0 after all changes. A change affects one vote or gives two, never that of the leader."""
    silent = {id_: ABSENT_MS for id_, one in states.items() if one is OFFLINE} | dict.fromkeys(dead, 60_000)
    now, steps = start, 0
    while True:
        group = members(now, states=states, silent=silent)
        change = next(next_steps(group, voters_max=voters_max, gone_ms=60_000), None)
        if change is None:
            return now
        steps += 1
        assert steps < 40, "the votes still change after 40 steps"
        before = votes(now)
        now = after_step(now, change)
        assert len(before - votes(now)) <= 1 and len(before ^ votes(now)) <= 2 and 1 in votes(now)
        assert all(peer.id == peer.store_id for peer in now.peers)


def votes(group: Region) -> set[int]:
    return {peer.store_id for peer in group.peers if peer.role is PeerRole.VOTER}


@pytest.mark.parametrize(
    ("founded_by", "joined", "dead", "expected"),
    [
        ({1}, {2}, set(), {1}),
        ({1}, {2, 3}, set(), {1, 2, 3}),
        ({1}, {2, 3, 4}, set(), {1, 2, 3}),
        ({1}, {2, 3, 4, 5, 6}, set(), {1, 2, 3, 4, 5}),
        ({1, 2}, set(), set(), {1, 2}),
        ({1, 2}, {3}, set(), {1, 2, 3}),
        ({1, 2, 3}, {4}, {3}, {1, 2, 4}),
        ({1, 2, 3}, set(), {3}, {1, 2, 3}),
        ({1, 2, 3, 4}, set(), {2}, {1, 3, 4}),
        ({1, 2, 3, 4, 5}, set(), {2}, {1, 2, 3, 4, 5}),
        ({1, 2, 3, 4, 5}, set(), {2, 3}, {1, 4, 5}),
        ({1, 2, 3, 4, 5}, {6}, {2, 3}, {1, 4, 5}),
    ],
)
def test_the_voters_are_those_that_survive_the_most_failures(
    founded_by: set[int], joined: set[int], dead: set[int], expected: set[int]
) -> None:
    """A dead store must not keep its vote after another store has joined. If a dead store kept its vote, the next
    failure could stop the cluster."""
    assert votes(at_rest(zero(*founded_by), dict.fromkeys(joined, UP), dead=dead)) == expected


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(
    start=st.sampled_from([zero(1), zero(1, 2, 3), zero(1, 2, 3, 4, 5, 6), zero(1, 2, 3, learners=(4, 5))]),
    states=st.dictionaries(st.integers(2, 8), st.sampled_from([UP, LEAVING, OFFLINE]), max_size=7),
    dead=st.sets(st.integers(2, 8), max_size=2),
    voters_max=st.integers(1, 5),
)
def test_changes_come_to_an_end_and_each_one_takes_at_most_one_vote(
    start: Region, states: dict[int, StoreState], dead: set[int], voters_max: int
) -> None:
    end = at_rest(start, states, dead=dead, voters_max=voters_max)
    roles = {peer.store_id: peer.role for peer in end.peers}
    assert not any(id_ in roles for id_, one in states.items() if one is OFFLINE)
    assert all(id_ in roles for id_, one in states.items() if one is not OFFLINE and id_ not in dead)
    could_vote = [id_ for id_ in roles.keys() - votes(end) - dead if states.get(id_, UP) is UP]
    assert len(votes(end)) % 2 or not could_vote or len(votes(end)) >= voters_max


def test_a_leaving_leader_does_not_transfer_to_a_store_that_would_transfer_back() -> None:
    assert successor(members(zero(1, 2, 3), states={1: LEAVING}), degraded=(2,)) == 3
    assert successor(members(zero(1, 2), states={1: LEAVING}), degraded=(2,)) is None
    assert successor(members(zero(1, 2), states={1: OFFLINE}), degraded=(2,)) == 2


# ---- labels ---------------------------------------------------------------------------------------------------------


def settled(group: GroupZeroMembers) -> GroupZeroMembers:
    """The members after all steps. A leader that must lose its vote hands over, as the manifest does."""
    for _ in range(20):
        change = next(next_steps(group, voters_max=5, gone_ms=60_000), None)
        wanted = spread_voters(group, voters_max=5, gone_ms=60_000)
        if change is not None:
            group = replace(group, region=after_step(group.region, change))
            assert len(group.voters) >= 3
        elif surplus_voters(group, wanted):
            group = replace(group, own=wanted[0])
        else:
            return group
    raise AssertionError(f"the voters do not come to rest: {group}")


@pytest.mark.parametrize(
    ("labels", "voters", "silent", "expected"),
    [
        ("a a b b c c", (1, 2, 3, 4, 5, 6), {}, {1, 2, 3, 4, 5}),
        ("a a a b b c", (1, 2, 3, 4, 5, 6), {}, {1, 2, 4, 5, 6}),
        ("a a a a b c", (1, 2, 3, 4, 5, 6), {}, {1, 5, 6}),
        ("a a a b c", (1, 2, 3), {}, {1, 4, 5}),
        ("a a a a a b b c c", (1, 2, 3, 4, 5), {}, {1, 2, 6, 7, 8}),
        ("a a a b b b", (1, 2, 3), {}, {1, 2, 3, 4, 5}),
        ("- a b c", (1, 2, 3), {}, {2, 3, 4}),
        ("a b", (1, 2), {}, {1, 2}),
        ("a a b b c c", (1, 2, 3, 5, 6), {5: 59_999, 6: 59_999}, {1, 2, 3, 5, 6}),
        ("a a b b c c", (1, 2, 3, 4, 5), {5: 60_000}, {1, 2, 3, 4, 6}),
        ("a a b b c c", (1, 2, 3, 5, 6), {5: 60_000, 6: 60_000}, {1, 2, 3}),
        ("a a a b b c", (1, 2, 3, 4, 5, 6), {6: ABSENT_MS}, {1, 2, 3, 4, 5, 6}),
    ],
)
def test_with_labels_the_voters_survive_the_widest_failure(
    labels: str, voters: tuple[int, ...], silent: dict[int, int], expected: set[int]
) -> None:
    stores = labelled(labels)
    group = members(zero(*voters, learners=tuple(id_ for id_ in stores if id_ not in voters)), silent=silent)
    assert settled(replace(group, labels=stores)).voters == expected


def test_the_preferred_zone_of_leaders_gets_a_voter() -> None:
    group = replace(members(zero(1, 2, 3, learners=(4,))), labels=labelled("a b c d"), leader_zone="d")
    assert settled(group).voters == {1, 2, 4}


@settings(max_examples=100)
@given(
    st.lists(st.sampled_from(["a/x", "a/y", "b/x", "b", "c/x", "d", "-", "/x"]), min_size=3, max_size=9),
    st.integers(3, 9),
    st.sampled_from(["", "a", "d"]),
)
def test_the_voters_come_to_rest_with_any_labels(labels: list[str], founders: int, leader_zone: str) -> None:
    stores = labelled(" ".join(labels))
    group = members(zero(*list(stores)[:founders], learners=tuple(stores)[founders:]))
    assert len(settled(replace(group, labels=stores, leader_zone=leader_zone)).voters) in (3, 5) or not any(
        stores.values()
    )


@pytest.mark.parametrize(
    ("zones", "wanted"), [("-", 1), ("- -", 1), ("- - - -", 3), ("- - - - - - -", 5), ("a a a a b c", 3), ("a b", 1)]
)
def test_the_wanted_number_of_voters_is_odd_and_follows_the_zones(zones: str, wanted: int) -> None:
    labels = labelled(zones)

    assert control_voters_wanted(list(labels), Spread(labels), voters_max=5) == wanted
