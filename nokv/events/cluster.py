"""Other nodes, connections, and the problems that `status` reports."""

from typing import Final

from nokv.events.journal import EventType

NETWORK_LOSSY: Final = EventType(
    "network_lossy",
    "warning",
    "connections to most other nodes stall, as with packet loss: leaderships go to other nodes",
    kind="network",
)
SOCKET_FAILED: Final = EventType("socket_failed", "error", "cannot open a socket to store {node}: {cause}")
ADDRESS_INVALID: Final = EventType("address_invalid", "error", "store {node} cannot be reached at {address!r}: {cause}")

NODE_DOWN: Final = EventType("node_down", "warning", "node {node} is DOWN: silent", kind="node", details=("silent_ms",))
NODE_CUT_OFF: Final = EventType("node_cut_off", "warning", "{cause}", kind="node")
NODE_UP: Final = EventType("node_up", "info", "node {node} is up", kind="node")
NODE_RESTARTED: Final = EventType(
    "node_restarted", "info", "node {node} or its manifest process has restarted", kind="nodes"
)
NODE_JOINED: Final = EventType("node_joined", "info", "node {node} at {address} has joined the cluster", kind="nodes")
NODE_LEFT: Final = EventType("node_left", "info", "node {node} has left the cluster", kind="nodes")
PROBLEM_BEGUN: Final = EventType(
    "problem_begun", "warning", "problem {problem}: {cause}", kind="problem", details=("node",)
)
PROBLEM_ENDED: Final = EventType(
    "problem_ended", "info", "problem {problem} has ended after {duration_ms} ms", kind="problem", details=("node",)
)
REGION_LISTED: Final = EventType("region_listed", "info", "new: {description}", kind="region", details=("region",))
REGIONS_LISTED: Final = EventType("regions_listed", "info", "{count} new regions", kind="region")
REGION_UNLISTED: Final = EventType("region_unlisted", "info", "{description}", kind="region", details=("region",))
REGIONS_UNLISTED: Final = EventType("regions_unlisted", "info", "{count} regions are gone", kind="region")
LEADER_CHANGED: Final = EventType(
    "leader_changed", "info", "region {region} is led by store {node}, was {before}", kind="leader"
)
LEADERS_CHANGED: Final = EventType("leaders_changed", "info", "{count} regions have other leaders", kind="leader")
CONTROL_LEADER_CHANGED: Final = EventType(
    "control_leader_changed", "info", "group 0 is led by store {node}", kind="control", details=("term",)
)
CONTROL_LEADER_UNKNOWN: Final = EventType(
    "control_leader_unknown", "warning", "group 0 has no leader that is known here", kind="control"
)
CLOCK_STEPPED: Final = EventType(
    "clock_stepped", "warning", "the wall clock has stepped back {steps_back} times, jumped {jumps}", kind="clock"
)
CLOCK_OFF: Final = EventType("clock_off", "warning", "the wall clock is {fault}", kind="clock")
WORKER_STARVED: Final = EventType(
    "worker_starved",
    "warning",
    "worker {worker} of node {node} gets only {percent} % of a CPU, less than half of what other replicas use; "
    "check its CPU quota and its host",
    kind="nodes",
)
WORKER_TRIED_AGAIN: Final = EventType(
    "worker_tried_again", "info", "worker {worker} of node {node} no longer counts as starved", kind="nodes"
)
