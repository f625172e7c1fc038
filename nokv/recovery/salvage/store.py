"""Replays and surveys the data directory of one stopped node, whose files may be damaged. The directory never changes.

The data of the workers can be saved without the files of the control plane. The identity then comes from the stamp of
the directory.
"""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from nokv.manifest.catalog import read_entries
from nokv.manifest.identity import IDENTITY_FORMAT, StoreIdentity
from nokv.proto.ids import GROUP_ZERO, LogIndex, Term, WorkerId
from nokv.proto.region import Region
from nokv.proto.stores import StoreStart
from nokv.recovery.directory import (
    OpenPart,
    StoppedNode,
    lock_part,
    node_facts,
    read_node_identity,
    with_idle_time,
    worker_ids_of,
)
from nokv.recovery.replay import StoppedStore, replay, settle_moves
from nokv.recovery.salvage.losses import Losses
from nokv.recovery.salvage.parts import SalvagedPart
from nokv.recovery.survey import Position, ReplicaSurvey, Survey, survey_replayed
from nokv.storage import datadir
from nokv.storage.datadir import (
    MANIFEST_PART,
    Condition,
    DataDirLockedError,
    DataDirRefusedError,
    DirectoryKind,
    worker_directory,
)
from nokv.storage.engine import ColumnFamily, Engine, StorageError
from nokv.storage.keys import STORE_IDENTITY_KEY, encode_bounds
from nokv.storage.memory_engine import MemoryEngine
from nokv.workers.state.move_record import read_move_records
from nokv.workers.state.stored_state import stored_applied, stored_regions

UNKNOWN_POSITION: Final[Position] = (Term(0), LogIndex(0))


class SalvagedReplica(NamedTuple):
    """The data of a region in one directory."""

    region: Region
    engine: Engine
    losses: Losses
    survey: ReplicaSurvey | None
    """None if the state of the replica is lost, so that its log was not replayed."""
    has_all_entries: bool
    """Whether the replica has every entry that it has acknowledged."""

    @property
    def progress(self) -> tuple[int, Position]:
        """Orders the replicas of a key from the oldest to the most advanced."""
        return (0, UNKNOWN_POSITION) if self.survey is None else (self.region.epoch.version, self.survey.last)


class SalvagedStore(NamedTuple):
    """What a directory still has. `findings` has one line for each damage."""

    survey: Survey
    replicas: Sequence[SalvagedReplica]
    findings: Sequence[str]


def salvage_store(stack: ExitStack, path: Path) -> SalvagedStore:
    """Lock and read a directory. Its databases stay open until `stack` is closed.

    Raises:
        DataDirRefusedError, IdentityError: the directory is in use, or not that of a store.
        RecoveryRefusedError: a recovery of the node was interrupted.
        StorageError: the file system failed in another way than with an unreadable block.
    """
    return _Salvage(stack, path).run()


class _Salvage:
    """The salvage of one directory."""

    def __init__(self, stack: ExitStack, path: Path) -> None:
        lock_part(stack, path, DirectoryKind.NODE)
        self._stack: Final = stack
        self._path: Final = path
        self._losses: Final = Losses()
        self._manifest: Final = self._open(MANIFEST_PART, DirectoryKind.MANIFEST)
        self._control: Final = self._manifest.engine if self._manifest.has_all_states else MemoryEngine()
        """The records of the control plane: all or none."""

    def run(self) -> SalvagedStore:
        node, workers = self._open_node()
        facts, former_nonce = node_facts(node)
        self._settle(node, workers)
        replayed = replay(node.store, self._losses.apply)
        survey = with_idle_time(survey_replayed(node.store, replayed, node.identity, facts, b"", former_nonce), node)

        replicas = []
        for replica, described in zip(replayed, survey.replicas, strict=True):
            has_all = workers[replica.worker_id].has_all_entries(replica.region.id, replica.applied)
            replicas.append(SalvagedReplica(replica.region, replica.engine, self._losses, described, has_all))
        for worker_id, part in workers.items():
            if not part.has_all_states:
                replicas += self._unreplayed(worker_id, part)
        for one in replicas:
            one.losses.find_lost_values(one.engine, one.region)

        findings = [text for part in (self._manifest, *workers.values()) for text in part.findings]
        findings += self._losses.findings
        return SalvagedStore(self._without_old_control(survey), replicas, list(dict.fromkeys(findings)))

    def _open(self, name: str, holds: DirectoryKind) -> SalvagedPart:
        try:
            lock_part(self._stack, self._path / name, holds)
        except DataDirLockedError:
            raise
        except (DataDirRefusedError, StorageError) as error:
            self._losses.findings.append(str(error))
        return SalvagedPart(self._stack, self._path / name, holds)

    def _open_node(self) -> tuple[StoppedNode, dict[WorkerId, SalvagedPart]]:
        """The node with the workers whose logs can be replayed, and all workers."""
        path = self._path
        if self._manifest.has_newest_states or self._control.get(ColumnFamily.META, STORE_IDENTITY_KEY):
            identity, progress = read_node_identity(path, self._control)
        else:
            stamp = datadir.inspect(path, DirectoryKind.NODE)
            assert stamp is not None
            directories = len(datadir.worker_parts(path, "worker-[0-9]*"))
            identity = StoreIdentity(IDENTITY_FORMAT, stamp.cluster_id, stamp.store_id, directories)
            progress = None

        workers = {}
        abandoned = {}
        for worker_id in worker_ids_of(path, self._control, identity):
            part = self._open(worker_directory(worker_id), DirectoryKind.WORKER)
            condition = self._condition_of(part)
            if condition.is_replacing:
                self._losses.findings.append(f"{part.path}: its damaged files are being replaced")
            else:
                workers[worker_id] = part
                abandoned[worker_id] = condition.abandoned

        replayable = {id_: part for id_, part in workers.items() if part.has_all_states}
        store = StoppedStore(OpenPart(self._control, self._manifest.wal), replayable, abandoned=abandoned)
        return StoppedNode(path, store, identity, self._start(), progress), workers

    def _condition_of(self, part: SalvagedPart) -> Condition:
        try:
            return datadir.read_condition(part.path)
        except (DataDirRefusedError, StorageError) as error:
            self._losses.findings.append(str(error))
            for region in stored_regions(part.engine):  # the replay may apply writes that the worker has abandoned
                self._losses.doubt((region.start, region.end))
            return Condition()

    def _start(self) -> StoreStart:
        try:
            return datadir.read_start(self._path)
        except (DataDirRefusedError, StorageError) as error:
            self._losses.findings.append(str(error))
            return StoreStart()

    def _settle(self, node: StoppedNode, workers: Mapping[WorkerId, SalvagedPart]) -> None:
        """Complete interrupted moves and snapshots, and note the gaps in the replicas that remain."""
        replayable = [workers[worker_id] for worker_id in node.store.workers]
        if self._manifest.has_all_states:
            self._manifest.check_log_ends()
            self._manifest.finish_restores()
        # An older catalog could choose the outdated copy of a replica that has moved.
        if self._manifest.has_newest_states:
            settle_moves(node.store, node.identity.store_id)
        for part in replayable:
            part.check_log_ends()
            part.finish_restores()
            for record in read_move_records(part.engine).values():
                if record.arrived is not None:
                    self._losses.doubt((record.start, record.end))
            regions = [region for region in stored_regions(part.engine) if region.state.is_here]
            self._losses.add_gaps(part.engine, part.gaps, regions)

    def _unreplayed(self, worker_id: WorkerId, part: SalvagedPart) -> list[SalvagedReplica]:
        """The replicas of a worker whose states are lost, as far as they have any data."""
        known = [entry.region for entry in read_entries(self._control) if entry.worker_id == worker_id]
        regions = [region for region in known or stored_regions(part.engine) if region.state.is_here]
        losses = Losses()
        losses.add_gaps(part.engine, part.gaps, regions)
        return [
            SalvagedReplica(region, part.engine, losses, None, has_all_entries=False)
            for region in regions
            if any(part.engine.scan(ColumnFamily.WRITE, *encode_bounds(region.start, region.end)))
        ]

    def _without_old_control(self, survey: Survey) -> Survey:
        """Drop the state of group 0 if it lacks entries. It could have older settings, users and timestamps."""
        if survey.control is None:
            return survey
        applied, _term = stored_applied(self._control, GROUP_ZERO)
        return survey if self._manifest.has_all_entries(GROUP_ZERO, applied) else replace(survey, control=None)
