"""Checks that every snapshot shows all nodes of a ring on one cycle. Each rotation changes three pointers that depend
on each other. A lost update, a transaction that is visible only in part or a mixed snapshot breaks the ring in two,
and later rotations cannot repair it. FoundationDB's cycle workload uses the same idea."""

from collections.abc import Iterable

from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call
from nokv.testing.checkers.operations import Walk


def check_ring(calls: Iterable[Call], nodes: int) -> list[Anomaly]:
    """Return every walk that does not visit all `nodes` nodes and come back to node 0."""
    found = []
    for call in calls:
        if isinstance(call.operation, Walk) and call.told:
            successors = dict(call.operation.successors)
            met = _walk(successors)
            if len(met) != nodes or len(successors) != nodes or successors.get(met[-1]) != 0:
                way = " -> ".join(str(node) for node in met)
                found.append(Anomaly("broken ring", f"{call.describe()}: {way} -> {successors.get(met[-1])}"))
    return found


def _walk(successors: dict[int, int]) -> list[int]:
    """The nodes from node 0 on, until a node repeats or has no successor."""
    met = [0]
    seen = {0}
    while (following := successors.get(met[-1])) is not None and following not in seen:
        met.append(following)
        seen.add(following)
    return met
