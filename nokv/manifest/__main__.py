"""`python -m nokv.manifest --config FILE`: the manifest process of a node. The supervisor starts it."""

import argparse
import gc
import logging
import os
import sys
import time
from functools import partial
from pathlib import Path
from random import Random, SystemRandom
from typing import Final

from msgspec.structs import replace

from nokv.access.hiding import shown_report
from nokv.access.rights import NO_RIGHTS
from nokv.config import NodeConfig, client_addr, http_addr, peer_addr
from nokv.control.leader.tso import Oracle
from nokv.control.replicated.state import ControlSeedError
from nokv.control.stores.majority_clock import MajorityClock
from nokv.events import disks, processes
from nokv.events.writer import log_event
from nokv.manifest import bootstrap
from nokv.manifest.bootstrap import Founding, NotAMemberError, finish_snapshot, open_group_zero
from nokv.manifest.core import ManifestCore
from nokv.manifest.group_zero.state_machine import ControlMachine
from nokv.manifest.identity import IdentityError, LostDataError, OutdatedDataError, RetiredError
from nokv.proto.control import StoreInfo
from nokv.proto.ids import ClusterId, Incarnation, StoreId
from nokv.proto.stores import StoreStart
from nokv.router.curve import CLIENTS_ALLOW, PEERS_ALLOW, lists_key, node_keys
from nokv.runtime import exit_codes, process
from nokv.runtime.exit_codes import CHILD_OUTDATED
from nokv.runtime.topology import Topology, TopologyError, absent_founders, parse, presplit
from nokv.status.cluster_state import StatusExchange
from nokv.status.server.service import StatusService
from nokv.storage.damage import record_damage
from nokv.storage.datadir import (
    NONCE_BYTES,
    DataDirRefusedError,
    DirectoryKind,
    JoinRecord,
    claim_node,
    raise_format,
    read_found,
    read_join_record,
    read_start,
    write_join_record,
)
from nokv.storage.engine import CorruptionError, OtherVersionError, StorageError
from nokv.system.clocks import boot_ms, wall_ms
from nokv.workers.loop import Loop
from nokv.workers.process_setup import open_part, publisher
from nokv.workers.transport.connection_monitor import ConnectionMonitor
from nokv.workers.transport.connections import Transport
from nokv.workers.transport.process_links import ProcessLinks
from nokv.workers.transport.sockets import open_context, open_peer_sender

ANY_HOST: Final = ("0.0.0.0:", "*:")
"""Prefixes of addresses that bind all interfaces. Other nodes cannot connect to such an address."""

SWITCH_INTERVAL_S: Final = 0.0005
"""Longest time that the loop waits while the status thread holds the GIL. Python's default is 5 ms."""

log = logging.getLogger("nokv.manifest")


def main() -> int:
    """Run until SIGTERM has arrived and the workers have then handed over their leaderships. Returns the exit code."""
    parser = argparse.ArgumentParser(prog="python -m nokv.manifest")
    parser.add_argument("--config", required=True, help="effective configuration, JSON")
    arguments = parser.parse_args()
    try:
        config = process.start("nokv: manifest", arguments.config)
        retired = run(config)
    except process.ProcessRefused as refused:
        print(f"nokv manifest: {refused}", file=sys.stderr)
        return refused.exit_code
    except (TopologyError, NotAMemberError, ControlSeedError) as error:
        log_event(log, processes.TOPOLOGY_REFUSED, cause=error)
        return exit_codes.EXIT_CONFIG
    except (RetiredError, LostDataError) as error:
        log_event(log, processes.STORE_REFUSED, cause=error)
        return exit_codes.EXIT_RETIRED
    except OutdatedDataError as error:
        log_event(log, processes.STORE_OUTDATED, cause=error)
        return CHILD_OUTDATED
    except (DataDirRefusedError, IdentityError, CorruptionError, OtherVersionError) as error:
        if isinstance(error, CorruptionError):
            record_damage(Path(config.node.data_dir) / "manifest" / "lmdb", str(error))
        log_event(log, disks.DATA_REFUSED, cause=error)
        return exit_codes.EXIT_DATA_DIR
    except StorageError as error:
        log_event(log, disks.DISK_FAILED, cause=error)
        return exit_codes.EXIT_UNEXPECTED
    return exit_codes.EXIT_RETIRED if retired else exit_codes.EXIT_FINE


def run(config: NodeConfig) -> bool:
    """Open the data directory, found or reopen the store, and serve until told to stop.

    Returns whether the store has left its cluster.
    """
    entropy = SystemRandom()
    opened = open_part(config, "manifest", DirectoryKind.MANIFEST)
    finish_snapshot(config, opened.engine, opened.wal)
    joined = read_join_record(config.node.data_dir)
    started = bootstrap.start(
        opened.engine,
        read_founding(config),
        store_id=StoreId(config.node.store_id),
        workers=config.node.workers,
        random_cluster_id=ClusterId(entropy.getrandbits(62) | 1),
        nonce=joined.nonce if joined is not None and joined.complete else entropy.randbytes(NONCE_BYTES),
        # A node with --join writes a JoinRecord before it creates its store. So if such a node has neither a store nor
        # a JoinRecord, it is not new, but has lost its data.
        is_new=not opened.directory.stamp.cluster_id and (joined is not None or not config.node.join),
    )
    for note in started.notes:
        log_event(log, processes.START_WARNING, warning=note)
    opened.directory.claim(started.identity.cluster_id, started.identity.store_id)
    claim_node(config.node.data_dir, started.identity.cluster_id, started.identity.store_id)
    log_event(log, processes.STORE_OPENED, identity=started.identity.describe())
    incarnation = Incarnation(entropy.getrandbits(63))
    oracle = Oracle(window_ms=config.manifest.tso_window_ms, count_max=config.manifest.tso_count_max)
    clock = MajorityClock(started.identity.store_id, wall_ms, boot_ms)
    machine = ControlMachine(started.control, started.group_zero, oracle, incarnation, clock)
    rng = Random(entropy.getrandbits(64))
    host = open_group_zero(
        config, opened.engine, opened.wal, machine, incarnation, clock_ms=boot_ms, rng=rng, joins=started.joins
    )
    exchange = StatusExchange()
    core = ManifestCore(
        config=config,
        started=started,
        host=host,
        machine=machine,
        engine=opened.engine,
        wal=opened.wal,
        incarnation=incarnation,
        pid=os.getpid(),
        clock_ms=boot_ms,
        raise_directory=partial(raise_format, config.node.data_dir),
        stopwatch_us=lambda: time.monotonic_ns() // 1000,
        exchange=exchange,
        may_join=partial(lists_key, Path(config.curve.dir, PEERS_ALLOW)) if config.curve.dir else None,
        is_allowed_client=partial(lists_key, Path(config.curve.dir, CLIENTS_ALLOW)) if config.curve.dir else None,
        found=partial(read_found, config.node.run_dir),
        origins=partial(process.load_origins, config.node.run_dir),
    )
    context = open_context()
    link = ProcessLinks(config, worker_id=None)
    open_pipe = partial(open_peer_sender, context, config, node_keys(config.curve.dir))
    transport = Transport(config, core.hello_to, open_pipe, ConnectionMonitor())
    publish = publisher(config, "manifest", core.host.meter, core.report)
    loop = Loop(core, config, link, transport, opened.free_bytes, publish=publish)
    loop.install_signals()
    process.on_reload(loop.apply_settings)
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    status = StatusService(config, started.identity.workers, exchange, partial(shown_report, readable=NO_RIGHTS.read))
    status.start()
    gc.freeze()  # without this call, Python's garbage collector would visit all modules and delay timestamps by 20 ms
    try:
        loop.run()
    except OutdatedDataError:
        identity = started.identity
        others = core.processes.stores
        proof = JoinRecord(identity.nonce, identity.cluster_id, identity.store_id, others)
        write_join_record(config.node.run_dir, proof)  # read by nokv.node.startup.readmission
        raise
    status.stop()
    opened.directory.close()
    context.term()
    return core.retired


def read_founding(config: NodeConfig) -> Founding:
    """Read the topology file. Without a topology file, the cluster consists of this store alone.

    Raises:
        TopologyError: the file cannot be read or is not valid.
    """
    joined = read_join_record(config.node.data_dir)
    start = read_start(config.node.data_dir)
    keys = node_keys(config.curve.dir)
    own_key = keys.public.decode() if keys is not None else ""
    own = StoreInfo(StoreId(config.node.store_id), client_addr(config), peer_addr(config), http_addr(config), own_key)
    if joined is not None and not config.node.topology:
        return Founding(joined.cluster_id, (own,), (), joined=joined, start=start)
    if not config.node.topology:
        topology = presplit(ClusterId(1), (own,), regions=1)
        return _founding(topology, ClusterId(0), None, start)
    try:
        topology = parse(Path(config.node.topology).read_bytes())
    except OSError as error:
        raise TopologyError("", f"{config.node.topology}: {error.strerror}") from error
    listed = topology.store(own.id)
    is_listed = listed is not None and (listed.client_addr, listed.peer_addr) == (own.client_addr, own.peer_addr)
    is_anywhere = any(address.startswith(ANY_HOST) for address in (own.client_addr, own.peer_addr))
    founding = _founding(topology, topology.cluster_id, None if is_listed or is_anywhere else own, start)
    return replace(founding, absent=absent_founders(config.node.found_without, topology))


def _founding(topology: Topology, cluster_id: ClusterId, bound: StoreInfo | None, start: StoreStart) -> Founding:
    regions = topology.regions
    leaders = topology.leaders
    next_id = topology.next_id()
    return Founding(cluster_id, topology.stores, regions, leaders, next_id, bound=bound, start=start)


if __name__ == "__main__":
    sys.exit(main())
