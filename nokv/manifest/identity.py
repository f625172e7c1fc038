"""The identity of a store: its id, its cluster and its number of workers. It is written once, at the first start.

A data directory that was started with another store id would vote twice, and one that was started in another cluster
would mix two histories. Neither can be repaired, so both are refused before anything is sent. Settings and files never
change the identity. Only the number of workers follows the configuration, after all regions have moved.
"""

from typing import Any, Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from nokv.proto.ids import ClusterId, StoreId
from nokv.storage.datadir import missing_text
from nokv.storage.engine import REJOIN_REMEDY, ColumnFamily, CorruptionError, Engine, Reader
from nokv.storage.keys import STORE_IDENTITY_KEY

IDENTITY_FORMAT: Final = 1
"""Format of everything that the manifest process stores in its engine."""
RECOVERING_FORMAT: Final = 1000
"""This format number is stored in place of the identity while a recovery rewrites the store. Older versions refuse it
as an unknown format."""


class StoreIdentity(Struct, array_like=True, frozen=True):
    """The store and cluster that a data directory belongs to. `format` is the first field in every version, so that it
    can always be read."""

    format: int
    cluster_id: ClusterId
    store_id: StoreId
    workers: int
    retired: bool = False
    """The store has left its cluster and cannot come back."""
    nonce: bytes = b""
    """A random value that distinguishes this data directory from another directory that was started with the same store
    id."""
    awaits_founders: bool = False
    """The cluster is not founded yet, as far as this store knows (stores/founders.py)."""

    def describe(self) -> str:
        """One line for logs: `store 1 of cluster 77, 2 workers`."""
        return f"store {self.store_id} of cluster {self.cluster_id}, {self.workers} workers"


class IdentityError(Exception):
    """The data directory does not match the settings with which this node was started. Nothing was changed, and the
    text says what to do."""


class UnknownFormatError(IdentityError):
    """The records have a format that this version cannot read."""

    def __init__(self, *, found: int) -> None:
        super().__init__(
            f"the manifest's records have format {found}, this version reads {IDENTITY_FORMAT}: "
            + ("install a newer nokv" if found > IDENTITY_FORMAT else "upgrade through an older nokv")
        )


class UnfinishedRecoveryError(UnknownFormatError):
    """A recovery has begun to rewrite the store, and was interrupted."""

    def __init__(self) -> None:
        text = "the recovery of this node was interrupted: finish it with nokv-node recover --data-dir DIR --yes"
        IdentityError.__init__(self, text)


class OtherStoreError(IdentityError):
    """The directory belongs to another store."""

    def __init__(self, *, stored: StoreId, wanted: StoreId) -> None:
        super().__init__(
            f"the data directory belongs to store {stored}, but this node was started as store {wanted}: use the "
            f"data directory of store {wanted}, or give --store-id {stored} (a node that has joined reads its id from "
            "the file JOIN in its data directory)"
        )


class RetiredError(IdentityError):
    """The store has left its cluster."""

    def __init__(self, stored: StoreIdentity) -> None:
        super().__init__(
            f"store {stored.store_id} has left cluster {stored.cluster_id} for good. To use this node again, start it "
            "with --join and a new, empty data directory, without --topology and --store-id. If the cluster was "
            "recovered without this node, keep this directory: `nokv-node backup --data-dir` saves its writes"
        )


class LostDataError(IdentityError):
    """The store has lost its data and was founded again, but its cluster still knows the old data directory."""

    def __init__(self, store_id: StoreId) -> None:
        super().__init__(f"store {store_id} had data in its cluster, but was founded again; {REJOIN_REMEDY}")


class MissingIdentityError(IdentityError):
    """The store had data, but its identity is missing. Founding it again would give it an empty state of the
    cluster."""

    def __init__(self) -> None:
        super().__init__(missing_text("the store had data before, but the records of its control plane"))


class OutdatedDataError(IdentityError):
    """The cluster has seen a later state of this store than its data directory has."""

    def __init__(self, store_id: StoreId) -> None:
        # Keep the words "set back" in this text, because scripts search logs for them.
        super().__init__(
            f"the cluster knows newer data of store {store_id} than this data directory has: the disk was restored "
            "from an older image (set back), or cloned. Votes and writes that other stores rely on are missing, so "
            "this node waits until its replicas are removed. To keep the replicas, stop this node and restore the "
            "newer data"
        )


class OtherClusterError(IdentityError):
    """The directory belongs to a store of another cluster."""

    def __init__(self, *, stored: ClusterId, wanted: ClusterId) -> None:
        super().__init__(
            f"the data directory belongs to cluster {stored}, but the topology names cluster {wanted}: "
            f"use the topology file of cluster {stored}, or an empty data directory"
        )


class OtherWorkersError(IdentityError):
    """The stored number of workers differs from the configured one."""

    def __init__(self, *, stored: int, wanted: int) -> None:
        super().__init__(
            f"the data directory was laid out for {stored} workers, but this node was started with {wanted}: "
            "start the node with nokv-node start, which first moves the regions"
        )


def read_identity(reader: Reader) -> StoreIdentity | None:
    """The stored identity, None if the store was never started.

    Raises:
        UnknownFormatError: the records were written by another version, and nothing else may be read.
        CorruptionError: the record cannot be decoded.
    """
    data = reader.get(ColumnFamily.META, STORE_IDENTITY_KEY)
    if data is None:
        return None
    try:
        fields: Any = msgspec.msgpack.decode(data)
        if not isinstance(fields, list) or not fields or not isinstance(fields[0], int):
            raise CorruptionError("the record of the store's identity is not valid")
        if fields[0] == RECOVERING_FORMAT:
            raise UnfinishedRecoveryError
        if fields[0] != IDENTITY_FORMAT:
            raise UnknownFormatError(found=fields[0])
        return msgspec.msgpack.decode(data, type=StoreIdentity)
    except msgspec.DecodeError as error:
        raise CorruptionError(f"the record of the store's identity is not valid: {error}") from error


def write_identity(engine: Engine, identity: StoreIdentity) -> None:
    """Write the identity to the open transaction. REQUIRES: the store has no identity yet."""
    assert identity.format == IDENTITY_FORMAT
    assert identity.cluster_id > 0 and identity.store_id > 0 and identity.workers > 0
    assert engine.get(ColumnFamily.META, STORE_IDENTITY_KEY) is None, "an identity is decided once"
    _put(engine, identity)


def withdraw_identity(engine: Engine) -> None:
    """Make the identity unreadable in the open transaction, so that the store cannot start during a recovery."""
    _put(engine, [RECOVERING_FORMAT])


def write_workers(engine: Engine, identity: StoreIdentity, workers: int) -> None:
    """Change the number of workers in the open transaction. REQUIRES: no region is on a removed worker."""
    assert workers > 0
    _put(engine, replace(identity, workers=workers))


def write_nonce(engine: Engine, identity: StoreIdentity, nonce: bytes) -> StoreIdentity:
    """Add a nonce in the open transaction. REQUIRES: the identity has no nonce, because an older version wrote it."""
    assert nonce and not identity.nonce
    named = replace(identity, nonce=nonce)
    _put(engine, named)
    return named


def write_founded(engine: Engine) -> None:
    """Write to the open transaction that the cluster is founded. REQUIRES: there is an identity."""
    stored = read_identity(engine)
    assert stored is not None
    _put(engine, replace(stored, awaits_founders=False))


def retire(engine: Engine) -> None:
    """Write to the open transaction that the store has left its cluster. REQUIRES: there is an identity."""
    stored = read_identity(engine)
    assert stored is not None
    _put(engine, replace(stored, retired=True))


def _put(engine: Engine, record: StoreIdentity | list[int]) -> None:
    engine.put(ColumnFamily.META, STORE_IDENTITY_KEY, msgspec.msgpack.encode(record))


def verify(stored: StoreIdentity, *, store_id: StoreId, cluster_id: ClusterId, workers: int) -> None:
    """Compare the settings of this node with its data directory. `cluster_id` 0 accepts any cluster.

    Raises:
        RetiredError, OtherStoreError, OtherClusterError, OtherWorkersError: the most serious difference.
    """
    if stored.retired:
        raise RetiredError(stored)
    if stored.store_id != store_id:
        raise OtherStoreError(stored=stored.store_id, wanted=store_id)
    if cluster_id and stored.cluster_id != cluster_id:
        raise OtherClusterError(stored=stored.cluster_id, wanted=cluster_id)
    if stored.workers != workers:
        raise OtherWorkersError(stored=stored.workers, wanted=workers)
