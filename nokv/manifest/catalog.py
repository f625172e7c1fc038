"""The catalog: the durable list of all replicas on this store, with the worker that serves each of them.

The catalog keeps a region on the same worker after a restart. It also tells a worker that finds no data for a region
whether this is the first start of the replica or a loss of data.

- An entry is never deleted. When a replica is removed, its entry becomes a tombstone.
- Only `move` changes the worker of a replica. During a move, the old and the new worker both have the data. The new
  worker's copy becomes the replica when a checkpoint has made the changed entry durable.
- The epoch of an entry never goes back, and its state changes only as `nokv.region.lifecycle` allows.
- Changes are in the open transaction of the engine until the next checkpoint.
"""

from collections.abc import Container
from typing import Final

import msgspec
from msgspec import Struct

from nokv.control.replicated.state import read_regions
from nokv.manifest.identity import StoreIdentity, read_identity
from nokv.proto.control import AssignedRegion
from nokv.proto.ids import RegionId, StoreId, WorkerId
from nokv.proto.region import PeerRole, Region, RegionState
from nokv.region.lifecycle import check_change
from nokv.runtime.fault_sites import site
from nokv.storage.engine import ColumnFamily, CorruptionError, Engine, Reader, decode_stored
from nokv.storage.keys import CATALOG_PREFIX, catalog_key, prefix_bounds

NO_STORE: Final = StoreId(0)

_META: Final = ColumnFamily.META


class CatalogEntry(Struct, array_like=True, frozen=True):
    """A replica on this store.

    - `confirmed` is True once the worker has reported the replica as durable. If the replica is missing later, data was
      lost.
    - `first_leader` is the store that should lead the region first, or 0 if there is no preference.
    - `by_split` is True if the worker has created the replica itself, by a split for example. If a crash undoes the
      creation, the worker must repeat it from its own data and logs, so `regions_for` leaves the replica out until it
      is confirmed.
    """

    region: Region
    worker_id: WorkerId
    confirmed: bool = False
    first_leader: StoreId = NO_STORE
    by_split: bool = False

    @property
    def exists(self) -> bool:
        """Whether the store has the replica. Otherwise the entry is its tombstone."""
        return self.region.state is not RegionState.TOMBSTONE


class CatalogError(ValueError):
    """The change would break a rule of the catalog. Nothing was changed."""


class Catalog:
    """The replicas on this store, in the engine and in memory."""

    def __init__(self, engine: Engine, store_id: StoreId) -> None:
        """Load the catalog from the engine.

        Raises:
            CorruptionError: an entry cannot be decoded.
        """
        assert store_id > 0
        self._engine: Final = engine
        self._store_id: Final = store_id

        self._entries: dict[RegionId, CatalogEntry] = {entry.region.id: entry for entry in read_entries(engine)}

        self._unsaved: set[RegionId] = set()
        """Regions whose entry is only in the open transaction."""
        self.changes = 0
        """A counter that rises with every change of an entry, so that callers can skip work if nothing has changed."""
        self._placement: tuple[tuple[RegionId, WorkerId], ...] | None = None

    # ---- questions --------------------------------------------------------------------------------------------------

    def get(self, region_id: RegionId) -> CatalogEntry | None:
        """The entry of a region, which may be a tombstone; None if this store never had a replica of it."""
        return self._entries.get(region_id)

    def is_durable(self, region_id: RegionId) -> bool:
        """Whether the entry of a region would survive a crash."""
        return region_id not in self._unsaved

    @property
    def has_unsaved(self) -> bool:
        """Whether a crash would undo a change."""
        return bool(self._unsaved)

    def entries(self) -> tuple[CatalogEntry, ...]:
        """All entries in key order, including tombstones."""
        return tuple(sorted(self._entries.values(), key=_key_order))

    def regions(self) -> tuple[Region, ...]:
        """The regions that have a replica here, in key order, without tombstones."""
        return tuple(entry.region for entry in self.entries() if entry.exists)

    def placement(self) -> tuple[tuple[RegionId, WorkerId], ...]:
        """(region, worker) of all existing replicas, by region id, for the router.

        The result is the same object until something changes.
        """
        if self._placement is None:
            pairs = ((region_id, entry.worker_id) for region_id, entry in self._entries.items() if entry.exists)
            self._placement = tuple(sorted(pairs))
        return self._placement

    def regions_for(self, worker_id: WorkerId) -> tuple[AssignedRegion, ...]:
        """The replicas that a worker must serve, in key order."""
        return tuple(
            AssignedRegion(entry.region, fresh=not entry.confirmed, campaign=self._campaigns(entry))
            for entry in self.entries()
            if entry.worker_id == worker_id and entry.exists and (entry.confirmed or not entry.by_split)
        )

    def placed_elsewhere(self, worker_id: WorkerId, workers: Container[int]) -> tuple[RegionId, ...]:
        """Regions whose replica is or was on another worker. This worker must delete any data that it still has for
        them.

        A tombstone can be outdated: the region may have returned to this store, and a crash may have undone its new
        entry. If the tombstone's worker is among the existing `workers`, the region has returned to that worker
        (`reconciliation.place_replicas`), so listing the region is safe. If the tombstone's worker no longer exists,
        the region may have returned to `worker_id`, so the region is not listed.
        """
        return tuple(
            region_id
            for region_id, entry in sorted(self._entries.items())
            if entry.worker_id != worker_id and (entry.exists or entry.worker_id in workers)
        )

    # ---- changes ----------------------------------------------------------------------------------------------------

    def checkpointed(self) -> None:
        """Record that a checkpoint has made all changes durable. REQUIRES: the catalog has not changed since the
        checkpoint began."""
        self._unsaved.clear()

    def place(
        self, region: Region, worker_id: WorkerId, *, first_leader: StoreId = NO_STORE, by_split: bool = False
    ) -> bool:
        """Add a replica for a worker. Returns False if it is already there.

        A tombstone is replaced only by a newer epoch, when the store has got a new replica with another peer id.

        Raises:
            CatalogError: the region has no replica on this store, or another worker has the replica, or there is a
                tombstone with the same or a newer epoch.
        """
        assert worker_id >= 0
        if region.peer_on(self._store_id) is None:
            raise CatalogError(f"store {self._store_id} has no replica in {region.describe()}")
        known = self._entries.get(region.id)
        if known is not None and known.exists:
            if known.worker_id != worker_id:
                raise CatalogError(f"region {region.id} is on worker {known.worker_id}, not on worker {worker_id}")
            return False
        if known is not None and region.epoch <= known.region.epoch:
            raise CatalogError(f"region {region.id} was removed from this store at the same or a later epoch")
        self._put(CatalogEntry(region, worker_id, first_leader=first_leader, by_split=by_split))
        return True

    def confirm(self, region_id: RegionId) -> bool:
        """Record that the worker has a durable replica. Returns False if that was known.

        If a crash undoes the confirmation, the replica counts as new again. That does no harm, because the worker finds
        the replica in its own data and does not create an empty one.

        Raises:
            CatalogError: there is no such replica.
        """
        entry = self._existing(region_id)
        if entry.confirmed:
            return False
        self._put(msgspec.structs.replace(entry, confirmed=True))
        return True

    def move(self, region_id: RegionId, worker_id: WorkerId) -> bool:
        """Give a replica to another worker with the next checkpoint. Returns False if that worker already has it.

        REQUIRES: the new worker has a complete and durable copy, and the old one has stopped serving the replica.

        Raises:
            CatalogError: there is no such replica.
        """
        assert worker_id >= 0
        entry = self._existing(region_id)
        if entry.worker_id == worker_id:
            return False
        self._put(msgspec.structs.replace(entry, worker_id=worker_id))
        return True

    def update(self, region: Region) -> bool:
        """Record the description of a region that the replica's worker has reported. Returns False if it is not newer.

        The description can name a different peer id for this store than the catalog does. This happens if the replica
        was removed and added again, and a crash has then undone both changes in the catalog, while the worker has kept
        the new replica.

        Raises:
            CatalogError: there is no such replica.
            IllegalTransition: the state cannot change from the known one to the reported one.
        """
        entry = self._entries.get(region.id)
        if entry is None:
            raise CatalogError(f"store {self._store_id} has no replica of region {region.id}")
        known = entry.region
        if region.epoch < known.epoch or region == known:
            return False
        if region.epoch == known.epoch:
            same = msgspec.structs.replace(region, state=known.state, automatic_start=known.automatic_start)
            assert same == known, "one epoch has one description"
        elif self._is_another(known, region):
            self._put(CatalogEntry(region, entry.worker_id, by_split=True))
            return True
        check_change(known.state, region.state)
        self._put(msgspec.structs.replace(entry, region=region))
        return True

    def _is_another(self, known: Region, region: Region) -> bool:
        """Whether both descriptions have a replica on this store, with different peer ids."""
        before = known.peer_on(self._store_id)
        after = region.peer_on(self._store_id)
        if before is None or after is None or not (known.state.is_here and region.state.is_here):
            return False
        return before.id != after.id

    def _campaigns(self, entry: CatalogEntry) -> bool:
        """Whether the replica should start an election at once: it is the only voter, or the topology wants it to
        lead."""
        peer = entry.region.peer_on(self._store_id)
        if entry.region.state is not RegionState.RUNNING or peer is None or peer.role is not PeerRole.VOTER:
            return False
        voters = [other for other in entry.region.peers if other.role is PeerRole.VOTER]
        return len(voters) == 1 or entry.first_leader == self._store_id

    def _existing(self, region_id: RegionId) -> CatalogEntry:
        entry = self._entries.get(region_id)
        if entry is None or not entry.exists:
            raise CatalogError(f"store {self._store_id} has no replica of region {region_id}")
        return entry

    def _put(self, entry: CatalogEntry) -> None:
        site("catalog.write")
        self._engine.put(_META, catalog_key(entry.region.id), msgspec.msgpack.encode(entry))
        self._entries[entry.region.id] = entry
        self._unsaved.add(entry.region.id)
        self.changes += 1
        self._placement = None


def read_entries(reader: Reader) -> tuple[CatalogEntry, ...]:
    """The stored entries, by region id.

    Raises:
        CorruptionError: an entry cannot be decoded.
    """
    entries = []
    for key, value in reader.scan(_META, *prefix_bounds(CATALOG_PREFIX)):
        entry = decode_stored(value, CatalogEntry, f"catalog entry {key!r}")
        if catalog_key(entry.region.id) != key:
            raise CorruptionError(f"catalog entry {key!r} describes region {entry.region.id}")
        entries.append(entry)
    return tuple(entries)


def _key_order(entry: CatalogEntry) -> tuple[bytes, RegionId]:
    return entry.region.start, entry.region.id


# ---- offline --------------------------------------------------------------------------------------------------------


class OfflineCatalog(Struct, frozen=True):
    """The catalog of a stopped node, as of its last checkpoint. Both tuples are in key order."""

    identity: StoreIdentity
    entries: tuple[CatalogEntry, ...]
    """Replicas on this store, including tombstones."""
    elsewhere: tuple[Region, ...]
    """Regions without a replica on this store."""


def read_offline(reader: Reader) -> OfflineCatalog | None:
    """Read the catalog of a stopped node, None if the store was never started.

    Raises:
        UnknownFormatError: the records were written by another version.
        CorruptionError: a record cannot be decoded.
    """
    identity = read_identity(reader)
    if identity is None:
        return None
    entries = read_entries(reader)
    here = {entry.region.id for entry in entries if entry.exists}
    elsewhere = sorted(
        (region for region in read_regions(reader) if region.id not in here), key=lambda region: region.start
    )
    return OfflineCatalog(identity, tuple(sorted(entries, key=_key_order)), tuple(elsewhere))
