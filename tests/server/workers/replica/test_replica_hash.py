"""Hashes of replicas are computed in pages of limited size, so that hashing does not block the worker."""

from nokv.proto.control import ReplicaHashReply, ReplicaHashRequest
from nokv.proto.ids import LogIndex, Ts
from nokv.storage.engine import ColumnFamily
from nokv.storage.keys import versioned_key
from nokv.workers.scrub.replica_hash import PAGE_BYTES_MAX, hash_page
from tests.server.storage.read_engine import ReadEngine
from tests.server.workers.cluster import region


def pages_of(engine: ReadEngine) -> list[ReplicaHashReply]:
    """All pages of a region. Also checks that no page reads much more than PAGE_BYTES_MAX."""
    pages: list[ReplicaHashReply] = []
    while not pages or pages[-1].cursor:
        before = engine.read_bytes
        request = ReplicaHashRequest(pages[-1].cursor if pages else b"")
        pages.append(hash_page(engine, region(), LogIndex(7), request))
        assert engine.read_bytes - before <= PAGE_BYTES_MAX + (2 << 20)
    return pages


def test_a_page_of_long_values_has_few_records() -> None:
    """A page with many long values would block the worker for seconds. Equal replicas still have equal pages."""
    replicas = [ReadEngine(), ReadEngine()]
    for engine in replicas:
        for number in range(10):
            engine.put(ColumnFamily.DEFAULT, versioned_key(b"%02d" % number, Ts(1)), bytes(1 << 20))
            engine.put(ColumnFamily.WRITE, versioned_key(b"%02d" % number, Ts(2)), b"w")
    first, second = map(pages_of, replicas)
    assert first == second
    assert [page.records for page in first] == [4, 4, 12]
    replicas[1].put(ColumnFamily.DEFAULT, versioned_key(b"09", Ts(1)), b"another")
    assert pages_of(replicas[1])[-1].digest != first[-1].digest
