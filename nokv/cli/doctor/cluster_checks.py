"""Checks of a running cluster: identity of the nodes, key ranges, replicas, log indexes, clocks, settings."""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Final

from nokv.cli.doctor.facts import ClusterFacts, ReplicaFacts
from nokv.cli.doctor.finding import Finding, fail, ok, unknown, warn
from nokv.proto.control import RegionStatus, StatusReply, StoreInfo
from nokv.proto.formats import RAISE_COMMAND, SERVING_FORMAT
from nokv.proto.ids import StoreId
from nokv.proto.region import PeerRole, Region, printable
from nokv.proto.settings import SettingsReply
from nokv.proto.stats import (
    COLD_WAIT_PERCENT,
    FORMAT_TOO_LOW,
    LONG_SEARCH_MS,
    ORACLE_CLOCK,
    RECLAIMABLE_BYTES_NOTED,
    SERVING,
    NodeStatus,
    wall_fault,
)
from nokv.proto.vitals import STALLED_MS
from nokv.settings.dependent_defaults import switch_doubts
from nokv.settings.useful_ranges import doubt
from nokv.settings.values import schema
from nokv.status.answers import Unasked, heard_stores
from nokv.status.data_format import format_state
from nokv.status.health import CONTROL_LEADER, assess_health, liveness_of
from nokv.status.holds import blocking_holds, described
from nokv.status.problems import DISK_SLOW
from nokv.status.scrub import difference_remedy

SAME_START_MS: Final = 1_000
"""Two replies of the same node can report start times that differ by up to this amount."""
CLOCK_SLACK_MS: Final = 1_000
"""Allowed clock difference in addition to the oracle's window. It includes the time that the reply travels."""
FREE_SHARE_MAX: Final = 0.7
"""Share of a data file that may be free without a warning. It is high because ordinary updates leave up to two thirds
of the pages' space unused."""
LOG_BYTES_MAX: Final = 1 << 30
"""Log size of one worker above which the doctor warns: 64 segments of the default size. The log is usually cut to a few
segments, unless a replica is behind."""
MAP_FULL_SHARE: Final = 0.90
LAG_ENTRIES: Final = 4_096
"""Number of entries that every log keeps anyway (raft.log_retain_entries). If a replica lacks more entries, the logs of
the other replicas grow."""
WATCH_LAG_SHARE: Final = 0.5
"""Share of gc.lifetime_ms from which the lag of a watch is reported."""
DISTANT_US: Final = 5_000
"""Zones count as distant if the round trip between them takes at least this long. A whole write between nearby nodes
takes less time."""


START_IT: Final = "nokv-node start   # on its machine, with the flags that it had; if it runs, its log says more"
NO_MEMBER: Final = "remove this address from the URL if its node has left: no member of the cluster advertises it"
RECOVER: Final = "nokv-node recover --data-dir DIR   # or, if they are lost for good: on the stopped survivors"


def check_cluster(facts: ClusterFacts) -> list[Finding]:
    """Run all checks of a cluster."""
    found = [*_answering(facts), *_identity(facts), *_addresses(facts)]
    if not facts.replies:
        return found
    found += [
        *check_ranges([route.region for route in facts.routes], "directory"),
        *_quorum(facts),
        *_indexes(facts),
        *_lag(facts),
    ]
    found += [
        *_reported(facts),
        *_workers(facts),
        *_starved(facts),
        *_watches(facts),
        *_holds(facts),
        *_data_format(facts),
    ]
    return [*found, *_clock(facts), *_node_clocks(facts), *_leader_zone(facts), *_replicas(facts)]


def _answering(facts: ClusterFacts) -> list[Finding]:
    silent = {address: why for address, why in facts.answers.items() if isinstance(why, str)}
    if not facts.answers:
        return [fail("nodes", "no node is known", "nokv-node doctor --url nokv://HOST:PORT")]
    replies = zip(facts.stores, liveness_of(facts.stores, facts.answers).replies, strict=True)
    silent |= {store.client_addr: why for store, why in replies if store.client_addr in silent and isinstance(why, str)}
    members = {store.client_addr for store in facts.stores} or set(silent)
    # A silent address that belongs to no member is usually obsolete. But if a member is silent too, the address may be
    # another name of that member, so advise starting the node instead of removing the address.
    fix = START_IT if members & set(silent) else NO_MEMBER
    if silent:
        return [
            fail("nodes", f"the node at {address} could not be asked: {why}", why.remedy)
            if isinstance(why, Unasked)
            else fail("nodes", f"the node at {address} does not answer: {why}", fix)
            for address, why in sorted(silent.items())
        ]
    return [ok("nodes", f"all {len(facts.answers)} nodes answer")]


def _is_same(one: NodeStatus, other: NodeStatus) -> bool:
    """Whether two replies come from one node that was asked at two addresses, such as localhost and 127.0.0.1."""
    pids = one.manifest_pid == other.manifest_pid and one.router_pid == other.router_pid
    return pids and abs(one.uptime_ms - other.uptime_ms) < SAME_START_MS


def _identity(facts: ClusterFacts) -> list[Finding]:
    """Two nodes with the same store id would vote twice. Nodes of different clusters must not be mixed."""
    found = []
    by_id: dict[int, dict[str, NodeStatus]] = {}
    clusters: dict[int, list[str]] = {}
    listed = {store.client_addr: store.id for store in facts.stores}
    for address, answer in sorted(facts.answers.items()):
        if isinstance(answer, StatusReply):
            nodes = by_id.setdefault(answer.node.store_id, {})
            if not any(_is_same(answer.node, other) for other in nodes.values()):
                nodes[address] = answer.node
            clusters.setdefault(answer.node.cluster_id, []).append(address)
            wanted = listed.get(address, 0)
            if wanted and wanted != answer.node.store_id:
                text = f"{address} should be store {wanted} but is store {answer.node.store_id}"
                found.append(fail("store-id", text, f"restart the node at {address} with its own --data-dir"))
    for store_id, addresses in sorted(by_id.items()):
        if len(addresses) > 1:
            text = f"store {store_id} answers at {' and at '.join(addresses)}: two nodes have the same id"
            fix = "keep one of these nodes; restart the others with another --store-id and an empty --data-dir"
            found.append(fail("duplicate-store", text, fix))
    if len(clusters) > 1:
        parts = "; ".join(f"cluster {cluster} at {', '.join(at)}" for cluster, at in sorted(clusters.items()))
        found.append(
            fail("cluster-id", f"nodes of several clusters: {parts}", "nokv-node doctor --url with one cluster")
        )
    if not by_id:
        return []
    return found or [ok("store-id", f"{len(by_id)} stores, each answers as itself")]


def _is_down(store: StoreInfo, facts: ClusterFacts) -> bool:
    """Whether a store does not answer and has sent no recent heartbeat to other stores. If its heartbeats arrive, only
    its address is wrong."""
    answering = {reply.node.store_id for reply in facts.replies}
    return store.id not in answering and store.id not in heard_stores(facts.answers.values())


def _addresses(facts: ClusterFacts) -> list[Finding]:
    owner = {}
    for store in facts.stores:
        if _is_down(store, facts):
            continue  # reported by `_answering`; nothing accepts connections at the address of a stopped node
        owner[store.client_addr] = (store.id, "client", "--advertise")
        owner[store.peer_addr] = (store.id, "peer", "--peer-advertise")
    found = []
    for address, why in sorted(facts.connects.items()):
        if why and address in owner:
            store_id, plane, flag = owner[address]
            text = f"store {store_id} advertises {address} for its {plane} plane, but no connection is possible: {why}"
            found.append(fail("advertised", text, f"restart store {store_id} with a reachable {flag} HOST:PORT"))
    if not facts.connects:
        return []
    return found or [ok("advertised", "the advertised addresses of all running nodes accept connections")]


def check_ranges(regions: Sequence[Region], where: str) -> list[Finding]:
    """Whether the regions cover every key exactly once, and whether all replica ids are different."""
    if not regions:
        return [unknown("ranges", f"the {where} lists no region")]
    found = []
    ordered = sorted(regions, key=lambda region: (region.start, region.id))
    fix = "restore the manifest directory from another store; compare with nokv-node regions --data-dir DIR"
    if ordered[0].start:
        found.append(fail("ranges", f"{where}: no region below {printable(ordered[0].start)}", fix))
    for left, right in pairwise(ordered):
        if not left.end or left.end > right.start:
            found.append(fail("ranges", f"{where}: regions {left.id} and {right.id} overlap", fix))
        elif left.end < right.start:
            text = f"{where}: no region between {printable(left.end)} and {printable(right.start)}"
            found.append(fail("ranges", text, fix))
    if ordered[-1].end:
        found.append(fail("ranges", f"{where}: no region from {printable(ordered[-1].end)} on", fix))
    peers = [peer.id for region in regions for peer in region.peers]
    if len(set(peers)) < len(peers):
        found.append(fail("ranges", f"{where}: a replica id is used twice", fix))
    return found or [ok("ranges", f"{where}: {len(regions)} regions cover every key exactly once")]


def _quorum(facts: ClusterFacts) -> list[Finding]:
    # A node with CURVE keys sends no region directory until it has heard the leader of the control plane. So missing
    # routes may mean that there is no such leader.
    if not facts.routes:
        stores = [StoreInfo(StoreId(0), address, "") for address in facts.answers]
        problems = assess_health(stores, facts.answers, ()).problems
        found = [fail("quorum", one.cause, one.remedy) for one in problems if one.kind == CONTROL_LEADER]
        return found or [unknown("quorum", "no node has sent the directory")]
    liveness = liveness_of(facts.stores, facts.answers)
    alive = liveness.alive | {one.node.store_id for one in facts.replies}
    found = []
    for route in facts.routes:
        voters = [peer.store_id for peer in route.region.peers if peer.role is PeerRole.VOTER]
        up = sum(store_id in alive for store_id in voters)
        if 2 * up <= len(voters) and not liveness.is_certain:
            text = f"region {route.region.id}: only {up} of {len(voters)} voters are known to run"
            found.append(fail("quorum", text, "check the nodes that could not be asked"))
        elif 2 * up <= len(voters):
            missing = ", ".join(str(store_id) for store_id in voters if store_id not in alive)
            text = f"region {route.region.id} has {up} of {len(voters)} voters: start store {missing}"
            found.append(fail("quorum", text, f"nokv-node start --store-id {missing.partition(',')[0]} ...", RECOVER))
        elif not route.leader_store:
            text = f"region {route.region.id} has a quorum but no leader"
            found.append(warn("leader", text, f"nokv-node regions show {route.region.id}"))
    return found or [ok("quorum", "every region has a quorum and a leader")]


def _statuses(facts: ClusterFacts) -> Iterator[tuple[int, RegionStatus]]:
    return ((reply.node.store_id, status) for reply in facts.replies for status in reply.regions)


def _indexes(facts: ClusterFacts) -> list[Finding]:
    """On every replica, applied <= committed <= last must always hold."""
    found = []
    replicas = 0
    for store_id, status in _statuses(facts):
        replicas += 1
        if not status.applied <= status.commit <= status.last_index:
            text = (
                f"region {status.region.id} on store {store_id}: applied {status.applied}, "
                f"committed {status.commit}, last {status.last_index} are out of order"
            )
            found.append(fail("indexes", text, f"stop store {store_id}; nokv-node doctor --data-dir DIR"))
    return found or [ok("indexes", f"applied <= committed <= last on all {replicas} replicas")]


def _lag(facts: ClusterFacts) -> list[Finding]:
    """Replicas that are far behind their leaders."""
    commits = {status.region.id: status.commit for _store, status in _statuses(facts) if status.role == "leader"}
    found = []
    for store_id, status in _statuses(facts):
        behind = commits.get(status.region.id, status.applied) - status.applied
        if behind > LAG_ENTRIES:
            text = f"region {status.region.id} on store {store_id} is {behind:,} entries behind its leader"
            found.append(warn("lag", text, "nokv-node top   # shows what delays the replica's worker"))
    return found or [ok("lag", "no replica is far behind its leader")]


def _reported(facts: ClusterFacts) -> list[Finding]:
    """The problems that the nodes report, as in `nokv-node status`."""
    problems = assess_health(facts.stores, facts.answers, facts.routes).problems
    reported = [problem for problem in problems if problem.told_by]
    found = [(fail if one.kind == DISK_SLOW else warn)(one.kind, one.sentence, one.remedy) for one in reported]
    return found or [ok("reports", "no node reports a problem")]


def _data_format(facts: ClusterFacts) -> list[Finding]:
    nodes = [answer.node for answer in facts.answers.values() if isinstance(answer, StatusReply)]
    state = format_state(nodes)
    if state is None:
        return []
    if state.current < SERVING_FORMAT:
        remedies = (one.remedy for node in nodes for one in node.problems if one.kind == FORMAT_TOO_LOW)
        fault = f"data format {state.current}; writes need format {SERVING_FORMAT}"
        return [fail("data-format", fault, next(remedies, RAISE_COMMAND))]
    return [ok("data-format", state.sentence)]


def _leader_zone(facts: ClusterFacts) -> list[Finding]:
    """Advise a zone for the leaders if zones are far apart. The finding is advice, not a warning, because clients may
    run in all zones."""
    links = []
    for reply in facts.replies:
        if reply.layout is None or reply.layout.leader_zone:
            continue
        zones = {store_id: labels.zone for store_id, labels in reply.layout.labels.items()}
        own = zones.get(reply.node.store_id)
        for store_id, rtt_us in reply.rtt_us:
            other = zones.get(store_id)
            if own and other and own != other and rtt_us >= DISTANT_US:
                links.append((rtt_us, own, other))
    if not links:
        return []
    rtt_us, own, other = max(links)
    text = (
        f"a round trip between zones {own} and {other} takes {rtt_us / 1000:.0f} ms; calls need fewer of them if "
        "schedule.leader_zone keeps the leaders and the timestamp oracle near the clients"
    )
    advice = "nokv-node config set --cluster schedule.leader_zone ZONE   # the zone of most clients"
    return [ok("leader-zone", text, advice)]


def _workers(facts: ClusterFacts) -> list[Finding]:
    found = []
    for answer in facts.replies:
        if answer.summary:
            for key in answer.summary.hot:
                if key.old_bytes >= RECLAIMABLE_BYTES_NOTED:
                    text = (
                        f"each change stores the key {key.key} again: its old versions take {key.old_bytes >> 20:,} MiB"
                    )
                    fix = "nokv-node config set --cluster limits.guard_old_versions true   # and divide the value"
                    found.append(warn("old-versions", text, fix))
        for worker in answer.node.workers:
            name = f"worker {worker.worker_id} of store {answer.node.store_id}"
            stats = worker.stats
            if worker.state not in SERVING:
                found.append(fail("workers", f"{name} is {worker.state}", "nokv-node top   # then read the node's log"))
            elif worker.age_ms > STALLED_MS:
                text = f"{name} has not reported for {worker.age_ms / 1000:.1f} s"
                found.append(fail("workers", text, f"kill -USR1 {worker.pid}   # prints its stacks to the log"))
            if worker.state == "disk_full":
                text = f"{name} refuses writes: {stats.free_bytes >> 20:,} MiB free"
                larger = "df -h   # enlarge its data disk, or remove other files"
                instead = f"nokv-node decommission {answer.node.store_id}   # or: once a larger node has joined"
                delete = f"nokv-node compact {answer.node.store_id}   # or: once deleted keys are collected"
                found.append(fail("disk-space", text, larger, instead, delete))
            if stats.reclaimable_bytes >= max(RECLAIMABLE_BYTES_NOTED, stats.file_bytes * FREE_SHARE_MAX):
                text = f"{name}: {stats.reclaimable_bytes >> 20:,} MiB of its {stats.file_bytes >> 20:,} MiB are free"
                found.append(warn("free-pages", text, f"nokv-node compact {answer.node.store_id}"))
            if stats.map_bytes and stats.map_used_bytes > MAP_FULL_SHARE * stats.map_bytes:
                text = (
                    f"{name}: LMDB map {stats.map_used_bytes / stats.map_bytes:.0%} full; writes pause while it grows"
                )
                fix = f"nokv-node start --map-size {2 * stats.map_bytes >> 20}MiB at the next restart"
                found.append(warn("map", text, fix))
            if stats.disk_wait_percent >= COLD_WAIT_PERCENT:
                text = f"{name} waits {stats.disk_wait_percent}% of the time for data that is not in memory"
                found.append(warn("disk-reads", text, "nokv-node top   # if DISK% stays high, add memory or nodes"))
            if stats.wal_bytes > LOG_BYTES_MAX:
                size = f"{stats.wal_bytes >> 20:,} MiB"
                text = f"{name}: its log has {size}, because replicas are behind or very many regions are busy"
                found.append(warn("log-size", text, "nokv-node scheduler   # shows which store is behind"))
    return found or [ok("workers", "all workers are up, report in time and have space in their maps")]


def _starved(facts: ClusterFacts) -> list[Finding]:
    shares = {(store, worker): share for answer in facts.replies for store, worker, share in answer.node.starved}
    fix = "nokv-node doctor   # on its machine: shows CPU quotas and steal time"
    return [
        warn("starved-workers", f"worker {worker} of store {store} is starved: it gets {share:.0%} of a CPU", fix)
        for (store, worker), share in sorted(shares.items())
    ]


def _watches(facts: ClusterFacts) -> list[Finding]:
    """Watches that search for long, or are so far behind that garbage collection may remove their changes. One watch
    can read from all workers, so only the longest search or the highest lag is reported."""
    nodes = [answer.node for answer in facts.replies]
    workers = [(node, worker) for node in nodes for worker in node.workers if worker.state in SERVING]
    if searching := [pair for pair in workers if pair[1].stats.watch_search_ms >= LONG_SEARCH_MS]:
        node, worker = max(searching, key=lambda pair: pair[1].stats.watch_search_ms)
        text = (
            f"a watch or continuous backup has searched the keys of worker {worker.worker_id} of store {node.store_id} "
            f"for {worker.stats.watch_search_ms / 1000:.0f} s, and gets no change until the search ends; this happens "
            "if its range has many expiring values or many changes since its position, and shortly after an upgrade"
        )
        return [warn("watches", text)]
    if not any(worker.stats.watchers or worker.stats.watch_lag_ms for _node, worker in workers):
        return [ok("watches", "no client has read changes lately")]
    node, worker = max(workers, key=lambda pair: pair[1].stats.watch_lag_ms)
    lag_ms = worker.stats.watch_lag_ms
    lifetime_ms = min((one.gc.lifetime_ms for one in nodes if one.gc.lifetime_ms), default=0)
    if not lifetime_ms or lag_ms < WATCH_LAG_SHARE * lifetime_ms:
        most = max(one.stats.watchers for _node, one in workers)
        return [ok("watches", f"watching clients: up to {most:,} for a worker, at most {lag_ms / 1000:.1f} s behind")]
    text = (
        f"a watch at worker {worker.worker_id} of store {node.store_id} was {lag_ms / 1000:.0f} s behind: it has "
        "searched for long, has continued at an old position, or its program takes changes too slowly; from "
        f"{lifetime_ms / 1000:.0f} s (gc.lifetime_ms) on, a watch ends with WatchCompactedError"
    )
    fix = f"nokv-node config set --cluster gc.lifetime_ms {2 * lifetime_ms}   # or make the program faster"
    return [warn("watches", text, fix)]


def _holds(facts: ClusterFacts) -> list[Finding]:
    reports = [answer.node.gc for answer in facts.answers.values() if isinstance(answer, StatusReply)]
    return [
        warn(
            "holds", described(hold), f"nokv-node ctl holds --release {shlex.quote(hold.name)}   # if its owner is gone"
        )
        for hold in blocking_holds(reports)
    ]


def _clock(facts: ClusterFacts) -> list[Finding]:
    if facts.clock_offset_ms is None:
        return [
            unknown("clock-offset", f"the oracle gave no timestamp: {facts.oracle_error or 'no leader of group 0'}")
        ]
    # The oracle never goes back. After a fast clock was corrected, the oracle stays ahead until the clocks reach it.
    # This lead is subtracted below, so that this machine's clock is not blamed for it.
    nodes = [answer.node for answer in facts.replies]
    oracle_ahead_ms = max((node.oracle.ahead_ms for node in nodes if node.oracle.leading), default=0)
    found = []
    # If a node reports the oracle's lead, `_reported` has made a finding for it already.
    is_reported = any(problem.kind == ORACLE_CLOCK for node in nodes for problem in node.problems)
    if oracle_ahead_ms > facts.tso_window_ms + CLOCK_SLACK_MS and not is_reported:
        text = (
            f"the cluster's oracle is {oracle_ahead_ms / 1000:.1f} s ahead of the nodes' clocks, because a clock was "
            "ahead earlier; timestamps stay right, and locks and values expire late until the clocks catch up"
        )
        found.append(warn(ORACLE_CLOCK, text, "wait; nokv-node doctor shows the remaining time"))
    offset_ms = facts.clock_offset_ms - oracle_ahead_ms
    if not -CLOCK_SLACK_MS <= offset_ms <= facts.tso_window_ms + CLOCK_SLACK_MS:
        side = "behind" if offset_ms > 0 else "ahead of"
        text = f"this machine's clock is {abs(offset_ms) / 1000:.1f} s {side} the clock of the cluster"
        return [*found, fail("clock-offset", text, "chronyc makestep   # or: timedatectl set-ntp true")]
    return [*found, ok("clock-offset", f"this machine's clock and the cluster's clock are {abs(offset_ms)} ms apart")]


def _node_clocks(facts: ClusterFacts) -> list[Finding]:
    """Warn of each node whose clock is wrong. The oracle follows the majority of the clocks, so wrong clocks must be
    found while they are still a minority."""
    found = []
    for answer in facts.replies:
        if fault := wall_fault(answer.node.oracle.wall_off_ms):
            text = f"store {answer.node.store_id}'s clock is {fault}"
            found.append(warn("node-clocks", text, "chronyc makestep   # on that node; or: timedatectl set-ntp true"))
    return found or [ok("node-clocks", "the nodes' clocks agree")]


def _replicas(facts: ClusterFacts) -> list[Finding]:
    if not facts.replicas_compared:
        return [unknown("replicas", "replicas were not compared: give --replicas to compare them")]
    found: list[Finding] = []
    by_region: dict[tuple[int, int], list[ReplicaFacts]] = {}
    for replica in facts.replicas:
        by_region.setdefault((replica.region_id, replica.version), []).append(replica)
    for (region_id, _version), replicas in sorted(by_region.items()):
        missing = [replica for replica in replicas if replica.error]
        if missing:
            said = "; ".join(f"store {replica.store_id}: {replica.error}" for replica in missing)
            found.append(unknown("replicas", f"region {region_id} could not be compared: {said}"))
        elif len({replica.applied for replica in replicas}) > 1:
            found.append(unknown("replicas", f"region {region_id} changed during the comparison; try again"))
        elif len({replica.digest for replica in replicas}) > 1:
            found.append(_diverged(region_id, replicas))
    regions = len({region_id for region_id, _version in by_region})
    return found or [ok("replicas", f"{regions} regions: all replicas hold the same data")]


def _diverged(region_id: int, replicas: list[ReplicaFacts]) -> Finding:
    counts: dict[bytes, list[int]] = {}
    for replica in replicas:
        counts.setdefault(replica.digest, []).append(replica.store_id)
    groups = sorted(counts.values(), key=lambda stores: (-len(stores), stores))
    text = f"region {region_id}: replicas differ at applied index {replicas[0].applied}: stores {groups}"
    fix = difference_remedy(region_id)
    return fail("replicas", text, fix, f"nokv-node debug dump {region_id} --data-dir DIR   # on each store; compare")


def check_settings(own_warnings: Sequence[str], nodes: Mapping[str, SettingsReply | str]) -> list[Finding]:
    """Check the settings of this machine and of the running nodes for values that are valid, but probably not meant.
    A node warns of them only once, when it starts.

    Args:
        own_warnings: what a node that is started here would warn of.
        nodes: by client address, the settings of a running node, or why it has not sent them.
    """
    found = [warn("settings", text, "nokv-node config show --origin") for text in own_warnings]
    for address, answer in sorted(nodes.items()):
        if isinstance(answer, str):
            found.append(unknown("settings", f"the node at {address} has not sent its settings: {answer}"))
            continue
        given = [path for path in schema() if answer.origins.get(path, "default") != "default"]
        doubts = filter(None, (doubt(path, answer.values[path]) for path in given))
        found += [
            warn("settings", f"the node at {address}: {text}", "nokv-node config show --cluster")
            for text in (*switch_doubts(answer.values), *doubts)
        ]
    return found or [ok("settings", "no setting causes a warning")]
