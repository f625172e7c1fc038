"""The checks of `nokv-node doctor`, with invented facts about machines and clusters."""

import msgspec
import pytest

from nokv.cli.doctor.cluster_checks import CLOCK_SLACK_MS, LAG_ENTRIES, check_cluster, check_ranges
from nokv.cli.doctor.cluster_facts import POLL_S, SETTLE_S, stable_directory
from nokv.cli.doctor.data_checks import check_data, is_abandoned
from nokv.cli.doctor.facts import (
    CatalogFacts,
    ClusterFacts,
    DataFacts,
    DiskFacts,
    GroupFacts,
    HostFacts,
    LockFacts,
    PartFacts,
    ProcessFacts,
    ReplicaFacts,
    SlotFacts,
)
from nokv.cli.doctor.finding import Finding, Level, worst
from nokv.cli.doctor.host_checks import check_host
from nokv.cli.inspect.doctor import script
from nokv.proto.control import RegionRoute, RoutesReply, StatusReply
from nokv.proto.formats import NodeFormats
from nokv.proto.ids import ClusterId, LogIndex, StoreId
from nokv.proto.labels import Labels, Layout
from nokv.proto.stats import GcStats, HotKey, NodeSummary, OracleStats, Problem
from nokv.status.answers import Unasked
from nokv.storage.lmdb_engine.reader import ReaderSlot, parse_reader_table
from tests.cli.top.sample_maker import REGIONS, STORES, node, replica, worker

GIB = 1 << 30
DISK = DiskFacts("/data", "ext4", 50 * GIB, 100 * GIB, GIB // 4, GIB // 4)
HOST = HostFacts(
    python="3.15.1",
    libraries={"lmdb": "1.6", "pyzmq": "27.0"},
    cpus=(0, 1, 2, 3),
    usable_cpus=4,
    quota_cpus=None,
    workers=4,
    governor="performance",
    steal_share=0.0,
    swap_used_bytes=0,
    numa_nodes=1,
    container="",
    clock_synchronised=True,
    open_files_max=65_536,
    disks=(DISK,),
)


def process(index: int, *cpus: int, files: int = 65_536, wanted: int | None = None) -> ProcessFacts:
    return ProcessFacts(1, "worker", index, 1000 + index, cpus, files, wanted)


def found(findings: list[Finding], check: str) -> Finding:
    """The most severe finding of a check."""
    order = [Level.FAIL, Level.WARN, Level.UNKNOWN, Level.OK]
    own = sorted((finding for finding in findings if finding.check == check), key=lambda f: order.index(f.level))
    assert own, f"{check} is not among {sorted({finding.check for finding in findings})}"
    return own[0]


def test_the_remedy_for_broken_libraries_installs_only_these_libraries() -> None:
    host = msgspec.structs.replace(HOST, libraries={"lmdb": "", "pyzmq": "27", "uvloop": ""})
    assert found(check_host(host), "libraries").fix == ("python -m pip install --force-reinstall lmdb uvloop",)


def test_a_healthy_host_has_no_findings() -> None:
    assert {finding.level for finding in check_host(HOST)} == {Level.OK}


@pytest.mark.parametrize(
    ("change", "check", "level", "words"),
    [
        ({"libraries": {"lmdb": "", "pyzmq": "27"}}, "libraries", Level.FAIL, "cannot load lmdb"),
        ({"slow_checksums_remedy": "pip install"}, "libraries", Level.WARN, "google_crc32c runs in pure Python"),
        ({"modules": "compiled"}, "python", Level.OK, "modules: compiled"),
        ({"open_files_max": 1024}, "open-files", Level.FAIL, "1024 < 4096"),
        ({"processes": (process(0, 0, 1, 2, 3, files=1024),)}, "open-files", Level.FAIL, "worker 0 of node 1 1024"),
        ({"processes": (process(0, 1, wanted=0),)}, "affinity", Level.FAIL, "runs on CPU 1 instead of 0"),
        ({"processes": (process(0, 2), process(1, 2))}, "affinity", Level.FAIL, "share CPU 2 while others are free"),
        (
            {"processes": (process(0, 0, wanted=0), process(1, 1, wanted=1))},
            "affinity",
            Level.OK,
            "2 of 2 workers are pinned",
        ),
        ({"processes": (process(0, 0, 1), process(1, 0, 1))}, "affinity", Level.OK, "workers are not pinned"),
        ({"workers": 8}, "oversubscription", Level.WARN, "8 workers on 4 usable"),
        ({"workers": 4, "usable_cpus": 2, "quota_cpus": 1.5}, "oversubscription", Level.WARN, "cgroup quota 1.5"),
        ({"governor": "powersave"}, "governor", Level.WARN, "powersave"),
        ({"steal_share": 0.2}, "steal", Level.WARN, "20%"),
        ({"steal_share": None}, "steal", Level.UNKNOWN, "cannot be read"),
        ({"numa_nodes": 2}, "numa", Level.WARN, "2 NUMA nodes"),
        ({"swap_used_bytes": GIB}, "swap", Level.WARN, "1024 MiB"),
        ({"clock_synchronised": False}, "clock-sync", Level.WARN, "not synchronised"),
        ({"clock_synchronised": None}, "clock-sync", Level.UNKNOWN, "does not report"),
    ],
)
def test_each_fault_of_a_host_has_a_finding_with_a_remedy(
    change: dict[str, object], check: str, level: Level, words: str
) -> None:
    finding = found(check_host(msgspec.structs.replace(HOST, **change)), check)
    assert (finding.level, words in finding.text) == (level, True), finding.text
    assert finding.fix or level in (Level.OK, Level.UNKNOWN), "every finding has a remedy"


@pytest.mark.parametrize(
    ("change", "check", "level"),
    [
        ({"free_bytes": GIB // 8}, "disk-space", Level.FAIL),
        ({"free_bytes": GIB // 3}, "disk-space", Level.WARN),
        ({"filesystem": "tmpfs"}, "filesystem", Level.WARN),
        ({"filesystem": "nfs4"}, "filesystem", Level.WARN),
        ({"sync_us": (900,) * 20}, "sync-time", Level.OK),
        ({"sync_us": (18_000,) * 20}, "sync-time", Level.WARN),
    ],
)
def test_each_fault_of_a_disk_has_a_finding(change: dict[str, object], check: str, level: Level) -> None:
    disk = msgspec.structs.replace(DISK, **change)
    assert found(check_host(msgspec.structs.replace(HOST, disks=(disk,))), check).level is level


@pytest.mark.parametrize(
    ("sync_us", "words"), [((900,) * 20, "0.9 ms (p99 of 20)"), ((1000,) * 19 + (401_000,), "21.0 ms (mean of 20)")]
)
def test_the_sync_time_names_its_measure(sync_us: tuple[int, ...], words: str) -> None:
    disk = msgspec.structs.replace(DISK, sync_us=sync_us)
    assert words in found(check_host(msgspec.structs.replace(HOST, disks=(disk,))), "sync-time").text


# ---- cluster --------------------------------------------------------------------------------------------------------


def cluster(*answers: StatusReply | str, **more: object) -> ClusterFacts:
    stores = STORES[: len(answers)]
    base = ClusterFacts(
        stores=stores,
        routes=tuple(RegionRoute(region, StoreId(1)) for region in REGIONS),
        answers={store.client_addr: answer for store, answer in zip(stores, answers, strict=True)},
        connects={address: "" for store in stores for address in (store.client_addr, store.peer_addr)},
        clock_offset_ms=3,
        replicas_compared=True,
    )
    return msgspec.structs.replace(base, **more)


GOOD = (node(1), node(2), node(3))
FAST = node(1, oracle=OracleStats(wall_off_ms=7_200_000))


def test_a_healthy_cluster_has_no_findings() -> None:
    assert {finding.level for finding in check_cluster(cluster(*GOOD))} == {Level.OK}


def test_only_members_are_to_be_started() -> None:
    """After a recovery, the URL may still name a lost node, which must stay off."""
    answers = {**cluster(*GOOD).answers, "lost:6658": "no answer"}
    assert "remove this address" in found(check_cluster(cluster(*GOOD, answers=answers)), "nodes").fix[0]
    for facts in (cluster(*GOOD[:2], "no answer"), cluster(answers={"seed:6658": "no answer"})):
        assert "nokv-node start" in found(check_cluster(facts), "nodes").fix[0]


def test_one_node_at_two_addresses_is_not_a_duplicate_store() -> None:
    both = {"localhost:6658": node(1, uptime_ms=61_003), "127.0.0.1:6658": node(1)}
    assert "duplicate-store" not in {finding.check for finding in check_cluster(cluster(*GOOD, answers=both))}


def test_a_replica_far_behind_its_leader_is_reported() -> None:
    """The other replicas keep their logs for it."""
    leads = replica(REGIONS[0], 1, role="leader", commit=9000, applied=9000)
    near, far = (replica(REGIONS[0], 2, applied=applied) for applied in (9000 - LAG_ENTRIES, 8999 - LAG_ENTRIES))
    fine = found(check_cluster(cluster(node(1, regions=(leads,)), node(2, regions=(near,)), node(3))), "lag")
    assert fine.level is Level.OK
    finding = found(check_cluster(cluster(node(1, regions=(leads,)), node(2, regions=(far,)), node(3))), "lag")
    assert finding.level is Level.WARN and "on store 2 is 4,097 entries behind" in finding.text


@pytest.mark.parametrize(
    ("lag_ms", "lifetime_ms", "level", "words"),
    [
        (299_000, 600_000, Level.OK, "up to 3 for a worker, at most 299.0 s behind"),
        (300_000, 600_000, Level.WARN, "worker 1 of store 2 was 300 s behind"),
        (300_000, 0, Level.OK, "at most 300.0 s behind"),
    ],
)
def test_a_watch_is_reported_when_half_the_lifetime_of_its_changes_has_passed(
    lag_ms: int, lifetime_ms: int, level: Level, words: str
) -> None:
    workers = worker(0, watchers=3, watch_lag_ms=20), worker(1, watchers=1, watch_lag_ms=lag_ms)
    facts = cluster(node(1), node(2, *workers, gc=GcStats(lifetime_ms=lifetime_ms)), node(3))
    finding = found(check_cluster(facts), "watches")
    assert finding.level is level
    assert words in finding.text
    assert ("config set --cluster gc.lifetime_ms 1200000" in script([finding])) == (level is Level.WARN)


def test_a_long_search_of_a_watch_is_reported_without_blaming_the_program() -> None:
    facts = cluster(node(1), node(2, worker(0), worker(1, watch_search_ms=240_000)), node(3))

    finding = found(check_cluster(facts), "watches")

    assert finding.level is Level.WARN
    assert "searched the keys of worker 1 of store 2 for 240 s" in finding.text
    assert "program" not in finding.text


def test_log_indexes_in_the_wrong_order_are_reported() -> None:
    bad = replica(REGIONS[0], 2, commit=5, applied=9)
    finding = found(check_cluster(cluster(node(1), node(2, regions=(bad,)), node(3))), "indexes")
    assert finding.level is Level.FAIL and "applied 9, committed 5" in finding.text
    cut = msgspec.structs.replace(replica(REGIONS[0], 2, commit=5, applied=5), last_index=LogIndex(3))
    assert found(check_cluster(cluster(node(2, regions=(cut,)))), "indexes").level is Level.FAIL


REFUSED = {"127.0.0.1:6668": "Connection refused", "127.0.0.1:6669": "Connection refused"}


def test_a_node_that_is_down_is_to_be_started_and_not_to_get_another_address() -> None:
    findings = check_cluster(cluster(node(1), "no answer", node(3), connects=REFUSED))
    assert found(findings, "advertised").level is Level.OK
    assert found(findings, "nodes").fix[0].startswith("nokv-node start")


def test_no_recovery_is_offered_for_nodes_that_refuse_the_key() -> None:
    refused = Unasked("it refuses the key", "use another key")
    findings = check_cluster(cluster(node(1), refused, refused))
    assert found(findings, "nodes").fix == ("use another key",)
    assert not any("recover" in fix or "nokv-node start" in fix for finding in findings for fix in finding.fix)


def test_a_node_that_has_no_leader_and_sends_no_directory_is_a_failure() -> None:
    facts = cluster(node(1, control_leader=StoreId(0)), stores=(), routes=())
    assert found(check_cluster(facts), "quorum").level is Level.FAIL


def test_a_data_format_that_is_too_low_for_writes_fails() -> None:
    assert found(check_cluster(cluster(node(1, formats=NodeFormats(9, 8, 8)))), "data-format").level is Level.OK
    assert found(check_cluster(cluster(node(1, formats=NodeFormats(8, 8, 7)))), "data-format").level is Level.FAIL


def test_a_node_that_others_hear_needs_another_address() -> None:
    hears = node(1, peers_seen_ms=((StoreId(2), 800),))
    finding = found(check_cluster(cluster(hears, "no answer", node(3), connects=REFUSED)), "advertised")
    assert finding.level is Level.FAIL
    assert "--advertise" in finding.fix[0] or "--peer-advertise" in finding.fix[0]


def test_an_oracle_that_is_ahead_of_all_clocks_is_not_a_wrong_clock_of_this_machine() -> None:
    ahead = node(1, oracle=OracleStats(leading=True, ahead_ms=60_000))
    findings = check_cluster(cluster(ahead, node(2), node(3), clock_offset_ms=60_003))
    assert found(findings, "clock-offset").level is Level.OK
    assert found(findings, "oracle-clock").level is Level.WARN
    findings = check_cluster(cluster(ahead, node(2), node(3), clock_offset_ms=3))
    assert "60.0 s ahead of the clock of the cluster" in found(findings, "clock-offset").text


@pytest.mark.parametrize(
    ("facts", "check", "level", "words"),
    [
        (cluster(node(1), "no answer", node(3)), "nodes", Level.FAIL, "does not answer: no answer"),
        (cluster(node(1), node(1, uptime_ms=1), node(3)), "duplicate-store", Level.FAIL, "store 1 answers at"),
        (cluster(node(1), node(3), node(2)), "store-id", Level.FAIL, "should be store 2 but is store 3"),
        (cluster(node(1), node(2, cluster_id=9), node(3)), "cluster-id", Level.FAIL, "several clusters"),
        (cluster(*GOOD, connects={"127.0.0.1:6669": "Connection refused"}), "advertised", Level.FAIL, "store 2"),
        (cluster(*GOOD, routes=()), "ranges", Level.UNKNOWN, "no region"),
        (cluster(node(1), "gone", "gone"), "quorum", Level.FAIL, "1 of 3 voters"),
        (cluster(*GOOD, routes=(RegionRoute(REGIONS[0]),)), "leader", Level.WARN, "no leader"),
        (cluster(node(1, worker(0, state="down", pid=0)), node(2), node(3)), "workers", Level.FAIL, "is down"),
        (cluster(node(1, worker(0, age_ms=9000)), node(2), node(3)), "workers", Level.FAIL, "not reported for 9.0"),
        (cluster(node(1, worker(0, state="disk_full")), node(2), node(3)), "disk-space", Level.FAIL, "refuses writes"),
        (cluster(node(1, worker(0, map_bytes=100, map_used_bytes=95))), "map", Level.WARN, "map 95% full"),
        (cluster(node(1, worker(0, disk_wait_percent=60))), "disk-reads", Level.WARN, "waits 60% of the time"),
        (
            cluster(node(1, summary=NodeSummary(1, hot=(HotKey('"bits"', REGIONS[0].id, old_bytes=200 << 20),)))),
            "old-versions",
            Level.WARN,
            '"bits" again: its old versions take 200 MiB',
        ),
        (cluster(node(1, starved=((3, 0, 0.02),))), "starved-workers", Level.WARN, "store 3 is starved: it gets 2%"),
        (cluster(*GOOD, clock_offset_ms=None), "clock-offset", Level.UNKNOWN, "no timestamp"),
        (cluster(*GOOD, clock_offset_ms=-CLOCK_SLACK_MS - 1), "clock-offset", Level.FAIL, "ahead of"),
        (cluster(*GOOD, clock_offset_ms=60_000), "clock-offset", Level.FAIL, "60.0 s behind"),
        (cluster(*GOOD, clock_offset_ms=3_500), "clock-offset", Level.OK, "3500 ms"),
        (cluster(FAST, node(2), node(3)), "node-clocks", Level.WARN, "store 1's clock is 7200.0 s ahead of most"),
        (cluster(*GOOD, replicas_compared=False), "replicas", Level.UNKNOWN, "give --replicas"),
        (cluster(*GOOD, answers={}), "nodes", Level.FAIL, "no node is known"),
    ],
)
def test_each_fault_of_a_cluster_has_a_finding(facts: ClusterFacts, check: str, level: Level, words: str) -> None:
    finding = found(check_cluster(facts), check)
    assert (finding.level, words in finding.text) == (level, True), finding.text


def test_if_replicas_differ_the_minority_is_named() -> None:
    replicas = tuple(ReplicaFacts(4, store, 77, b"b" if store == 3 else b"a") for store in (1, 2, 3))
    finding = found(check_cluster(cluster(*GOOD, replicas=replicas)), "replicas")
    assert finding.level is Level.FAIL and "region 4" in finding.text and "[[1, 2], [3]]" in finding.text
    assert "the majority may be wrong" in finding.fix[0] and "scrub diff 4" in finding.fix[0]
    busy = tuple(ReplicaFacts(4, store, 77 + store, b"a") for store in (1, 2, 3))
    assert found(check_cluster(cluster(*GOOD, replicas=busy)), "replicas").level is Level.UNKNOWN
    silent = (*replicas[:2], ReplicaFacts(4, 3, error="no answer"))
    assert found(check_cluster(cluster(*GOOD, replicas=silent)), "replicas").level is Level.UNKNOWN


def test_regions_must_cover_every_key_exactly_once() -> None:
    assert found(check_ranges(REGIONS, "here"), "ranges").level is Level.OK
    for kept, words in (((1, 2, 3), "no region below"), ((0, 2, 3), "no region between"), ((0, 1, 2), "on")):
        finding = found(check_ranges([REGIONS[at] for at in kept], "here"), "ranges")
        assert finding.level is Level.FAIL and words in finding.text
    wide = msgspec.structs.replace(REGIONS[1], end=b"")
    assert "overlap" in found(check_ranges([REGIONS[0], wide, *REGIONS[2:]], "here"), "ranges").text


@pytest.mark.parametrize("gone_after", [0, 1, 5, None])
def test_only_a_gap_that_lasts_is_reported_not_a_split_in_progress(gone_after: int | None) -> None:
    whole = RoutesReply(ClusterId(1), STORES, tuple(RegionRoute(region) for region in REGIONS))
    gap, pauses = msgspec.structs.replace(whole, regions=whole.regions[:-1]), list[float]()
    seen = stable_directory(
        lambda: whole if gone_after is not None and len(pauses) >= gone_after else gap, pauses.append
    )
    assert seen == (gap if gone_after is None else whole)
    assert sum(pauses) == pytest.approx(SETTLE_S if gone_after is None else gone_after * POLL_S)


# ---- data -----------------------------------------------------------------------------------------------------------

GROUP = GroupFacts(1, applied=90, commit=80, last=100)
PART = PartFacts("worker-00", exists=True, worker_id=0, map_bytes=1000, groups=(GROUP,), segments=(3, 4))
DATA = DataFacts(
    "/data",
    1_000_000,
    cluster_id=1,
    store_id=1,
    workers=1,
    catalog=tuple(CatalogFacts(region, 0, confirmed=True) for region in REGIONS),
    parts=(PART,),
)


def data_with(**change: object) -> list[Finding]:
    return check_data([msgspec.structs.replace(DATA, parts=(msgspec.structs.replace(PART, **change),))])


def lock(*, start_ms: int, primary_locked: bool | None = True) -> LockFacts:
    return LockFacts(b"k", b"p", start_ms, 3000, primary_locked)


def test_healthy_data_have_no_findings() -> None:
    assert {finding.level for finding in check_data([DATA])} == {Level.OK}
    assert GROUP.applied > GROUP.commit, "the commit index on disk may be outdated, so only the end of the log counts"


@pytest.mark.parametrize(
    ("change", "check", "level", "words"),
    [
        ({"exists": False}, "worker-dir", Level.FAIL, "4 replicas"),
        ({"error": "damage"}, "part", Level.FAIL, "damage"),
        ({"cluster_id": 1, "store_id": 2}, "part", Level.FAIL, "belongs to store 2"),
        ({"groups": (GroupFacts(1, 101, 80, 100),)}, "indexes", Level.FAIL, "applied 101 > last log entry 100"),
        ({"groups": (GroupFacts(1, 9, -1, -1),)}, "indexes", Level.FAIL, "has data and no log"),
        ({"locks": (lock(start_ms=900_000),)}, "locks", Level.WARN, '"k" is locked for 100 s'),
        ({"locks": (lock(start_ms=999_000),)}, "locks", Level.OK, "none abandoned"),
        ({"map_used_bytes": 950}, "map", Level.WARN, "95% full"),
        ({"stale_segments": ("wal-1",)}, "segments", Level.WARN, "wal-1 do not belong"),
        ({"slots": (SlotFacts(7, 0, alive=False, own=False),)}, "readers", Level.WARN, "process 7, which has ended"),
        ({"slots": (SlotFacts(7, 99, alive=True, own=False),)}, "readers", Level.WARN, "99 checkpoints old"),
        ({"deep": True, "records": 5}, "records", Level.OK, "5 records"),
        ({"deep": True, "records_bad": ("WRITE x: bad",)}, "records", Level.FAIL, "WRITE x: bad"),
    ],
)
def test_each_fault_of_the_data_has_a_finding(change: dict[str, object], check: str, level: Level, words: str) -> None:
    finding = found(data_with(**change), check)
    assert (finding.level, words in finding.text) == (level, True), finding.text


def test_a_lock_is_abandoned_if_it_has_expired_or_its_primary_is_decided() -> None:
    assert is_abandoned(lock(start_ms=0), 3001) and not is_abandoned(lock(start_ms=0), 3000)
    assert is_abandoned(lock(start_ms=0, primary_locked=False), 1)
    assert not is_abandoned(lock(start_ms=0, primary_locked=None), 1)


def test_two_copies_of_one_store_are_reported() -> None:
    finding = found(check_data([DATA, msgspec.structs.replace(DATA, path="/copy")]), "duplicate-store")
    assert finding.level is Level.FAIL and "/data and in /copy" in finding.text


def test_the_data_of_a_running_node_are_unknown_not_ok() -> None:
    facts = DataFacts("/data", 0, running=True, running_pid=7, parts=(PART,))
    assert found(check_data([facts]), "data").level is Level.UNKNOWN


# ---- the rest -------------------------------------------------------------------------------------------------------


def test_the_most_severe_finding_decides_about_the_exit_code() -> None:
    def made(*levels: Level) -> list[Finding]:
        return [Finding(level, "x", "y") for level in levels]

    assert worst(made(Level.OK, Level.UNKNOWN)) is Level.OK
    assert worst(made(Level.OK, Level.WARN)) is Level.WARN
    assert worst(made(Level.WARN, Level.FAIL)) is Level.FAIL


def test_the_script_with_remedies_executes_nothing() -> None:
    text = script([Finding(Level.FAIL, "x", "broken", ("rm -rf /",)), Finding(Level.OK, "y", "fine")])
    assert "#   rm -rf /" in text and "fine" not in text
    assert [line for line in text.splitlines() if line and not line.startswith("#")] == ["set -eu"]


def test_the_reader_table_of_lmdb_is_parsed() -> None:
    text = "    pid     thread     txnid\n    4711 7f0a2b5c6740 12\n    4712 7f0a2b5c6740 -\n"
    assert parse_reader_table(text, 20) == [ReaderSlot(4711, 8), ReaderSlot(4712, -1)]
    assert parse_reader_table("(no active readers)\n", 20) == []


@pytest.mark.parametrize(
    ("zones", "rtt_us", "leader_zone", "is_advised"),
    [
        ("abc", 30_000, "", True),
        ("abc", 30_000, "a", False),
        ("abc", 900, "", False),
        ("aaa", 30_000, "", False),
        ("", 30_000, "", False),
    ],
)
def test_a_leader_zone_is_advised_for_distant_zones(
    zones: str, rtt_us: int, leader_zone: str, is_advised: bool
) -> None:
    layout = Layout(REGIONS[0], {StoreId(at): Labels(zone) for at, zone in enumerate(zones, 1)}, leader_zone)
    first = msgspec.structs.replace(node(1), layout=layout, rtt_us=((StoreId(2), 500), (StoreId(3), rtt_us)))
    findings = check_cluster(cluster(first, node(2), node(3)))
    assert ("schedule.leader_zone" in script(findings)) == is_advised
    assert worst(findings) is Level.OK


def test_the_remedy_for_a_format_that_an_absent_store_keeps_low_is_that_of_the_nodes() -> None:
    problem = Problem("data-format", "store 3 is absent", "start that node")
    findings = check_cluster(cluster(node(1, formats=NodeFormats(7, 7, 1), problems=(problem,))))
    assert all("--raise" not in " ".join(one.fix) for one in findings if one.level is Level.FAIL)
