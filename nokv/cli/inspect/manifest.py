"""`nokv-node manifest`: identity, stores, regions and storage of each worker, from a running or a stopped node.

With --data-dir the command reads the last checkpoint of a stopped node and writes nothing. The output has the same
shape in both cases; its field `source` names the case.
"""

from pathlib import Path

import click
import msgspec
from msgspec import Struct

from nokv.cli.common.doubts import warn_of_ignored
from nokv.cli.common.entry import CommandError
from nokv.cli.common.options import json_option, reach_options, stopped_node_option, timeout_option
from nokv.cli.common.output import emit_json, table
from nokv.cli.common.reach import Cluster, Reach
from nokv.cli.doctor.data_facts import data_facts
from nokv.proto.control import StatusReply, StoreInfo
from nokv.proto.ids import GROUP_ZERO
from nokv.proto.region import RegionState
from nokv.runtime.exit_codes import EXIT_DATA_DIR, EXIT_UNREACHABLE
from nokv.system.paths import matching


class PartRow(Struct, frozen=True):
    """The storage of one worker. For a stopped node `regions` counts the regions in its data."""

    name: str
    regions: int
    map_used_bytes: int
    map_bytes: int
    log_bytes: int
    """Bytes of the log's segments."""
    log_position: int
    """Sequence number of the log's last durable record."""


class ManifestRow(Struct, frozen=True):
    """One node for output.

    Attributes:
        source: "running", or "checkpoint" for a stopped node.
        regions: the number of regions in the cluster.
        regions_here: the number of regions with a replica on this node.
    """

    source: str
    cluster_id: int
    store_id: int
    workers: int
    regions: int
    regions_here: int
    tombstones: int
    stores: tuple[StoreInfo, ...]
    parts: tuple[PartRow, ...]


@click.command("manifest")
@reach_options
@stopped_node_option()
@timeout_option(3.0)
@json_option
def manifest(url: str, topology: str, data_dir: Path | None, timeout: float, as_json: bool) -> None:
    """Show what the nodes store about themselves: identity, regions, sizes of databases and logs."""
    if data_dir is not None:
        warn_of_ignored("with --data-dir", "--url", "--topology")
    rows = [stopped(data_dir)] if data_dir is not None else running(url, topology, int(timeout * 1000))
    if as_json:
        emit_json("nokv.manifest.v1", {"nodes": msgspec.to_builtins(rows)})
        return
    for row in rows:
        stores = ", ".join(f"{store.id} at {store.client_addr}" for store in row.stores)
        click.echo(f"store {row.store_id} of cluster {row.cluster_id}, {row.workers} workers ({row.source})")
        click.echo(f"regions {row.regions}, {row.regions_here} with a replica here, {row.tombstones} tombstones")
        if stores:
            click.echo(f"stores {stores}")
        cells = [
            [p.name, p.regions, p.map_used_bytes >> 10, p.map_bytes >> 10, p.log_bytes >> 10, p.log_position]
            for p in row.parts
        ]
        click.echo(table(["PART", "REGIONS", "USED KiB", "MAP KiB", "LOG KiB", "LOG AT"], cells))


def running(url: str, topology: str, timeout_ms: int) -> list[ManifestRow]:
    """The nodes that answer, by store id.

    Raises:
        CommandError: no node answers (exit code 4).
    """
    with Reach(url, topology) as reach:
        cluster = reach.need(timeout_ms=timeout_ms)
        answers = reach.statuses(cluster.stores, regions=True, timeout_ms=timeout_ms)
    found = [_running(answer, cluster) for answer in answers.values() if isinstance(answer, StatusReply)]
    if not found:
        raise CommandError("no node answers: give --data-dir to read a stopped node", EXIT_UNREACHABLE)
    return sorted(found, key=lambda row: row.store_id)


def _running(answer: StatusReply, cluster: Cluster) -> ManifestRow:
    node = answer.node
    parts = tuple(
        PartRow(
            f"worker-{worker.worker_id:02d}",
            worker.stats.regions,
            worker.stats.map_used_bytes,
            worker.stats.map_bytes,
            worker.stats.wal_bytes,
            worker.stats.wal_position,
        )
        for worker in node.workers
    )
    here = len(answer.regions)
    workers = len(node.workers)
    total = len(cluster.routes)
    return ManifestRow("running", node.cluster_id, node.store_id, workers, total, here, 0, cluster.stores, parts)


def stopped(data_dir: Path) -> ManifestRow:
    """Read a stopped node's directory.

    Raises:
        CommandError: the node runs, or the directory is not one of a node (exit code 6).
    """
    facts = data_facts(data_dir, deep=False)
    if facts.running:
        raise CommandError(f"{data_dir} is in use by process {facts.running_pid}: omit --data-dir", EXIT_DATA_DIR)
    fault = facts.error or next((f"{part.name}: {part.error}" for part in facts.parts if part.error), "")
    if fault:
        raise CommandError(f"{data_dir}: {fault}", EXIT_DATA_DIR)
    parts = tuple(
        PartRow(
            part.name,
            sum(group.region_id != GROUP_ZERO for group in part.groups),
            part.map_used_bytes,
            part.map_bytes,
            _log_bytes(data_dir / part.name),
            part.log_position,
        )
        for part in facts.parts
        if part.exists
    )
    dead = sum(entry.region.state is RegionState.TOMBSTONE for entry in facts.catalog)
    here = len(facts.catalog) - dead
    total = here + len(facts.elsewhere)
    return ManifestRow("checkpoint", facts.cluster_id, facts.store_id, facts.workers, total, here, dead, (), parts)


def _log_bytes(part: Path) -> int:
    return sum(file.stat().st_size for file in matching(part / "wal"))
