"""`nokv-node doctor`: find problems of this machine, a cluster or a stopped node's data, and name the remedy."""

import asyncio
import os
from collections.abc import Sequence
from pathlib import Path

import click
import msgspec
from click.core import ParameterSource
from msgspec.structs import replace

import nokv
from nokv.cli.common.entry import exit_on
from nokv.cli.common.hints import complete, given_place
from nokv.cli.common.options import NODES, config_options, json_option, timeout_option
from nokv.cli.common.output import emit_json
from nokv.cli.common.questions import note
from nokv.cli.common.reach import Reach
from nokv.cli.doctor.cluster_checks import check_cluster, check_settings
from nokv.cli.doctor.cluster_facts import cluster_facts
from nokv.cli.doctor.data_checks import check_data
from nokv.cli.doctor.data_facts import data_facts
from nokv.cli.doctor.facts import ClusterFacts
from nokv.cli.doctor.finding import Finding, Level, worst
from nokv.cli.doctor.host_checks import check_host
from nokv.cli.doctor.host_facts import host_facts
from nokv.config import ConfigError, NodeConfig
from nokv.node.settings import Settings, load
from nokv.runtime.exit_codes import EXIT_CONFIG, EXIT_DEGRADED, EXIT_FINE
lazy from nokv.cli.doctor.collection_checks import check_collections

SCHEMA = "nokv.cli.doctor.v1"
DEFAULT_CLIENT = NodeConfig().listen.client
"""The address that all commands ask by default."""
READ_TIMEOUT_S = 10.0
"""Minimum timeout for reading collections. These reads have a low priority, so they may take longer than the usual
--timeout."""
HOST_CHECKS = frozenset({"affinity", "clock-sync", "disk-space", "steal"})
"""Checks of this machine that nobody has asked for, and that some machines and accounts can never make."""


@click.command("doctor")
@click.option("--url", envvar="NOKV_URL", default="", help=f"{NODES}  [default: the local node]")
@click.option(
    "--topology",
    type=click.Path(dir_okay=False),
    default="",
    help="Topology file that lists the nodes, instead of --url.",
)
@click.option(
    "--data-dir",
    "--workdir",
    "data_dirs",
    multiple=True,
    type=click.Path(file_okay=False, path_type=Path),
    help="Check the data of a stopped node; may be repeated. Running nodes are then only asked with --url.",
)
@config_options
@click.option("--replicas", is_flag=True, help="Compare the data of all replicas; reads all data.")
@click.option("--collections", is_flag=True, help="Find Redis collections that lack elements; reads all keys.")
@click.option("--deep", is_flag=True, help="Read every record below --data-dir.")
@click.option("--probe-disk", is_flag=True, help="Measure synced writes in a temporary file beside the data.")
@click.option(
    "--fix-script", is_flag=True, help="Print only the suggested commands, as a script to review. Nothing is run."
)
@click.option(
    "--strict/--no-strict",
    default=None,
    help="Exit with 3 if any check could not be made.  [default: except for the CPUs, clock and space of this machine]",
)
@timeout_option(1.0)
@json_option
def doctor(
    url: str,
    topology: str,
    data_dirs: tuple[Path, ...],
    config_path: str | None,
    sets: tuple[str, ...],
    replicas: bool,
    collections: bool,
    deep: bool,
    probe_disk: bool,
    fix_script: bool,
    strict: bool | None,
    timeout: float,
    as_json: bool,
) -> int:
    """Find what is wrong with a node or a cluster, and name the command that helps. Changes nothing."""
    with exit_on(ConfigError, code=EXIT_CONFIG):
        own = load(config_path=config_path, environ=os.environ, flags={}, sets=sets, cwd=Path.cwd())
    config = own.config
    if deep and not data_dirs:
        raise click.UsageError("--deep reads the data of a stopped node: add --data-dir")
    if (replicas or collections) and data_dirs and not url and not topology:
        raise click.UsageError("--replicas and --collections ask running nodes: with --data-dir, add --url")

    url_is_from_env = click.get_current_context().get_parameter_source("url") is ParameterSource.ENVIRONMENT
    if data_dirs and url_is_from_env and not (replicas or collections):
        url = ""

    cluster: ClusterFacts | None = None
    if url or topology or not data_dirs:
        url = url or f"nokv://{config.listen.client}"
        with Reach(url, topology) as reach:
            cluster = cluster_facts(
                reach.admin,
                () if topology else reach.seed_stores,
                reach.listed,
                timeout_ms=int(timeout * 1000),
                replicas=replicas,
                tso_window_ms=config.manifest.tso_window_ms,
            )

    findings = basic_findings(own, cluster, data_dirs, probe=probe_disk)
    if cluster is not None and collections:
        db = nokv.AsyncClient(url, topology=topology or None, timeout=max(timeout, READ_TIMEOUT_S))
        findings += asyncio.run(check_collections(db))
    if data_dirs:
        findings += check_data([data_facts(path, deep=deep) for path in data_dirs])
    findings = _with_complete_fixes(findings, config)

    code = show(findings, as_json=as_json, fix_script=fix_script)
    unchecked = {finding.check for finding in findings if finding.level is Level.UNKNOWN}
    if not replicas:
        unchecked.discard("replicas")
    if strict is None:
        unchecked -= HOST_CHECKS
    if unchecked and strict is not False:
        note(f"these checks could not be made: {', '.join(sorted(unchecked))}; to ignore that, give --no-strict")
        return EXIT_DEGRADED
    return code


def _with_complete_fixes(findings: Sequence[Finding], config: NodeConfig) -> list[Finding]:
    """Add the options to each suggested command with which it reaches the same cluster."""
    place = given_place()
    if not place and not os.environ.get("NOKV_URL") and config.listen.client != DEFAULT_CLIENT:
        place = f"--url nokv://{config.listen.client}"
    return [replace(finding, fix=tuple(complete(command, place) for command in finding.fix)) for finding in findings]


def basic_findings(own: Settings, cluster: ClusterFacts | None, dirs: Sequence[Path], *, probe: bool) -> list[Finding]:
    """Check this machine, the settings and the cluster. See `host_facts` for the arguments."""
    findings = check_host(host_facts(own, cluster, dirs, probe=probe))
    findings += check_settings(own.warnings, cluster.settings if cluster is not None else {})
    return findings if cluster is None else findings + check_cluster(cluster)


def show(findings: Sequence[Finding], *, as_json: bool, fix_script: bool) -> int:
    """Print the findings. Returns the exit code: 3 if a check has failed."""
    grave = worst(list(findings))
    if as_json:
        counts = {level.value: sum(finding.level is level for finding in findings) for level in Level}
        emit_json(SCHEMA, {"worst": grave.value, "counts": counts, "findings": msgspec.to_builtins(list(findings))})
    elif fix_script:
        click.echo(script(findings), nl=False)
    else:
        for finding in findings:
            click.echo(f"{finding.level.value:8}{finding.check:17}{finding.text}")
            for at, command in enumerate(finding.fix):
                click.echo(f"{'':25}{'fix: ' if at == 0 else '     '}{command}")
    return EXIT_DEGRADED if grave is Level.FAIL else EXIT_FINE


def script(findings: Sequence[Finding]) -> str:
    """A shell script with every remedy as a comment, to be checked and uncommented line by line."""
    lines = ["#!/bin/sh", "# From nokv-node doctor. Every command is commented out: read, then uncomment.", "set -eu"]
    for finding in findings:
        if finding.fix:
            lines += ["", f"# {finding.level.value} {finding.check}: {finding.text}"]
            lines += [f"#   {command}" for command in finding.fix]
    return "\n".join(lines) + "\n"
