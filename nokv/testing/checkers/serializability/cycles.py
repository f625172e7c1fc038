"""Finds cycles of dependencies between transactions. Every cycle violates strict serializability.

| dependency | meaning |
|---|---|
| `ww` | T2 changed a key after T1 |
| `wr` | T2 read the change of T1 |
| `rw` | T1 read a value, and T2 changed it later (anti-dependency) |
| `prw` | T1 did not find a key in a range, and T2 inserted it later (anti-dependency of a predicate) |
| `rt` | T1 had ended before T2 began |

| anomaly | cycle |
|---|---|
| G0 | only `ww` |
| G1c | `ww` and `wr` |
| G-single | one anti-dependency |
| G2-item | several `rw` |
| G2 | several anti-dependencies, with a `prw` |

The name of an anomaly ends in `-realtime` if the cycle has an `rt` dependency.

If the history records when a transaction took its snapshot and called its commit, `rt` orders these moments too:

- For `rt`, a transaction that writes counts as beginning when it calls its commit.
- The snapshot of a transaction counts as a further, read-only transaction with the same reads, which ends when the
  snapshot was taken. So a snapshot must not contain a commit that was called later, however late the snapshot is read.

A read may have several explanations: a key is missing before its insert, and also after its deletion. Such a read is a
*choice* of dependencies, of which at least one holds. The search removes from each choice the dependencies that would
close a cycle. If only one dependency remains, the search adds it to the graph. The search does not try combinations of
the choices that stay open, which would take exponential time. So every reported cycle is a violation, but a violation
is missed if only such a combination proves it.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.graph import Graph, Timed
from nokv.testing.checkers.history import Call
from nokv.testing.checkers.list_append import CYCLES_SHOWN, Dependency, cycle_name

WORDS: Final = {
    "ww": "wrote before",
    "wr": "was read by",
    "rw": "did not see",
    "prw": "did not see the insert of",
    "rt": "had ended before the begin of",
}

Choice = Sequence[Dependency]
"""Dependencies of which at least one holds. If all of them close a cycle, the cycle of the first one is reported."""


def find_cycles(
    calls: Sequence[Call],
    dependencies: Iterable[Dependency],
    choices: Iterable[Choice],
    in_words: Callable[[int], str],
) -> list[Anomaly]:
    """Return cycles of the transactions `calls`. Dependencies and `in_words` name a transaction by its position.

    A transaction without dependencies is in no cycle. So `calls` may contain transactions that have failed.
    """
    parts = _Parts(calls, in_words)
    graph = Graph(len(parts.calls))
    for (dependency,) in parts.with_snapshots((one,) for one in dependencies):
        graph.add(*dependency)
    # Add real time only if there is no cycle yet, because a cycle without `rt` proves a more severe anomaly.
    if graph.depths() is not None:
        graph.add_real_time([Timed(call, at, (at,)) for at, call in enumerate(parts.calls)])
        _decide(graph, parts.calls, list(parts.with_snapshots(choices)))
    cycles = map(graph.shortest_cycle, graph.components()[:CYCLES_SHOWN])
    return [_anomaly([step for step in cycle if step[0] < len(parts.calls)], parts.in_words) for cycle in cycles]


class _Parts:
    """The nodes of the graph. Each transaction has a node. For the real-time order, this node begins when the
    transaction calls its commit, if that moment was recorded. Further nodes stand for the recorded snapshots."""

    def __init__(self, calls: Sequence[Call], in_words: Callable[[int], str]) -> None:
        self._whole = calls
        self._in_words = in_words
        self.calls = [call if call.commit_from is None else replace(call, began=call.commit_from) for call in calls]
        self._snapshots: dict[int, int] = {}
        """Maps the number of a transaction to the graph node of its snapshot."""
        for number, call in enumerate(calls):
            if call.told and call.snapshot_by is not None:
                self._snapshots[number] = len(self.calls)
                self.calls.append(replace(call, ended=call.snapshot_by))

    def with_snapshots(self, choices: Iterable[Choice]) -> Iterator[Choice]:
        """Yield each choice. If its reading transaction has a snapshot node, also yield a copy of the choice in which
        that node replaces the transaction."""
        for choice in choices:
            yield choice
            if (of_snapshot := [self._of_snapshot(*one) for one in choice]) != list(choice):
                yield of_snapshot

    def _of_snapshot(self, source: int, target: int, kind: str) -> Dependency:
        if kind == "wr":
            return source, self._snapshots.get(target, target), kind
        return source if kind == "ww" else self._snapshots.get(source, source), target, kind

    def in_words(self, node: int) -> str:
        """A node as text."""
        if node >= len(self._whole):
            return f"the snapshot of {self._in_words(list(self._snapshots)[node - len(self._whole)])}"
        return (
            self._in_words(node) if self._whole[node].commit_from is None else f"the commit of {self._in_words(node)}"
        )


def _decide(graph: Graph, calls: Sequence[Call], choices: list[Choice]) -> None:
    """Add the dependencies that the choices force, until there is a cycle or no further one is forced."""
    choices = [one for one in choices if not any(calls[source].precedes(calls[target]) for source, target, _ in one)]
    while choices and (depths := graph.depths()) is not None:
        possible = [_possible(graph, calls, depths, choice) for choice in choices]
        choices = [choice for choice in possible if len(choice) > 1]
        if len(choices) == len(possible):
            return
        for choice in possible:
            if len(choice) == 1:
                graph.add(*choice[0])


def _possible(graph: Graph, calls: Sequence[Call], depths: Sequence[int], choice: Choice) -> Choice:
    """The dependencies of a choice that close no cycle. If every dependency closes a cycle, returns just one
    dependency, so that its cycle is reported."""
    timely = [one for one in choice if not calls[one[1]].precedes(calls[one[0]])] or choice[:1]
    if len(timely) == 1:
        return timely
    return [one for one in timely if not graph.reaches(one[1], one[0], depths)] or timely[:1]


def _anomaly(cycle: Sequence[tuple[int, str]], in_words: Callable[[int], str]) -> Anomaly:
    lines = [f"{in_words(number)} {WORDS[kind]}" for number, kind in cycle] + [in_words(cycle[0][0])]
    kinds = [kind for _, kind in cycle]
    return Anomaly(cycle_name(kinds, several="G2" if "prw" in kinds else "G2-item"), "\n  ".join(lines))
