"""The data of a store vanish while the node runs, as when their volume is unmounted."""

from collections.abc import Iterator
from pathlib import Path

import pytest

import nokv
from nokv.testing.cluster import LocalCluster
from tests.processes.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(120)]


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """One node, so there is no other replica."""
    with LocalCluster(nodes=1, workers=1) as made:
        yield made


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("part", [".", "worker-00/wal"])
def test_a_node_whose_data_vanish_serves_nothing_until_they_are_back(cluster: LocalCluster, part: str) -> None:
    node = cluster.nodes[0]
    path = (cluster.data_root / "node-1" / part).resolve()
    elsewhere = Path(f"{cluster.data_root}.elsewhere")
    with nokv.Client(cluster.url, timeout=20.0) as db:
        db.put(b"precious", part.encode())
        told = node.log_path.read_text().count("waits for its data")
        path.rename(elsewhere)
        wait_until(
            lambda: node.log_path.read_text().count("waits for its data") > told, "the node to notice the missing data"
        )
        with pytest.raises(nokv.NokvError), nokv.Client(cluster.url, timeout=0.5) as impatient:
            impatient.get(b"precious")
        assert not path.exists(), "a file was created in place of the data"
        elsewhere.rename(path)
        assert db.get(b"precious") == part.encode()
