"""Fixtures with real sockets: a fake cluster of three nodes, and each kind of client."""

from collections.abc import Iterator

import pytest

from tests.client.fakes.any_client import KINDS, AnyClient
from tests.client.fakes.fake_cluster import FakeCluster
from tests.client.fakes.fake_nodes import FakeNodes
from tests.ports import reserved_port


@pytest.fixture
def cluster() -> FakeCluster:
    """Three stores and three regions, split at "h" and "p", each region led by a different store."""
    return FakeCluster(cuts=(b"h", b"p"))


@pytest.fixture
def nodes(cluster: FakeCluster) -> Iterator[FakeNodes]:
    """The cluster with a socket for each store."""
    with FakeNodes(cluster) as nodes:
        yield nodes


@pytest.fixture(params=KINDS)
def kind(request: pytest.FixtureRequest) -> str:
    """The kind of client: blocking, or asynchronous on asyncio or uvloop."""
    assert isinstance(request.param, str)
    return request.param


@pytest.fixture
def db(kind: str, nodes: FakeNodes) -> Iterator[AnyClient]:
    """A client of the cluster."""
    db = AnyClient(kind, nodes.url)
    try:
        yield db
    finally:
        db.end()


@pytest.fixture
def free_port() -> int:
    """A port without a listener."""
    return reserved_port()


@pytest.fixture
def own_secondaries(monkeypatch: pytest.MonkeyPatch) -> None:
    """The client commits the secondaries itself, as it does for a transaction with many keys."""
    monkeypatch.setattr("nokv.proto.kv.SECONDARIES_MAX", 0)
