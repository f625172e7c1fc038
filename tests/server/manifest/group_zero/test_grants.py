"""Requests of region leaders to group 0 that are relayed by other stores, because the direct connection is broken."""

import msgspec
import pytest

from nokv.config import RaftSection, lease_ms
from nokv.control.leader.oracle_placement import PERIOD_MS, REQUESTS_MIN
from nokv.manifest.group_zero.grants import RELAYED, WAITING_MAX, Relays
from nokv.proto.control import PeerTsoGrant, PeerTsoRequest, PeerTxnStatusReply, PeerTxnStatusRequest
from nokv.proto.frame import Frame, Kind, encode, encode_body, split
from nokv.proto.ids import GROUP_ZERO, Incarnation, RegionId, StoreId, Term, Ts
from nokv.proto.replication import region_changes
from nokv.proto.replication.link import oracle_address
from nokv.workers.base.effects import Effects
from nokv.workers.timestamps.write_timestamps import NO_TERM
from tests.server.manifest.cores import Cores

REGION = RegionId(7)


class RecordingCores(Cores):
    """Records the messages between the manifests."""

    def __init__(self) -> None:
        self.seen: list[tuple[int, int, Frame]] = []
        self.local: list[tuple[bytes, bytes]] = []
        super().__init__(3)
        self.control = self.leader()
        self.asker, self.relay = (at for at in self.nodes if at != self.control)
        self.blocked |= {(self.asker, self.control), (self.control, self.asker)}
        self.seen.clear()

    def _send(self, at: int, effects: Effects) -> None:
        self.seen += [(at, target, one) for target, sent in effects.peers.items() for one in split(b"".join(sent))]
        self.local += effects.local
        super()._send(at, effects)

    def ask_relay(self, kind: Kind, body: msgspec.Struct, *, request_id: int = 0) -> list[Frame]:
        """The answers that the asker gets through the store that relays its request."""
        self.nodes[self.relay].inbox.append((b"P", encode(kind, request_id, GROUP_ZERO, encode_body(body))))
        self.run(300)
        return [frame for at, to, frame in self.seen if (at, to) == (self.relay, self.asker) and frame.region_id]


def test_a_region_leader_gets_its_timestamp_through_another_store() -> None:
    cores = RecordingCores()
    request = PeerTsoRequest(StoreId(cores.asker), REGION, Term(3), 2, count=5)
    (frame,) = cores.ask_relay(Kind.PEER_TSO, request)
    assert (frame.kind, frame.region_id) == (Kind.PEER_TSO_GRANT, REGION)
    grant = msgspec.msgpack.decode(frame.body, type=PeerTsoGrant)
    assert (grant.term, grant.version, grant.count, grant.store_id) == (3, 2, 5, cores.control)
    assert grant.ts > 0


def test_a_worker_gets_its_grants_over_its_own_link_with_and_without_a_lease() -> None:
    cores, address = RecordingCores(), oracle_address(0)
    cores.run(3000)  # the oracle starts, and the lease ends
    for number in (1, 2):
        request = PeerTsoRequest(StoreId(cores.control), REGION, NO_TERM, number)
        cores.nodes[cores.control].inbox.append((address, encode(Kind.PEER_TSO, 0, GROUP_ZERO, encode_body(request))))
        cores.run(50)

    bodies = [next(split(frame)).body for to, frame in cores.local if to == address]
    first, second = (msgspec.msgpack.decode(body, type=PeerTsoGrant) for body in bodies)
    assert (first.version, second.version) == (1, 2) and first.ts < second.ts


def test_a_leader_that_may_have_been_replaced_grants_no_timestamp() -> None:
    cores = RecordingCores()
    request = encode(Kind.PEER_TSO, 0, GROUP_ZERO, encode_body(PeerTsoRequest(StoreId(cores.relay), REGION, Term(3))))

    def is_granted() -> bool:
        cores.seen.clear()
        cores.nodes[cores.control].inbox.append((b"P", request))
        cores.run(50)
        return any(frame.kind == Kind.PEER_TSO_GRANT for _at, _to, frame in cores.seen)

    assert any(is_granted() for _ in range(100)), "the oracle starts"
    assert is_granted()
    cores.blocked |= {(cores.relay, cores.control), (cores.control, cores.relay)}
    cores.run(lease_ms(RaftSection()))

    assert not is_granted()


def test_the_oracle_moves_to_the_store_whose_leaders_ask_for_timestamps() -> None:
    cores = Cores(3)
    before = cores.leader()
    busy = before % 3 + 1
    request = encode(Kind.PEER_TSO, 0, GROUP_ZERO, encode_body(PeerTsoRequest(StoreId(busy), REGION, NO_TERM)))

    cores.nodes[before].inbox += [(b"P", request)] * REQUESTS_MIN
    cores.run(PERIOD_MS + 300)

    assert cores.leader() == busy


def test_a_split_gets_its_ids_through_another_store() -> None:
    cores = RecordingCores()
    (frame,) = cores.ask_relay(Kind.PEER_IDS, region_changes.PeerIdsRequest(StoreId(cores.asker), REGION, Term(3), 4))
    assert (frame.kind, frame.region_id) == (Kind.PEER_IDS_GRANT, REGION)
    grant = region_changes.decode_ids_grant(frame.body)
    assert (grant.term, grant.count) == (3, 4)


def test_requests_for_ids_wait_until_the_log_accepts_them() -> None:
    cores, regions = RecordingCores(), range(100, 100 + 3 * RaftSection().proposals_inflight_max)
    for region in regions:
        request = region_changes.PeerIdsRequest(StoreId(cores.relay), RegionId(region), Term(3), 1)
        cores.nodes[cores.control].inbox.append((b"P", encode(Kind.PEER_IDS, 0, GROUP_ZERO, encode_body(request))))
    cores.run(300)

    grants = [frame for _at, _to, frame in cores.seen if frame.kind == Kind.PEER_IDS_GRANT]
    assert [frame.region_id for frame in grants] == list(regions)
    assert len({region_changes.decode_ids_grant(frame.body).first for frame in grants}) == len(regions)


def test_a_request_is_relayed_only_once() -> None:
    """Two manifests may take each other for the leader. If a request could be relayed twice, they would send it back
    and forth."""
    cores = RecordingCores()
    request = PeerTsoRequest(StoreId(cores.asker), REGION, Term(3), 2)
    assert cores.ask_relay(Kind.PEER_TSO, request, request_id=RELAYED) == []
    assert not any(frame.kind == Kind.PEER_TSO for _at, _to, frame in cores.seen)


def test_every_asker_gets_one_answer_about_a_transaction() -> None:
    relays = Relays(StoreId(9), Incarnation(1))
    for store_id in (1, 2, 1):
        relayed = relays.relay_status(PeerTxnStatusRequest(StoreId(store_id), REGION, b"k", Ts(5), Ts(6)))
        assert (relayed.store_id, relayed.region_id, relayed.start_ts) == (9, GROUP_ZERO, 5)
    (answer,) = split(encode(Kind.PEER_TXN_STATUS_REPLY, 0, GROUP_ZERO, encode_body(PeerTxnStatusReply(Ts(5), Ts(8)))))
    assert sorted(store_id for store_id, _frame in relays.answered(answer)) == [1, 2]
    assert relays.answered(answer) == []


@pytest.mark.parametrize("later", [0, 1])
def test_the_number_of_relayed_requests_is_limited(later: int) -> None:
    relays = Relays(StoreId(9), Incarnation(1))
    first = relays.relay(PeerTsoRequest(StoreId(1), REGION, Term(3)))
    for _ in range(WAITING_MAX - 1 + later):
        relays.relay(PeerTsoRequest(StoreId(1), REGION, Term(3)))
    assert isinstance(first, PeerTsoRequest)
    (answer,) = split(encode(Kind.PEER_TSO_GRANT, 0, GROUP_ZERO, encode_body(PeerTsoGrant(Ts(5), first.term))))
    assert len(relays.answered(answer)) == 1 - later
