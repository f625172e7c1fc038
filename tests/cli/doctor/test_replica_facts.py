"""The comparison of replicas, with nodes that only answer its requests."""

from nokv.cli.doctor import replica_facts
from nokv.node.admin import Address, AdminError
from nokv.proto.control import RegionRoute, ReplicaHashReply, TsoReply
from nokv.proto.errors import NotLeader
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
