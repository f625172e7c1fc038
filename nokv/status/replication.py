"""Decides whether every region and the control plane have their wanted voters, for `wait-ready` and
`/readyz?cluster`. It also describes the progress of the copies that create these voters.

- The nodes report how many voters are wanted (`Replication`). The leader of group 0 decides. If that leader runs a
  version without such a report, the highest numbers of the other nodes count.
- Only voters on live nodes count. A joint configuration needs the wanted number in both of its sets.
- A voter on a leaving node is still to be replaced, however many other voters there are.
- A voter must know of its vote. Otherwise it may wait for a former majority after a failure.
- Missing or contradictory information is a fault, so an outdated view never ends a wait.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import Final

from nokv.proto.control import RegionRoute, StatusReply, StoreInfo
from nokv.proto.ids import RegionId, StoreId
from nokv.proto.placement.scheduling import CopyProgress, MissingReplicas, Replication
from nokv.proto.region import Region
from nokv.proto.stats import NodeStatus
from nokv.status.answers import Answers, reply_of

LISTED_MAX: Final = 8
"""Number of regions that a fault names. Further regions are only counted."""


def leader_report(nodes: Iterable[NodeStatus]) -> Replication | None:
    """The report of group 0's leader, or None if no leader has sent a report."""
    leaders = [node for node in nodes if node.control_role == "leader"]
    return max(leaders, key=lambda node: node.control_term).replication if leaders else None


def replication_faults(stores: Sequence[StoreInfo], answers: Answers, routes: Sequence[RegionRoute]) -> list[str]:
    """Why the cluster does not have its wanted voters, in sentences. Empty if it has them."""
    statuses = [reply for store in stores if isinstance(reply := reply_of(store, answers), StatusReply)]
    nodes = [status.node for status in statuses]
    reports = [node.replication for node in nodes if node.replication is not None]
    controls = {one.node.store_id: one.layout.group_zero for one in statuses if one.layout is not None}
    if not statuses or not routes:
        return ["the regions are unknown, because no node has listed them"]
    if not reports or not controls:
        return ["the wanted voters are unknown, because no node has reported them"]
    if all(node.control_role != "leader" for node in nodes):
        return ["the wanted voters are unknown, because no leader of the control plane answers"]

    listed = {store.id for store in stores}
    if new := {store_id for report in reports for store_id in report.staying} - listed:
        return [f"not all nodes list {_nodes(new)} yet"]
    leader = leader_report(nodes)
    deciding = reports if leader is None else [leader]
    leaving = {store_id for report in deciding for store_id in report.leaving}
    if new := listed - leaving - {store_id for report in deciding for store_id in report.staying}:
        return [f"not all nodes list {_nodes(new)} yet"]

    alive = {node.store_id for node in nodes}
    wanted = max(report.region_voters for report in deciding)
    faults = list(_region_faults(routes, statuses, wanted, alive, leaving))
    if faults and leader is not None:
        faults += [one.describe() + (f"; remedy: {one.remedy}" if one.remedy else "") for one in leader.missing]

    control = max(controls.values(), key=lambda region: region.epoch)
    wanted = max(report.control_voters for report in deciding)
    if fault := _voter_fault(control, wanted, alive, leaving) or _unaware_fault(control, controls):
        faults.append(f"the control plane: {fault}")
    return faults


def _region_faults(
    routes: Sequence[RegionRoute],
    statuses: Sequence[StatusReply],
    wanted: int,
    alive: Set[StoreId],
    leaving: Set[StoreId],
) -> Iterator[str]:
    """A sentence for each group of regions with the same fault."""
    replicas: dict[RegionId, dict[StoreId, Region]] = {}
    for status in statuses:
        for replica in status.regions:
            replicas.setdefault(replica.region.id, {})[status.node.store_id] = replica.region

    found: dict[str, list[RegionId]] = {}
    for route in routes:
        known = replicas.get(route.region.id, {})
        newest = max([route.region, *known.values()], key=lambda one: one.epoch.conf_ver)
        fault = (
            _voter_fault(route.region, wanted, alive, leaving)  # clients find the voters through the directory
            or _voter_fault(newest, wanted, alive, leaving)
            or _unaware_fault(newest, known)
        )
        if fault:
            found.setdefault(fault, []).append(newest.id)
    for fault, region_ids in found.items():
        yield MissingReplicas(len(region_ids), tuple(region_ids[:LISTED_MAX]), fault).describe()


def _voter_fault(region: Region, wanted: int, alive: Set[StoreId], leaving: Set[StoreId]) -> str:
    """Why a Raft group lacks voters, or ""."""
    quorums = region.quorums()
    voters = frozenset[StoreId]().union(*quorums)
    count = min(len((one & alive) - leaving) for one in quorums)
    if count >= wanted and voters.isdisjoint(leaving):
        return ""

    parts = [f"{count} of {wanted} voters"] if count < wanted else []
    causes = {
        "a voter must still leave {}": voters & leaving,
        "no answer from {}": voters - alive - leaving,
        "no vote yet on {}": {peer.store_id for peer in region.peers} - voters - leaving,
    }
    parts += [text.format(_nodes(store_ids)) for text, store_ids in causes.items() if store_ids]
    if region.joint:
        parts.append("a change of members is not complete")
    return ", ".join(parts)


def _unaware_fault(region: Region, replicas: Mapping[StoreId, Region]) -> str:
    """Name the voters whose own description of the region has older members, or return ""."""
    voters = region.quorums()[0]
    unaware = {id_ for id_, own in replicas.items() if id_ in voters and own.epoch.conf_ver < region.epoch.conf_ver}
    return f"the last change of members is not applied on {_nodes(unaware)}" if unaware else ""


def _nodes(store_ids: Set[StoreId]) -> str:
    return f"node{'s' if len(store_ids) > 1 else ''} {' and '.join(map(str, sorted(store_ids)))}"


def progress_line(progress: CopyProgress) -> str:
    """The progress as a line, such as "copying 2 replicas: 1.0 GiB done (25 %), 3.0 GiB left, about 4 min"."""
    replicas = f"{progress.replicas} replica{'s' if progress.replicas > 1 else ''}"
    percent = 100 * progress.done_bytes // max(1, progress.done_bytes + progress.left_bytes)
    amounts = f"{_size(progress.done_bytes)} done ({percent} %), {_size(progress.left_bytes)} left"
    estimate = "no estimate of the time yet" if progress.left_ms is None else f"about {_rough_time(progress.left_ms)}"
    return f"copying {replicas}: {amounts}, {estimate}"


def _size(size_bytes: int) -> str:
    return f"{size_bytes / (1 << 30):,.1f} GiB" if size_bytes >= 1 << 30 else f"{size_bytes / (1 << 20):.1f} MiB"


def _rough_time(ms: int) -> str:
    seconds = max(1, round(ms / 1000))
    if seconds < 120:
        return f"{seconds} s"
    return f"{round(seconds / 60)} min" if seconds < 7200 else f"{seconds / 3600:.1f} h"
