"""Checks that transactions on append-only lists have snapshot isolation, and that each transaction sees everything that
was acknowledged before it began. The checker searches for forbidden cycles in the graph of dependencies between
transactions.

| dependency | meaning |
|---|---|
| `ww` | T2 appended to a list right after T1 |
| `wr` | T2 read a list whose last element is from T1 |
| `rw` | T1 read a list, and T2 appended the next element (anti-dependency) |
| `rt` | T1 had ended before T2 began |

Snapshot isolation holds if every cycle has two `rw` dependencies in a row (Cerone and Gotsman, "Analysing snapshot
isolation", 2018). Write skew is a cycle with two `rw` dependencies in a row, and is allowed. Snapshot isolation forbids
these anomalies:

| anomaly | meaning |
|---|---|
| G0 | a cycle of `ww` |
| G1a | a transaction read an element of an aborted transaction |
| G1b | a transaction read a list as it was in the middle of another transaction |
| G1c | a cycle of `ww` and `wr` |
| lost update | two transactions read the same version of a list and then appended to it |
| G-single | a cycle with one `rw` |
| G-nonadjacent | a cycle with several `rw`, none next to another |

The name of an anomaly ends in `-realtime` if the cycle needs an `rt` dependency.

The search takes linear time. The graph has two nodes for each transaction: one is entered by `rw` edges, the other one
by all other edges. Only the second node has outgoing `rw` edges, so two `rw` edges cannot follow each other, and every
cycle in this graph is forbidden.
"""

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Final

from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.graph import Graph, Timed
from nokv.testing.checkers.history import Call
from nokv.testing.checkers.list_log import ListLog

CYCLES_SHOWN: Final = 5
"""Maximum number of anomalies of one kind. Further anomalies are often consequences of the first ones."""
WORDS: Final = {
    "ww": "appended before",
    "wr": "was read by",
    "rw": "did not see",
    "rt": "had ended before the begin of",
}
Dependency = tuple[int, int, str]
"""The numbers of the earlier and the later transaction, and the kind of their dependency, such as "ww"."""


def check_lists(calls: Iterable[Call]) -> list[Anomaly]:
    """Return every violation of snapshot isolation and of real-time order."""
    log = ListLog(calls)
    return log.anomalies + _lost_updates(log) + _cycles(log)


def _lost_updates(log: ListLog) -> list[Anomaly]:
    """Lost updates: transactions that read the same version of a list and then appended to it."""
    first: dict[tuple[str, int], int] = {}
    found = []
    for read in log.reads:
        if not read.then_appends:
            continue
        version = read.key, len(read.elements)
        other = first.setdefault(version, read.reader)
        if other != read.reader:
            texts = f"{log.in_words(other)} and {log.in_words(read.reader)}"
            found.append(Anomaly("lost update", f"{texts} both appended to the version of {read.key} that they read"))
    return found[:CYCLES_SHOWN]


def dependencies(log: ListLog) -> list[Dependency]:
    """All `ww`, `wr` and `rw` dependencies between different committed transactions."""
    found: list[Dependency] = []
    for key, elements in log.versions.items():
        writers = [log.writers[key, element] for element in elements]
        found += [(one, two, "ww") for one, two in pairwise(writers)]
        found += [(writers[-1], unseen, "ww") for unseen in log.unseen_writers(key)]
    for read in log.reads:
        key = read.key
        length = len(read.elements)
        if length:
            found.append((log.writers[key, read.elements[-1]], read.reader, "wr"))
        version = log.versions.get(key, ())
        following = [log.writers[key, version[length]]] if length < len(version) else log.unseen_writers(key)
        found += [(read.reader, writer, "rw") for writer in following]
    return [dependency for dependency in found if dependency[0] != dependency[1]]


def _cycles(log: ListLog) -> list[Anomaly]:
    """Forbidden cycles of the most severe kind that occurs."""
    edges = dependencies(log)
    for real_time in (False, True):
        for kinds in (("ww",), ("ww", "wr"), ("ww", "wr", "rw")):
            graph = _graph(log, [edge for edge in edges if edge[2] in kinds], real_time=real_time)
            components = graph.components()
            if components:
                return [_in_words(log, graph.shortest_cycle(component)) for component in components[:CYCLES_SHOWN]]
    return []


def _graph(log: ListLog, edges: Sequence[Dependency], *, real_time: bool) -> Graph:
    """The dependency graph. Node 2n is transaction n without a preceding `rw` edge, and node 2n + 1 is transaction n
    after an `rw` edge. The nodes that follow represent moments in real time."""
    graph = Graph(2 * len(log.transactions))
    for source, target, kind in edges:
        if kind == "rw":
            graph.add(2 * source, 2 * target + 1, kind)
        else:
            graph.add(2 * source, 2 * target, kind)
            graph.add(2 * source + 1, 2 * target, kind)
    if real_time:
        committed = [log.transactions[number] for number in sorted(log.committed)]
        graph.add_real_time([Timed(call, 2 * at, (2 * at, 2 * at + 1)) for at, call, _ in committed])
    return graph


def _in_words(log: ListLog, cycle: Sequence[tuple[int, str]]) -> Anomaly:
    """Describe a cycle as an anomaly."""
    steps = [(node // 2, label) for node, label in cycle if node < 2 * len(log.transactions)]
    numbers = [number for number, _ in steps]
    lines = [f"{log.in_words(number)} {WORDS[kind]}" for number, kind in steps] + [f"T{numbers[0]}"]
    return Anomaly(cycle_name([kind for _, kind in steps], several="G-nonadjacent"), "\n  ".join(lines))


def cycle_name(kinds: Sequence[str], *, several: str) -> str:
    """The name of the anomaly for a cycle with these kinds of dependencies. `several` is the name to use if the cycle
    has more than one anti-dependency."""
    anti = kinds.count("rw") + kinds.count("prw")
    if anti:
        name = "G-single" if anti == 1 else several
    else:
        name = "G1c" if "wr" in kinds else "G0"
    return f"{name}-realtime" if "rt" in kinds else name
