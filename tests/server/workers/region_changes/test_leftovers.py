"""A worker that starts with the data of a former replica deletes it without keeping its other replicas waiting."""

import pytest

from nokv.proto.ids import RegionId, StoreId
from nokv.storage import keys
from nokv.storage.engine import ColumnFamily
from nokv.workers.state.move_record import MoveRecord, read_move_records, write_move_record
from tests.server.workers.cluster import Cluster, region

RECORDS = 5000


@pytest.mark.parametrize(
    ("start", "is_full", "waits"),
    [(b"m", False, True), (b"c", False, False), (b"m", True, False)],
    ids=["elsewhere", "in an assigned range", "on a full disk"],
)
def test_the_data_of_a_former_replica_is_deleted_after_the_start_unless_its_place_is_needed(
    start: bytes, is_full: bool, waits: bool
) -> None:
    cluster = Cluster(region(1, b"", b"m", stores=1))
    cluster.leader()
    cluster.crash(1)
    engine = cluster.stores[StoreId(1)].engine
    write_move_record(engine, RegionId(9), MoveRecord(start, b""))
    for number in range(RECORDS):
        engine.put(ColumnFamily.DEFAULT, keys.encode_key(b"z%04d" % number) + keys.encode_ts(5), b"value")
    engine.checkpoint()

    def has_leftovers() -> bool:
        return engine.seek_key(ColumnFamily.DEFAULT, keys.encode_key(b"z")) is not None

    cluster.restart(1)
    cluster.core(1).set_disk(free_bytes=1 << 30, full=is_full)
    cluster.until(lambda: cluster.core(1).assigned)

    assert has_leftovers() == waits
    cluster.core(1).set_disk(free_bytes=1 << 30, full=False)
    assert not cluster.answer(cluster.put(cluster.leader(), b"d", b"new")).refused
    cluster.until(lambda: not has_leftovers() and not read_move_records(engine))
    assert cluster.value(cluster.answer(cluster.get(1, b"d"))) == b"new"
