"""The blocks of docs/operate/sizing.md: numbers that are calculated from the measured results.

The settings and limits that the calculations use are part of the reports. The formula for memory is that of the nodes.
"""

import statistics
from math import ceil
from typing import Final, NamedTuple

from nokv.config import NodeConfig
from nokv.node.memory import BUFFER_BYTES_MIN, needed_bytes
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
LARGE_NODE_GB: Final = LARGE_DATA_GB * REPLICAS / LARGE_NODES


class Copying(NamedTuple):
    """What one published result says about records of one size."""

    source: str
    pair_bytes: float
    disk_bytes_per_pair: float
    bytes_per_s: float
    """The keys and values that the cluster has copied in a second."""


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
    buffers = BUFFER_BYTES_MIN, NodeConfig().node.buffer_bytes
    least_mib, most_mib = (needed_bytes(workers, buffer_bytes=size) // MIB for size in buffers)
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
        ("their memory", "", f"{about(replicas * replica_kib(idle, data) / 1024)} MiB"),
        (
            f"[memory](#memory) with buffers of {buffers[0] // MIB} to {buffers[1] // MIB} MiB, before connections",
            "",
            f"{least_mib:,} to {most_mib:,} MiB",
        ),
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


def large_network(control: Report) -> str:
    """Connections and messages of many nodes. They do not depend on the number of regions."""
    others = LARGE_NODES - 1
    heartbeats_per_s = others * LARGE_WORKERS * 1000 / control["worker_heartbeat_ms"]
    rows = [
        ("connections from a node to other nodes, and as many to it", f"{2 * others * (LARGE_WORKERS + 1):,}"),
        ("heartbeats per second that each worker receives", about(heartbeats_per_s)),
    ]
    return table(("calculated", ""), rows)


def replacement(proven: Report, data: Report, control: Report) -> str:
    """The time to copy a region and a node, for the small records of the proven size and for larger ones."""
    pair_bytes = data["pair_bytes"]
    source = "[idle cluster](../performance.md#loading-and-copying-data)"
    results = [Copying(source, pair_bytes, data["disk_bytes_per_pair"], data["copy_mb_per_s"] * 1e6)]
    ((records, costs),) = proven["costs"].items()
    if "join" in costs:  # a step with a wrong result has no cost
        size = proven["sizes"][records]
        results.insert(0, joining(int(records), size["pair_bytes"], size["file_bytes"], costs["join"]["seconds"]))
    return copy_times(results, control)


def joining(records: int, pair_bytes: float, file_bytes: float, seconds: float) -> Copying:
    """The result of the proven size's join."""
    source = "[join beside other calls](../performance.md#proven-size)"
    return Copying(source, pair_bytes, file_bytes / records, records * pair_bytes / seconds)


def copy_times(results: list[Copying], control: Report) -> str:
    """A column for each result."""
    copies = control["copies_max"]
    titles = (
        "derived from",
        "keys and values copied per second",
        "copy of a full region",
        f"data files of a node with {LARGE_NODE_GB:.0f} GB of keys and values",
        f"replacing this node, if each of {copies} parallel copies has that speed",
        "the same, if they share that speed",
    )
    columns = [
        (
            one.source,
            f"{about(one.bytes_per_s / 1e6)} MB",
            duration(control["split_bytes"] / one.bytes_per_s),
            f"{about(LARGE_NODE_GB * one.disk_bytes_per_pair / one.pair_bytes)} GB",
            duration(LARGE_NODE_GB * GB / one.bytes_per_s / copies),
            duration(LARGE_NODE_GB * GB / one.bytes_per_s),
        )
        for one in results
    ]
    header = ("calculated", *(f"pairs of {about(one.pair_bytes)} bytes" for one in results))
    return table(header, zip(titles, *columns, strict=True))


def duration(seconds: float) -> str:
    """A calculated time, in a unit that suits it."""
    if seconds < 120:
        return f"{about(seconds)} s"
    return f"{about(seconds / 60)} minutes" if seconds < 7200 else f"{about(seconds / 3600)} hours"


BLOCKS: Final[dict[str, Block]] = {
    "sizing-tables": of_parts(["workers"], table_cores),
    "sizing-ceilings": of_parts(["etcd-1"], ceilings),
    "sizing-example": of_parts(["etcd-8", "data", "idle", "control-plane"], example),
    "sizing-regions": of_parts(["control-plane", "data", "idle"], large_cluster),
    "sizing-nodes": of_parts(["control-plane"], large_network),
    "sizing-copies": of_parts(["proven-size", "data", "control-plane"], replacement),
}
"""The blocks by the names in their markers."""
