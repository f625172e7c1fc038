"""The data of a stopped node, for the commands that read them."""

from pathlib import Path

import pytest

from nokv.manifest.bootstrap import Founding, start
from nokv.proto.ids import ClusterId, StoreId, WorkerId
from nokv.storage.datadir import DataDir, DirectoryKind
from nokv.storage.disk import RealDisk
from nokv.storage.lmdb_engine.engine import LmdbEngine
from nokv.storage.wal.log import Wal
from tests.server.control.builders import region, store


@pytest.fixture
def node(tmp_path: Path) -> Path:
    """The data directory of a stopped node with one worker."""
    whole = DataDir.open(tmp_path / "data")
    founding = Founding(ClusterId(77), (store(1),), (region(1, stores=(1,)),))
    for path, holds in ((whole.manifest(), DirectoryKind.MANIFEST), (whole.worker(WorkerId(0)), DirectoryKind.WORKER)):
        part = DataDir.open(path, holds)
        part.claim(ClusterId(77), StoreId(1))
        engine = LmdbEngine(part.part("lmdb"))
        if holds is DirectoryKind.MANIFEST:
            start(engine, founding, store_id=StoreId(1), workers=1, random_cluster_id=ClusterId(1), nonce=b"n")
        engine.checkpoint()
        engine.close()
        Wal(RealDisk(part.part("wal")))
        part.close()
    whole.close()
    return tmp_path / "data"
