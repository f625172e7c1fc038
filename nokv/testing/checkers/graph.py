"""A directed graph with labelled edges, which finds cycles. A violation of isolation is a cycle of dependencies between
transactions: strongly connected components find all cycles in linear time, and a shortest cycle is easy to read.

Nodes are integers from 0. Successors are visited in the order in which their edges were added, so equal graphs give
equal cycles.
"""

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from nokv.testing.checkers.history import FOREVER, Call

Edge = tuple[int, str]
"""Target and label of an edge."""


class Timed(NamedTuple):
    """An operation in a graph. Edges for the real-time order arrive at its node `entry`, and leave from its nodes
    `exits`."""

    call: Call
    entry: int
    exits: tuple[int, ...]


class Graph:
    """A directed graph with the nodes 0 to `nodes` - 1."""

    def __init__(self, nodes: int) -> None:
        self.edges: list[list[Edge]] = [[] for _ in range(nodes)]

    def add(self, source: int, target: int, label: str) -> None:
        """Add an edge. Parallel edges are allowed."""
        self.edges[source].append((target, label))

    def add_real_time(self, operations: Sequence[Timed]) -> None:
        """Add paths with the label "rt" from each operation to all operations that began after its end.

        The paths use a chain of new nodes, one for each moment at which an operation ended. Each moment points to the
        next moment, and to all operations that began between these two moments. So n operations need 3n edges instead
        of n squared.
        """
        ended = sorted((one for one in operations if one.call.ended != FOREVER), key=lambda one: one.call.ended)
        base = len(self.edges)
        self.edges += [[] for _ in ended]
        for at, one in enumerate(ended):
            for node in one.exits:
                self.add(node, base + at, "rt")
            if at:
                self.add(base + at - 1, base + at, "rt")
        at = -1
        for one in sorted(operations, key=lambda one: one.call.began):
            while at + 1 < len(ended) and ended[at + 1].call.precedes(one.call):
                at += 1
            if at >= 0:
                self.add(base + at, one.entry, "rt")

    def depths(self) -> list[int] | None:
        """The length of the longest path to each node. None if the graph has a cycle."""
        entering = [0] * len(self.edges)
        for edges in self.edges:
            for target, _ in edges:
                entering[target] += 1
        depths = [0] * len(self.edges)
        ready = [node for node, count in enumerate(entering) if not count]
        while ready:
            node = ready.pop()
            for target, _ in self.edges[node]:
                depths[target] = max(depths[target], depths[node] + 1)
                entering[target] -= 1
                if not entering[target]:
                    ready.append(target)
        return None if any(entering) else depths

    def reaches(self, source: int, goal: int, depths: Sequence[int]) -> bool:
        """Whether a path leads from `source` to another node, `goal`. The search visits only the nodes whose `depths`
        lie between the depths of `source` and `goal`, because the depth rises along every path."""
        visited = {source}
        work = [source]
        while work:
            for target, _ in self.edges[work.pop()]:
                if target == goal:
                    return True
                if depths[target] < depths[goal] and target not in visited:
                    visited.add(target)
                    work.append(target)
        return False

    def components(self) -> list[list[int]]:
        """Strongly connected components that contain a cycle (Tarjan, 1972), without recursion."""
        order = [-1] * len(self.edges)
        low = [0] * len(self.edges)
        stack: list[int] = []
        on_stack = bytearray(len(self.edges))
        found = []
        count = 0
        for root in range(len(self.edges)):
            if order[root] >= 0:
                continue
            work = [(root, 0)]
            while work:
                node, at = work.pop()
                if at == 0:
                    order[node] = low[node] = count
                    count += 1
                    stack.append(node)
                    on_stack[node] = 1
                for index in range(at, len(self.edges[node])):
                    target = self.edges[node][index][0]
                    if order[target] < 0:
                        work += [(node, index + 1), (target, 0)]
                        break
                    if on_stack[target]:
                        low[node] = min(low[node], order[target])
                else:
                    if work:
                        parent = work[-1][0]
                        low[parent] = min(low[parent], low[node])
                    if low[node] == order[node]:
                        component = _pop_through(node, stack, on_stack)
                        if len(component) > 1 or any(target == node for target, _ in self.edges[node]):
                            found.append(component)
        return found

    def shortest_cycle(self, component: Sequence[int]) -> list[tuple[int, str]]:
        """The shortest cycle through any of the first STARTS_MAX nodes of the component. Each item is a node and the
        label of the edge to the next node."""
        inside = set(component)
        best: list[tuple[int, str]] = []
        for start in sorted(component)[:STARTS_MAX]:
            cycle = self._cycle_through(start, inside)
            if cycle and (not best or len(cycle) < len(best)):
                best = cycle
        assert best, "a component has a cycle"
        return best

    def _cycle_through(self, start: int, inside: set[int]) -> list[tuple[int, str]]:
        """Find a shortest path from `start` back to `start` with a breadth-first search."""
        came_from: dict[int, tuple[int, str]] = {}
        queue = deque([start])
        while queue:
            node = queue.popleft()
            for target, label in self.edges[node]:
                if target == start:
                    return _path(start, node, label, came_from)
                if target in inside and target not in came_from:
                    came_from[target] = node, label
                    queue.append(target)
        return []


STARTS_MAX = 64
"""How many nodes of a component are tried as the start of a shortest cycle. Trying more nodes takes longer and rarely
finds a shorter cycle."""


def _pop_through(node: int, stack: list[int], on_stack: bytearray) -> list[int]:
    component = []
    while True:
        member = stack.pop()
        on_stack[member] = 0
        component.append(member)
        if member == node:
            return component


def _path(start: int, last: int, label: str, came_from: dict[int, tuple[int, str]]) -> list[tuple[int, str]]:
    steps = [(last, label)]
    while last != start:
        last, label = came_from[last]
        steps.append((last, label))
    return steps[::-1]
