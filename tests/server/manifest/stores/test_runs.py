"""Which run of a store counts if two processes use the same store id."""

import pytest

from nokv.manifest.identity import OutdatedDataError
from nokv.manifest.stores.runs import GONE_MS, Runs, RunStatus
from nokv.proto.control import AllocIdsReply, AllocIdsRequest
from nokv.proto.errors import StoreRefused
from nokv.proto.formats import NEWEST_FORMAT
from nokv.proto.frame import Kind
from nokv.proto.ids import StoreId
from nokv.proto.stores import LogExtent, ReadmitReply, ReadmitRequest, StoreRefusalReason, StoreStart
from nokv.proto.vitals import SILENT_MS
from tests.server.control.builders import region, store
from tests.server.manifest.cores import GROUP, Cores

S3 = StoreId(3)
HERE, THERE = store(3), store(3, port=8000)
FIRST, SECOND, OTHER_SECOND = StoreStart(1, b"a"), StoreStart(2, b"b"), StoreStart(2, b"c")


def test_the_next_run_is_accepted_when_the_last_one_is_silent() -> None:
    runs = Runs({S3: FIRST}, 0)
    assert runs.observe(HERE, SECOND, 1000, echoed_ms=0) is RunStatus.WAITS
    assert runs.observe(HERE, SECOND, SILENT_MS, echoed_ms=900) is RunStatus.ACCEPTED
    assert runs.accepted() == ((S3, SECOND),)
    assert runs.refused(SILENT_MS) == ()


def test_the_next_run_is_accepted_at_once_if_the_last_one_has_ended() -> None:
    """Even a run of a few seconds may have voted."""
    runs = Runs({S3: FIRST}, 0)
    following = StoreStart(2, b"b", previous=FIRST.token)
    assert runs.observe(HERE, following, 100, echoed_ms=0) is RunStatus.ACCEPTED
    set_back = StoreStart(2, b"c", previous=FIRST.token)
    assert runs.observe(HERE, set_back, 200, echoed_ms=0) is RunStatus.REFUSED
    assert runs.observe(HERE, set_back, 300 + SILENT_MS, echoed_ms=0) is RunStatus.REFUSED
    assert [run.is_outdated for run in runs.refused(300 + SILENT_MS)] == [True]


def test_delayed_heartbeats_of_an_ended_run_do_not_prove_a_copy() -> None:
    """An interrupted connection can deliver heartbeats later."""
    runs = Runs({}, 0)
    runs.observe(HERE, FIRST, 0, echoed_ms=0)
    runs.observe(HERE, SECOND, 1000, echoed_ms=0)
    for late_ms in range(1100, 1500, 100):
        assert runs.observe(HERE, FIRST, late_ms, echoed_ms=late_ms - 1000) is RunStatus.ACCEPTED
    assert runs.refused(1500) == ()
    assert runs.observe(HERE, SECOND, 1500 + SILENT_MS, echoed_ms=0) is RunStatus.ACCEPTED


@pytest.mark.parametrize("second", [SECOND, StoreStart(1, b"b")])
def test_a_run_beside_one_that_is_still_alive_is_a_copy(second: StoreStart) -> None:
    """A copy of a running node's disk has the next number, and that of a stopped node's disk the same one."""
    runs = Runs({}, 0)
    runs.observe(HERE, FIRST, 0, echoed_ms=0)
    runs.observe(THERE, second, 1000, echoed_ms=0)
    runs.observe(HERE, FIRST, 2000, echoed_ms=1500)
    assert [run.at.store for run in runs.refused(2000)] == [THERE]
    assert runs.observe(THERE, second, 3000, echoed_ms=0) is RunStatus.REFUSED
    assert runs.accepted() == ((S3, FIRST),)


def test_the_registry_overrides_the_order_of_heartbeats() -> None:
    runs = Runs({S3: FIRST}, 0)
    runs.observe(HERE, SECOND, SILENT_MS, echoed_ms=0)
    runs.update_registry({S3: OTHER_SECOND}, 4000)
    assert runs.accepted() == ((S3, OTHER_SECOND),)
    assert runs.observe(HERE, SECOND, 4100, echoed_ms=0) is RunStatus.REFUSED


def test_a_registry_that_is_behind_does_not_refuse_a_restarted_store() -> None:
    """The registry still contains an earlier run of the store, whose logs were shorter."""
    runs = Runs({}, 0)
    third = StoreStart(3, b"d", previous=SECOND.token)
    for now_ms, start, durable in ((0, FIRST, 5), (3000, SECOND, 9), (6000, third, 9)):
        assert runs.observe(HERE, start, now_ms, echoed_ms=0, logs=[LogExtent(durable, durable)]) is RunStatus.ACCEPTED
    logs = [LogExtent(9, 12)]
    runs.observe(HERE, third, 7000, echoed_ms=0, logs=logs)
    runs.update_registry({S3: SECOND}, 7100)
    assert runs.observe(HERE, third, 7200, echoed_ms=0, logs=logs) is RunStatus.ACCEPTED
    runs.update_registry({S3: FIRST}, 7300)
    assert runs.observe(HERE, third, 7400, echoed_ms=0, logs=logs) is RunStatus.WAITS
    assert runs.observe(HERE, third, 7300 + SILENT_MS, echoed_ms=0, logs=logs) is RunStatus.ACCEPTED


@pytest.mark.slow
def test_of_two_runs_on_copies_of_a_disk_only_the_copy_ends() -> None:
    cores = Cores()
    cores.leader()
    cores.run(3000)
    cores.stop(3)
    cores.run(3000)
    cores.start(3)
    cores.run(3000)
    cores.stop(3)
    copy = cores.clone(3, store(3, port=8000))
    cores.start(3)
    cores.until(lambda: cores.nodes[copy].core is None, within_ms=10_000)
    assert isinstance(cores.nodes[copy].ended_with, OutdatedDataError)
    cores.run(5000)
    assert cores.nodes[3].core is not None
    cores.ask(Kind.ALLOC_IDS, AllocIdsRequest(1), AllocIdsReply)
    assert cores.core(1).machine.state.store(S3) == store(3)


def test_a_copy_of_a_running_store_ends_and_the_store_continues() -> None:
    cores = Cores()
    cores.leader()
    cores.run(3000)
    copy = cores.clone(3, store(3, port=8000))
    cores.until(lambda: cores.nodes[copy].core is None, within_ms=10_000)
    assert cores.nodes[3].core is not None


@pytest.mark.slow
def test_delayed_heartbeats_of_a_killed_manifest_do_not_look_like_an_older_disk() -> None:
    cores = Cores()
    cores.leader()
    delayed = []
    for _ in range(2000):
        cores.run(1)
        delayed += [message for _at, source, target, _address, message in cores.network if (source, target) == (3, 1)]
    run = cores.core(3).processes.start
    cores.crash(3)
    cores.start(3, run)
    cores.run(1500)

    cores.nodes[1].inbox += [(b"P", message) for message in delayed]
    cores.run(3000)

    assert cores.nodes[3].core is not None
    assert cores.core(1).heartbeats.store(S3).seen_ms > cores.now_ms - 1500


def test_a_run_with_a_lower_number_than_the_registered_one_is_refused() -> None:
    runs = Runs({S3: SECOND}, 0)
    for now_ms in (100, 10 * SILENT_MS):
        assert runs.observe(HERE, OTHER_SECOND, now_ms, echoed_ms=0) is RunStatus.REFUSED
    (refused,) = runs.refused(10 * SILENT_MS)
    assert refused.is_outdated and not refused.is_copy


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("others", [(), (2,)])
def test_a_store_whose_disk_was_set_back_ends_before_it_votes(others: tuple[int, ...]) -> None:
    """If the disks of two of three stores were set back at once, the third store detects it, although it cannot become
    the leader."""
    cores = Cores()
    cores.leader()
    cores.run(3000)
    back = (3, *others)
    saved = {at: cores.saved(at) for at in back}
    for at in back:
        cores.crash(at)
        cores.run(3000)
        cores.start(at)
        cores.run(6000)
    cores.ask(Kind.ALLOC_IDS, AllocIdsRequest(5), AllocIdsReply)
    for at in back:
        cores.crash(at)
    terms = {at: cores.core(1).host.replicas[GROUP].term for at in back}
    for at in back:
        cores.set_back(at, saved[at])
    cores.until(lambda: all(cores.nodes[at].core is None for at in back), within_ms=1500)
    assert all(isinstance(cores.nodes[at].ended_with, OutdatedDataError) for at in back)
    assert all(cores.core(1).host.replicas[GROUP].term == term for term in terms.values())


@pytest.mark.slow
def test_a_store_that_was_set_back_returns_when_its_replicas_are_removed() -> None:
    """When no region counts the store's old votes any more, the store may run with its old data."""
    cores = Cores()
    cores.leader()
    cores.run(3000)
    saved, nonce = cores.saved(3), cores.core(3).processes.nonce
    cores.crash(3)
    cores.run(3000)
    cores.start(3)
    cores.run(6000)
    given = cores.ask(Kind.ALLOC_IDS, AllocIdsRequest(5), AllocIdsReply)
    cores.crash(3)
    cores.set_back(3, saved)
    cores.until(lambda: cores.nodes[3].core is None)

    def readmit() -> ReadmitReply:
        return cores.ask(Kind.READMIT_STORE, ReadmitRequest(S3, nonce, known_format=NEWEST_FORMAT), ReadmitReply)

    assert isinstance(cores.refusal(Kind.READMIT_STORE, ReadmitRequest(S3, b"another")), StoreRefused)
    cores.run(6000)
    assert readmit().waiting_for
    cores.put_region(region(1, conf_ver=2, stores=(1, 2)))
    cores.until(lambda: not readmit().waiting_for)
    assert cores.roles() == {1: "voter", 2: "voter"}
    cores.nodes[3].starts = readmit().count
    cores.start(3)
    cores.until(lambda: cores.roles().get(3) == "voter")
    assert cores.core(3).machine.state.next_id >= given.first + 5
    assert not any(record.disk_reverted for record in cores.core(1).machine.state.store_records().values())


@pytest.mark.slow
def test_a_paused_store_keeps_its_replicas_although_a_copy_asks_to_return() -> None:
    cores = Cores()
    cores.leader()
    cores.run(3000)
    nonce = cores.core(3).processes.nonce
    reply = cores.ask(Kind.READMIT_STORE, ReadmitRequest(S3, nonce, known_format=NEWEST_FORMAT), ReadmitReply)
    assert reply.waiting_for == "another node may run with the same data"
    cores.run(SILENT_MS + 1500)
    refused = cores.refusal(Kind.READMIT_STORE, ReadmitRequest(S3, nonce, known_format=NEWEST_FORMAT))
    assert isinstance(refused, StoreRefused) and refused.code == StoreRefusalReason.COPIED
    cores.blocked = {(3, 1), (3, 2)}
    cores.run(6000)
    cores.ask(Kind.READMIT_STORE, ReadmitRequest(S3, nonce, known_format=NEWEST_FORMAT), ReadmitReply)
    cores.blocked = set()
    cores.until(lambda: cores.roles().get(3) == "voter")
    cores.run(2000)
    assert cores.roles() == {1: "voter", 2: "voter", 3: "voter"}
    assert not cores.core(1).machine.state.store_records()[S3].disk_reverted


LOGS = (LogExtent(0, 500), LogExtent(0, 900))


def test_a_run_with_a_shorter_log_than_before_is_refused() -> None:
    """If the copy of the disk was made while the store ran, the number of the run can be the expected one."""
    runs = Runs({}, 0)
    runs.observe(HERE, FIRST, 0, echoed_ms=0, logs=LOGS)
    shorter = (LogExtent(500, 510), LogExtent(899, 1000))
    assert runs.observe(HERE, SECOND, SILENT_MS, echoed_ms=0, logs=shorter) is RunStatus.REFUSED
    (refused,) = runs.refused(SILENT_MS)
    assert refused.is_outdated and not refused.is_copy
    assert runs.is_copy(S3, SECOND.token, 3 * SILENT_MS) is False


def test_a_run_that_asks_to_return_is_a_copy_if_the_accepted_run_is_heard_again() -> None:
    """If the accepted run stays silent, it has ended, perhaps a moment before: a node may restart within a second."""
    runs = Runs({}, 0)
    runs.observe(HERE, SECOND, 0, echoed_ms=0)
    assert runs.is_copy(S3, FIRST.token, 500) is None
    assert runs.is_copy(S3, FIRST.token, GONE_MS) is False
    runs.observe(HERE, SECOND, GONE_MS, echoed_ms=0)
    assert runs.is_copy(S3, FIRST.token, GONE_MS) is True


@pytest.mark.parametrize(
    ("second", "logs"),
    [
        (SECOND, (LogExtent(500, 510), LogExtent(900, 900))),
        (SECOND, (LogExtent(500, 510), LogExtent(-1, 0))),
        (StoreStart(2, b"b", layout=1), (LogExtent(500, 510), LogExtent(0, 5))),
        (SECOND, ()),
    ],
    ids=["all there", "worker not up yet", "another number of workers", "does not tell"],
)
def test_a_run_with_complete_logs_is_accepted(second: StoreStart, logs: tuple[LogExtent, ...]) -> None:
    runs = Runs({}, 0)
    runs.observe(HERE, FIRST, 0, echoed_ms=0, logs=LOGS)
    assert runs.observe(HERE, second, SILENT_MS, echoed_ms=0, logs=logs) is RunStatus.ACCEPTED


def test_logs_of_a_run_may_grow() -> None:
    runs = Runs({}, 0)
    for now_ms in range(0, 10_000, 1000):
        logs = (LogExtent(0, now_ms), LogExtent(0, now_ms) if now_ms >= 2000 else LogExtent())
        assert runs.observe(HERE, FIRST, now_ms, echoed_ms=0, logs=logs) is RunStatus.ACCEPTED


def test_a_shorter_log_of_a_single_worker_is_noticed() -> None:
    runs = Runs({}, 0)
    runs.observe(HERE, FIRST, 0, echoed_ms=0, logs=LOGS)
    # The manifest process has restarted, and does not know the worker's log yet.
    runs.observe(HERE, FIRST, 1000, echoed_ms=0, logs=(LogExtent(0, 500), LogExtent(-1, 0)))
    logs = LogExtent(0, 500), LogExtent(800, 800)
    assert runs.observe(HERE, FIRST, 2000, echoed_ms=0, logs=logs) is RunStatus.REFUSED
