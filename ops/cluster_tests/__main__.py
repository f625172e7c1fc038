"""`python -m ops.cluster_tests PROGRAM [OPTIONS]`: runs one of the programs."""

import sys
from importlib import import_module
from typing import Final

from ops.cluster_tests.program import Program, execute

PROGRAMS: Final = {
    "transactions": "transactions whose histories are checked, while processes are killed (./run chaos)",
    "crashes": "kill processes under load, again and again, and check all data",
    "recovery-paths": "each way in which a store recovers: log, snapshot, backup",
    "lost-majority": "2 of 3 and 3 of 5 nodes are lost under load, and the survivors are recovered",
    "damage": "pages of one node's files are damaged, and the cluster repairs them or reports a difference",
    "network": "network faults between nodes",
    "zone-loss": "each zone is lost under load: every region takes writes within 10 s, and nothing is lost",
    "kubernetes": "the StatefulSet grows, loses volumes and changes its addresses, in network namespaces",
    "regions": "split, merge, move and replace regions at random under load",
    "lagging-store": "a store returns after far more writes than logs are kept for",
    "large-region": "a region of 2 GiB is copied, moved, scrubbed, backed up and split, and no call fails",
    "split-pauses": "no write fails while regions are split; reports how long writes wait",
    "idle-cost": "CPU time and memory of an idle cluster stay within their limits",
    "steady": "CPU time, memory and disk space do not grow while tables, a queue and Celery have a constant load",
    "memory": "nodes stay within the memory limit of the manual under large calls, backups and copies",
    "hot-region": "one region gets nearly all requests, and the schedulers distribute them",
    "growth": "one node with much data grows to four nodes under load, and the schedulers distribute the data",
    "disk-space": "the data directory shrinks after most keys are deleted, and crashes of a compaction lose nothing",
    "unequal-disks": "disks of different sizes are filled: none runs out of space, and all recover after a deletion",
    "worker-counts": "a node keeps its data when it restarts with other numbers of workers",
    "upgrade": "a rolling upgrade from the last release under load, with old and new clients",
    "resumed-watches": "a watch that resumes after a downgrade and a new upgrade gets every change",
    "watches": "watchers get every change once and in order, while regions change and leaders are killed",
    "cached-space": "a CachedSpace equals the store after each of many faults",
    "schedules": "1,000 schedules give one job for each time, while their workers and the leader are killed",
    "django-tasks": "each of 20,000 tasks of Django ends with one result, while workers and nodes are killed",
    "orders": "the rules of the example order service hold with many processes, while a node is killed",
    "index-build": "an index is added to a large table under writes, and its builder is killed",
    "long-work": "many records change once, in batches and in one transaction, beside traffic and killed leaders",
    "web-apps": "FastAPI and Django under uvicorn and gunicorn answer completely and leak nothing, across a restart",
    "point-in-time": "restores to random moments equal snapshots, while the follower and nodes are killed",
    "redis-types": "histories of Redis lists, sorted sets and scripts are checked, while gateways and nodes are killed",
    "access": "two applications with access control share a cluster while it changes and processes are killed",
    "access-cost": "checking access control takes at most 5 % of the CPU time of a request",
    "watch-cost": "only measures: how soon changes reach watchers, and what watchers cost",
}
"""The programs and what each does. The module has the same name, unless it is in MODULES."""
MODULES: Final = {
    "watches": "watching.changes",
    "cached-space": "watching.cached_space",
    "watch-cost": "watching.cost",
    "access": "access.applications",
    "access-cost": "access.cost",
    "orders": "tables.orders",
    "index-build": "tables.index_build",
    "long-work": "tables.long_work",
    "upgrade": "upgrade.rolling",
    "resumed-watches": "upgrade.resumed_watches",
    "growth": "growth.joins",
    "kubernetes": "kubernetes.run",
    "damage": "damage.run",
    "steady": "steady.run",
    "web-apps": "web_apps.run",
}


def program_of(name: str) -> Program:
    """Load one of the PROGRAMS."""
    program: Program = import_module(f"ops.cluster_tests.{MODULES.get(name, name.replace('-', '_'))}").PROGRAM
    return program


def main(arguments: list[str]) -> int:
    """Run the command. Returns the exit code."""
    if arguments and arguments[0] in PROGRAMS:
        name = arguments[0]
        return execute(f"python -m ops.cluster_tests {name}", program_of(name), arguments[1:])
    asked = arguments[:1] in (["-h"], ["--help"])
    lines = [f"  {name:<16}{text}" for name, text in PROGRAMS.items()]
    usage = [
        "usage: python -m ops.cluster_tests PROGRAM [OPTIONS]",
        "",
        *lines,
        "",
        "PROGRAM --help lists its options.",
    ]
    print("\n".join(usage), file=sys.stdout if asked else sys.stderr)
    return 0 if asked else 2


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
