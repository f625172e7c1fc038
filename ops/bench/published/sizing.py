"""The blocks of docs/operate/sizing.md: numbers that are calculated from the measured results.

The settings and limits that the calculations use are part of the reports, so a page depends only on the results file.
"""

import statistics
from math import ceil
from typing import Final

from ops.bench.published.markdown import Block, number, of_parts, paragraph, table
from ops.bench.published.run import Report
from ops.bench.published.workers import READS, TITLES

GB: Final = 1e9
MIB: Final = 1 << 20
REPLICAS: Final = 3

# The worked example
NODES: Final = 6
DATA_GB: Final = 500
GETS_PER_S: Final = 20_000
PUTS_PER_S: Final = 4_000
CPU_SHARE: Final = 0.6
DISK_SHARE: Final = 0.7
"""The shares of cores and disks that the example plans to use."""
TABLE_CALLS_PER_S: Final = {"owned-get": 5000, "owned-find": 5000, "owned": 1000, "owned-update": 500}

# The large cluster
LARGE_NODES: Final = 100
LARGE_WORKERS: Final = 8
LARGE_DATA_GB: Final = 10_000


def about(value: float) -> str:
    """A calculated number, with two significant digits."""
    return number(value, digits=2)


def replica_kib(idle: Report, data: Report) -> float:
    """The memory of an idle replica: what the processes of a node with many replicas have more than empty ones."""
    more_mib = statistics.median(
        sum(one["uss_mib"] - data["empty_mib"][one["name"].split()[0]] for one in node["processes"])
        for node in idle["nodes"]
    )
    return float(more_mib * 1024 / idle["regions"])


def table_cores(workers: Report) -> str:
    """The cores that the calls of a table need, with an example."""
    rows, used = [], {"workers_us": 0.0, "routers_us": 0.0}
    for one in workers["loads"]:
        replicas = 1 if one["load"] in READS else REPLICAS
        rows.append((TITLES[one["load"]], *(about(one[kind] * replicas / 1000) for kind in used)))
        for kind in used:
            used[kind] += TABLE_CALLS_PER_S.get(one["load"], 0) * one[kind] * replicas / 1e6
    gets, finds, inserts, changes = TABLE_CALLS_PER_S.values()
    node_workers, node_routers = (ceil(cores / (NODES - 1) / CPU_SHARE) for cores in used.values())
    text = (
        f"For example, {gets:,} gets, {finds:,} finds, {inserts:,} inserts with local indexes and {changes:,} changes "
        f"per second use {about(used['workers_us'])} cores of workers and {about(used['routers_us'])} of routers. If "
        f"{NODES - 1} of {NODES} nodes are to use at most {CPU_SHARE * 100:.0f} % of their cores, each node needs "
        f"{node_workers} workers and {node_routers} {'core' if node_routers == 1 else 'cores'} for routers."
    )
    header = ("calculated, for 1,000 calls per second", "cores of workers", "cores of routers")
    return f"{table(header, rows)}\n\n{paragraph(text)}"


def ceilings(comparison: Report) -> str:
    """The rates at which single threads are busy all the time."""
    cases = ("put-16b-1r", "put-8c-1r", "get-16b-1r", "get-8c-1r")
    limits = {
        "one region: the worker of its leader": ("worker",),
        "one router process": ("router", "router I/O"),
        "the cluster: the timestamp oracle": ("manifest",),
    }

    def rate(case: str, threads: tuple[str, ...]) -> str:
        if threads == ("manifest",) and case.startswith("get"):
            return "no limit"
        times = comparison["medians"][case]["nokv"]["thread_us"]
        return about(1e6 / max(times.get(thread, 0.0) for thread in threads))

    return table(
        ("calls per second of", "puts, blocking", "puts, asyncio", "gets, blocking", "gets, asyncio"),
        [(title, *(rate(case, threads) for case in cases)) for title, threads in limits.items()],
    )


def example(comparison: Report, data: Report, idle: Report, control: Report) -> str:
    """The needs of one node of a cluster, step by step."""
    get, put = (comparison["medians"][f"{operation}-16b-8r"]["nokv"]["cpu_us"] for operation in ("get", "put"))
    left = NODES - 1
    cores = {kind: (GETS_PER_S * get[kind] + PUTS_PER_S * put[kind]) / 1e6 for kind in ("worker", "router")}
    workers, routers = (ceil(used / left / CPU_SHARE) for used in cores.values())
    old_gb = PUTS_PER_S * control["gc_lifetime_s"] * data["pair_bytes"] / GB
    stored_gb = (DATA_GB + old_gb) * REPLICAS * data["disk_bytes_per_pair"] / data["pair_bytes"]
    replicas = DATA_GB * GB / (control["split_bytes"] / 2) * REPLICAS / left
    counts = {"supervisor": 1, "manifest": 1, "router": routers, "worker": workers}
    processes_mib = sum(count * data["loaded_mib"][kind] for kind, count in counts.items())
    memory_mib = processes_mib + replicas * replica_kib(idle, data) / 1024
    task = (
        f"{NODES} nodes hold {DATA_GB} GB in pairs of {data['pair_bytes']} bytes. Blocking processes make "
        f"{GETS_PER_S:,} gets and {PUTS_PER_S:,} puts per second, on keys of all regions. After the loss of a node, "
        f"the other {left} should use at most {CPU_SHARE * 100:.0f} % of their cores and {DISK_SHARE * 100:.0f} % of "
        "their disks."
    )
    rows = [
        ("workers", f"{about(cores['worker'])} cores", f"{workers} cores"),
        ("routers", f"{about(cores['router'])} cores", f"{routers} cores"),
        ("manifest process and operating system", "", "1 core"),
        (
            f"disk, with {about(old_gb)} GB of old versions",
            f"{about(stored_gb)} GB",
            f"{about(stored_gb / left / DISK_SHARE)} GB",
        ),
        ("replicas, at most", about(replicas * left), about(replicas)),
        ("memory of the processes, without the page cache", "", f"{about(memory_mib)} MiB"),
    ]
    return f"{paragraph(task)}\n\n{table(('calculated', 'the cluster uses', 'each node needs'), rows)}"


def large_cluster(control: Report, data: Report, idle: Report) -> str:
    """The costs of many nodes and regions."""
    few, many = (one for one in control["clusters"] if one["nodes"] == LARGE_NODES)
    counts = [LARGE_DATA_GB * GB / size for size in (control["split_bytes"], control["split_bytes"] / 2)]

    def slope(name: str) -> float:
        """The cost of one more region. Noise can make a small cost appear negative."""
        return max(float((many[name] - few[name]) / (many["regions"] - few["regions"])), 0.0)

    def extrapolated(name: str, unit: str, factor: float = 1.0) -> list[str]:
        return [f"{about((many[name] + slope(name) * (count - many['regions'])) * factor)} {unit}" for count in counts]

    replicas = [count * REPLICAS / LARGE_NODES for count in counts]
    rows = [
        ("regions", *map(about, counts)),
        ("replicas of each node", *map(about, replicas)),
        ("their memory", *(f"{about(count * replica_kib(idle, data) / 1024)} MiB" for count in replicas)),
        ("directory and heartbeats in each manifest process", *extrapolated("memory_mib", "MiB")),
        ("CPU time of each manifest process, idle cluster", *extrapolated("idle_ms_per_s", "% of a core", 0.1)),
        ("the same, all regions in use", *extrapolated("busy_ms_per_s", "% of a core", 0.1)),
        ("heartbeats that each node receives, all regions in use", *extrapolated("busy_mb_per_s", "MB/s")),
        ("one pass of the schedulers", *extrapolated("scheduler_pass_ms", "s", 0.001)),
    ]
    return table(("calculated", "full regions", "half-full regions"), rows)


def large_network(control: Report, data: Report) -> str:
    """Connections, messages and copies of many nodes. They do not depend on the number of regions."""
    others = LARGE_NODES - 1
    heartbeats_per_s = others * LARGE_WORKERS * 1000 / control["worker_heartbeat_ms"]
    node_gb = LARGE_DATA_GB * REPLICAS / LARGE_NODES
    copies = control["copies_max"]
    rows = [
        ("connections from a node to other nodes, and as many to it", f"{2 * others * (LARGE_WORKERS + 1):,}"),
        ("heartbeats per second that each worker receives", about(heartbeats_per_s)),
        ("keys and values of each node", f"{about(node_gb)} GB"),
        (
            f"time to replace the replicas of a node, with {copies} copies at a time",
            f"{about(node_gb * 1000 / data['copy_mb_per_s'] / copies / 60)} minutes",
        ),
    ]
    return table(("calculated", ""), rows)


BLOCKS: Final[dict[str, Block]] = {
    "sizing-tables": of_parts(["workers"], table_cores),
    "sizing-ceilings": of_parts(["etcd-1"], ceilings),
    "sizing-example": of_parts(["etcd-8", "data", "idle", "control-plane"], example),
    "sizing-regions": of_parts(["control-plane", "data", "idle"], large_cluster),
    "sizing-nodes": of_parts(["control-plane", "data"], large_network),
}
"""The blocks by the names in their markers."""
