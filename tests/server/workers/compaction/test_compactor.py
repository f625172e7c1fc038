"""A compaction on a full disk, with a real engine and without the rest of the worker."""

import os
from contextlib import closing
from itertools import count
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from nokv.config import MIB, GcSection, StorageSection
from nokv.proto.ids import Ts, WorkerId
from nokv.proto.placement.compaction import CompactionStage, CompactRequest
from nokv.storage.engine import ColumnFamily
from nokv.storage.keys import versioned_key
from nokv.storage.lmdb_engine.engine import LmdbEngine
from nokv.storage.lmdb_engine.file_format import DATA_FILE
from nokv.storage.sizes.buckets import buckets_of
from nokv.workers.base.checkpoint import Checkpoint
from nokv.workers.base.effects import Effects
from nokv.workers.compaction.commands import CompactionCommands
from nokv.workers.compaction.turn import Turn
from nokv.workers.compactor import Compactor


def worker_on_a_full_disk() -> MagicMock:
    worker = MagicMock(compactions=CompactionCommands(WorkerId(0)))
    worker.state.configure_mock(is_disk_full=True, is_log_full=False, is_shutting_down=False)
    worker.wal.statistics().configure_mock(log_bytes=0, live_bytes=0)
    worker.host.configure_mock(checkpoint=Checkpoint())
    worker.host.config.configure_mock(gc=GcSection(), storage=StorageSection(preallocate_bytes=MIB))
    worker.host.pacer.configure_mock(clock_ms=lambda: 0, upkeep_share=lambda: 1.0, held_until_ms=0)
    return worker


@pytest.mark.pure_python
def test_the_copy_can_use_the_pages_that_the_last_checkpoint_has_freed(tmp_path: Path) -> None:
    """A node that refuses writes may have no other reason for a further checkpoint."""
    file, worker = tmp_path / "db" / DATA_FILE, worker_on_a_full_disk()
    with closing(LmdbEngine(file.parent, preallocate_bytes=MIB)) as engine:
        buckets_of(engine)
        keys = [versioned_key(b"%02d" % number, Ts(1)) for number in range(24)]
        engine.put_run(ColumnFamily.DEFAULT, keys, [bytes(MIB)] * len(keys))
        engine.checkpoint()
        for key in keys[1:]:
            engine.delete(ColumnFamily.DEFAULT, key)
        engine.checkpoint()
        disk_bytes = file.stat().st_size + 20 * MIB
        compactor = Compactor(worker, engine, Turn(tmp_path), lambda: disk_bytes - file.stat().st_blocks * 512)
        times_ms = count(0, 100)
        while not (report := worker.compactions.receive(CompactRequest(1))).has_ended:
            compactor.step(Effects({}), next(times_ms))
            if compactor.wants_checkpoint:
                engine.checkpoint()
            os.sched_yield()
    assert (report.stage, report.reason) == (CompactionStage.DONE, "")
    assert file.stat().st_size == 2 * MIB
