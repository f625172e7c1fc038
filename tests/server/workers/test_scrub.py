"""The scrub of workers on virtual time."""

from copy import deepcopy

import pytest

from nokv.config import NodeConfig, RaftSection, ScheduleSection
from nokv.proto.control import Drain
from nokv.proto.formats import SERVING_FORMAT
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import RegionId, StoreId
from nokv.proto.replication.scrub import ScrubStatus
from nokv.storage.engine import ColumnFamily, CorruptionError
from nokv.workers.replica.replica import Replica
from nokv.workers.scrub import comparisons, scrubber
from tests.server.workers.cluster import Cluster

WRITE = ColumnFamily.WRITE


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(comparisons, "PAGE_RECORDS", 3)
    monkeypatch.setattr(scrubber, "START_DELAY_MS", 500)


def write(cluster: Cluster, count: int, value: bytes = b"value") -> None:
    leader = cluster.leader()
    for number in range(count):
        assert not cluster.answer(cluster.put(leader, b"key%03d" % number, value)).refused
    cluster.run(500)


def filled(config: NodeConfig | None = None) -> Cluster:
    cluster = Cluster(config=config)
    write(cluster, 12)
    return cluster


def status(cluster: Cluster, store_id: int) -> ScrubStatus:
    found = cluster.core(store_id).scrubber.status()
    assert found is not None
    return found


def replica(cluster: Cluster, store_id: int) -> Replica:
    return cluster.core(store_id).host.replicas[RegionId(1)]


def records(cluster: Cluster, store_id: int) -> list[tuple[bytes, bytes]]:
    return list(cluster.core(store_id).engine.scan(WRITE, b"", b""))


def scrub(cluster: Cluster, store_id: int, *, busy: bool = False) -> None:
    request_id = cluster.now_ms
    cluster.core(store_id).scrubber.request(request_id, cluster.now_ms)

    def has_finished() -> bool:
        if busy and cluster.now_ms % 2:
            cluster.put(1, b"a%d" % -cluster.now_ms, b"busy")
        return request_id in status(cluster, store_id).finished

    cluster.until(has_finished)


def restart(cluster: Cluster, store_id: int) -> None:
    cluster.checkpoint(store_id)
    cluster.kill(store_id)
    cluster.restart(store_id)
    cluster.run(2000)


def test_a_scrub_of_an_idle_region_writes_no_entry_and_wakes_no_replica() -> None:
    cluster = filled()
    cluster.until(lambda: replica(cluster, 1).hibernating)
    before = [(replica(cluster, one).applied, cluster.core(one).host.hibernation.woken) for one in cluster.stores]

    scrub(cluster, 2)

    assert [
        (replica(cluster, one).applied, cluster.core(one).host.hibernation.woken) for one in cluster.stores
    ] == before
    assert [cluster.core(one).host.meter.scrub_records for one in cluster.stores] == [12] * 3
    assert status(cluster, 2).is_checked
    assert not status(cluster, 2).differences


@pytest.mark.slow
@pytest.mark.parametrize("busy", [False, True])
@pytest.mark.parametrize(("odd", "place", "groups"), [(1, -1, ((1,), (2, 3))), (3, 4, ((1, 2), (3,)))])
def test_a_missing_record_is_found(odd: int, place: int, groups: object, busy: bool) -> None:
    cluster = filled()
    cluster.core(odd).engine.delete(WRITE, records(cluster, odd)[place][0])

    scrub(cluster, 2, busy=busy)

    assert [status(cluster, one).differences[0].groups for one in cluster.stores] == [groups] * 3


def test_a_difference_lasts_until_all_replicas_are_equal() -> None:
    cluster = filled()
    key, value = records(cluster, 3)[0]
    cluster.core(3).engine.delete(WRITE, key)
    scrub(cluster, 1)
    cluster.cut(3)

    restart(cluster, 2)
    scrub(cluster, 2)
    assert status(cluster, 2).differences

    cluster.core(3).engine.put(WRITE, key, value)
    cluster.heal()
    cluster.run(2000)
    scrub(cluster, 3)
    assert not any(status(cluster, one).differences for one in cluster.stores)


@pytest.mark.slow
@pytest.mark.parametrize(("absent", "right"), [(2, 1), (1, 2)], ids=["in a later term", "in the same term"])
@pytest.mark.pure_python  # compiled objects cannot be copied
def test_a_replica_keeps_committed_writes_that_its_leader_lacks(absent: int, right: int) -> None:
    cluster = filled(NodeConfig(raft=RaftSection(log_retain_entries=16, log_lag_entries_max=32)))
    third = cluster.stores[StoreId(3)]
    image = deepcopy((third.engine, third.disk))
    cluster.kill(absent)
    write(cluster, 2, b"acknowledged")
    kept = records(cluster, right)
    cluster.checkpoint(right)
    cluster.kill(right)
    third.engine, third.disk = image
    cluster.kill(3)
    cluster.restart(3)
    cluster.restart(absent)
    write(cluster, 1, b"other")

    cluster.restart(right)
    cluster.run(2000)
    for _ in range(3):  # the leader compacts its log
        write(cluster, 40)
        cluster.checkpoint(cluster.leader())
    restart(cluster, right)

    assert status(cluster, right).differences[0].in_log
    assert records(cluster, right) == kept


def test_no_snapshot_overwrites_a_replica_that_differs() -> None:
    cluster = filled(NodeConfig(raft=RaftSection(log_retain_entries=16, log_lag_entries_max=32)))
    cluster.core(3).engine.delete(WRITE, records(cluster, 3)[0][0])
    scrub(cluster, 1)
    kept = records(cluster, 3)
    cluster.cut(3)
    for _ in range(3):
        write(cluster, 40)
        cluster.checkpoint(1)

    cluster.heal()
    cluster.until(lambda: cluster.core(3).host.meter.snapshots_refused > 0)

    assert records(cluster, 3) == kept


@pytest.mark.parametrize("is_orderly", [False, True])
def test_only_a_crash_causes_a_scrub_after_the_start(is_orderly: bool) -> None:
    cluster = filled()
    scrub(cluster, 3)
    cluster.run(3000)
    if is_orderly:
        cluster.stores[StoreId(3)].inbox.append((b"M", encode(Kind.DRAIN, 0, 0, encode_body(Drain(1000)))))
        cluster.run(5)

    restart(cluster, 3)

    assert cluster.core(3).host.meter.scrubs == (not is_orderly)
    assert (status(cluster, 3).age_ms > 4000) == is_orderly


@pytest.mark.parametrize("data_format", [SERVING_FORMAT - 1, SERVING_FORMAT])
def test_scrubs_begin_after_their_interval_if_all_nodes_understand_them(data_format: int) -> None:
    cluster = Cluster(config=NodeConfig(schedule=ScheduleSection(scrub_interval_s=3.0)))
    cluster.data_format = data_format

    cluster.run(2500)
    assert not cluster.sent[Kind.PEER_SCRUB]
    cluster.run(3000)

    assert bool(cluster.sent[Kind.PEER_SCRUB]) == (data_format == SERVING_FORMAT)


def test_a_scrub_shows_no_progress_while_all_other_replicas_are_damaged() -> None:
    cluster = filled()
    for store_id in (2, 3):
        findings = cluster.core(store_id).host.state.findings
        findings.is_damaged = True
        findings.found(CorruptionError("simulated damage"))
    cluster.core(1).scrubber.request(7, cluster.now_ms)
    cluster.run(1000)
    before = status(cluster, 1).steps

    cluster.run(3000)

    assert (status(cluster, 1).steps, status(cluster, 1).running) == (before, (7,))


def test_a_scrub_logs_its_beginning_its_findings_and_its_end() -> None:
    cluster = filled()
    cluster.core(3).engine.delete(WRITE, records(cluster, 3)[0][0])

    scrub(cluster, 2)

    events = [one for one in cluster.core(2).host.journal.take() if one.type.kind == "scrub"]
    assert [one.type.name for one in events] == ["scrub_begun", "replicas_differ", "scrub_ended"]
    assert events[-1].fields["differing"] == 1
