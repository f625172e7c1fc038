"""`nokv-node`: the table of all commands for running and operating nodes."""

import sys

import click

from nokv.cli.common.entry import EXIT_CODES, LazyGroup, exit_code_of, run
from nokv.version import __version__

COMMANDS = {
    "start": ("nokv.cli.local.start:start", "Run a node in the foreground."),
    "demo": ("nokv.cli.local.demo:demo", "Run a small cluster, kill a leader, check every acknowledged write."),
    "status": (
        "nokv.cli.inspect.status:status",
        "Show the state of the cluster; exit code 0 healthy, 3 degraded, 4 unreachable.",
    ),
    "top": (
        "nokv.cli.top.command:top",
        "Show load, queues, logs and databases of the workers as they change; --once --json for scripts.",
    ),
    "doctor": (
        "nokv.cli.inspect.doctor:doctor",
        "Find what is wrong with a node or a cluster, and name the command that helps. Changes nothing.",
    ),
    "stats": ("nokv.cli.inspect.stats:stats", "Print every counter and gauge of each node, one per line."),
    "wait-ready": (
        "nokv.cli.inspect.status:wait_ready",
        "Wait until all nodes acknowledge writes, and every region has a leader and its voters.",
    ),
    "drain": (
        "nokv.cli.local.drain:drain",
        "Stop the node on this machine after its leaders have moved; exit code 4 if it takes too long.",
    ),
    "stores": (
        "nokv.cli.cluster.stores:stores",
        "List the nodes: state, replicas, disk, and the progress of leaving nodes.",
    ),
    "decommission": (
        "nokv.cli.cluster.stores:decommission",
        "Remove a node permanently: its replicas move to other nodes, then the node stops.",
    ),
    "compact": ("nokv.cli.cluster.compact:compact", "Return free disk space of nodes now, while they serve."),
    "scrub": (
        "nokv.cli.cluster.scrub:scrub",
        "Check the files of all nodes and compare all replicas now, while they serve.",
    ),
    "regions": (
        "nokv.cli.cluster.regions:regions",
        "List, split, merge and move regions. With --data-dir: list those of a stopped node.",
    ),
    "scheduler": (
        "nokv.cli.cluster.scheduler:scheduler",
        "Show nodes and regions with last heartbeat, lag, leader and replicas, and operations under way.",
    ),
    "ctl": ("nokv.cli.cluster.ctl:ctl", "Show and control the schedulers and their operations on regions."),
    "manifest": (
        "nokv.cli.inspect.manifest:manifest",
        "Show what the nodes store about themselves: identity, regions, sizes of databases and logs.",
    ),
    "config": ("nokv.cli.local.config:config", "Show, check and change settings."),
    "keygen": ("nokv.cli.local.keygen:keygen", "Make CURVE keys for a node or a client."),
    "access": ("nokv.cli.cluster.access:access", "Manage users, roles and their permissions for the whole cluster."),
    "pin": ("nokv.cli.local.pin:pin", "Plan, show, check and change the CPUs of the workers."),
    "debug": (
        "nokv.cli.inspect.debug:debug",
        "Print stacks of a running node, or regions, logs and keys of a stopped one.",
    ),
    "backup": (
        "nokv.cli.cluster.backup:backup",
        "Back up all keys at one timestamp into DIRECTORY while the cluster runs.",
    ),
    "restore": (
        "nokv.cli.cluster.backup:restore",
        "Verify a backup and the backups that it builds on, then write them into a cluster.",
    ),
    "recover": (
        "nokv.cli.recover.command:recover",
        "Make a working cluster from the stopped survivors of a lost majority.",
    ),
    "redis": (
        "nokv.cli.local.redis:redis",
        "Serve the Redis protocol in front of a cluster.",
    ),
    "copy-redis": (
        "nokv.cli.local.copy_redis:copy_redis",
        "Copy a running Redis into a gateway and compare them; exit code 3 if they differ.",
    ),
    "bench": ("nokv.cli.bench.command:bench", "Measure a running cluster."),
    "completion": (
        "nokv.cli.local.completion:completion",
        "Print completions for bash, zsh or fish: source <(nokv-node completion bash).",
    ),
    "version": ("nokv.cli.local.version:version", "Print the versions of NoKV and of the software that it runs on."),
}


@click.group(
    cls=LazyGroup,
    lazy=COMMANDS,
    epilog=EXIT_CODES,
    result_callback=exit_code_of,
    context_settings={"help_option_names": ["-h", "--help"]},
)
@click.version_option(__version__, prog_name="nokv-node")
def node() -> None:
    """Run and operate a NoKV node."""


def main() -> None:
    """Console script."""
    sys.exit(run(node, "nokv-node"))


if __name__ == "__main__":
    main()
