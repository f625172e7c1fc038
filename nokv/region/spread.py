"""Measures how well the voters of a Raft group are spread over failure domains (nokv.proto.labels).

The first placement, all schedulers, the voters of group 0 and the status use these rules, so they cannot disagree.

- The *cost* of a set of voters counts the pairs of voters in one zone, then in one rack, then on one host. Costs are
  compared in this order, so the widest domain decides. At the lowest cost, the voters are divided as evenly as the
  stores allow. A scheduler can reach the lowest cost by replacing one voter at a time, with each replacement lowering
  the cost.
- Among equally spread sets, a set with a voter in the preferred zone of leaders costs less.
- A missing label may have any value. So a store without a zone counts as being in the zone of every other store.
- Without labels, all sets of the same size cost the same.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from itertools import combinations
from typing import Final

from nokv.proto.ids import StoreId
from nokv.proto.labels import LEVELS, NO_LABELS, Labels

Cost = tuple[int, ...]
Domains = Mapping[str, frozenset[StoreId]]
"""Maps the name of each zone (or each rack, or each host) to the stores that may fail if it fails."""


class Spread:
    """The labels of all stores, and the preferred zone of leaders. The object is falsy if no store has a label."""

    def __init__(self, labels: Mapping[StoreId, Labels], leader_zone: str = "") -> None:
        self._paths: Final = {store_id: one.path for store_id, one in labels.items()}
        self._has_labels: Final = any(labels.values())
        self.preferred: Final = frozenset(id_ for id_, one in labels.items() if one.zone and one.zone == leader_zone)
        """The stores in the preferred zone of leaders."""
        self._costs: Final[dict[frozenset[StoreId], Cost]] = {}

    def __bool__(self) -> bool:
        return self._has_labels

    def cost(self, voters: Iterable[StoreId]) -> Cost:
        """The cost of a set of voters. Only costs of sets of the same size can be compared."""
        if not self._has_labels:
            return ()
        key = frozenset(voters)
        cost = self._costs.get(key)
        if cost is None:
            pairs = [0] * len(LEVELS)
            for one, other in combinations(key, 2):
                for level in range(_shared_levels(self._path(one), self._path(other))):
                    pairs[level] += 1
            cost = self._costs[key] = (*pairs, int(self.preferred.isdisjoint(key)))
        return cost

    def cost_after(self, voters: Iterable[StoreId], source: StoreId, target: StoreId) -> Cost:
        """The cost after the voter on `source` has moved to `target`."""
        return self.cost(target if store_id == source else store_id for store_id in voters)

    def allows(self, voters: Collection[StoreId], source: StoreId, target: StoreId) -> bool:
        """Whether the voters are spread at least as well after a move."""
        return self.cost_after(voters, source, target) <= self.cost(voters)

    def improves(self, voters: Collection[StoreId], source: StoreId, target: StoreId) -> bool:
        """Whether a move certainly lowers the cost. A move does not count if the cost falls only because `source` lacks
        a label. Otherwise the first nodes that get labels would attract all replicas."""
        before = self.cost(voters)
        after = self.cost_after(voters, source, target)
        if after >= before:
            return False
        level = next(at for at in range(len(before)) if before[at] != after[at])
        return bool(self._path(source)[level if level < len(LEVELS) else 0])

    def choose(self, voters: Collection[StoreId], candidates: Sequence[StoreId], count: int) -> list[StoreId]:
        """Up to `count` candidates to add to the voters, the best first. Among equally good candidates, the earlier one
        is taken."""
        chosen: list[StoreId] = []
        left = list(candidates)
        while left and len(chosen) < count:
            ranks = [(self.cost([*voters, *chosen, id_]), not any(self._path(id_))) for id_ in left]
            chosen.append(left.pop(ranks.index(min(ranks))))
        return chosen

    def allows_leader(self, source: StoreId, target: StoreId) -> bool:
        """Whether a leadership may move for balance. Such a move must not leave the preferred zone."""
        return target in self.preferred or source not in self.preferred

    def domains(self) -> dict[str, Domains]:
        """The failure domains of each level that some store has a label for. A rack is named like "zone/rack"."""
        found: dict[str, Domains] = {}
        paths = self._paths
        used = [at for at in range(len(LEVELS)) if any(path[at] for path in paths.values())]
        for level in used:
            named = {path[: level + 1] for path in paths.values() if any(path[: level + 1])}
            found[LEVELS[level]] = {
                "/".join(name[at] or "?" for at in used if at <= level): frozenset(
                    store_id for store_id, path in paths.items() if _shared_levels(name, path) > level
                )
                for name in sorted(named)
            }
        return found

    def _path(self, store_id: StoreId) -> tuple[str, ...]:
        return self._paths.get(store_id, NO_LABELS.path)


def losses_survived(voters: Set[StoreId], running: Set[StoreId], domains: Domains) -> int:
    """How many domains can fail in the worst case while a majority of the voters keeps running."""
    left = {store_id for store_id in voters if store_id in running}
    count = 0
    while True:
        worst = max((left & stores for stores in domains.values()), key=len, default=left)
        left = left - worst
        if not worst or 2 * len(left) <= len(voters):
            return count
        count += 1


def _shared_levels(one: Sequence[str], other: Sequence[str]) -> int:
    """The number of levels, from the widest on, at which two paths (zone, rack, host) may be in the same domain."""
    count = min(len(one), len(other))
    for level in range(count):
        if one[level] and other[level] and one[level] != other[level]:
            return level
    return count
