"""Finds the events between two samples of a cluster: changed leaders, restarted processes, full disks.

Events depend only on the two samples. A node that does not answer is one event, not one for each worker and region.
Restarts are never missed, because nodes count them. Other changes are missed if they are undone between two samples.

Nodes record events too (nokv.status.events), and `top` shows them. It compares samples in addition, because a node that
does not answer reports nothing, and because nodes combine the changes of many regions into one event.
"""

from collections.abc import Iterator

from msgspec import Struct

from nokv.cli.top.rows import ClusterSample
from nokv.proto.control import StatusReply
from nokv.status.events import describe_removal
from nokv.status.process_status import router_name


class Event(Struct, frozen=True):
    """One change in the cluster.

    Attributes:
        wall_s: the time in seconds since 1970.
        kind: a word by which events can be filtered.
        store_id: the affected node, or 0 if the event concerns no single node.
    """

    wall_s: float
    kind: str
    store_id: int
    text: str


def events(before: ClusterSample, after: ClusterSample) -> list[Event]:
    """All events between two samples, the most severe first."""
    found = [*_nodes(before, after), *_workers(before, after), *_routers(before, after), *_leaders(before, after)]
    return [*_told(before, after), *(Event(after.wall_s, kind, store_id, text) for kind, store_id, text in found)]


Change = tuple[str, int, str]


def _told(before: ClusterSample, after: ClusterSample) -> Iterator[Event]:
    """The events that the nodes have recorded themselves since the previous sample, newest first. They include changes
    that were undone in the meantime."""
    old = before.summaries()
    found = []
    for store_id, summary in after.summaries().items():
        was = old.get(store_id)
        if was is not None:
            known = max((event.number for event in was.events), default=0)
            found += [event for event in summary.events if event.number > known]
    for event in sorted(found, key=lambda event: (-event.wall_ms, event.store_id, -event.number)):
        yield Event(event.wall_ms / 1000, event.kind, event.store_id, event.text)


def _nodes(before: ClusterSample, after: ClusterSample) -> Iterator[Change]:
    old = dict(before.answers)
    for store, answer in after.nodes():
        was = old.get(store.client_addr)
        if was is None:
            continue
        if isinstance(was, StatusReply) and isinstance(answer, str):
            yield "node", store.id, f"node {store.id} at {store.client_addr} no longer answers: {answer}"
        elif isinstance(was, str) and isinstance(answer, StatusReply):
            yield "node", answer.node.store_id, f"node {answer.node.store_id} answers again"


def _workers(before: ClusterSample, after: ClusterSample) -> Iterator[Change]:
    # Workers of the nodes in `told` are skipped, because `_told` has the events that these nodes recorded.
    old, told = before.workers(), after.summaries()
    for (store_id, worker_id), worker in after.workers().items():
        was = old.get((store_id, worker_id))
        if was is None or store_id in told:
            continue
        name = f"worker {worker_id} of node {store_id}"
        if worker.restarts > was.restarts:
            yield "restart", store_id, f"{name} was started again, now pid {worker.pid} (restarts: {worker.restarts})"
        if worker.state != was.state:
            yield "state", store_id, f"{name} is {worker.state}, was {was.state}"


def _routers(before: ClusterSample, after: ClusterSample) -> Iterator[Change]:
    old = before.statuses()
    for store_id, node in after.statuses().items():
        was = old.get(store_id)
        if was is None:
            continue
        pids = zip(node.router_pids or (node.router_pid,), was.router_pids or (was.router_pid,), strict=False)
        for index, (pid, old_pid) in enumerate(pids):
            if pid != old_pid and store_id not in after.summaries():
                now = f"now pid {pid}" if pid else "is down"
                yield "restart", store_id, f"{router_name(index, ' ')} of node {store_id} {now}"
        if node.manifest_pid != was.manifest_pid and store_id not in after.summaries():
            yield "restart", store_id, f"manifest of node {store_id} was started again, now pid {node.manifest_pid}"
        if node.control_role == "leader" and was.control_role != "leader":
            yield "leader", store_id, f"node {store_id} leads group 0 (term {node.control_term})"
        if node.router.auth_refused > was.router.auth_refused:
            refused = node.router.auth_refused - was.router.auth_refused
            yield "auth", store_id, f"node {store_id} refused {refused} connections by their keys"


def _leaders(before: ClusterSample, after: ClusterSample) -> Iterator[Change]:
    old = {route.region.id: route.leader_store for route in before.routes}
    for route in after.routes:
        was = old.get(route.region.id)
        if was is None:
            yield "region", 0, f"{route.region.describe()} is new"
        elif route.leader_store != was:
            to = f"node {route.leader_store}" if route.leader_store else "nobody"
            of = f"node {was}" if was else "nobody"
            yield "leader", route.leader_store, f"region {route.region.id} is led by {to}, before by {of}"
    now = {route.region.id: route.region for route in after.routes}
    for route in before.routes:
        if route.region.id not in now:
            yield "region", 0, describe_removal(route.region, now.values())
