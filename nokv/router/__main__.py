"""`python -m nokv.router --config FILE [--router INDEX]`: a router process, started by the supervisor.

Exit codes: 0: stopped by SIGTERM or SIGINT. 1: refused to start, or failed. 5: invalid configuration or key files. 7:
an address cannot be bound. 8: the node has bootstrapped a second cluster (probation.py).
"""

import argparse
import logging
import signal
import sys
from random import SystemRandom
from types import FrameType

from nokv.config import ConfigError, NodeConfig, router_count
from nokv.events.routing import LISTENING, NO_STATUS_FILE, START_FAILED
from nokv.events.writer import log_event
from nokv.proto.ids import Incarnation
from nokv.router.auth import Gate
from nokv.router.curve import node_keys
from nokv.router.dispatch import Dispatcher
from nokv.router.loop import Loop
from nokv.router.sockets import BindRefused, Sockets
from nokv.runtime import exit_codes, process
from nokv.runtime.key_files import KeyFileError
from nokv.status.process_status import router_name
from nokv.status.status_file import StatusFileError, StatusFileWriter
from nokv.version import __version__

log = logging.getLogger("nokv.router")


def main() -> int:
    """Run a router until it is stopped. Returns the exit code."""
    parser = argparse.ArgumentParser(prog="python -m nokv.router", description="The router process of a node.")
    parser.add_argument("--config", required=True, help="effective configuration, JSON")
    parser.add_argument("--router", type=int, default=0, help="index of this router in its node")
    arguments = parser.parse_args()
    try:
        process.check_interpreter()
        node = process.load_effective(arguments.config).node.store_id
        config = process.start(f"nokv: {router_name(arguments.router, ' ')} node {node}", arguments.config)
    except process.ProcessRefused as refused:
        print(f"nokv router: {refused}", file=sys.stderr)
        return refused.exit_code
    try:
        return serve(config, arguments.router)
    except BindRefused as refused:
        log_event(log, START_FAILED, cause=str(refused))
        return exit_codes.EXIT_PORT
    except process.ProcessRefused as refused:  # the supervisor prints the cause
        return refused.exit_code
    except (ConfigError, KeyFileError) as error:
        log_event(log, START_FAILED, cause=str(error))
        return exit_codes.EXIT_CONFIG


def serve(config: NodeConfig, index: int) -> int:
    """Open the sockets and run until SIGTERM or SIGINT.

    Raises:
        BindRefused: an address cannot be bound.
        ProcessRefused: the node has bootstrapped a second cluster.
        KeyFileError: the node's keys cannot be used.
        ConfigError: other users can access the run directory, or the node has no router with this index.
    """
    if not 0 <= index < router_count(config):
        raise ConfigError("node.routers", f"there is no router {index}: the node has {router_count(config)}")
    keys = node_keys(config.curve.dir)
    gate = Gate(keys.public if keys is not None else None)
    sockets = Sockets(config, keys, index)
    incarnation = Incarnation(SystemRandom().getrandbits(63))
    dispatcher = Dispatcher(config, __version__, incarnation, index, sockets.link.waiting_bytes)
    loop = Loop(config, sockets, dispatcher, gate, open_status_file(config, index))

    def on_stop(_signum: int, _frame: FrameType | None) -> None:
        loop.stop()

    signal.signal(signal.SIGTERM, on_stop)
    signal.signal(signal.SIGINT, on_stop)
    encrypted = "CURVE" if keys is not None else "no encryption"
    log_event(
        log, LISTENING, client_address=config.listen.client, peer_address=config.listen.peer, encryption=encrypted
    )
    try:
        loop.run()
    finally:
        sockets.close()
    return exit_codes.EXIT_FINE


def open_status_file(config: NodeConfig, index: int) -> StatusFileWriter | None:
    """Open the router's status file. The router works normally even if the file cannot be created."""
    try:
        return StatusFileWriter(config.node.run_dir, router_name(index))
    except StatusFileError as error:
        log_event(log, NO_STATUS_FILE, cause=str(error))
        return None


if __name__ == "__main__":
    sys.exit(main())
