"""Planted bugs of the repair of damaged workers."""

from functools import partial
from unittest.mock import patch

from nokv.manifest.repairs import Repairs
from nokv.proto.ids import WorkerId
from nokv.proto.region import Region
from tests.sim.mutants.kinds import Patches, mutant

damage_mutant = partial(mutant, faults="", workload="registers", seconds=8, damage=True)


@damage_mutant(anomaly=r"(?s).*replaces files that .* relies on")
def files_replaced_before_the_removal() -> Patches:
    """A worker puts its files aside while its regions still count on its votes."""
    return [patch.object(Repairs, "is_dispensable", lambda _self, _worker_id: True)]


@damage_mutant(anomaly=r"(?s).*without an intact majority")
def damaged_replicas_count_as_a_majority() -> Patches:
    """A store gives its replicas up although the others are damaged too."""
    return [patch("nokv.manifest.repairs.is_majority", lambda _region, _store_ids: True)]


@damage_mutant(anomaly=r"(?s).*gives up its intact replica")
def intact_workers_are_repaired_too() -> Patches:
    """A store gives up the replicas of all its workers."""

    def patched(self: Repairs, _worker_id: WorkerId) -> list[Region]:
        return [region for region in self._state.directory if region.peer_on(self._store_id)]

    return [patch.object(Repairs, "_regions_of", patched)]


@damage_mutant(faults="power-off-all", anomaly=r"(?s).*Broken: no repair")
def new_log_looks_rolled_back() -> Patches:
    """The new log of a worker begins at the first position, so the other stores refuse the whole node."""
    return [patch("nokv.storage.worker_files.RECORDS_PER_LOG", 0)]
