"""`python -m nokv.workers --config FILE --worker N`: runs one worker process, which the supervisor starts."""

import argparse
import logging
import os
import sys
from functools import partial
from pathlib import Path
from random import Random, SystemRandom
from typing import Final

from nokv.config import NodeConfig
from nokv.events import disks
from nokv.events.writer import log_event
from nokv.proto.ids import Incarnation, WorkerId
from nokv.router.curve import node_keys
from nokv.runtime import exit_codes, process
from nokv.status.process_status import worker_name
from nokv.storage.crashes import CRASHES_MAX, forget_crashes, has_crashed_repeatedly, record_crash
from nokv.storage.damage import record_damage
from nokv.storage.datadir import DataDirRefusedError, DirectoryKind, worker_directory
from nokv.storage.engine import (
    CorruptionError,
    InconsistentDataError,
    LogDamageError,
    OtherVersionError,
    OutOfSpaceError,
    StorageError,
)
from nokv.storage.wal.segments import describe_damage
from nokv.system.clocks import boot_ms
from nokv.workers.admission import mvcc_limits
from nokv.workers.compaction.turn import Turn
from nokv.workers.compactor import Compactor
from nokv.workers.damage.findings import Findings
from nokv.workers.damage.process import AsideFiles, load_findings, offer_files, settle_damage, with_repair_hint
from nokv.workers.loop import Loop
from nokv.workers.process_setup import open_part, publisher
from nokv.workers.transport.connection_monitor import ConnectionMonitor
from nokv.workers.transport.connections import Transport
from nokv.workers.transport.process_links import ProcessLinks
from nokv.workers.transport.sockets import open_context, open_peer_sender
from nokv.workers.worker import Worker

SWITCH_INTERVAL_S: Final = 0.0005
"""How long the sync thread may wait for the interpreter lock after fdatasync. Python's default of 5 ms would delay
every commit by 5 ms."""

log = logging.getLogger("nokv.worker")


def main() -> int:
    """Run a worker until SIGTERM. Returns the exit code."""
    parser = argparse.ArgumentParser(prog="python -m nokv.workers")
    parser.add_argument("--config", required=True, help="effective configuration, JSON")
    parser.add_argument("--worker", required=True, type=int, help="index of this worker, from 0")
    arguments = parser.parse_args()
    try:
        config = process.start(f"nokv: worker {arguments.worker}", arguments.config)
        return run(config, WorkerId(arguments.worker))
    except process.ProcessRefused as refused:
        print(f"nokv worker: {refused}", file=sys.stderr)
        return refused.exit_code
    except (DataDirRefusedError, OtherVersionError) as error:
        log_event(log, disks.DATA_REFUSED, cause=error)
        return exit_codes.EXIT_DATA_DIR
    except StorageError as error:
        log_event(log, disks.DISK_FAILED, cause=error)
        return exit_codes.EXIT_UNEXPECTED


def run(config: NodeConfig, worker_id: WorkerId) -> int:
    """Serve the files of the worker unless they must be repaired first, and record damage. Returns the exit code."""
    part = Path(config.node.data_dir) / worker_directory(worker_id)
    order = settle_damage(config, worker_id, part)
    findings = load_findings(part)
    checks_file = has_crashed_repeatedly(part / "lmdb")
    try:
        _serve(config, worker_id, findings)
    except CorruptionError as error:
        log_event(log, disks.DATA_DAMAGED, cause=with_repair_hint(str(error)))
        record_damage(part / "lmdb", str(error))
        if isinstance(error, InconsistentDataError) and not checks_file and not findings.is_damaged:
            # Like a crash, this error does not prove that the file is damaged. Make the next process check the file.
            record_crash(part / "lmdb", CRASHES_MAX)
            return exit_codes.EXIT_UNEXPECTED
        # The check after crashes would refuse the file again. The next process guards the file instead.
        forget_crashes(part / "lmdb")
        return findings.process_ends(error, order)
    except StorageError as error:
        if not isinstance(error, OtherVersionError | OutOfSpaceError):
            # LMDB reports some damage as a general failure. So count the error like a crash: after repeated crashes,
            # the next process checks the file.
            record_crash(part / "lmdb")
        raise
    finally:
        findings.close()
    return exit_codes.EXIT_FINE


def _serve(config: NodeConfig, worker_id: WorkerId, findings: Findings) -> None:
    """Open the data directory of the worker and run until it is stopped."""
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    entropy = SystemRandom()
    opened = open_part(config, worker_directory(worker_id), DirectoryKind.WORKER)
    core = Worker(
        config=config,
        limits=mvcc_limits(config),
        worker_id=worker_id,
        incarnation=Incarnation(entropy.getrandbits(63)),
        pid=os.getpid(),
        engine=opened.engine,
        wal=opened.wal,
        clock_ms=boot_ms,
        rng=Random(entropy.getrandbits(64)),
        claim=opened.directory.claim,
        findings=findings,
    )
    context = open_context()
    link = ProcessLinks(config, worker_id)
    open_pipe = partial(open_peer_sender, context, config, node_keys(config.curve.dir))
    transport = Transport(config, core.hello_to, open_pipe, ConnectionMonitor())
    publish = publisher(
        config, worker_name(worker_id), core.host.meter, core.metrics.report, serves=lambda: core.assigned
    )
    aside = AsideFiles(config, opened.directory.path)
    compactor = Compactor(
        core, opened.engine, Turn(Path(config.node.run_dir)), lambda: aside.observe(opened.free_bytes())
    )
    loop = Loop(core, config, link, transport, compactor.free_bytes, publish=publish, compactor=compactor)
    loop.install_signals()
    process.on_reload(loop.apply_settings)
    try:
        loop.run()
    except LogDamageError as error:
        if core.assigned and loop.replace_damaged_log():
            raise LogDamageError(f"{describe_damage(error)}; the worker has written a new log") from error
        raise
    if core.offers_files:
        offer_files(config, worker_id, opened.directory)
    opened.directory.close()
    context.term()


if __name__ == "__main__":
    sys.exit(main())
