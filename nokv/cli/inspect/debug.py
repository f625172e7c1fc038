"""`nokv-node debug`: stacks of a running node, and the stored data of a stopped one.

Stacks are requested by SIGUSR1 and written by faulthandler, which also works in a process that hangs. Data are read
from the last checkpoint and the log of a stopped node, without changing them.
"""

import io
import os
import platform
import signal
import tarfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

import click
import msgspec
import psutil

from nokv.cli.common.entry import CommandError, exit_on
from nokv.cli.common.options import json_option, reach_options, stopped_node_option, timeout_option
from nokv.cli.common.output import emit_json, key_from_argument, table
from nokv.cli.common.paths import LocalPath
from nokv.cli.common.reach import Reach, why_unasked
from nokv.cli.doctor.cluster_facts import cluster_facts
from nokv.cli.doctor.dump import DUMP_ERRORS, DumpError, key_dump, log_dump, region_dump
from nokv.cli.inspect.doctor import basic_findings
from nokv.node.local_nodes import LocalNodeProcess, find_local, silent_local
from nokv.node.settings import load
from nokv.proto.region import printable
from nokv.runtime.exit_codes import EXIT_DATA_DIR, EXIT_DEGRADED, EXIT_FINE, EXIT_UNEXPECTED, EXIT_UNREACHABLE
from nokv.system.processes import stderr_path
from nokv.version import __version__

STACKS_WAIT_S = 2.0
data_dir_option = stopped_node_option(exists=True, required=True)


@click.group("debug")
def debug() -> None:
    """Print stacks of a running node, or regions, logs and keys of a stopped one."""


@debug.command("stacks")
@reach_options
@timeout_option(1.0)
def stacks(url: str, topology: str, timeout: float) -> None:
    """Print the stacks of all processes of the nodes on this machine, even if they hang."""
    found = locals_of(url, topology, timeout_ms=int(timeout * 1000))
    for node in found:
        log = stderr_path(node.supervisor.pid)
        before = log.stat().st_size if log is not None else 0
        send_signal(node, signal.SIGUSR1)
        if log is None:
            click.echo(f"node {node.store_id}: stacks are in its log (journalctl, or where its stderr goes)", err=True)
            continue
        time.sleep(STACKS_WAIT_S)
        with log.open("rb") as file:
            file.seek(before)
            click.echo(file.read().decode(errors="replace"), nl=False)


def send_signal(node: LocalNodeProcess, signum: int) -> None:
    """Signal a node's supervisor.

    Raises:
        CommandError: it belongs to another user (exit code 1).
    """
    try:
        node.supervisor.send_signal(signum)
    except psutil.AccessDenied as error:
        raise CommandError(f"node {node.store_id} belongs to another user: try as root", EXIT_UNEXPECTED) from error


def locals_of(url: str, topology: str, *, timeout_ms: int, needs_all: bool = False) -> list[LocalNodeProcess]:
    """The nodes of a cluster that run on this machine.

    Raises:
        CommandError: no local node answers, or `needs_all` is set and a local node is silent (exit code 4).
    """
    with Reach(url, topology) as reach:
        cluster = reach.find(timeout_ms=timeout_ms)
        answers = reach.statuses(cluster.stores, regions=False, timeout_ms=timeout_ms)
    found = find_local(answers)
    if not found:
        why = why_unasked(answers.values()) or ": run the command on a node's machine"
        raise CommandError(f"no node answers on this machine{why}", EXIT_UNREACHABLE)
    if needs_all and (silent := silent_local(answers)):
        raise CommandError(f"the node at {silent[0]} does not answer, so it cannot be checked", EXIT_UNREACHABLE)
    return found


# ---- a stopped node -------------------------------------------------------------------------------------------------


@debug.command("dump")
@click.argument("region_id", type=int)
@data_dir_option
@json_option
def dump(region_id: int, data_dir: Path, as_json: bool) -> None:
    """Print what a stopped node has of a region: description, indexes, members, number of records."""
    with _reading():
        found = region_dump(data_dir, region_id)
    if as_json:
        emit_json("nokv.debug-region.v1", {"region": msgspec.to_builtins(found)})
        return
    for name in found.__struct_fields__:
        click.echo(f"{name:14}{getattr(found, name)}")


@debug.command("log")
@click.argument("region_id", type=int)
@data_dir_option
@click.option("--from", "first", type=click.IntRange(min=1), help="First index.  [default: the newest entries]")
@click.option("--count", type=click.IntRange(1, 10_000), default=100, show_default=True)
@json_option
def log(region_id: int, data_dir: Path, first: int | None, count: int, as_json: bool) -> None:
    """Print entries of a region's log with the commands in them."""
    with _reading():
        entries = log_dump(data_dir, region_id, first=first or 0, count=count)
    if as_json:
        emit_json("nokv.debug-log.v1", {"region": region_id, "entries": msgspec.to_builtins(entries)})
        return
    for entry in entries:
        click.echo(f"{entry.index:>8} term {entry.term:<4} {entry.data_bytes:>7} B  {entry.what}")
        for command in entry.commands:
            click.echo(f"{'':16}{command}")


@debug.command("key")
@click.argument("key")
@data_dir_option
@json_option
def key_versions(key: str, data_dir: Path, as_json: bool) -> int:
    """Print every record of KEY (hex:... or b64:... for bytes), newest first; exit code 3 if there is none.

    The family "log" has commands that a killed node has not applied yet.
    """
    raw = key_from_argument(key, as_hex=False)
    with _reading():
        region, versions = key_dump(data_dir, raw)
    if as_json:
        fields = {"key": printable(raw), "region": region.id, "versions": msgspec.to_builtins(versions)}
        emit_json("nokv.debug-key.v1", fields)
    else:
        click.echo(f"{printable(raw)} in {region.describe()}")
        rows = [(found.family, found.ts, clock(found.time_ms), found.what) for found in versions]
        click.echo(table(("FAMILY", "TS", "TIME", "RECORD"), rows))
    return EXIT_FINE if versions else EXIT_DEGRADED


@contextmanager
def _reading() -> Iterator[None]:
    """Exit code 6 for data that cannot be read, 3 for data that does not contain the requested item."""
    with exit_on(*DUMP_ERRORS, code=EXIT_DATA_DIR), exit_on(DumpError, code=EXIT_DEGRADED):
        yield


def clock(time_ms: int) -> str:
    """The physical part of a timestamp in UTC, or the number if it is not a valid time."""
    if not 0 < time_ms < 1 << 43:
        return str(time_ms)
    return f"{datetime.fromtimestamp(time_ms / 1000, UTC):%Y-%m-%dT%H:%M:%S}.{time_ms % 1000:03d}Z"


# ---- everything in one file -----------------------------------------------------------------------------------------


@debug.command("bundle")
@click.argument("file", type=LocalPath(dir_okay=False, path_type=Path))
@reach_options
@timeout_option(1.0)
def bundle(file: Path, url: str, topology: str, timeout: float) -> None:
    """Write status, directory, findings and ends of logs into a .tar.gz for a bug report; it can name keys."""
    with Reach(url, topology) as reach:
        facts = cluster_facts(
            reach.admin,
            () if topology else reach.seed_stores,
            reach.listed,
            timeout_ms=int(timeout * 1000),
            replicas=False,
        )
    # Use the default settings, because an invalid configuration file in the working directory must not prevent a bug
    # report. Nothing is lost, because running nodes report their own settings.
    defaults = load(config_path=os.devnull, environ={}, flags={}, sets=(), cwd=Path.cwd())
    version = {"nokv": __version__, "python": platform.python_version(), "system": platform.platform()}
    content = {
        "version.json": msgspec.json.encode(version),
        "nodes.json": msgspec.json.encode(facts.answers),
        "directory.json": msgspec.json.encode({"stores": facts.stores, "regions": facts.routes}),
        "findings.json": msgspec.json.encode(basic_findings(defaults, facts, (), probe=False)),
    }
    for node in find_local(facts.answers):
        log_path = stderr_path(node.supervisor.pid)
        if log_path is not None:
            content[f"node-{node.store_id}.log"] = tail(log_path)
    with tarfile.open(file, "w:gz") as archive:
        for name, data in sorted(content.items()):
            entry = tarfile.TarInfo(f"nokv-debug/{name}")
            entry.size, entry.mtime = len(data), int(time.time())
            archive.addfile(entry, io.BytesIO(data))
    click.echo(f"{file}: {', '.join(sorted(content))}", err=True)


def tail(path: Path, size: int = 1 << 20) -> bytes:
    """The last part of a file."""
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - size))
        return file.read()
