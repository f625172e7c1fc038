"""Requests of group 0's schedulers to region leaders."""

from nokv.proto import errors, kv
from nokv.proto.control import TransferLeaderRequest
from nokv.proto.frame import Frame, Kind, encode, encode_body, split
from nokv.proto.ids import LATEST, RegionId, StoreId
from nokv.proto.placement.scheduling import OperationOutcome, OperationStep, decode_outcome
from nokv.proto.region import FIRST_EPOCH
from nokv.proto.replication.link import TO_OWN_STORE
from nokv.proto.replication.region_changes import SplitRequest
from nokv.workers.base.effects import Effects
from nokv.workers.region_changes.scheduler_steps import (
    ALLOWED_KINDS,
    STEP_ADDRESS,
    STEP_MARK,
    request_in,
    send_outcomes,
)
from tests.server.workers.cluster import Cluster, region


def step(kind: int, body: bytes, *, number: int = 77, asker: int = 9) -> Frame:
    wanted = OperationStep(StoreId(asker), number, kind, body, RegionId(1))
    return next(split(encode(Kind.OPERATION_STEP, 0, 1, encode_body(wanted))))


def carry_out(cluster: Cluster, store_id: int, kind: int, body: bytes) -> list[OperationOutcome]:
    """Send a scheduler's request from one store to another. Returns the outcomes that are sent back within two
    seconds."""
    asker = next(int(other) for other in cluster.stores if other != store_id)
    outcomes: list[OperationOutcome] = []

    def listen(_source: int, target: int, frame: Frame) -> bool:
        if frame.kind == Kind.OPERATION_OUTCOME:
            assert target == asker
            outcomes.append(decode_outcome(frame.body))
        return frame.kind == Kind.OPERATION_OUTCOME

    cluster.loses = listen
    cluster.core(store_id).receive(b"P", step(kind, body, asker=asker).whole, cluster.now_ms)
    cluster.run(2000)
    return outcomes


def test_a_leadership_is_transferred() -> None:
    cluster = Cluster(region())
    leader = cluster.leader()
    target = next(store for store in cluster.stores if store != leader)
    body = encode_body(TransferLeaderRequest(StoreId(target)))
    (outcome,) = carry_out(cluster, leader, Kind.TRANSFER_LEADER, body)
    assert (outcome.number, outcome.kind) == (77, Kind.OK)
    assert cluster.leader() == target


def test_a_split_is_answered_after_it_was_applied() -> None:
    cluster = Cluster(region())
    leader = cluster.leader()
    body = encode_body(SplitRequest(FIRST_EPOCH, (b"m",)))
    (outcome,) = carry_out(cluster, leader, Kind.SPLIT_REGION, body)
    assert outcome.kind == Kind.OK
    assert len(cluster.core(leader).host.replicas) == 2


def test_a_refusal_is_returned_to_the_scheduler() -> None:
    cluster = Cluster(region())
    leader = cluster.leader()
    follower = next(store for store in cluster.stores if store != leader)
    body = encode_body(SplitRequest(FIRST_EPOCH, (b"m",)))
    (outcome,) = carry_out(cluster, follower, Kind.SPLIT_REGION, body)
    assert outcome.kind == Kind.ERROR
    assert isinstance(errors.decode_error(outcome.body), errors.NotLeader)


def test_steps_cannot_read_or_write_data() -> None:
    cluster = Cluster(region())
    leader = cluster.leader()
    before = cluster.core(leader).host.meter.peer_frames_refused
    read = encode_body(kv.GetRequest(FIRST_EPOCH, b"k", LATEST))
    assert carry_out(cluster, leader, Kind.KV_GET, read) == []
    assert cluster.core(leader).host.meter.peer_frames_refused == before + 1
    assert not any(16 <= kind < 48 for kind in ALLOWED_KINDS)


def test_malformed_steps_are_refused() -> None:
    good = step(Kind.TRANSFER_LEADER, b"")
    assert request_in(good) is not None
    assert request_in(next(split(encode(Kind.OPERATION_STEP, 0, 1, b"\xc1")))) is None
    for wrong in ({"asker": 0}, {"asker": -1}, {"number": -1}, {"asker": 1 << 63}):
        assert request_in(step(Kind.TRANSFER_LEADER, b"", **wrong)) is None


def test_an_outcome_for_the_own_store_is_not_sent_to_other_stores() -> None:
    effects = Effects({})
    address = STEP_ADDRESS.pack(STEP_MARK, 4, 5)
    effects.reply_untracked(address, encode(Kind.OK, 5, 1, b"\x90"))
    send_outcomes(effects, StoreId(4))
    assert effects.replies == {}
    ((to, frame),) = effects.local
    assert to == TO_OWN_STORE
    assert decode_outcome(next(split(frame)).body) == OperationOutcome(5, Kind.OK, b"\x90")
