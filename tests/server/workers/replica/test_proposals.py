"""The proposal pipeline gives each waiting client exactly one answer."""

from nokv.config import LimitsSection, NodeConfig
from nokv.proto.errors import ServerIsBusy
from nokv.proto.ids import Incarnation, RegionId
from nokv.workers.base.meter import Meter
from nokv.workers.replica.proposals import Pipeline, Proposals, Waiter
from nokv.workers.replica.waiters import PendingWrite
from tests.server.workers.cluster import Cluster
from tests.server.workers.regions import replica_on

OURS, THEIRS = Incarnation(11), Incarnation(22)


def waiter(name: bytes, deadline_ms: int = 3000) -> Waiter:
    return Waiter(b"C" + name, 1, deadline_ms)


def test_each_result_completes_the_waiters_of_its_proposal_in_order() -> None:
    pipeline = Pipeline(incarnation=OURS, proposals_max=4, meter=Meter())
    first, second = waiter(b"a"), waiter(b"b")
    sequence = pipeline.next_sequence()
    pipeline.add(sequence, [first, second])
    assert list(pipeline.complete(OURS, sequence)) == [first, second]
    assert len(pipeline) == 0


def test_an_entry_of_another_incarnation_completes_nothing() -> None:
    """All leaders number their proposals from 1, so different leaders use the same numbers."""
    pipeline = Pipeline(incarnation=OURS, proposals_max=4, meter=Meter())
    sequence = pipeline.next_sequence()
    pipeline.add(sequence, [waiter(b"a")])
    assert not pipeline.complete(THEIRS, sequence)
    assert len(pipeline) == 1


def test_an_entry_applied_twice_answers_once() -> None:
    pipeline = Pipeline(incarnation=OURS, proposals_max=4, meter=Meter())
    sequence = pipeline.next_sequence()
    pipeline.add(sequence, [waiter(b"a")])
    assert pipeline.complete(OURS, sequence)
    assert not pipeline.complete(OURS, sequence)


def test_a_full_pipeline_accepts_no_proposal() -> None:
    pipeline = Pipeline(incarnation=OURS, proposals_max=1, meter=Meter())
    sequence = pipeline.next_sequence()
    pipeline.add(sequence, [waiter(b"a")])
    assert pipeline.full
    pipeline.complete(OURS, sequence)
    assert not pipeline.full


def test_expired_waiters_are_returned_once() -> None:
    pipeline = Pipeline(incarnation=OURS, proposals_max=4, meter=Meter())
    sequence = pipeline.next_sequence()
    pipeline.add(sequence, [waiter(b"early", 100), waiter(b"late", 200)])
    assert [w.address for w in pipeline.expire(99)] == []
    assert [w.address for w in pipeline.expire(100)] == [b"Cearly"]
    assert [w.address for w in pipeline.expire(150)] == []
    # the entry is committed after all: only the client that still waits gets a reply
    assert [w.address for w in pipeline.complete(OURS, sequence)] == [b"", b"Clate"]


def test_lost_leadership_returns_all_waiters() -> None:
    pipeline = Pipeline(incarnation=OURS, proposals_max=4, meter=Meter())
    for name in (b"a", b"b"):
        pipeline.add(pipeline.next_sequence(), [waiter(name)])
    assert [w.address for w in pipeline.abandon()] == [b"Ca", b"Cb"]
    assert pipeline.abandon() == []
    assert len(pipeline) == 0


def test_lost_leadership_does_not_return_expired_waiters_again() -> None:
    pipeline = Pipeline(incarnation=OURS, proposals_max=4, meter=Meter())
    pipeline.add(pipeline.next_sequence(), [waiter(b"a", 100), waiter(b"b", 500)])
    pipeline.expire(100)
    assert [w.address for w in pipeline.abandon()] == [b"Cb"]


def test_sequence_numbers_are_unique() -> None:
    pipeline = Pipeline(incarnation=OURS, proposals_max=4, meter=Meter())
    assert len({pipeline.next_sequence() for _ in range(1000)}) == 1000


def test_exempt_writes_leave_room_for_one_other_write() -> None:
    cluster = Cluster()
    node = replica_on(cluster, cluster.leader(), 1).node
    proposals = Proposals(NodeConfig(limits=LimitsSection(proposals_max=1)), RegionId(1), node, OURS, Meter())

    refusals = [
        proposals.add(PendingWrite(b"C", 1, 0, b"", is_awaited=exempt)) for exempt in (True, False, False, True)
    ]

    assert refusals == [None, None, ServerIsBusy("proposals_max"), None]
