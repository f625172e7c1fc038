"""Nodes recognise the keys that tables, queues and locks really use, and few other keys."""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import IntEnum
from random import Random
from uuid import UUID

import pytest

import nokv
from nokv.proto.gateway_keys import MARK
from nokv.proto.library_keys import LOCK_SUFFIX
from nokv.proto.region import KEY_BYTES_MAX
from nokv.recipes import Lock, Queue
from nokv.recipes.queue_layout import QueueKeys, job_id_at
from nokv.region.structures import StructureKind, partition_of, structure_cut_by
from nokv.tables.definition import Layout
from nokv.tables.values import encode
from nokv.testing import MemoryClient


@dataclass
class User:
    id: int
    email: str


@pytest.fixture
def db() -> Iterator[MemoryClient]:
    with MemoryClient() as client:
        yield client


def stored_keys(db: MemoryClient) -> list[bytes]:
    return [key for key, _value in db.scan()]


def assert_one_structure(keys: list[bytes], kind: StructureKind, neighbours: list[bytes]) -> None:
    """Each key, except the first key of the structure, leads to a range with all the keys and no neighbour."""
    structure = structure_cut_by(max(keys))
    assert structure is not None and structure.kind is kind
    for key in keys:
        assert structure.start <= key < structure.end
        assert structure_cut_by(key) == (None if key == structure.start else structure), key
    assert not any(structure.start <= key < structure.end for key in neighbours)


def test_the_name_metadata_and_elements_of_a_collection_are_one_structure() -> None:
    keys = [b"jobs", b"jobs" + MARK, b"jobs" + MARK + b"\1member", b"jobs" + MARK + b"\1member\0nokv:" + MARK]
    assert_one_structure(keys, StructureKind.COLLECTION, [b"job", b"jobs:1", b"jobs2" + MARK])


@pytest.mark.parametrize("name", ["users", "A-z_0.9", "n" * 63])
def test_the_keys_of_a_table_are_one_structure(db: MemoryClient, name: str) -> None:
    users = nokv.Table[int, User](db, name, nokv.Json(User), key="id", indexes={"email": nokv.Index("email")})
    users.create()
    users.insert(User(1, "job:0123456789abcdef\0nokv:"))
    keys = [*stored_keys(db), Layout(name).build_position("email")]
    assert_one_structure(keys, StructureKind.TABLE, [Layout(name + more).definition for more in ".0"])


class Level(IntEnum):
    ONE = 1


RECORDS = b"_table/orders/r/"
SCALARS = [
    *(None, 0, 1, 10, 256, -1, -16, 0.5, -1e-300, 2**70, Decimal("1.0625"), float("inf"), float("-inf")),
    *("", "a", "a\0", "a\0\1", "\0\0", "a\nb/", b"", b"\0\xff", b"\0\1P", UUID(int=0), UUID(int=2**127)),
    *(date(2030, 1, 1), datetime(1970, 1, 1, tzinfo=UTC), datetime(1, 1, 1), time(), timedelta(-1)),
]


def column(rng: Random) -> object:
    if rng.random() < 0.3:
        return tuple(column(rng) for _ in range(rng.randrange(3)))
    return rng.choice([*SCALARS, rng.randrange(-(10**9), 10**9), rng.uniform(-1, 1), rng.randbytes(3)])


def test_a_partition_has_exactly_the_records_and_entries_with_one_first_column() -> None:
    rng = Random(1)
    for _ in range(2000):
        first, other, rest = (encode((column(rng),)) for _ in range(3))
        partition = partition_of(RECORDS + first + rest)
        assert partition is not None and partition.start == RECORDS + first
        assert partition_of(RECORDS + first) == partition_of(RECORDS + first + b"\0state/" + rest) == partition
        assert (partition.start <= RECORDS + other + rest < partition.end) == (other == first)
        assert partition_of(partition.end) is None


def test_equal_numbers_of_all_types_are_one_partition() -> None:
    assert len({partition_of(RECORDS + encode((one, "id"))) for one in (1, 1.0, True, Level.ONE, Decimal(1))}) == 1


@pytest.mark.parametrize("rest", [b"", b"i/name/\x12", b"r/", b"r/\0", b"r/!open", b"r/P\x12", b"r/\x99", b"r/0short"])
def test_other_keys_of_a_table_are_in_no_partition(rest: bytes) -> None:
    assert partition_of(b"_table/orders/" + rest) is None


@pytest.mark.slow
@pytest.mark.parametrize("prefix", [b"q", b"queue:mail:", b"job:", b"queue:intake:", b"\xff\n"])
def test_the_keys_of_a_queue_are_one_structure(db: MemoryClient, prefix: bytes) -> None:
    queue, layout = Queue(db, prefix, nokv.Utf8()), QueueKeys(prefix)
    queue.put("now")
    queue.put("later", delay=1e9)
    with queue.get():
        keys = stored_keys(db)
    parts = [layout.jobs, layout.claims, layout.markers, layout.dead_jobs, layout.dead_reasons, layout.tickets]
    keys += [part + rest for part in parts for rest in (b"", b"0", job_id_at(db.now(), b""))]
    keys += [prefix + b"intake:" + suffix for suffix in (b"", b"f3a9", b"\xff\n")]
    assert_one_structure(keys, StructureKind.QUEUE, [prefix, prefix + b"2:job:", prefix + b"k"])


@pytest.mark.parametrize("key", [b"l", b"lock:job:0123456789abcdef", b"\0\xff"])
def test_the_keys_of_a_lock_are_one_structure(db: MemoryClient, key: bytes) -> None:
    with Lock(db, key):
        assert key in stored_keys(db)
    further = [key + LOCK_SUFFIX + rest for rest in (b"fence", b"marker:1", b"wait:", b"wait:%016x" % db.now())]
    assert_one_structure(further, StructureKind.LOCK, [key[:-1], key + b"0"])
    structure = structure_cut_by(further[0])
    assert structure is not None and structure.start == key


@pytest.mark.parametrize(
    "key",
    [
        b"",
        b"user:1",
        b"_table/users",
        b"_table/no name/r/1",
        b"app:job:17",
        b"app:job:f123456789abcdef",
        b"job:0123456789abcdef",
        b"\0nokv:fence",
        b"job:".rjust(KEY_BYTES_MAX, b"k"),
    ],
)
def test_other_keys_cut_no_structure(key: bytes) -> None:
    assert structure_cut_by(key) is None
