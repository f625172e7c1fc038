"""The size of the engine's open transaction limits how many entries a worker applies."""

import pytest

from nokv.proto.ids import RegionId
from nokv.workers import replica_host
from nokv.workers.base.checkpoint import SMALL_CHECKPOINT_DIVISOR
from tests.server.workers.cluster import Cluster

ONE = RegionId(1)


@pytest.mark.pure_python
def test_on_a_nearly_full_disk_a_transaction_is_full_earlier(monkeypatch: pytest.MonkeyPatch) -> None:
    """A transaction of full size, which a slow sync would allow, might never fit on the disk."""
    monkeypatch.setattr(replica_host, "TRANSACTION_BYTES_MAX", 40_000)
    cluster = Cluster()
    leader = cluster.leader()
    core = cluster.core(leader)
    core.host.checkpoint.divisor = SMALL_CHECKPOINT_DIVISOR
    for number in range(10):
        cluster.put(leader, b"k%02d" % number, b"v" * 2000)
        cluster.run(10)
    assert 5000 <= core.engine.dirty_bytes() < 10_000


@pytest.mark.pure_python
def test_a_full_transaction_stops_applying_until_the_next_checkpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    """The loop must not be busy while it waits for the checkpoint, which can take long on a full disk."""
    monkeypatch.setattr(replica_host, "TRANSACTION_BYTES_MAX", 20_000)
    cluster = Cluster()
    leader = cluster.leader()
    core = cluster.core(leader)
    replica = core.host.replicas[ONE]
    tokens = []
    for number in range(30):
        tokens.append(cluster.put(leader, b"k%02d" % number, b"v" * 2000))
        cluster.run(10)
    assert 20_000 <= core.engine.dirty_bytes() < 30_000
    assert replica.applied < replica.commit
    assert core.host.due_ms > cluster.now_ms
    while replica.applied < replica.commit:
        for store in cluster.stores:
            cluster.checkpoint(store)
        cluster.run(20)
    assert not any(cluster.answer(token).refused for token in tokens[:10])
