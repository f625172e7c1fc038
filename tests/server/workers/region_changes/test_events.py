"""What workers log about changes of regions, with real worker cores on virtual time."""

from nokv.events.journal import Record
from tests.server.workers.cluster import Cluster
from tests.server.workers.region_changes.members import ADD, REMOVE, fill, member_cluster
from tests.server.workers.regions import replicas_agree, request_merge, request_split, two_regions


def take(cluster: Cluster, store_id: int) -> list[Record]:
    """The new events of a store, without those of elections."""
    return [record for record in cluster.core(store_id).host.journal.take() if record.type.kind != "election"]


def names(records: list[Record]) -> list[str]:
    return [record.type.name for record in records]


def test_a_split_is_logged_once_although_a_restart_replays_it() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    cluster.answer(request_split(cluster, leader, b"m"))
    cluster.run(2000)
    assert names(take(cluster, leader)) == ["split_begun", "split_done", "replica_split_off"]
    cluster.crash(leader)
    cluster.restart(leader)
    cluster.run(5000)
    assert replicas_agree(cluster)
    assert take(cluster, leader) == []


def test_a_split_that_fails_twice_gives_its_reason_once() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    cluster.oracle_answers = False
    for _ in range(2):
        assert cluster.answer(request_split(cluster, leader, b"m")).refused
    _begun, failed = take(cluster, leader)
    assert "the control plane has allocated no ids" in failed.message


def test_a_merge_is_logged_for_both_regions() -> None:
    cluster = two_regions()
    leader = cluster.leader(1)
    cluster.answer(request_merge(cluster, 1, 2))
    cluster.checkpoint(leader)
    records = take(cluster, leader)
    assert names(records) == ["merge_begun", "merge_done", "region_extended", "replica_deleted"]
    assert [record.fields["region"] for record in records] == [1, 1, 2, 1]
    assert records[-1].fields["cause"] == "the region was merged into region 2"


def test_a_replica_is_logged_from_its_creation_to_its_deletion() -> None:
    cluster = member_cluster()
    fill(cluster)
    cluster.change((ADD, 4))
    cluster.until(lambda: cluster.has_caught_up(4))
    cluster.run(200)
    sent = take(cluster, cluster.leader())
    cluster.change((REMOVE, 4))
    cluster.until(lambda: cluster.replica(4) is None)
    cluster.checkpoint(4)
    received = take(cluster, 4)
    assert names(sent) == ["member_change_begun", "member_change_done", "snapshot_send_begun", "snapshot_send_done"]
    assert names(received) == ["replica_created", "snapshot_receive_begun", "snapshot_receive_done", "replica_deleted"]
    assert sent[-1].fields["bytes"] == received[2].fields["bytes"] != 0
