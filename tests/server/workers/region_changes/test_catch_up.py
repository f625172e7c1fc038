"""When the source of a move may stop, and how it helps a target that is behind."""

import pytest

from nokv.workers.fairness.backpressure import WriteCredit
from nokv.workers.region_changes.moves.catch_up import BURST_BYTES, HANGS_MS, STUCK_MS, CatchUp
from nokv.workers.replica.states import State
from tests.server.workers.cluster import Cluster


@pytest.fixture
def cluster():
    cluster = Cluster()
    cluster.answer(cluster.put(cluster.leader(), b"first", b""))
    return cluster


def write_much(cluster):
    assert not cluster.answer(cluster.put(cluster.leader(), b"k", bytes(2 * BURST_BYTES))).refused
    cluster.run(500)


def test_a_leader_limits_its_writes_until_the_target_hangs(cluster):
    replica, credit = cluster.core(cluster.leader()).host.replicas[1], WriteCredit()
    catch_up = CatchUp(replica, credit, replica.applied, 0)
    write_much(cluster)

    for now_ms, limited in [(HANGS_MS, 1), (HANGS_MS + 1, 0)]:
        catch_up.help_target(replica.applied, now_ms)
        assert credit.region_id == limited
    assert not catch_up.is_complete(STUCK_MS)


def test_a_follower_whose_target_does_not_gain_waits_only_for_the_entries_that_it_has_sent(cluster):
    replica, credit = cluster.core(cluster.leader() % 3 + 1).host.replicas[1], WriteCredit()
    catch_up = CatchUp(replica, credit, replica.applied, 0)
    write_much(cluster)
    sent = replica.applied

    catch_up.help_target(sent, 0)
    write_much(cluster)
    assert (catch_up.apply_limit, credit.region_id, catch_up.is_complete(0)) == (sent, 0, False)

    catch_up.target_wrote(sent, 5000)
    assert catch_up.is_complete(5000)


def test_a_leader_does_not_wait_for_ever_for_entries_that_it_cannot_apply(cluster):
    leader = cluster.leader()
    replica = cluster.core(leader).host.replicas[1]
    catch_up = CatchUp(replica, WriteCredit(), replica.applied, 0)

    cluster.cut(leader)
    cluster.put(leader, b"k", bytes(BURST_BYTES))
    cluster.run(100)

    assert not catch_up.is_complete(STUCK_MS - 1)
    assert catch_up.is_complete(STUCK_MS)
    replica.state = State.AWAITING_MERGE
    assert catch_up.is_complete(0)


def test_a_large_entry_after_small_ones_does_not_hide_that_the_target_hangs(cluster):
    replica, credit = cluster.core(cluster.leader()).host.replicas[1], WriteCredit()
    catch_up = CatchUp(replica, credit, replica.applied, 0)
    cluster.answer(cluster.put(cluster.leader(), b"small", b""))
    catch_up.target_wrote(replica.applied, 100)
    write_much(cluster)

    catch_up.help_target(replica.applied, 4000)

    assert credit.region_id == 0


def test_a_leader_with_slow_commits_stops_although_writes_are_always_in_flight(cluster):
    leader = cluster.leader()
    replica = cluster.core(leader).host.replicas[1]
    catch_up = CatchUp(replica, WriteCredit(), replica.applied, 0)

    cluster.answer(cluster.put(leader, b"small", b""))
    cluster.cut(leader)
    cluster.put(leader, b"k", bytes(BURST_BYTES))
    cluster.run(100)
    catch_up.target_wrote(replica.applied, STUCK_MS)

    assert catch_up.is_complete(STUCK_MS)
