"""Starts, stops and failures of a node's processes."""

from typing import Final

from nokv.events.journal import EventType

TICK_LATE: Final = EventType(
    "tick_late", "warning", "a tick was {late_ms} ms late, which delays heartbeats", delay="late_ms"
)
STATUS_FILE_FAILED: Final = EventType(
    "status_file_failed", "warning", "no status file, so status commands lack the metrics of this process: {cause}"
)
TOPOLOGY_REFUSED: Final = EventType("topology_refused", "critical", "topology: {cause}")
STORE_REFUSED: Final = EventType("store_refused", "critical", "{cause}")
STORE_OUTDATED: Final = EventType("store_outdated", "critical", "{cause}")
START_WARNING: Final = EventType("start_warning", "warning", "{warning}")
STORE_OPENED: Final = EventType("store_opened", "info", "{identity}")
SETTINGS_UNCHANGED: Final = EventType("settings_unchanged", "error", "settings not changed: {cause}")
FAULT_SITE_ARMED: Final = EventType(
    "fault_site_armed", "warning", "{variable}={site}: this process will crash or stall there, for a test"
)
FAULT_SITE_REACHED: Final = EventType("fault_site_reached", "warning", "at fault site {site}")
CODE_CHANGED: Final = EventType(
    "code_changed", "warning", "other code was installed since the node started: restarting the whole node"
)
PROCESS_DATA_FOUND: Final = EventType("process_data_found", "info", "the data of {child} are available again")
PROCESS_START_RETRIED: Final = EventType(
    "process_start_retried", "error", "{child} cannot be run: {cause}: trying again in {wait_ms} ms"
)
PROCESS_START_FAILED: Final = EventType("process_start_failed", "error", "{child} cannot be run: {cause}")
PROCESS_DATA_MISSING: Final = EventType("process_data_missing", "error", "{child} waits for its data: {cause}")
NOT_READY: Final = EventType("not_ready", "warning", "not ready after {seconds} s: {cause}")
ROUTER_KILLED: Final = EventType("router_killed", "error", "{child} does not respond while other routers do: killed")
OUT_OF_MEMORY: Final = EventType("out_of_memory", "error", "the kernel has killed {child} for lack of memory: {remedy}")
PROCESS_STOP_FAILED: Final = EventType("process_stop_failed", "warning", "{child} ended with {exit} while stopping")
PROCESS_ENDED_WITHOUT_DATA: Final = EventType("process_ended_without_data", "error", "{child} ended with {exit}")
NODE_OUTDATED: Final = EventType(
    "node_outdated", "warning", "the cluster knows newer data of this store than its disk has: all processes stop"
)
NODE_FAILED: Final = EventType("node_failed", "error", "{child} cannot start ({exit}): the node stops")
PROCESS_ENDED: Final = EventType(
    "process_ended", "error", "{child} ended with {exit}: starting it again in {wait_ms} ms"
)
DRAIN_BEGUN: Final = EventType("drain_begun", "info", "{signal}: draining, at most {timeout_s:g} s")
START_CANCELLED: Final = EventType("start_cancelled", "info", "{signal} before the node was ready: stopping")
RESTART_CANCELLED: Final = EventType("restart_cancelled", "info", "{signal}: the node stops instead of restarting")
STOP_FORCED: Final = EventType("stop_forced", "warning", "SIGINT again: stopping at once")
PROCESS_KILLED: Final = EventType("process_killed", "warning", "{child} did not end in time: killed")
READMISSION_WAITS: Final = EventType("readmission_waits", "warning", "{cause}")
ADDRESS_WAITS: Final = EventType("address_waits", "warning", "{cause}")
JOIN_WAITS: Final = EventType("join_waits", "info", "{cause}")
CLUSTER_JOINED: Final = EventType("cluster_joined", "info", "joined cluster {cluster} as store {node}")
WORKER_COUNT_CHANGED: Final = EventType(
    "worker_count_changed", "info", "{before} workers before, {workers} now: moving regions first"
)
REHOMING_PROGRESS: Final = EventType("rehoming_progress", "info", "moving regions between workers: {moved} of {total}")
REGIONS_UNREADABLE: Final = EventType(
    "regions_unreadable", "warning", "ready, but the directory of regions cannot be read: {cause}"
)
SETTINGS_NOT_RELOADED: Final = EventType("settings_not_reloaded", "error", "settings not reloaded: {cause}")
SETTINGS_WARNING: Final = EventType("settings_warning", "warning", "{warning}")

STORE_RETIRED: Final = EventType(
    "store_retired",
    "warning",
    "this store has left its cluster for good, or its data are lost or outdated: the node stops",
)
FOUND_WITHOUT_SET: Final = EventType(
    "found_without_set",
    "warning",
    "remove node.found_without (--found-without) once the cluster runs: "
    "with it, nodes that have lost their data may found a second, empty cluster",
)
JOIN_IGNORED: Final = EventType(
    "join_ignored", "info", "this node has bootstrapped its cluster: --join applies only if its data are missing"
)
CODE_UNUSABLE: Final = EventType(
    "code_unusable",
    "error",
    "other code was installed, and processes that have ended wait until the node can restart with it: {cause}",
)
NODE_SETTING_CHANGED: Final = EventType("node_setting_changed", "info", "{setting} is {value}, was {before}")
SETTINGS_RELOADED: Final = EventType("settings_reloaded", "info", "the new value of {setting} comes from {origin}")
PROCESS_RESTARTED: Final = EventType(
    "process_restarted", "info", "{child} started again, restart {restarts}, pid {pid}"
)
PROCESS_UP: Final = EventType("process_up", "info", "{child} is up, was {before}", kind="state")
PROCESS_IMPAIRED: Final = EventType(
    "process_impaired", "warning", "{child} is {state}, was {before}{note}", kind="state"
)
NODE_DRAINING: Final = EventType(
    "node_draining", "info", "the node drains: its leaderships are transferred", kind="drain"
)
NODE_PAUSED: Final = EventType(
    "node_paused",
    "warning",
    "the manifest process has not run for {duration_ms} ms: it or the whole node was suspended or had no CPU time",
    kind="pause",
)
LINES_DROPPED: Final = EventType(
    "lines_dropped", "warning", "{count} log lines were dropped because the output was not read in time"
)
