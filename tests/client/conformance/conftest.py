"""The clients that the conformance tests of this folder use. Each test gets a client on an empty store. All tests of a
module share one cluster of real nodes."""

from collections.abc import Iterator

import pytest

from nokv.testing import LocalCluster
from tests.client.conformance.backends import KINDS, REGIONS, Backend, in_memory, on_cluster

REAL = pytest.mark.xdist_group("conformance-cluster"), pytest.mark.processes
MARKS = {"cluster": REAL, "cluster-async": (*REAL, pytest.mark.soak)}
"""The checks of each commit use only one kind of client on a cluster, because the synchronous client is generated from
the asynchronous one."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """A cluster of one node. More nodes are not needed, because other tests check faults."""
    with LocalCluster(nodes=1, workers=1, regions=REGIONS) as made:
        made.wait_ready()
        yield made


@pytest.fixture(params=[pytest.param(kind, marks=MARKS.get(kind, ())) for kind in KINDS])
def db(request: pytest.FixtureRequest) -> Iterator[Backend]:
    """A client on an empty store of three regions, cut at ":" and "f"."""
    kind = str(request.param)
    if "cluster" in kind:
        made = on_cluster(kind, request.getfixturevalue("cluster").url)
        made.delete_range(b"")
    else:
        made = in_memory(kind)
    try:
        yield made
    finally:
        made.end()
