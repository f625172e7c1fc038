"""The blocks of docs/performance.md about keys, data, regions and failures."""

import statistics
from typing import Final

from ops.bench.published.markdown import Block, failures, number, of_part, of_parts, rate, table
from ops.bench.published.run import Machine, Measurement, Report, Run

ETCD: Final = "etcd-python"
SYSTEMS: Final = {
    "nokv": "NoKV",
    "compiled": "NoKV, compiled",
    ETCD: "etcd",
    "etcd-generator": "etcd, own generator",
}
"""The titles of the systems that a comparison can have."""
CLIENTS: Final = {"1b": "1 blocking process", "16b": "16 blocking processes", "8c": "8 processes x 8 tasks"}
SINGLE_KEYS: Final = {
    f"{operation}-{clients}-{regions}r": f"{operation}, {title}"
    for regions in (1, 8)
    for operation in ("put", "get")
    for clients, title in CLIENTS.items()
}
MANY_KEYS: Final = {
    "get-many": "`get_many`, keys",
    "scan": "`scan`, keys",
    "put-many": "`put_many`, keys",
    "txn-1c-8r": "transactions of two keys in two regions",
}
"""SINGLE_KEYS and MANY_KEYS are the titles of the cases."""
PROCESSES: Final = {"client": "clients", "router": "routers", "worker": "workers", "manifest": "manifests"}


def conditions(run: Run) -> str:
    """Release, dates and machine, and a second row if the proven size has its own machine."""

    def row(results: str, machine: Machine, parts: list[Measurement]) -> dict[str, str]:
        return {
            "NoKV": results,
            "date": ", ".join(sorted({part.date for part in parts})),
            "CPU": f"{machine.cores} cores, {machine.cpu}",
            "memory": f"{machine.memory_gib} GiB",
            "file system": machine.file_system,
            "Linux": machine.kernel,
            "Python": machine.python,
            "other work, at most": f"{max(part.other_cores for part in parts):.2f} cores",
        }

    rows = [row(run.release, run.machine, [part for part in run.parts.values() if part.machine is None])]
    if (proven := run.parts.get("proven-size")) and proven.machine:
        rows.append(row(f"{run.release}, [proven size](#proven-size)", proven.machine, [proven]))
    return table(list(rows[0]), [list(one.values()) for one in rows])


# ---- the comparison with etcd ---------------------------------------------------------------------------------------


def _measured(report: Report, titles: dict[str, str]) -> tuple[dict[str, str], list[str]]:
    """The cases of `titles` that a report has, and the systems that have all of them."""
    cases = {case: title for case, title in titles.items() if case in report["medians"]}
    return cases, [system for system in SYSTEMS if all(system in report["medians"][case] for case in cases)]


def _rates(report: Report, titles: dict[str, str]) -> str:
    cases, systems = _measured(report, titles)
    rows = [(title, *(rate(report, case, system) for system in systems)) for case, title in cases.items()]
    return table(("per second", *(SYSTEMS[system] for system in systems)), rows)


def _cpu_times(report: Report, titles: dict[str, str]) -> str:
    cases, systems = _measured(report, titles)
    summed = [system for system in systems if system != "etcd-generator"]
    rows = []
    for case, title in cases.items():
        medians = report["medians"][case]
        thread, thread_us = max(medians["nokv"]["thread_us"].items(), key=lambda thread: thread[1])
        kinds = (number(medians["nokv"]["cpu_us"][kind]) for kind in PROCESSES)
        sums = (number(sum(medians[system]["cpu_us"].values())) for system in summed)
        rows.append((title, *kinds, f"{number(thread_us)} ({thread})", *sums))
    return table(("CPU µs", *PROCESSES.values(), "busiest thread", *(f"sum: {SYSTEMS[one]}" for one in summed)), rows)


def single_keys(report: Report) -> str:
    """Rates and CPU time of puts and gets."""
    return "\n\n".join([_rates(report, SINGLE_KEYS), _cpu_times(report, SINGLE_KEYS), failures(report)])


def many_keys(report: Report) -> str:
    """Rates and CPU time of the calls that only NoKV has run."""
    return f"{_rates(report, MANY_KEYS)}\n\n{_cpu_times(report, MANY_KEYS)}"


def latency(report: Report) -> str:
    """The time of one request at a time."""
    _cases, systems = _measured(report, SINGLE_KEYS)
    rows = [
        (
            f"{operation}, {percentile}",
            *(f"{number(report['medians'][f'{operation}-1b-1r'][one][f'{percentile}_ms'])} ms" for one in systems),
        )
        for operation in ("put", "get")
        for percentile in ("p50", "p99")
    ]
    return table(("latency", *(SYSTEMS[system] for system in systems)), rows)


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
    }
    return table(("what", "result"), rows.items())


def crashes(report: Report) -> str:
    """Processes that are killed under load."""
    served = (f"{number(report[name])} s" for name in ("served_s_p50", "served_s_worst"))
    return table(
        ("acknowledged writes", "lost writes", "stale reads", "all regions accept writes after: median", "at most"),
        [(f"{report['acknowledged']:,}", report["lost"], report["stale"], *served)],
    )


def zone_loss(report: Report) -> str:
    """Zones that fail under load."""
    times = [loss["served_s"] for loss in report["losses"]]
    served = f"{number(min(times), 2)} to {number(max(times), 2)} s"
    return table(
        ("acknowledged writes", "lost writes", "stale reads", "all regions accept writes after"),
        [(f"{report['acknowledged']:,}", report["lost"], report["stale"], served)],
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


def control_plane(report: Report) -> str:
    """The leader of the control plane with many nodes and regions."""
    units = {
        "memory": ("memory_mib", "MiB"),
        "CPU time, idle": ("idle_ms_per_s", "ms/s"),
        "CPU time, busy": ("busy_ms_per_s", "ms/s"),
        "heartbeats, busy": ("busy_mb_per_s", "MB/s"),
        "one pass of the schedulers": ("scheduler_pass_ms", "ms"),
        "its longest slice": ("scheduler_slice_ms", "ms"),
    }
    units = {title: unit for title, unit in units.items() if unit[0] in report["clusters"][0]}
    rows = [
        (one["nodes"], f"{one['regions']:,}", *(f"{number(one[name])} {unit}" for name, unit in units.values()))
        for one in report["clusters"]
    ]
    return table(("nodes", "regions", *units), rows)


def redis(report: Report) -> str:
    """The gateway beside Redis."""
    rows = [
        (
            row["title"],
            f"{number(row['nokv_per_s'])} ({statistics.median(row['ratios']):.2f})",
            number(row["redis_per_s"]),
            f"{min(row['ratios']):.2f} to {max(row['ratios']):.2f}",
        )
        for row in report["results"]
    ]
    return table(("per second", "NoKV", "Redis", "ratios of the rounds"), rows)


def batch_jobs(report: Report) -> str:
    """A batch job beside a client that makes single calls."""
    rows = [
        (
            f"`{row['method']}`",
            row["processes"],
            number(row["per_s"]),
            f"{row['kept']:.2f}",
            f"{row['get']:.1f} times",
            f"{row['put']:.1f} times",
            f"{number(row['p99_s'] * 1000)} ms",
        )
        for row in report["results"]
    ]
    return table(("job", "processes", "keys/s alone", "rate kept", "median get", "median put", "p99 of both"), rows)


def bulk(report: Report) -> str:
    """The CPU time of bulk work in both systems."""
    titles = {
        "load": "`put_many`, or `COPY`",
        "count": "count",
        "delete_range": "delete a range of plain keys",
        "build_index": "build a unique index",
        "drop": "drop the table",
    }
    costs = report["cpu_us"]
    rows = [(title, number(costs["nokv"][call]), number(costs["postgres"][call], 2)) for call, title in titles.items()]
    return f"{table(('CPU µs for each record', 'NoKV', 'PostgreSQL'), rows)}\n\nCompared with {report['about']}."


def table_changes(report: Report) -> str:
    """The CPU time of the steps of a migration."""
    titles = {
        "declared": "with `changes`, of a field without an index",
        "undeclared": "the same without `changes`",
        "indexed": "with `changes`, of every value of a unique index",
    }
    rows = [
        (
            titles[row["form"]],
            *(number(row["cpu_us"][call]) for call in ("scan", "put_many", "create")),
            *(f"{number(row['cpu_us'][call])} ({row['ratios'][call]:.1f})" for call in ("plan", "migrate")),
        )
        for row in report["results"]
    ]
    calls = ("`scan`", "`put_many`", "`create()` after `plan()`", "`plan()` (to `scan`)", "`migrate()` (to `put_many`)")
    return table(("migration", *calls), rows)


def django_tasks(report: Report) -> str:
    """The medians of the task queues, and the ratios of NoKV to each of the others."""
    columns = {"enqueues_per_s": "enqueues", "finished_per_s": "finished", "delay_p50_ms": "median delay"}

    def cells(sample: dict[str, float | None]) -> list[str]:
        return ["" if (value := sample[name]) is None else number(value) for name in columns]

    medians = [(title, *cells(sample)) for title, sample in report["medians"].items()]
    texts = [table(("queue", "enqueues per second", "finished per second", "median delay, ms"), medians)]
    for own, others in report["ratios"].items():
        rows = [(other, *cells(ratios)) for other, ratios in others.items()]
        texts.append(table((f"{own}: ratio to", *columns.values()), rows))
    return "\n\n".join([*texts, f"Compared with {report['about']}."])


def overload(report: Report) -> str:
    """The successes of a burst of calls, as shares of the best rate."""
    rows = [
        (row["call"], f"{number(row['best_per_s'])}/s", f"{row['timeout_share']:.2f}", f"{row['burst_share']:.2f}")
        for row in report["results"]
    ]
    return table(("call", "best rate", "per second of the timeout", "per second of the whole burst"), rows)


BLOCKS: Final[dict[str, Block]] = {
    "conditions": conditions,
    "etcd-1": of_part("etcd-1", single_keys),
    "latency": of_part("etcd-1", latency),
    "etcd-8": of_part("etcd-8", single_keys),
    "many-keys": of_parts(["etcd-8"], many_keys),
    "data": of_part("data", data),
    "control-plane": of_part("control-plane", control_plane),
    "contention": of_part("contention", contention),
    "many-regions": of_part("many-regions", many_regions),
    "idle": of_part("idle", idle),
    "watches": of_part("watches", watches),
    "crash-all": of_part("crash-all", crashes),
    "crash-one": of_part("crash-one", crashes),
    "zone-loss": of_part("zone-loss", zone_loss, length=""),  # its seconds are the time between two losses
    "redis": of_part("redis", redis, length=" of about {} s"),
    "django": of_part("django", django_tasks),
    "batch-jobs": of_part("batch-jobs", batch_jobs),
    "bulk": of_part("bulk", bulk),
    "table-changes": of_part("table-changes", table_changes),
    "overload": of_part("overload", overload),
}
"""The blocks by the names in their markers."""
