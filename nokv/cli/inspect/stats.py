"""`nokv-node stats`: every counter and gauge of a node as one flat list of names, for grep, scripts and bug reports.

By default the metrics come from the manifest processes of the cluster. With --run-dir they come from the status files
of a local node's processes, which works even if manifest and router do not answer. With --data-dir they come from the
data of a stopped node. The names are those of the Structs in nokv.proto.stats and nokv.status.process_status.
"""

import http.client
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import click
import msgspec

from nokv.cli.common.doubts import warn_of_ignored
from nokv.cli.common.entry import CommandError
from nokv.cli.common.options import json_option, reach_options, stopped_node_option, timeout_option
from nokv.cli.common.output import emit_json
from nokv.cli.common.reach import Reach, why_unasked
from nokv.cli.inspect.manifest import stopped
from nokv.node.http_queries import TOKEN_FILE_VARIABLE, token_headers
from nokv.node.local_nodes import LocalNodeProcess, find_local, run_dir_of
from nokv.proto.control import StatusReply
from nokv.proto.stats import Histogram
from nokv.runtime.exit_codes import EXIT_CONFIG, EXIT_UNREACHABLE, EXIT_USAGE
from nokv.status.buckets import mean_us, percentile_us
from nokv.status.server.tokens import TokenFileError
from nokv.status.status_file import StatusFileReader, names
from nokv.system import clocks

VARS_PATH = "/debug/vars"
ANSWER_BYTES_MAX = 1 << 20
"""Maximum size of the counters of a Redis gateway, which are some hundred bytes."""
OF_REGIONS = re.compile(r"(^|\.)(region|traffic|hot|skewed)\.")


@click.command("stats")
@reach_options
@click.option(
    "--run-dir",
    type=click.Path(file_okay=False, path_type=Path),
    help="Run directory of a node: read the metrics from its files instead of asking the node.",
)
@stopped_node_option()
@click.option(
    "--redis", "gateway", default="", help="Also show the counters of nokv-node redis at this --metrics-addr."
)
@click.option("--no-region-metrics", "no_regions", is_flag=True, help="Omit regions and busy keys.")
@timeout_option(3.0)
@json_option
def stats(
    url: str,
    topology: str,
    run_dir: Path | None,
    data_dir: Path | None,
    gateway: str,
    no_regions: bool,
    timeout: float,
    as_json: bool,
) -> None:
    """Print every counter and gauge of each node, one per line."""
    if run_dir is not None:
        warn_of_ignored("with --run-dir", "--url", "--topology", "--data-dir")
        found = {"node": file_figures(run_dir)}
    elif data_dir is not None:
        warn_of_ignored("with --data-dir", "--url", "--topology")
        row = stopped(data_dir)
        found = {str(row.store_id): flat(row)}
    else:
        found = asked_figures(url, topology, int(timeout * 1000))
    if no_regions:
        found = {
            node: {name: told[name] for name in told if not OF_REGIONS.search(name)} for node, told in found.items()
        }
    served = gateway_figures(gateway, timeout) if gateway else {}
    if as_json:
        emit_json("nokv.stats.v1", {"nodes": found, **({"redis": served} if gateway else {})})
        return
    for node, metrics in (*found.items(), ("redis", served)):
        for name, value in metrics.items():
            click.echo(f"{node}.{name} {value}")


def gateway_figures(place: str, timeout: float) -> dict[str, object]:
    """The counters of a Redis gateway from its /debug/vars. Scheme and path of the URL are optional.

    Raises:
        CommandError: there is no valid answer (exit code 4), or no valid token (exit code 5).
    """
    host, _, port = place.removeprefix("http://").partition("/")[0].rpartition(":")
    if not host or not port.isdecimal():
        raise CommandError(f"--redis {place!r:.80} is not an address: give HOST:PORT", EXIT_USAGE)
    connection = http.client.HTTPConnection(host.strip("[]"), int(port), timeout=timeout)
    try:
        connection.request("GET", VARS_PATH, headers=token_headers())
        answer = connection.getresponse()
        if answer.status == http.HTTPStatus.UNAUTHORIZED:
            raise CommandError(f"--redis {place:.80} needs a valid token: set ${TOKEN_FILE_VARIABLE}", EXIT_CONFIG)
        told = msgspec.json.decode(answer.read(ANSWER_BYTES_MAX), type=dict[str, dict[str, object]])
        return dict(_walk(told["redis"], ""))
    except TokenFileError as error:
        raise CommandError(str(error), EXIT_CONFIG) from error
    except (OSError, http.client.HTTPException, msgspec.DecodeError, KeyError, UnicodeError) as error:
        raise CommandError(f"--redis {place:.80} returned no counters: {error}", EXIT_UNREACHABLE) from error
    finally:
        connection.close()


def asked_figures(url: str, topology: str, timeout_ms: int) -> dict[str, dict[str, object]]:
    """The metrics of each node by store id.

    Raises:
        CommandError: no node answers (exit code 4).
    """
    with Reach(url, topology) as reach:
        cluster = reach.find(timeout_ms=timeout_ms)
        answers = reach.statuses(cluster.stores, regions=True, timeout_ms=timeout_ms, summary=True)
    from_files = {str(node.store_id): _file_figures(node) for node in find_local(answers)}
    found = {
        str(answer.node.store_id): {
            **region_figures(answer, len(cluster.routes)),
            **flat(answer.node),
            **({} if answer.summary is None else flat(answer.summary, "second.")),
            **from_files.get(str(answer.node.store_id), {}),
        }
        for answer in answers.values()
        if isinstance(answer, StatusReply)
    }
    if not found:
        why = why_unasked(answers.values()) or ": give --run-dir to read a node on this machine"
        raise CommandError(f"no node answers{why}", EXIT_UNREACHABLE)
    return found


def _file_figures(node: LocalNodeProcess) -> dict[str, object]:
    """The metrics of a node's processes on this machine; empty if another user owns their files."""
    run_dir = None if node.router is None else run_dir_of(node.router)
    try:
        return {} if run_dir is None else file_figures(run_dir)
    except CommandError, OSError:
        return {}


def file_figures(run_dir: Path) -> dict[str, object]:
    """The last metrics of every process of a node on this machine, with their age.

    Raises:
        CommandError: there are no such files (exit code 4).
    """
    found: dict[str, object] = {}
    now_ms = clocks.boot_ms()
    for name in names(run_dir):
        status = StatusFileReader(run_dir, name).read()
        if status is not None:
            found[f"{name}.age_ms"] = now_ms - status.boot_ms
            found |= {f"{name}.{key}": value for key, value in flat(status).items()}
    if not found:
        raise CommandError(f"{run_dir} has no status files: give the --run-dir of a node", EXIT_UNREACHABLE)
    return found


def region_figures(answer: StatusReply, total: int) -> dict[str, object]:
    """Number of regions in the cluster, and of this node's replicas by state and by role."""
    kinds = Counter(f"region.{kind}" for one in answer.regions for kind in (one.region.state.name.lower(), one.role))
    return {"region.total": total, "region.here": len(answer.regions), **kinds}


def flat(value: msgspec.Struct, prefix: str = "") -> dict[str, object]:
    """A Struct as dotted names with values. Histograms become count, mean and percentiles."""
    return dict(_walk(value, prefix))


def _walk(value: Any, prefix: str) -> Iterator[tuple[str, object]]:
    if isinstance(value, Histogram):
        yield f"{prefix}count", value.count
        yield f"{prefix}mean_us", round(mean_us(value), 1)
        for name, percent in (("p50", 50), ("p99", 99), ("p999", 99.9)):
            yield f"{prefix}{name}_us", round(percentile_us(value, percent), 1)
    elif isinstance(value, msgspec.Struct):
        for attribute, name in zip(value.__struct_fields__, value.__struct_encode_fields__, strict=True):
            yield from _walk(getattr(value, attribute), f"{prefix}{name}.")
    elif isinstance(value, Mapping):
        for key in sorted(value, key=str):
            yield from _walk(value[key], f"{prefix}{key}.")
    elif isinstance(value, tuple | list):
        for at, item in enumerate(value):
            yield from _walk(item, f"{prefix}{at}.")
    else:
        yield prefix.rstrip("."), value
