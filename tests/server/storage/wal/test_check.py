"""The check of a log that is in use."""

from pathlib import Path
from random import Random

import pytest

from nokv.proto.ids import LogIndex, RegionId, Term
from nokv.proto.raft import Entry
from nokv.storage.disk import RealDisk
from nokv.storage.engine import CorruptionError
from nokv.storage.raft_log import RaftLog
from nokv.storage.wal.log import SEGMENT_BYTES_MIN, Wal


def test_each_flipped_bit_and_each_cut_is_found(tmp_path: Path) -> None:
    rng = Random(1)
    wal = Wal(RealDisk(tmp_path), segment_bytes=SEGMENT_BYTES_MIN)
    log = RaftLog(wal, RegionId(1))
    for index, size_bytes in enumerate([10, 9000, 20_000, 9000, 100_000, 0, 500], 1):
        log.append([Entry(Term(1), LogIndex(index), data=rng.randbytes(size_bytes))])
        wal.flush()
        wal.sync()
    assert len(list(wal.check())) > 3

    for path in tmp_path.glob("wal-*"):
        intact = path.read_bytes()
        places = [0, 40, len(intact) - 1, rng.randrange(len(intact))]
        for damaged in [intact[:-1], *(intact[:at] + bytes([intact[at] ^ 1]) + intact[at + 1 :] for at in places)]:
            path.write_bytes(damaged)
            with pytest.raises(CorruptionError, match=path.name):
                list(wal.check())
        path.write_bytes(intact)
    wal.close()
