"""The blocks of docs/performance.md and of the README, which show the measured results."""

import statistics
from typing import Final

from ops.bench.published.markdown import Block, number, of_part, of_parts, paragraph, table
from ops.bench.published.run import Report, Run

ETCD: Final = "etcd-python"
SYSTEMS: Final = {
    "pure": "NoKV",
    "compiled": "NoKV, compiled",
    ETCD: "etcd",
    "etcd-generator": "etcd, own generator",
}
"""The titles of the systems that a comparison can have."""
CLIENTS: Final = {"1b-1r": "1 blocking process", "16b-1r": "16 blocking processes", "8c-1r": "8 processes x 8 tasks"}
COMPARED: Final = {
    f"{operation}-{suffix}": f"{operation}, {clients}"
    for operation in ("put", "get")
    for suffix, clients in CLIENTS.items()
}
CALLS: Final = {
    "put-16b-8r": "put, 16 blocking processes",
    "get-16b-8r": "get, 16 blocking processes",
    "get-many": "`get_many`, keys",
    "scan": "`scan`, keys",
    "put-many": "`put_many`, keys",
    "txn-1c-8r": "transactions of two keys in two regions",
}
"""COMPARED and CALLS are the titles of the cases of two parts."""
PROCESSES: Final = {"client": "clients", "router": "routers", "worker": "workers", "manifest": "manifests"}


def conditions(run: Run) -> str:
    """Commits, dates and machine."""
    machine = run.machine
    return table(
        ("commits", "date", "CPU", "memory", "file system", "Linux", "Python"),
        [
            (
                ", ".join(sorted({part.commit for part in run.parts.values()})),
                ", ".join(sorted({part.date for part in run.parts.values()})),
                f"{machine.cores} cores, {machine.cpu}",
                f"{machine.memory_gib} GiB",
                machine.file_system,
                machine.kernel,
                machine.python,
            )
        ],
    )


# ---- the comparisons ------------------------------------------------------------------------------------------------


def _systems(report: Report) -> list[str]:
    return [system for system in SYSTEMS if all(system in of_case for of_case in report["medians"].values())]


def _rate(report: Report, case: str, system: str) -> str:
    """Requests per second, and for NoKV the ratio to etcd if there is one."""
    rate = number(report["medians"][case][system]["per_s"])
    if report["base"] != ETCD or system.startswith("etcd"):
        return rate
    return f"{rate} ({report['ratios'][case][system]['rate']:.2f})"


def _latency(report: Report, operation: str, system: str, percentile: str) -> str:
    return f"{number(report['medians'][f'{operation}-1b-1r'][system][f'{percentile}_ms'])} ms"


def _rates(report: Report, cases: dict[str, str]) -> str:
    systems = _systems(report)
    rows = [(title, *(_rate(report, case, system) for system in systems)) for case, title in cases.items()]
    errors = sum(median["errors"] for of_case in report["medians"].values() for median in of_case.values())
    about = f"Compared with {report['about']}. " if "about" in report else ""
    note = paragraph(f"{about}Failed requests and wrong answers in all cases: {errors:,}.")
    return f"{table(('per second', *(SYSTEMS[system] for system in systems)), rows)}\n\n{note}"


def _cpu_times(report: Report, cases: dict[str, str]) -> str:
    others = [system for system in _systems(report) if system in ("compiled", ETCD)]
    rows = []
    for case, title in cases.items():
        medians = report["medians"][case]
        thread, thread_us = max(medians["pure"]["thread_us"].items(), key=lambda thread: thread[1])
        kinds = (number(medians["pure"]["cpu_us"][kind]) for kind in PROCESSES)
        sums = (number(sum(medians[system]["cpu_us"].values())) for system in ("pure", *others))
        rows.append((title, *kinds, f"{number(thread_us)} ({thread})", *sums))
    sum_titles = (f"sum: {SYSTEMS[system]}" for system in ("pure", *others))
    return table(("CPU µs", *PROCESSES.values(), "busiest thread", *sum_titles), rows)


def latency(report: Report) -> str:
    """The time of one request at a time."""
    rows = [
        (f"{operation}, {percentile}", *(_latency(report, operation, one, percentile) for one in _systems(report)))
        for operation in ("put", "get")
        for percentile in ("p50", "p99")
    ]
    return table(("latency", *(SYSTEMS[system] for system in _systems(report))), rows)


def summary(report: Report) -> str:
    """The main results, for the README."""
    columns = [(operation, system) for operation in ("put", "get") for system in ("pure", ETCD)]
    rows = [
        (
            f"per second: {clients}",
            *(number(report["medians"][f"{operation}-{suffix}"][system]["per_s"]) for operation, system in columns),
        )
        for suffix, clients in CLIENTS.items()
    ]
    rows.append(("median latency, 1 blocking process", *(_latency(report, *column, "p50") for column in columns)))
    return table(("", *(f"{operation}: {SYSTEMS[system]}" for operation, system in columns)), rows)


# ---- the other parts ------------------------------------------------------------------------------------------------


FAIR_RATE_MIN: Final = 1.0
"""Calls per second and process. With fewer, a process may not get its turn in a round of a few seconds."""


def contention(report: Report) -> str:
    """Many processes that write the same keys."""
    return table(
        ("call", "processes", "calls per second", "ratio to one process", "fairness", "slowest call", "failed calls"),
        [
            (
                f"`{row['call']}`",
                row["processes"],
                number(row["per_s"]),
                f"{row['rate_ratio']:.2f}",
                f"{row['fairness']:.2f}" if row["per_s"] >= FAIR_RATE_MIN * row["processes"] else "too few calls",
                f"{number(row['slowest_s'])} s",
                row["failures"],
            )
            for row in report["results"]
        ],
    )


def transactions(report: Report) -> str:
    """Serializable transactions and atomic operations, each against the variant without their cost."""
    return table(
        ("variant", "transactions per second", "compared with", "ratio", "failed calls"),
        [
            (row["name"], number(row["per_s"]), number(row["base_per_s"]), f"{row['ratio']:.2f}", row["failures"])
            for row in report["results"]
        ],
    )


def many_regions(report: Report) -> str:
    """Few and many regions."""
    return table(
        ("regions", "gets per second", "puts per second", "failed calls", "all regions serve after `kill -9`"),
        [
            (
                f"{row['regions']:,}",
                number(row["get_per_s"]),
                number(row["put_per_s"]),
                row["errors"],
                f"{number(row['restart_s'])} s",
            )
            for row in report["clusters"]
        ],
    )


def idle(report: Report) -> str:
    """The cost of regions without requests."""
    cpu_share, rss_mib = (
        statistics.median(node[name] for node in report["nodes"]) for name in ("cpu_share", "rss_mib")
    )
    return table(
        ("idle regions", "CPU time of a node", "memory of a node (RSS)"),
        [(f"{report['regions']:,}", f"{number(cpu_share * 100)} % of a core", f"{number(rss_mib)} MiB")],
    )


def watches(report: Report) -> str:
    """Delay and cost of watches."""
    one, results = report["puts"]["one watcher"], report["figures"]
    rows = {
        "from the acknowledgement of a put until a watch returns it": (
            f"p50 {number(one['delay_p50_ms'])} ms, p99 {number(one['delay_p99_ms'])} ms"
        ),
        "puts per second with one watch, as a ratio to no watch": f"{results['rate_ratio']:.2f}",
        "CPU time of the nodes for a put with one watch, as a ratio to no watch": f"{results['nodes_time_ratio']:.2f}",
        "a change reaches 1,000 watches of one key in one client": f"{number(results['fan_out_one_client_ms'])} ms",
        "the same in 1,000 clients": f"{number(results['fan_out_many_clients_ms'])} ms",
        "p50 of the delay beside 100 watches that are not read, as a ratio": f"{results['stalled_delay_ratio']:.2f}",
        "memory that the client keeps for those 100 watches": f"{number(results['kept_mib'])} MiB",
    }
    return table(("what", "result"), rows.items())


def crashes(report: Report) -> str:
    """Processes that are killed under load."""
    served = (f"{number(report[name])} s" for name in ("served_s_p50", "served_s_worst"))
    return table(
        ("acknowledged writes", "lost writes", "stale reads", "all regions accept writes after: median", "at most"),
        [(f"{report['acknowledged']:,}", report["lost"], report["stale"], *served)],
    )


def data(report: Report) -> str:
    """Speed, disk space and memory of a bulk load."""
    rows = {
        f"bulk load of {report['megabytes']:,} MB into one worker": f"{number(report['load_mb_per_s'])} MB/s",
        "copying its replicas to a second node": f"{number(report['copy_mb_per_s'])} MB/s",
        f"data file for each pair of {report['pair_bytes']} bytes": f"{number(report['disk_bytes_per_pair'])} bytes",
    }
    for kind, empty_mib in report["empty_mib"].items():
        sizes = f"{number(empty_mib)} MiB, {number(report['loaded_mib'][kind])} MiB"
        rows[f"memory of the {kind} process before and after the load"] = sizes
    return table(("what", "result"), rows.items())


def growth(report: Report) -> str:
    """Nodes that join a loaded cluster."""
    rows = [
        (
            phase["name"],
            f"{number(phase['seconds'])} s",
            *(f"{number(phase[kind][name])} ms" for kind in ("gets", "puts") for name in ("p99_ms", "max_ms")),
            f"{number(speed)} MB/s" if (speed := report["copy_mb_per_s"].get(phase["name"])) else "",
        )
        for phase in report["phases"]
    ]
    last = report["phases"][-1]["distribution"]
    end = (
        f"At the end, {report['megabytes']:,} MB are in {last['regions']} regions of at most "
        f"{number(last['largest_region_mb'])} MB, and each node has {number(min(last['nodes_mb']))} to "
        f"{number(max(last['nodes_mb']))} MB. The cluster was watched for {number(report['watched_s'])} s after the "
        f"last join, and the last operation of the schedulers ended after {number(report['last_operation_s'])} s. "
        f"Failed calls: {report['failed_calls']}. Lost writes: {report['lost_writes']}. "
        f"Missed limits: {'; '.join(report['faults']) or 'none'}."
    )
    header = ("phase", "duration", "gets: p99", "maximum", "puts: p99", "maximum", "new nodes receive")
    return f"{table(header, rows)}\n\n{paragraph(end)}"


def control_plane(report: Report) -> str:
    """The leader of the control plane with many nodes and regions."""
    units = {
        "memory": ("memory_mib", "MiB"),
        "CPU time, idle": ("idle_ms_per_s", "ms/s"),
        "CPU time, busy": ("busy_ms_per_s", "ms/s"),
        "heartbeats, busy": ("busy_mb_per_s", "MB/s"),
        "one pass of the schedulers": ("scheduler_pass_ms", "ms"),
    }
    rows = [
        (one["nodes"], f"{one['regions']:,}", *(f"{number(one[name])} {unit}" for name, unit in units.values()))
        for one in report["clusters"]
    ]
    return table(("nodes", "regions", *units), rows)


def worker_counts(report: Report) -> str:
    """Starts with another number of workers."""
    return table(
        ("workers after the restart", "ready after", "lost or wrong keys"),
        [(start["workers"], f"{number(start['ready_s'])} s", start["wrong_keys"]) for start in report["starts"]],
    )


def raft(report: Report) -> str:
    """The Raft core alone."""
    steps = {
        "one proposal, until three members have applied it": "proposal_us",
        f"a batch of {report['batch']} proposals": "batch_us",
        "one tick of an idle member": "tick_us",
        "one heartbeat of the group, with its responses": "heartbeat_us",
    }
    return table(("step", "CPU time"), [(step, f"{number(report[name])} µs") for step, name in steps.items()])


BLOCKS: Final[dict[str, Block]] = {
    "conditions": conditions,
    "summary": of_parts(["comparison"], summary),
    "throughput": of_part("comparison", lambda report: _rates(report, COMPARED)),
    "latency": of_parts(["comparison"], latency),
    "cpu-time": of_parts(["comparison"], lambda report: _cpu_times(report, COMPARED)),
    "calls": of_part("calls", lambda report: f"{_rates(report, CALLS)}\n\n{_cpu_times(report, CALLS)}"),
    "data": of_part("data", data),
    "growth": of_part("growth", growth),
    "control-plane": of_part("control-plane", control_plane),
    "contention": of_part("contention", contention),
    "transactions": of_part("transactions", transactions),
    "many-regions": of_part("many-regions", many_regions),
    "idle": of_part("idle", idle),
    "watches": of_part("watches", watches),
    "crash-all": of_part("crash-all", crashes),
    "crash-one": of_part("crash-one", crashes),
    "worker-counts": of_part("worker-counts", worker_counts),
    "raft": of_part("raft", raft),
}
"""The blocks by the names in their markers."""
