"""What the status of the nodes says about the scrub: the age of the oldest check, replicas that differ, and damage in
the files of the control plane."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from msgspec import Struct

from nokv.proto.ids import StoreId
from nokv.proto.replication.scrub import Difference
from nokv.proto.stats import NodeStatus, Problem

REPLICAS_DIFFER: Final = "replicas-differ"
LOGS_DIFFER: Final = "logs-differ"
CONTROL_LOG_DIFFERS: Final = "control-log-differs"
CONTROL_DAMAGED: Final = "control-damaged"
REGIONS_NAMED_MAX: Final = 8
"""Maximum number of regions that a problem names.

Further regions are only counted, because every status contains the problem.
"""


class ScrubAge(Struct, frozen=True):
    """The age of the oldest check. For a worker that was never scrubbed, the age is the time since its first start."""

    age_ms: int
    unchecked_workers: int


def scrub_age(nodes: Iterable[NodeStatus]) -> ScrubAge | None:
    """The age of the oldest check among these nodes, or None if they cannot be scrubbed."""
    scrubs = [worker.scrub for node in nodes for worker in node.workers if worker.scrub is not None]
    if not scrubs:
        return None
    return ScrubAge(max(one.age_ms for one in scrubs), sum(not one.is_checked for one in scrubs))


def difference_remedy(region_id: int) -> str:
    """What an operator does about replicas that differ."""
    return (
        f"the majority may be wrong, so first look at the keys with nokv-node scrub diff {region_id}, and write the "
        f"right values again; then give up one replica with nokv-node scrub replace {region_id} --store ID"
    )


def described(difference: Difference) -> str:
    """The region, and where its replicas differ."""
    if difference.in_log:
        return f"region {difference.region_id} (log index {difference.index})"
    groups = " against ".join(f"node {', '.join(map(str, group))}" for group in difference.groups)
    return f"region {difference.region_id} ({groups})"


def scrub_problems(nodes: Sequence[NodeStatus]) -> Iterator[tuple[StoreId, Problem]]:
    """The findings that no repair resolves, each with the store that reports it."""
    yield from _difference_problems(nodes)
    for node in nodes:
        if node.control_scrub is not None and node.control_scrub.is_damaged:
            yield node.store_id, _control_damage(node.store_id)


def _control_damage(store_id: StoreId) -> Problem:
    cause = f"node {store_id}: the files of the control plane are damaged, so the node may not start again"
    remedy = (
        f"the node's log names the damage; make a backup, then replace the node: nokv-node decommission {store_id}, "
        "and start it with --join and an empty data directory; restore the backup if it is the only node"
    )
    return Problem(CONTROL_DAMAGED, cause, remedy, store_id)


def _difference_problems(nodes: Sequence[NodeStatus]) -> Iterator[tuple[StoreId, Problem]]:
    in_data = {one.region_id: one for node in nodes for one in node.differences if not one.in_log}
    for node in nodes:
        in_log = [one for one in node.differences if one.in_log]
        if in_log:
            cause = (
                f"the committed log of node {node.store_id} differs from that of the leader in {_listed(in_log)}; "
                "such a replica is stopped and kept, because it may have writes that the other nodes have lost"
            )
            yield node.store_id, Problem(LOGS_DIFFER, cause, difference_remedy(in_log[0].region_id), node.store_id)
        if len(in_log) < len(node.differences):
            cause = f"replicas differ in {_listed(in_data.values())}"
            yield node.store_id, Problem(REPLICAS_DIFFER, cause, difference_remedy(min(in_data)))


def control_log_problem(store_id: StoreId) -> Problem:
    """The problem of a store whose committed log of group 0 differs from the leader's log. This problem may be the only
    sign that writes were lost. The data regions may report nothing, because a replica lets its leader overwrite its
    last entries unless it has recorded them as committed."""
    cause = (
        f"the committed log of the control plane on node {store_id} differs from that of the leader; another node has "
        "probably returned with an older copy of its data, and acknowledged writes may be lost"
    )
    remedy = f"check the writes from before the outage, and resolve all other differences; then replace node {store_id}"
    return Problem(CONTROL_LOG_DIFFERS, cause, remedy, store_id)


def _listed(differences: Iterable[Difference]) -> str:
    ordered = sorted(differences, key=lambda one: one.region_id)
    text = ", ".join(map(described, ordered[:REGIONS_NAMED_MAX]))
    further = len(ordered) - REGIONS_NAMED_MAX
    return f"{text} and {further} more" if further > 0 else text
