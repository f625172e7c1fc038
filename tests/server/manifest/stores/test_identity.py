"""The identity of a store is written once, and a node that does not fit it is refused."""

from pathlib import Path
from typing import Any

import msgspec
import pytest

from nokv.config import CurveSection, NodeConfig, NodeSection
from nokv.manifest.__main__ import read_founding
from nokv.manifest.identity import (
    IDENTITY_FORMAT,
    IdentityError,
    OtherClusterError,
    OtherStoreError,
    OtherWorkersError,
    StoreIdentity,
    UnknownFormatError,
    read_identity,
    verify,
    write_identity,
)
from nokv.proto.ids import ClusterId, StoreId
from nokv.router.curve import make_node_dir, node_keys
from nokv.storage.engine import ColumnFamily, CorruptionError
from nokv.storage.keys import STORE_IDENTITY_KEY
from nokv.storage.memory_engine import MemoryEngine

OURS = StoreIdentity(IDENTITY_FORMAT, ClusterId(77), StoreId(1), 2)


def test_an_identity_is_durable_after_a_checkpoint() -> None:
    engine = MemoryEngine()
    assert read_identity(engine) is None
    write_identity(engine, OURS)
    engine.crash()
    assert read_identity(engine) is None
    write_identity(engine, OURS)
    engine.checkpoint()
    engine.crash()
    assert read_identity(engine) == OURS


def test_an_identity_can_be_written_only_once() -> None:
    engine = MemoryEngine()
    write_identity(engine, OURS)
    with pytest.raises(AssertionError):
        write_identity(engine, OURS)


def test_the_node_of_a_data_directory_is_accepted() -> None:
    verify(OURS, store_id=StoreId(1), cluster_id=ClusterId(77), workers=2)
    verify(OURS, store_id=StoreId(1), cluster_id=ClusterId(0), workers=2)


@pytest.mark.parametrize(
    ("store_id", "cluster_id", "workers", "error", "text"),
    [
        (2, 77, 2, OtherStoreError, "belongs to store 1, but this node was started as store 2"),
        (1, 78, 2, OtherClusterError, "belongs to cluster 77, but the topology names cluster 78"),
        (1, 77, 3, OtherWorkersError, "laid out for 2 workers"),
        (2, 78, 3, OtherStoreError, "store 2"),
        (1, 78, 3, OtherClusterError, "cluster 78"),
    ],
)
def test_another_node_is_refused_with_the_most_serious_reason(
    store_id: int, cluster_id: int, workers: int, error: type[IdentityError], text: str
) -> None:
    with pytest.raises(error, match=text):
        verify(OURS, store_id=StoreId(store_id), cluster_id=ClusterId(cluster_id), workers=workers)


@pytest.mark.parametrize(("record", "remedy"), [([2, "anything"], "install a newer nokv"), ([0], "upgrade")])
def test_an_unknown_format_is_refused_before_anything_else_is_read(record: list[Any], remedy: str) -> None:
    engine = MemoryEngine()
    engine.put(ColumnFamily.META, STORE_IDENTITY_KEY, msgspec.msgpack.encode(record))
    with pytest.raises(UnknownFormatError, match=remedy):
        read_identity(engine)


@pytest.mark.parametrize(
    "data", [b"\xc1", msgspec.msgpack.encode([]), msgspec.msgpack.encode({}), msgspec.msgpack.encode([1, "x", 1, 1])]
)
def test_a_damaged_identity_raises_corruption_error(data: bytes) -> None:
    engine = MemoryEngine()
    engine.put(ColumnFamily.META, STORE_IDENTITY_KEY, data)
    with pytest.raises(CorruptionError):
        read_identity(engine)


def test_describe_has_one_line() -> None:
    assert OURS.describe() == "store 1 of cluster 77, 2 workers"


def test_a_node_that_founds_a_cluster_alone_registers_its_key(tmp_path: Path) -> None:
    """Clients, and nodes that join later, read the key from the registry."""
    make_node_dir(tmp_path / "keys")
    node = NodeSection(store_id=1, workers=1, data_dir=str(tmp_path / "data"))
    founding = read_founding(NodeConfig(node=node, curve=CurveSection(dir=str(tmp_path / "keys"))))
    keys = node_keys(str(tmp_path / "keys"))
    assert keys is not None
    assert [store.server_key for store in founding.stores] == [keys.public.decode()]
