"""The Redis gateway as a child of a node's supervisor.

The gateway is a client of its node. It writes a status file as soon as it accepts connections, and the node learns from
this file that the gateway is ready.
"""

import argparse
import asyncio
import logging
import os
import sys
import time
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import quote, urlencode

import psutil

from nokv.config import NodeConfig
from nokv.events import serving
from nokv.events.writer import log_event
from nokv.node.gateway.service import GatewayService
from nokv.router.curve import NODE_KEY, node_keys
from nokv.runtime import process
from nokv.runtime.exit_codes import EXIT_CONFIG, EXIT_FINE
from nokv.runtime.key_files import KeyFileError
from nokv.status.process_status import GATEWAY_NAME, ProcessStatus, RedisMetrics
from nokv.status.status_file import StatusFileError, StatusFileWriter
from nokv.system import clocks

log = logging.getLogger("nokv.gateway")

STATUS_S: Final = 0.5


def main() -> int:
    """Run the gateway until it is stopped. Returns the exit code."""
    parser = argparse.ArgumentParser(prog="python -m nokv.node.gateway", description="The Redis gateway of a node.")
    parser.add_argument("--config", required=True, help="effective configuration, JSON")
    path = parser.parse_args().config
    try:
        config = process.start(f"nokv: {GATEWAY_NAME} node {process.load_effective(path).node.store_id}", path)
        service = GatewayService.of_node(config)
        service.run(_url_of(config), "", partial(_report, config.node.run_dir, service))
    except (process.ProcessRefused, KeyFileError) as error:
        log_event(log, serving.GATEWAY_FAILED, cause=error)
        return error.exit_code if isinstance(error, process.ProcessRefused) else EXIT_CONFIG
    return EXIT_FINE


def _url_of(config: NodeConfig) -> str:
    keys = node_keys(config.curve.dir)
    if keys is None:
        return f"nokv://{config.listen.client}"
    options = {
        "server_key": keys.public.decode(),
        "key": config.redis.key_file or str(Path(config.curve.dir, NODE_KEY)),
    }
    return f"nokv+curve://{config.listen.client}?{urlencode(options, quote_via=quote)}"


async def _report(run_dir: str, service: GatewayService, address: str) -> None:
    log_event(log, serving.GATEWAY_LISTENING, address=address)
    try:
        writer = StatusFileWriter(run_dir, GATEWAY_NAME)
    except StatusFileError as error:
        log_event(log, serving.GATEWAY_STATUS_FILE_FAILED, cause=error)
        return
    own = psutil.Process()
    with closing(writer):
        while True:
            cpu_us = time.process_time_ns() // 1000
            rss_bytes = own.memory_info().rss
            load = RedisMetrics(service.metrics.active, service.metrics.commands.total(), service.lacks_passwords)
            writer.write(ProcessStatus(os.getpid(), clocks.boot_ms(), clocks.wall_ms(), cpu_us, rss_bytes, 0, load))
            await asyncio.sleep(STATUS_S)


if __name__ == "__main__":
    sys.exit(main())
