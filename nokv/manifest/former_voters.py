"""Records the votes that this store has given up in a repair, until their regions have enough voters again. The records
are durable, so that a restarted node still asks for its replicas, and still holds a rolling restart back.

The records belong to this store and are not replicated.
"""

from collections.abc import Iterable
from typing import Final

from msgspec import Struct

from nokv.proto.frame import encode_body
from nokv.proto.ids import StoreId
from nokv.proto.region import Region
from nokv.storage import keys
from nokv.storage.engine import ColumnFamily, Engine, decode_stored

_META: Final = ColumnFamily.META


class FormerVoter(Struct, array_like=True, frozen=True):
    """A voter that this store has given up. `region` is the description from before the removal."""

    region: Region
    for_space: bool
    """Whether the cause was a full disk, and not damage."""


class FormerVoters:
    """The records, in the engine and in memory. Changes require that the engine can be written."""

    def __init__(self, engine: Engine, store_id: StoreId) -> None:
        """Load the records.

        Raises:
            CorruptionError: a record cannot be decoded.
        """
        self._engine: Final = engine
        self._store_id: Final = store_id
        stored = engine.scan(_META, *keys.prefix_bounds(keys.FORMER_VOTER_PREFIX))
        records = (decode_stored(value, FormerVoter, f"former voter {key!r}") for key, value in stored)
        self._records: Final = {one.region.id: one for one in records}
        self.has_unsaved = False
        """Whether a crash would lose a record."""

    def __len__(self) -> int:
        return len(self._records)

    @property
    def lacked_space(self) -> bool:
        """Whether all voters were given up because of a full disk."""
        return all(one.for_space for one in self._records.values())

    def remember(self, regions: Iterable[Region], *, for_space: bool) -> None:
        """Record that this store gives up its replicas of these regions. Learners get no record."""
        for region in regions:
            if self._store_id in region.quorums()[0] and region.id not in self._records:
                record = FormerVoter(region, for_space)
                self._engine.put(_META, keys.former_voter_key(region.id), encode_body(record))
                self._records[region.id] = record
                self.has_unsaved = True

    def checkpointed(self) -> None:
        """Note that a checkpoint contains all records."""
        self.has_unsaved = False

    def lacking(self, directory: Iterable[Region]) -> list[Region]:
        """The regions that have fewer voters than their key range had before this store gave up its replica."""
        without_vote = (one for one in directory if not all(self._store_id in voters for voters in one.quorums()))
        return [one for one in without_vote if any(_lacks(one, former) for former in self._records.values())]

    def forget_restored(self, lacking: list[Region]) -> None:
        """Delete the records whose key ranges have their voters. `lacking` is the result of the method `lacking`."""
        for region_id, former in tuple(self._records.items()):
            if not any(_lacks(one, former) for one in lacking):
                self._engine.delete(_META, keys.former_voter_key(region_id))
                del self._records[region_id]


def _lacks(region: Region, former: FormerVoter) -> bool:
    """A joint region counts with its smaller set of voters, because it needs a majority of that set too."""
    return region.overlaps(former.region) and min(map(len, region.quorums())) < len(former.region.quorums()[0])
