"""The first node of a grown cluster does not serve a second cluster when its disk is missing."""

import pytest

import nokv
from nokv.runtime.exit_codes import EXIT_RETIRED
from nokv.testing.cluster import LocalCluster

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def test_a_node_without_its_disk_ends_until_the_disk_is_back():
    with LocalCluster(nodes=1, workers=1, regions=1) as cluster:
        first, data_dir = cluster.node(1), cluster.data_root / "node-1"
        with nokv.Client(cluster.url, timeout=60) as db:
            db.put(b"order", b"paid")
        second = cluster.join()
        first.stop()
        disk = data_dir.rename(cluster.data_root / "disk")

        first.start()
        assert first.exit_code() == EXIT_RETIRED
        assert "Mount the disk" in first.log_tail()

        second.stop()
        first.start()
        assert first.exit_code() == EXIT_RETIRED, "the verdict is remembered"

        data_dir.rename(cluster.data_root / "mount-point")
        disk.rename(data_dir)
        first.start()
        with nokv.Client(cluster.url, timeout=60, connect_timeout=60) as db:
            assert db.get(b"order") == b"paid"
