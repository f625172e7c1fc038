"""Computes which failures the cluster survives now, from the actual voters and the nodes that run.

The cluster survives a failure if the control plane and every region keep a majority of their voters.

- Learners do not count. A region in a joint configuration needs a majority of both its sets of voters.
- Only nodes that can acknowledge a write now count as running (health.py).
- A node that lacks a label may be in any failure domain of that level: for example, a node without a zone label may be
  in any zone. So the node counts as lost whenever any such domain is lost (nokv.region.spread).
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from functools import lru_cache, partial
from typing import Final

from msgspec import Struct, structs

from nokv.proto.ids import StoreId
from nokv.proto.labels import LEVELS, Labels, Layout, label_doubts
from nokv.proto.region import Region
from nokv.region.spread import Domains, Spread, losses_survived

NODE: Final = "node"
"""The level at which each node is a failure domain."""
NAMED_MAX: Final = 6
"""Number of domains or nodes that a line of text names."""

Quorums = tuple[frozenset[StoreId], ...]
"""The voters of a Raft group as sets of stores: one set, or two in a joint configuration. The group needs a majority of
each set."""
Placements = tuple[tuple[Quorums, int], ...]
"""Each distinct `Quorums` value in the cluster, with the number of regions that have these voters."""


class WeakPoint(Struct, frozen=True):
    """A failure domain whose loss would stop `regions` regions, and perhaps the control plane."""

    level: str
    name: str
    regions: int
    control_plane: bool


class Survival(Struct, frozen=True):
    """The failures that the cluster survives."""

    losses: dict[str, int]
    """Maps each level in use, such as "zone" or "node", to the number of its failure domains that can fail at once,
    whichever domains they are."""
    weak_points: tuple[WeakPoint, ...] = ()
    """The domains whose loss alone would stop a Raft group, ordered from the widest level down to single nodes.

    Groups that have no majority now are left out.
    """
    notes: tuple[str, ...] = ()
    """Labels and settings that are probably mistakes."""
    has_majorities: bool = True
    """Whether the running nodes are a majority of the control plane and of every region."""
    doubtful_nodes: tuple[StoreId, ...] = ()
    """The nodes that are risky to lose. Without such a node, the majority of some Raft group would depend on a node
    whose network drops packets, or whose data are damaged."""

    def lines(self) -> list[str]:
        """The result as lines of text."""
        parts = [f"any {count} {level}{'s' if count > 1 else ''}" for level, count in self.losses.items() if count]
        lines = [f"survives: the loss of {', or '.join(parts)}"] if parts else []
        for level, count in self.losses.items():
            if not count:
                points = [_described(point) for point in self.weak_points if point.level == level]
                lines.append(f"does not survive: the loss of {_listed(points) or f'a further {level}'}")
        return [*lines, *(f"note: {note}" for note in self.notes)]


def placements_of(regions: Iterable[Region]) -> Placements:
    """Group regions by their voters. A cluster has far fewer sets of voters than regions."""
    return tuple(Counter(region.quorums() for region in regions).items())


def assess_survival(
    layout: Layout,
    placements: Placements,
    stores: Iterable[StoreId],
    running: Iterable[StoreId],
    lossy: Iterable[StoreId] = (),
    damaged: Iterable[StoreId] = (),
) -> Survival:
    """The failures that a cluster of `stores` survives while only the stores in `running` work.

    The stores in `lossy` lose packets, and those in `damaged` serve from damaged files. A majority that needs such a
    store may or may not commit in time. So these stores count as down when `Survival.losses` is computed, but as
    running when `Survival.weak_points` is computed.
    """
    labels = tuple((store_id, layout.labels.get(store_id, Labels())) for store_id in stores)
    assess = partial(_assess, layout.group_zero.quorums(), placements, labels, layout.leader_zone)
    working = frozenset(running)
    survival = assess(working)
    faults = {
        "the network of {} loses packets": working.intersection(lossy),
        "the data of {} are damaged": working.intersection(damaged),
    }
    reliable = working.difference(*faults.values())
    if reliable == working:
        return survival
    notes = [text.format(_listed([f"node {id_}" for id_ in sorted(ids)])) for text, ids in faults.items() if ids]
    doubtful = {
        store_id
        for voters in _voter_sets(layout.group_zero.quorums(), placements)
        for store_id in voters & working
        if _stops((voters,), working - {store_id}, reliable - {store_id})
    }
    return structs.replace(
        survival,
        losses=assess(reliable).losses,
        notes=(*survival.notes, *notes),
        doubtful_nodes=tuple(sorted(doubtful)),
    )


@lru_cache(maxsize=2)  # a node repeats its calls each second, usually with the same arguments
def _assess(
    control: Quorums,
    placements: Placements,
    labelled: tuple[tuple[StoreId, Labels], ...],
    leader_zone: str,
    running: frozenset[StoreId],
) -> Survival:
    labels = dict(labelled)
    levels: dict[str, Domains] = {**Spread(labels).domains(), NODE: {str(id_): frozenset({id_}) for id_ in labels}}
    voter_sets = _voter_sets(control, placements)
    losses = {
        level: min(losses_survived(voters, running, domains) for voters in voter_sets)
        for level, domains in levels.items()
    }
    points = []
    for level in (level for level, count in losses.items() if not count):
        for name, lost in levels[level].items():
            left = running - lost
            regions = sum(count for quorums, count in placements if _stops(quorums, running, left))
            if (stops_control := _stops(control, running, left)) or regions:
                points.append(WeakPoint(level, name, regions, stops_control))
    return Survival(losses, tuple(points), _notes(labels, leader_zone, running), _has_majorities(voter_sets, running))


def _voter_sets(control: Quorums, placements: Placements) -> set[frozenset[StoreId]]:
    return {*control, *(voters for quorums, _count in placements for voters in quorums)}


def _stops(quorums: Quorums, before: frozenset[StoreId], after: frozenset[StoreId]) -> bool:
    """Whether a group has its majorities among the stores `before`, but not among those `after`."""
    return _has_majorities(quorums, before) and not _has_majorities(quorums, after)


def _has_majorities(voter_sets: Iterable[frozenset[StoreId]], running: frozenset[StoreId]) -> bool:
    return all(2 * len(voters & running) > len(voters) for voters in voter_sets)


def _notes(labels: Mapping[StoreId, Labels], leader_zone: str, running: frozenset[StoreId]) -> tuple[str, ...]:
    notes = label_doubts(labels)
    for level in LEVELS:
        lacking = [id_ for id_, one in labels.items() if level not in one.given()]
        if len(lacking) < len(labels) and (named := [f"node {id_}" for id_ in lacking if id_ in running]):
            notes.append(f"no {level} is given for {_listed(named)}: start each node with --label {level}=NAME")
    if leader_zone and not any(labels[id_].zone == leader_zone for id_ in running & labels.keys()):
        zones = sorted({one.zone for one in labels.values() if one.zone})
        why = "no node runs there" if leader_zone in zones else f"the zones are: {_listed(zones) or 'none'}"
        notes.append(f"leaders cannot prefer zone {leader_zone} (schedule.leader_zone); {why}")
    return tuple(notes)


def _described(point: WeakPoint) -> str:
    regions = [f"{point.regions} region{'s' if point.regions > 1 else ''}"] if point.regions else []
    return f"{point.level} {point.name} ({' and '.join(regions + ['the control plane'] * point.control_plane)})"


def _listed(names: list[str]) -> str:
    more = len(names) - NAMED_MAX
    return ", ".join(names[:NAMED_MAX]) + (f" and {more} more" if more > 0 else "")
