"""One real node for the programs of all frameworks."""

from collections.abc import Iterator

import pytest

import nokv
from nokv.testing import LocalCluster


@pytest.fixture(scope="package")
def node() -> Iterator[LocalCluster]:
    """The node."""
    with LocalCluster(nodes=1, workers=1, regions=2) as cluster:
        cluster.wait_ready()
        yield cluster


@pytest.fixture
def node_url(node: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> str:
    """The URL of the node. Programs find it in $NOKV_URL."""
    monkeypatch.setenv("NOKV_URL", node.url)
    return node.url


@pytest.fixture
def db(node_url: str) -> Iterator[nokv.Client]:
    """A client of the test itself."""
    with nokv.Client(node_url) as db:
        yield db
