"""Prevents writes that leaders on other stores accept from using up the last space of a follower's disk.

A worker without any space could not even delete data, so it keeps a *reserve* of free space. A disk is *exhausted* when
only this reserve is left (`WorkerState.is_disk_exhausted`).

This module has the rule for exhausted followers, and policies/space.py has the general rule for full disks.

- A follower on an exhausted disk ignores new entries as long as the other replicas can commit them
  (`ReplicaHost._handle`). To Raft, the ignored entries look like lost messages. If the disk stays exhausted, the store
  gives the replica up (nokv.manifest.full_workers).
- If the region needs that follower, the follower stores all entries, and the leader refuses new data instead
  (`SpacePolicy.full_disk_refusal`).
- If the disks of all voters are full, neither of these two cases applies. The leader then refuses new data because its
  own disk is full, and every replica must get the deletes.
"""

from collections.abc import Mapping
from typing import Final

from nokv.proto.errors import DiskFull
from nokv.proto.ids import PeerId, StoreId
from nokv.proto.region import Region
from nokv.proto.vitals import Space, StoreSpace
from nokv.region.membership import is_majority


class DiskReserve:
    """What one worker knows about the disks of the stores."""

    def __init__(self, store_id: StoreId) -> None:
        self._store_id: Final = store_id
        self.stores: Mapping[StoreId, StoreSpace] = {}
        """The disk space of each running store, from the manifest (Stores.space). Empty while no disk is exhausted."""
        self.degraded: tuple[StoreId, ...] = ()
        """The stores that the manifest reports as degraded, for example by a full disk (Stores.degraded_disks)."""

    def note_stores(self, space: Mapping[StoreId, StoreSpace], degraded: tuple[StoreId, ...]) -> None:
        """Record the manifest's report about the disks of all stores."""
        self.stores = space
        self.degraded = degraded

    def ignores_entries(self, region: Region, *, lacks_committed: bool) -> bool:
        """Whether a follower on this exhausted disk ignores an append.

        `lacks_committed` says that the leader has committed entries that the follower does not have. A majority always
        has the committed entries. So if several followers are exhausted, the followers with the least to catch up on
        continue to store entries.
        """
        if not self.stores:
            # The manifest has not yet sent how much space each store has. Until then, use its list of degraded disks,
            # which includes the disks that were full before.
            return is_majority(region, {peer.store_id for peer in region.peers} - {self._store_id, *self.degraded})
        if not self._others(region, Space.ENOUGH):
            return False
        return is_majority(region, self._others(region, Space.EXHAUSTED if lacks_committed else Space.FULL))

    def refusal(self, region: Region) -> DiskFull | None:
        """The refusal of new data by a leader with space, if the region cannot commit without an exhausted disk."""
        storing = self._others(region, Space.FULL)
        exhausted = self._others(region, Space.EXHAUSTED) - storing
        if not exhausted or is_majority(region, storing | {self._store_id}):
            return None
        store_id = min(exhausted)
        return DiskFull(store_id, self.stores[store_id].free_bytes, self.stores[store_id].needed_bytes)

    def others_have_space(self, region: Region) -> bool:
        """Whether the other stores with enough space are a majority of a region. False while no disk is exhausted."""
        return is_majority(region, self._others(region, Space.ENOUGH))

    def exhausted_peers(self, region: Region) -> set[PeerId]:
        """The replicas of a region that are on exhausted disks."""
        store_ids = {store_id for store_id, space in self.stores.items() if space.level is Space.EXHAUSTED}
        return {peer.id for peer in region.peers if peer.store_id in store_ids}

    def _others(self, region: Region, worst: Space) -> set[StoreId]:
        """The other running stores that have a voter of the region, and whose disks are not fuller than `worst`."""
        voters = {store_id for quorum in region.quorums() for store_id in quorum} - {self._store_id}
        return {store_id for store_id in voters & self.stores.keys() if self.stores[store_id].level <= worst}
