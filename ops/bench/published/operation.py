"""The blocks of docs/performance.md about operating a cluster: zones, rights, continuous backups and disk space."""

from typing import Final

from ops.bench.published.markdown import Block, number, of_part, table
from ops.bench.published.run import Report


def zone_loss(report: Report) -> str:
    """Zones that fail under load."""
    times = [loss["served_s"] for loss in report["losses"]]
    served = f"{number(min(times), 2)} to {number(max(times), 2)} s"
    return table(
        ("failures of a zone", "acknowledged writes", "lost writes", "stale reads", "all regions accept writes after"),
        [(len(times), f"{report['acknowledged']:,}", report["lost"], report["stale"], served)],
    )


def access_cost(report: Report) -> str:
    """The CPU time that the checks of rights add."""
    rows = [
        (name, f"{number(cost['request_us'])} µs", f"{100 * cost['share']:.1f} %")
        for name, cost in report["cases"].items()
    ]
    return table(("request", "CPU time in client and nodes", "share of the checks"), rows)


def point_in_time(report: Report) -> str:
    """The lag of a continuous backup."""
    names = {
        "longest lag while all nodes run": "lag_s_max",
        "longest lag after a node is killed": "lag_s_max_without_a_node",
        "longest transfer after a node is killed": "standstill_s_max",
        "from the restart of a killed follower until its lag is below 2 s": "catch_up_s_max",
    }
    rows = [(what, f"{number(report[name], 2)} s") for what, name in names.items()]
    return table(("what", "result"), [("restores that equal their snapshots", str(report["equal_restores"])), *rows])


def disk_space(report: Report) -> str:
    """A data directory after most keys are deleted."""
    sizes = (f"{report[name]:,} MiB" for name in ("loaded_mib", "shrunk_mib", "new_node_mib"))
    return table(
        ("after the load", "after compaction", "a new node with the remaining keys", "longest call", "failed calls"),
        [(*sizes, f"{report['longest_call_ms']:,} ms", report["failed_calls"])],
    )


BLOCKS: Final[dict[str, Block]] = {
    "zone-loss": of_part("zone-loss", zone_loss),
    "access-cost": of_part("access-cost", access_cost),
    "point-in-time": of_part("point-in-time", point_in_time),
    "disk-space": of_part("disk-space", disk_space),
}
"""The blocks by the names in their markers."""
