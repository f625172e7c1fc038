"""The tables and the charts that show how the throughput depends on the workers and nodes."""

from pathlib import Path
from typing import TYPE_CHECKING, Final

from ops.bench.published.markdown import Block, number, of_part, table
from ops.bench.published.run import ROOT, Report, Run

if TYPE_CHECKING:
    from matplotlib.figure import Figure

GROWTH_CHART: Final = ROOT / "docs" / "images" / "schedulers.svg"
CHART: Final = ROOT / "docs" / "images" / "workers.svg"
NODES_CHART: Final = ROOT / "docs" / "images" / "changing-nodes.svg"
TITLES: Final = {
    "owned-get": "get by key",
    "owned-find": "find by a local index",
    "owned": "insert with two local indexes",
    "owned-update": "read and change a record with local indexes",
    "global": "insert with two global indexes and a growing key",
    "jobs": "add, take and finish a job, in eight queues",
    "owned-job": "insert with local indexes and a job",
}
READS: Final = ("owned-get", "owned-find")
NO_MATPLOTLIB: Final = "the chart needs matplotlib, which is not installed: pip install --editable '.[bench]'"


def rates(report: Report) -> str:
    """The rate with each number of workers, and the CPU time of a call with the most workers."""
    *between, most = report["loads"][0]["workers"][1:]
    header = ("calls per second", "1 worker", *map(str, between), f"{most} workers", f"median ratio of {most} to 1")
    rows = [
        (
            TITLES[one["load"]],
            *map(number, one["per_s"]),
            f"{one['factor']:.2f}",
            f"{number(one['workers_us'])} + {number(one['routers_us'])}",
        )
        for one in report["loads"]
    ]
    return table((*header, f"CPU µs, {most} workers + routers"), rows)


def replicated(report: Report) -> str:
    """The rates of clusters with three replicas and different shapes."""
    header = ("call", "nodes", "workers on each node", "regions", "per second", "ratio to the first row of the call")
    rows = [
        (
            TITLES.get(one["load"], one["load"]),
            one["nodes"],
            one["workers"],
            one["regions"],
            number(one["per_s"]),
            f"{one['factor']:.2f}",
        )
        for one in report["results"]
    ]
    return table(header, rows)


def growth(report: Report) -> str:
    """The rates at the beginning and the end of the schedulers' work, and with manual cuts."""
    header = ("", "at first", f"after {report['after_s'][-1]:.0f} s", "with manual cuts", "median ratio to these")
    per_s = report["per_s"][0], report["last_per_s"], report["manual_per_s"]
    return table(header, [("inserts per second", *map(number, per_s), f"{report['of_manual']:.2f}")])


def changing_nodes(report: Report) -> str:
    """The rates before and after a node starves, and before and after nodes join."""
    titles = {"starving": "one of three nodes gets a quarter of its CPU time", "joining": "three nodes join"}
    rows = [
        (title, *(number(report[name][rate]) for rate in ("before_per_s", "after_per_s", "control_per_s")))
        for name, title in titles.items()
    ]
    return table(("puts per second", "before", "afterwards", "with manual placement"), rows)


def chart_caption(run: Run, part: str = "workers") -> str:
    """The conditions of a chart, which must stay with the picture wherever it is shown."""
    share = f"{run.parts[part].report['share'] * 100:g} % of a core"
    return f"One table on one node. Each worker is limited to {share}. NoKV {run.release}."


def draw_chart(run: Run, path: Path) -> None:
    """Write an SVG file with a line for each call. Reads and writes have their own axes, because reads are faster."""
    part = run.parts["workers"]
    figure = _figure(chart_caption(run))
    reads, writes = figure.subplots(1, 2)
    loads = part.report["loads"]
    for at, one in enumerate(loads):
        axes = reads if one["load"] in READS else writes
        axes.plot(one["workers"], one["per_s"], marker="os^DvPX"[at], color=f"C{at}", label=TITLES[one["load"]])
    for axes, title in ((reads, "Reads per second"), (writes, "Writes per second")):
        top = axes.get_ylim()[1] * (1 + 0.1 * len(axes.lines))  # leaves space for the legend
        axes.set(title=title, xlabel="workers", xticks=loads[0]["workers"], ylim=(0, top))
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(axis="y", alpha=0.3)
        axes.legend(loc="upper left", fontsize="small", frameon=False)
    _save(figure, path, part.commit)


def draw_growth(run: Run, path: Path) -> None:
    """Write an SVG file with the rate over time in each round, and the rate with manual cuts."""
    part = run.parts["schedulers"]
    figure = _figure(chart_caption(run, "schedulers"))
    axes = figure.subplots()
    for report in part.reports:
        (single,) = axes.plot(report["after_s"], report["per_s"], color="C0", alpha=0.3, linewidth=1)
    single.set_label("schedulers, single rounds")
    axes.plot(part.report["after_s"], part.report["per_s"], color="C0", marker="o", label="schedulers, median")
    axes.axhline(part.report["manual_per_s"], color="C1", linestyle="--", label="manual cuts, median")

    title = f"Inserts per second with {part.report['workers']} workers"
    axes.set(title=title, xlabel="seconds under load", xlim=(0, None), ylim=(0, None))
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(axis="y", alpha=0.3)
    axes.legend(loc="lower right", fontsize="small", frameon=False)
    _save(figure, path, part.commit)


def draw_changing_nodes(run: Run, path: Path) -> None:
    """Write an SVG file with the rate over time while a node starves, and while nodes join."""
    part = run.parts["changing-nodes"]
    share = f"{part.report['share'] * 100:g} % of a core"
    figure = _figure(f"Each node has one worker, which is limited to {share}. NoKV {run.release}.")
    titles = {"starving": "Puts per second while a node starves", "joining": "Puts per second while three nodes join"}
    for axes, (name, title) in zip(figure.subplots(1, 2), titles.items(), strict=True):
        median = part.report[name]
        for report in part.reports:
            axes.plot(report[name]["after_s"], report[name]["per_s"], color="C0", alpha=0.3, linewidth=1)
        axes.plot(median["after_s"], median["per_s"], color="C0", marker="o", label="median, and single rounds")
        axes.axhline(median["control_per_s"], color="C1", linestyle="--", label="manual placement")
        axes.axvspan(*median["changed_s"], color="grey", alpha=0.15, linewidth=0)

        axes.set(title=title, xlabel="seconds under load", xlim=(0, None), ylim=(0, None))
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(axis="y", alpha=0.3)
        axes.legend(loc="lower right", fontsize="small", frameon=False)
    _save(figure, path, part.commit)


def _figure(caption: str) -> Figure:
    from matplotlib.figure import Figure  # only the extra `bench` has it, and the tests render the tables without it

    figure = Figure(figsize=(9, 3.8), layout="constrained")
    figure.supxlabel(caption, fontsize="small")
    return figure


def _save(figure: Figure, path: Path, commit: str) -> None:
    import matplotlib

    # Without random ids and a date, the same results give the same file.
    with matplotlib.rc_context({"svg.hashsalt": "nokv", "svg.fonttype": "none"}):
        figure.savefig(path, metadata={"Date": None, "Source": commit})


BLOCKS: Final[dict[str, Block]] = {
    "workers": of_part("workers", rates),
    "schedulers": of_part("schedulers", growth),
    "replicated": of_part("replicated", replicated),
    "busy-regions": of_part("busy-regions", replicated),
    "changing-nodes": of_part("changing-nodes", changing_nodes),
}
"""The blocks by the names in their markers."""
