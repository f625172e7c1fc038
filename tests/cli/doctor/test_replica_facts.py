"""The comparison of replicas, with nodes that only answer its requests."""

import pytest
from msgspec.structs import replace

from nokv.cli.doctor import replica_facts
from nokv.node.admin import Address, AdminError
from nokv.proto.access import denial
from nokv.proto.control import RegionRoute, ReplicaHashReply, RoutesReply, TsoReply
from nokv.proto.errors import EpochNotMatch, NotLeader
from nokv.proto.frame import Kind
from nokv.proto.kv import GetReply
from nokv.proto.region import FIRST_EPOCH, Peer, Region

ADDRESSES = {store: Address(f"node:{store}") for store in (1, 2, 3)}
REGION = Region(5, b"", b"", FIRST_EPOCH, tuple(Peer(store, store) for store in ADDRESSES))


class BusyNodes:
    """Store 2 leads a region that is being written, so its replicas never have the same applied index."""

    applied = 0

    def request(self, request, reply_type, *, timeout_ms):
        if request.kind == Kind.TSO:
            return TsoReply(16, 1, 16)
        if request.kind == Kind.KV_GET:
            if request.address != ADDRESSES[2]:
                raise AdminError("refused", NotLeader(REGION.id, 2, 2))
            return GetReply(None)
        self.applied += 1
        return ReplicaHashReply(applied=self.applied, records=1, digest=b"same", cursor=b"")


def test_the_comparison_follows_a_leader_that_has_changed_since_the_regions_were_listed(monkeypatch) -> None:
    monkeypatch.setattr(replica_facts, "IDLE_TIMEOUT_S", 0)
    monkeypatch.setattr(replica_facts, "POLL_S", 0)

    found = list(replica_facts.compare_replicas(BusyNodes(), ADDRESSES, [RegionRoute(REGION, 1)]))

    assert [(facts.store_id, facts.error) for facts in found] == [(2, ""), (1, ""), (3, "")]
    assert len({facts.digest for facts in found}) == 1


class ElectingNodes(BusyNodes):
    """Group 0 has no leader during the first requests for a timestamp."""

    refusals = 2 * len(ADDRESSES)

    def request(self, request, reply_type, *, timeout_ms):
        if request.kind == Kind.TSO and self.refusals:
            self.refusals -= 1
            raise AdminError("refused", NotLeader(0, 0, 0))
        return super().request(request, reply_type, timeout_ms=timeout_ms)


def test_the_comparison_waits_while_the_control_plane_changes_its_leader(monkeypatch) -> None:
    monkeypatch.setattr(replica_facts, "IDLE_TIMEOUT_S", 0)
    monkeypatch.setattr(replica_facts, "POLL_S", 0)

    found = replica_facts.compare_replicas(ElectingNodes(), ADDRESSES, [RegionRoute(REGION, 2)])

    assert [facts.error for facts in found] == ["", "", ""]


LEFT, RIGHT = Region(5, b"", b"m", FIRST_EPOCH, REGION.peers), Region(6, b"m", b"", FIRST_EPOCH, REGION.peers)
MERGED = Region(5, b"", b"", replace(FIRST_EPOCH, version=FIRST_EPOCH.version + 1), REGION.peers)


class IdleNodes:
    """Nodes that list the regions `listed`, and answer requests for regions with the error of `fault` if it has one."""

    def __init__(self, fault, *listed: Region) -> None:
        self.fault, self.listed, self.refused = fault, listed, 0

    def routes(self, address, *, timeout_ms):
        return RoutesReply(1, (), tuple(RegionRoute(region, 1) for region in self.listed))

    def request(self, request, reply_type, *, timeout_ms):
        if request.kind == Kind.TSO:
            return TsoReply(16, 1, 16)
        if error := self.fault(request):
            self.refused += 1
            raise error
        return GetReply(None) if request.kind == Kind.KV_GET else ReplicaHashReply(7, 1, b"same", b"")


def compare(nodes: IdleNodes) -> list:
    return list(replica_facts.compare_replicas(nodes, ADDRESSES, [RegionRoute(LEFT, 1), RegionRoute(RIGHT, 1)]))


def test_the_keys_of_a_region_that_was_merged_away_are_compared_in_its_neighbour() -> None:
    nodes = IdleNodes(lambda request: request.region_id == 6 and AdminError("refused", EpochNotMatch(6)), MERGED)
    found = {(facts.region_id, facts.version, facts.error) for facts in compare(nodes)}
    assert (found, nodes.refused) == ({(5, LEFT.epoch.version, ""), (5, MERGED.epoch.version, "")}, 1)


def test_a_request_that_the_rights_do_not_allow_is_not_repeated() -> None:
    nodes = IdleNodes(lambda _request: AdminError("denied", denial("no")))
    assert [facts.error for facts in compare(nodes)] == ["denied", "denied"]
    assert nodes.refused == 4


def test_a_store_that_has_stopped_is_awaited_for_only_one_region(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica_facts, "IDLE_TIMEOUT_S", 0)
    monkeypatch.setattr(replica_facts, "SETTLE_S", 0)
    nodes = IdleNodes(lambda request: request.address == ADDRESSES[3] and AdminError("no answer"))
    assert [facts.error for facts in compare(nodes) if facts.error] == ["no answer", "its store does not answer"]
