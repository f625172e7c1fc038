"""The steps of a repair that use the files and links of a real worker process."""

import logging
import signal
from functools import partial
from pathlib import Path
from random import SystemRandom
from threading import Thread
from typing import Final

from nokv.config import NodeConfig
from nokv.control.cluster_view import ROOM_BYTES
from nokv.events import maintenance
from nokv.events.writer import log_event
from nokv.proto.ids import Incarnation, WorkerId
from nokv.proto.placement.repairs import Action, DamageReport
from nokv.storage import datadir
from nokv.storage.damage import forget_damage
from nokv.storage.engine import REJOIN_REMEDY
from nokv.storage.worker_files import ASIDE, aside_bytes, delete_aside, discard_files, replace_files
from nokv.system.clocks import boot_ms, wall_ms
from nokv.workers.damage.findings import Findings
from nokv.workers.damage.quarantine import REPORT_MS, Quarantine
from nokv.workers.transport.process_links import ProcessLinks

log: Final = logging.getLogger("nokv.worker")


def load_findings(part: Path) -> Findings:
    """The findings in the directory of a worker."""
    return Findings(datadir.read_condition(part), datadir.read_start(part.parent).count, partial(_save, part))


def _save(part: Path, condition: datadir.Condition) -> None:
    datadir.write_condition(part, condition)
    forget_damage(part / "lmdb")
    if not condition.finding:
        log_event(log, maintenance.FILES_INTACT, path=part)


def with_repair_hint(finding: str) -> str:
    """Reword a finding for the log of a worker.

    The cluster may repair the worker by itself, so the manual remedy may be unnecessary.
    """
    single = "a single node needs a backup, and nokv-node backup --data-dir --skip-damaged saves its intact data"
    return finding.replace(REJOIN_REMEDY, f"unless nokv-node status shows a repair, {REJOIN_REMEDY}; {single}")


def settle_damage(config: NodeConfig, worker_id: WorkerId, part: Path) -> Action | None:
    """Wait until the worker may open its files, and replace them first if the manifest says so. Returns the manifest's
    order, or None if the files have no known damage.

    Raises:
        DataDirRefusedError: the directory belongs to another store.
        StorageError: the file system failed.
    """
    condition = datadir.read_condition(part)
    if not condition.finding:
        return None
    directory = datadir.DataDir.open(part, datadir.DirectoryKind.WORKER, wait_s=datadir.ENDING_S, make=False)
    node = datadir.inspect(part.parent, datadir.DirectoryKind.NODE)
    if node is not None and node.cluster_id:
        directory.claim(node.cluster_id, node.store_id)
    finding = with_repair_hint(condition.finding)
    log_event(log, maintenance.FILES_DAMAGED, path=part, cause=finding)
    action = Action.REPLACE if condition.is_replacing else _wait_for_order(config, worker_id, part)
    if displaced := directory.displaced():
        raise datadir.MissingDataError(part, displaced)
    if action is Action.REPLACE:
        replace_files(part, wall_ms=wall_ms())
        log_event(log, maintenance.FILES_REPLACED, path=part / ASIDE)
    elif not condition.has_new_log:
        log_event(log, maintenance.REPAIR_IMPOSSIBLE)
    directory.close()
    return action


def offer_files(config: NodeConfig, worker_id: WorkerId, directory: datadir.DataDir) -> None:
    """Delete the closed files of a worker on a full disk, if the manifest confirms that no region relies on them.

    Raises:
        StorageError: the file system failed.
    """
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # the loop has ended
    action = _wait_for_order(config, worker_id, directory.path, is_intact=True)
    if action is Action.REPLACE and not directory.displaced():
        discard_files(directory.path)
        log_event(log, maintenance.FILES_DISCARDED)


def _wait_for_order(config: NodeConfig, worker_id: WorkerId, part: Path, *, is_intact: bool = False) -> Action:
    incarnation = Incarnation(SystemRandom().getrandbits(63))
    link = ProcessLinks(config, worker_id)
    is_usable = is_intact or load_findings(part).is_usable
    quarantine = Quarantine(DamageReport(worker_id, incarnation, is_usable, is_intact), link)
    has_bad_head = bool(datadir.database_fault(part))
    while quarantine.action is Action.WAIT:
        if has_bad_head and not datadir.database_fault(part):  # the operator has restored the file
            has_bad_head = False
            quarantine = Quarantine(DamageReport(worker_id, incarnation, is_usable=True), link)
        link.wait(REPORT_MS)
        quarantine.run_once(boot_ms())
    link.close()
    return quarantine.action


class AsideFiles:
    """Deletes the files that a repair has put aside before they take space that replicas need."""

    def __init__(self, config: NodeConfig, part: Path) -> None:
        self._part: Final = part
        self._reserve_bytes: Final = max(ROOM_BYTES, config.storage.free_bytes_resume)
        self._bytes = aside_bytes(part)

    def observe(self, free_bytes: int) -> int:
        """Delete the files if `free_bytes` is too low, and return `free_bytes` unchanged.

        Copying a replica back to this worker needs twice the size of the replica.
        """
        if self._bytes and free_bytes < self._reserve_bytes + 2 * self._bytes:
            self._bytes = 0
            log_event(log, maintenance.OLD_FILES_DELETED, path=self._part / ASIDE, free_bytes=free_bytes)
            Thread(target=delete_aside, args=(self._part,), name="delete-aside", daemon=True).start()
        return free_bytes
