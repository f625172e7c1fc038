"""The generated blocks of the manual. Each block is a function from a run to Markdown."""

import shlex
import statistics
import textwrap
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from ops.bench.published.run import Report, Run

Block = Callable[[Run], str]

WIDTH: Final = 120
SYSTEMS: Final = {"etcd": "etcd", "pure": "NoKV", "compiled": "NoKV, compiled"}
"""The titles of the systems that a comparison can have."""
PLACES: Final = {
    "1c-1r": "1 client process, 1 region",
    "1c-8r": "1 client process, 8 regions",
    "8c-8r": "8 client processes, 8 regions",
}
OPERATIONS: Final = {"put": "put", "get": "get", "mixed": "half of each, compared with puts"}
LARGE_CALLS: Final = {
    "get-many": "`get_many`, keys",
    "scan": "`scan`, keys",
    "put-many": "`put_many`, keys",
    "txn-1c-8r": "transactions of two keys in two regions",
}


def number(value: float) -> str:
    """A result with three significant digits: further digits would be noise."""
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.0f}" if abs(rounded) >= 100 else f"{rounded:g}"


def table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """A Markdown table."""
    head, *body = (f"| {' | '.join(map(str, row))} |" for row in (header, *rows))
    return "\n".join([head, "|---" * len(header) + "|", *body])


def paragraph(text: str) -> str:
    """Text in lines of the usual width."""
    return textwrap.fill(text, WIDTH, break_long_words=False, break_on_hyphens=False)


def of_part(name: str, show: Callable[[Report], str], *, with_command: bool = True) -> Block:
    """The block that shows the report of one part, below the command of the part."""

    def block(run: Run) -> str:
        if name not in run.parts:
            return f"The run does not include the part `{name}`."
        part = run.parts[name]
        return f"{_shell(part.command)}\n\n{show(part.report)}" if with_command else show(part.report)

    return block


def _shell(command: str) -> str:
    lines = textwrap.wrap(shlex.join(shlex.split(command)), WIDTH - 6, break_long_words=False, break_on_hyphens=False)
    return "```sh\n" + " \\\n    ".join(lines) + "\n```"


def conditions(run: Run) -> str:
    """Commit, date and machine."""
    machine = run.machine
    return table(
        ("commit", "date", "CPU", "memory", "file system", "Linux", "Python"),
        [
            (
                run.commit,
                run.date,
                f"{machine.cores} cores, {machine.cpu}",
                f"{machine.memory_gib} GiB",
                machine.file_system,
                machine.kernel,
                machine.python,
            )
        ],
    )


# ---- the comparison with etcd ---------------------------------------------------------------------------------------


def _systems(report: Report, case: str) -> list[str]:
    return [system for system in SYSTEMS if system in report["medians"][case]]


def _rate(report: Report, case: str, system: str) -> str:
    """Requests per second, and the ratio to etcd if there is one."""
    if system not in report["medians"][case]:
        return ""
    rate = number(report["medians"][case][system]["per_s"])
    ratios = report["ratios"][case].get(system)
    return f"{rate} ({ratios['rate']:.2f})" if ratios else rate


def _cpu_us(report: Report, case: str, system: str) -> str:
    median = report["medians"][case].get(system)
    return number(sum(median["cpu_us"].values())) if median else ""


def _latency(report: Report, operation: str, system: str, percentile: str) -> str:
    return f"{number(report['medians'][f'{operation}-latency'][system][f'{percentile}_ms'])} ms"


def throughput(report: Report) -> str:
    """Rate and CPU time of single puts and gets."""
    systems = _systems(report, "put-1c-1r")
    titles = [f"{SYSTEMS[system]}: {what}" for what in ("per second", "CPU µs") for system in systems]
    rows = [
        (place, operation, *(cell(report, case, system) for cell in (_rate, _cpu_us) for system in systems))
        for suffix, place in PLACES.items()
        for prefix, operation in OPERATIONS.items()
        if (case := f"{prefix}-{suffix}") in report["medians"]
    ]
    errors = sum(median["errors"] for of_case in report["medians"].values() for median in of_case.values())
    about = f"Compared with {report['about']}. Failed requests and wrong answers in all cases: {errors:,}."
    return f"{table(('clients and regions', 'operation', *titles), rows)}\n\n{paragraph(about)}"


def latency(report: Report) -> str:
    """The time of one request at a time."""
    systems = _systems(report, "put-latency")
    columns = [(system, percentile) for percentile in ("p50", "p99") for system in systems]
    return table(
        ("operation", *(f"{SYSTEMS[system]}: {percentile}" for system, percentile in columns)),
        [(operation, *(_latency(report, operation, *column) for column in columns)) for operation in ("put", "get")],
    )


def large_calls(report: Report) -> str:
    """Calls with many keys, and transactions."""
    systems = _systems(report, "scan")
    return table(
        ("what", *(f"{SYSTEMS[system]}: {what}" for what in ("per second", "CPU µs") for system in systems)),
        [
            (title, *(cell(report, case, system) for cell in (_rate, _cpu_us) for system in systems))
            for case, title in LARGE_CALLS.items()
        ],
    )


def summary(report: Report) -> str:
    """The main results, for the README."""
    columns = [(operation, system) for operation in ("put", "get") for system in ("pure", "etcd")]
    rows = [
        (
            f"per second: {place}",
            *(number(report["medians"][f"{operation}-{suffix}"][system]["per_s"]) for operation, system in columns),
        )
        for suffix, place in PLACES.items()
    ]
    rows.append(("median latency, one request at a time", *(_latency(report, *column, "p50") for column in columns)))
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


def catch_up(report: Report) -> str:
    """A node that needs a snapshot."""
    return table(
        ("missed writes", "caught up after", "p99 of puts before", "meanwhile", "replicas are equal"),
        [
            (
                f"{number(report['written_bytes'] / 1e6)} MB",
                f"{number(report['caught_up_s'])} s",
                f"{number(report['p99_before_ms'])} ms",
                f"{number(report['p99_meanwhile_ms'])} ms",
                "yes" if report["replicas_equal"] else "no",
            )
        ],
    )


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
    "summary": of_part("comparison", summary, with_command=False),
    "throughput": of_part("comparison", throughput),
    "latency": of_part("comparison", latency, with_command=False),
    "large-calls": of_part("comparison", large_calls, with_command=False),
    "contention": of_part("contention", contention),
    "many-regions": of_part("many-regions", many_regions),
    "idle": of_part("idle", idle),
    "watches": of_part("watches", watches),
    "crash-all": of_part("crash-all", crashes),
    "crash-one": of_part("crash-one", crashes),
    "catch-up": of_part("catch-up", catch_up),
    "worker-counts": of_part("worker-counts", worker_counts),
    "raft": of_part("raft", raft),
}
"""The blocks by the names in their markers."""
