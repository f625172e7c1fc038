"""Formats the lines that a starting node prints: version, settings, addresses, regions, and commands to try."""

import platform
from collections.abc import Sequence
from importlib.metadata import version
from typing import Final

import zmq

from nokv.config import NodeConfig, client_addr, http_addr, labels_of
from nokv.node.startup.rehoming import Rehomed
from nokv.proto.control import RegionStatus, RoutesReply, StatusReply
from nokv.proto.ids import StoreId
from nokv.proto.labels import labels_text
from nokv.version import __version__

SAMPLE_REGIONS: Final = 5
_LABEL_CHARS: Final = 9


def line(label: str, text: str) -> str:
    """`label    text`, with the text aligned."""
    return f"{label:<{_LABEL_CHARS}}{text}"


def opening(
    config: NodeConfig,
    *,
    pid: int,
    sources: Sequence[str],
    data_is_new: bool,
    cpus: str,
    stores: int,
    joined: bool = False,
) -> list[str]:
    """The lines that are printed before any process starts."""
    alone = "a store that has joined" if joined else "no topology file: a cluster of this store"
    cluster = f"{stores} stores in the topology" if stores else alone
    libraries = f"python {platform.python_version()}  lmdb {version('lmdb')}  zmq {zmq.zmq_version()}"
    page = http_addr(config)
    labels = labels_of(config).given()
    encryption = "" if config.curve.dir else "   no encryption"
    routers = f"   {config.node.routers} routers" if config.node.routers > 1 else ""
    listen = f"client {config.listen.client}   peer {config.listen.peer}{routers}{encryption}"
    scheme = "rediss" if config.redis.tls_cert else "redis"
    data = f"{config.node.data_dir} ({'new' if data_is_new else 'found'})"
    return [
        f"nokv-node {__version__}  node {config.node.store_id}  pid {pid}   {libraries}",
        line("config", f"{' < '.join(sources)}       data {data}"),
        line("cpus", cpus),
        line("listen", listen + (f"   page http://{page}/" if page else "")),
        *([line("redis", f"{scheme}://{config.listen.redis}")] if config.listen.redis else []),
        line("cluster", cluster),
        *([line("labels", labels_text(labels))] if labels else []),
    ]


def rehomed(done: Rehomed) -> list[str]:
    """The line about regions that were moved because the number of workers has changed."""
    progress = done.progress
    moved = f"{counted(progress.moved, 'region')} moved" if progress.moved else "nothing to move"
    copied = f", {progress.records} records, {progress.bytes / 1e6:.1f} MB" if progress.records else ""
    took = f"{done.took_ms / 1000:.1f} s"
    return [
        line("workers", f"{done.before} before, {done.after} now: {moved}{copied} in {took}, none from other stores")
    ]


def ready(config: NodeConfig, status: StatusReply, routes: RoutesReply, *, took_ms: int) -> list[str]:
    """The lines that are printed when the node is ready."""
    node = status.node
    store_id = StoreId(config.node.store_id)
    peers = ", ".join(f"{store.id} at {store.peer_addr}" for store in routes.stores if store.id != store_id)
    up = sum(worker.state == "up" for worker in node.workers)
    lines = [line("peers", peers or "none")]
    lines += _regions(store_id, status.regions, routes)
    regions = f"{counted(len(routes.regions), 'region')}, {node.leaders} led here"
    lines.append(line("ready", f"{up}/{len(node.workers)} workers, {regions}     {took_ms / 1000:.1f} s"))
    url = client_addr(config)
    flag = "" if url == "127.0.0.1:6658" else f" --url nokv://{url}"
    lines.append(
        line("try", f"nokv put hello world{flag}        nokv-node status{flag}        Ctrl-C drains and stops")
    )
    return lines


def _regions(store_id: StoreId, started: Sequence[RegionStatus], routes: RoutesReply) -> list[str]:
    if not routes.regions:
        return [line("regions", "no regions, waiting for bootstrap")]
    absent = sum(route.region.peer_on(store_id) is None for route in routes.regions)
    total = len(routes.regions)
    text = f"{total} in the directory, {counted(len(started), 'peer')} started here, {absent} without this store"
    samples = [line("", route.region.describe()) for route in routes.regions[:SAMPLE_REGIONS]]
    more = total - len(samples)
    return [line("regions", text), *samples, *([line("", f"... and {more} more")] if more else [])]


def counted(number: int, noun: str) -> str:
    """A number with its noun: "1 region", "2 regions"."""
    return f"{number} {noun}{'' if number == 1 else 's'}"
