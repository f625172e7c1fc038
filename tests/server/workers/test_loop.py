"""The loop of a worker on a simulated machine: checkpoints, full disks, log collection, ticks and
replies to clients."""

import errno
import select
from collections.abc import Callable, Sequence
from copy import deepcopy

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nokv.config import NodeConfig, StorageSection
from nokv.proto.control import CONFIRMATION_TERM, PeerTsoGrant, Stores, TransferLeaderRequest
from nokv.proto.frame import Kind
from nokv.proto.ids import LogIndex, PeerId, RegionId, StoreId, Term, Ts
from nokv.proto.raft import HardState
from nokv.status.process_status import DialMetrics
from nokv.storage.disk import raise_os_error
from nokv.storage.engine import ColumnFamily
from nokv.storage.keys import versioned_key
from nokv.storage.raft_log import RaftLog
from nokv.storage.wal.log import SEGMENT_BYTES_MIN, Wal
from nokv.storage.wal.reclaimer import LogReclaimer
from nokv.workers.base.checkpoint import SMALL_CHECKPOINT_DIVISOR
from nokv.workers.base.disk_quota import PAUSE_MS_MAX, DiskQuota
from nokv.workers.environment import LogSyncer
from nokv.workers.loop import DISK_CHECK_MS, Loop, TickTimer, join_frames
from tests.server.storage.logs import entries, region, small_wal
from tests.server.workers.cluster import Cluster
from tests.server.workers.cluster import region as new_region
from tests.sim.environment.memory_disk import MemoryDisk

CONFIG = NodeConfig(storage=StorageSection(checkpoint_bytes=80_000, segment_bytes=SEGMENT_BYTES_MIN))


class Still:
    """A machine on which nothing happens by itself. The class replaces the environment, wake-up, syncer, link and
    transport of a loop."""

    fd = -1
    behind = busy = has_unsent = False
    durable = sent = dropped = 0

    def __init__(self) -> None:
        self.now_ms = 1000

    def boot_ms(self) -> int:
        return self.now_ms

    wall_ms = boot_ms

    def stopwatch_ns(self) -> int:
        return self.now_ms * 1_000_000

    def used(self) -> tuple[int, int, int]:
        return 0, 0, 0

    def cpu_quota(self) -> float | None:
        """See Environment."""
        return None

    def cpu_times(self) -> tuple[int, int]:
        return 0, 0

    def wake_up(self) -> Still:
        return self

    def syncer(self, wal: Wal, *, sync: bool) -> Still:
        return self

    def request(self, position: int) -> None: ...
    def finished(self) -> None: ...
    def stop(self) -> None: ...
    def set(self) -> None: ...
    def clear(self) -> None: ...
    def close(self) -> None: ...
    def set_stores(self, stores: Stores) -> None: ...

    def update(self) -> DialMetrics:
        return DialMetrics()

    def receive(self, most: int) -> list[list[bytes]]:
        return []

    def send(self, *message: StoreId | Sequence[bytes]) -> bool:
        return True


class Recording(Still):
    """A machine that records syncs and messages to other stores. A sync lasts until the test ends it."""

    def __init__(self, now_ms: int) -> None:
        self.now_ms = now_ms
        self.syncs: list[int] = []
        self.receivers: list[int] = []

    def request(self, position: int) -> None:
        self.syncs.append(position)
        self.busy = True

    def send(self, *message: StoreId | Sequence[bytes]) -> bool:
        self.receivers += [part for part in message if isinstance(part, int)]
        return True


def two_regions(stores: int) -> tuple[Cluster, Recording, Callable[..., None]]:
    """A cluster whose first store leads two regions, and a function that runs its loop once with puts of some keys."""
    cluster = Cluster(new_region(1, b"", b"m", stores), new_region(2, b"m", b"", stores), stores=stores)
    for region_id in (1, 2):
        cluster.send(
            cluster.leader(region_id), Kind.TRANSFER_LEADER, TransferLeaderRequest(StoreId(1)), region_id=region_id
        )
    cluster.run(1000)
    core, inbox, here = cluster.core(1), cluster.stores[StoreId(1)].inbox, Recording(cluster.now_ms)
    loop = Loop(core, core.host.config, here, here, lambda: 1 << 40, here)  # type: ignore[arg-type]
    loop.run_once(())
    here.receivers.clear()

    def run_pass(*keys: bytes) -> None:
        for key in keys:
            cluster.put(1, key, b"v", region_id=1 + (key >= b"m"))
        core.host.issued.receive(PeerTsoGrant(cluster.timestamp(), CONFIRMATION_TERM), core.host.effects, here.now_ms)
        while inbox:
            core.receive(*inbox.pop(), here.now_ms)
        loop.run_once(())

    return cluster, here, run_pass


@pytest.mark.pure_python
def test_writes_of_several_regions_share_a_sync_and_a_message_to_each_store() -> None:
    cluster, here, run_pass = two_regions(stores=3)
    before = cluster.core(1).wal.position
    run_pass(b"a", b"z")
    assert (here.syncs, sorted(here.receivers)) == ([before + 2], [2, 3])


@pytest.mark.pure_python
def test_all_writes_that_arrive_during_a_sync_share_the_next_one() -> None:
    """This includes the write that waits for the previous entry of its region."""
    cluster, here, run_pass = two_regions(stores=1)
    core = cluster.core(1)
    run_pass(b"a")
    run_pass(b"b", b"z")
    here.busy = False
    core.host.synced(core.wal.sync())
    run_pass()
    assert here.syncs[1:] == [core.wal.position]
    assert [len(replica.pipeline) for replica in core.host.replicas.values()] == [1, 1]


@pytest.mark.pure_python
@pytest.mark.parametrize("was_full", [False, True])
def test_a_tick_writes_a_new_commit_index_without_a_sync(was_full: bool) -> None:
    cluster, here, run_pass = two_regions(stores=1)
    core = cluster.core(1)
    disk = cluster.stores[StoreId(1)].disk
    run_pass(b"a")
    here.busy = False
    core.host.synced(core.wal.sync())
    run_pass()
    here.syncs.clear()

    if was_full:
        disk.capacity_bytes = sum(map(disk.size, disk.names()))
        here.now_ms += CONFIG.raft.tick_ms
        run_pass()
        disk.capacity_bytes = None
    here.now_ms += CONFIG.raft.tick_ms
    run_pass()

    after_crash = RaftLog(Wal(deepcopy(disk)), RegionId(1))
    assert after_crash.initial_state()[0].commit == after_crash.last_index()
    assert not here.syncs


@pytest.mark.pure_python
def test_on_a_full_disk_checkpoints_are_small() -> None:
    """The data file already has the size that large checkpoints need. So with small checkpoints, deletes and garbage
    collection need no more space."""
    core, here, free_bytes = Cluster(stores=1, config=CONFIG).core(1), Still(), 1 << 40
    loop = Loop(core, CONFIG, here, here, lambda: free_bytes, here)  # type: ignore[arg-type]
    value = b"v" * (CONFIG.storage.checkpoint_bytes // SMALL_CHECKPOINT_DIVISOR)
    core.engine.put(ColumnFamily.WRITE, versioned_key(b"k", Ts(1)), bytes(1) + value)
    loop.run_once(())
    assert not core.host.checkpoint.blocks_engine
    free_bytes = CONFIG.storage.free_bytes_min - 1
    here.now_ms += DISK_CHECK_MS
    loop.run_once(())
    assert core.host.checkpoint.blocks_engine


@pytest.mark.pure_python
def test_a_full_quota_is_named_and_outlasts_a_check_of_the_free_space(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    cluster, here, run_pass = two_regions(stores=1)
    state = cluster.core(1).host.state
    with monkeypatch.context() as patch:
        patch.setattr(MemoryDisk, "append", lambda *_: raise_os_error(OSError(errno.EDQUOT, ""), "appending"))
        run_pass(b"a")

    for _ in range(3):
        here.now_ms += DISK_CHECK_MS
        run_pass()
        assert state.is_disk_full and state.free_bytes <= StorageSection().free_bytes_min
    here.now_ms += 3 * DISK_CHECK_MS
    run_pass()

    assert not state.is_disk_full
    assert "quota of the user or group exceeded" in caplog.text and "nearly full" not in caplog.text


def test_the_pause_after_a_full_quota_doubles_until_writes_have_succeeded_for_long() -> None:
    quota, now_ms, pauses_s = DiskQuota(), 0, []
    for free_ms in (0, 0, 0, 0, 0, 0, 2 * PAUSE_MS_MAX):
        refused_ms = now_ms = now_ms + free_ms
        quota.refused(now_ms)
        quota.refused(now_ms)
        while quota.is_full:
            now_ms += 1000
            quota.check(now_ms, is_failing=False)
        pauses_s.append((now_ms - refused_ms) // 1000)
    assert pauses_s == [5, 10, 20, 40, 60, 60, 5]


def test_a_quota_stays_full_while_writes_fail() -> None:
    quota = DiskQuota()
    quota.refused(0)
    quota.check(2 * PAUSE_MS_MAX, is_failing=True)
    assert quota.is_full


@pytest.mark.pure_python
def test_the_core_knows_while_its_log_cannot_be_written() -> None:
    """A core that is told to stop transfers its leaderships. Each pass tries again to write the log."""
    cluster, here = Cluster(stores=1, config=CONFIG), Still()
    core, disk = cluster.core(1), cluster.stores[StoreId(1)].disk
    loop = Loop(core, CONFIG, here, here, lambda: 1 << 40, here)  # type: ignore[arg-type]
    disk.capacity_bytes = sum(map(disk.size, disk.names()))
    RaftLog(core.wal, RegionId(1)).set_hard_state(HardState(Term(1), PeerId(0), LogIndex(0)))
    loop._flush()
    loop.run_once(())
    assert core.host.state.is_log_full
    disk.capacity_bytes = None
    loop.run_once(())
    assert not core.host.state.is_log_full


@pytest.mark.pure_python
def test_old_log_files_are_removed_by_the_ticks_after_a_checkpoint() -> None:
    """An idle store takes no further checkpoint, and may have a long log."""
    core, here = Cluster(stores=1, config=CONFIG).core(1), Still()
    loop = Loop(core, CONFIG, here, here, lambda: 1 << 40, here)  # type: ignore[arg-type]
    log = RaftLog(core.wal, RegionId(9))
    log.append(entries(1, 200, size=3000))
    log.compact(LogIndex(199))
    core.wal.flush()
    loop._collect()
    assert core.wal.statistics().segments >= 10
    for _ in range(20):
        core.wal.sync()
        here.now_ms += CONFIG.raft.tick_ms
        loop.run_once(())
    assert core.wal.statistics().segments <= 2


@pytest.mark.pure_python
def test_an_unneeded_log_file_is_removed_if_the_log_cannot_be_written() -> None:
    """No checkpoint can free space on a full disk, so the file is removed without one."""
    cluster, here = Cluster(stores=1, config=CONFIG), Still()
    core, disk = cluster.core(1), cluster.stores[StoreId(1)].disk
    loop = Loop(core, CONFIG, here, here, lambda: 1 << 40, here)  # type: ignore[arg-type]
    log = RaftLog(core.wal, RegionId(9))
    log.append(entries(1, 30, size=3000))
    log.compact(LogIndex(29))
    core.wal.flush()
    loop._collect()
    core.wal.sync()
    disk.capacity_bytes = sum(map(disk.size, disk.names()))
    log.append(entries(31, 32, size=3000))
    loop._flush()
    assert core.host.state.is_log_full
    loop.run_once(())
    assert not core.host.state.is_log_full


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [([3, 4], [7]), ([10], [10]), ([4, 6], [10]), ([4, 6, 1], [10, 1]), ([9, 9, 9], [9, 9, 9]), ([30, 2, 2], [30, 4])],
)
def test_long_answers_are_split_between_frames(sizes: list[int], expected: list[int]) -> None:
    frames = [bytes([at]) * size for at, size in enumerate(sizes)]
    messages = join_frames(frames, 10)
    assert b"".join(messages) == b"".join(frames)
    assert [len(message) for message in messages] == expected


TICK_MS = 100


def test_short_ticks_have_the_configured_length() -> None:
    """Ticks are short while any replica is awake."""
    ticking = TickTimer(TICK_MS)
    ticking.restart(1003, 1)
    assert (ticking.due_ms, ticking.ticks) == (1103, 1)


def test_long_ticks_end_at_multiples_of_their_length() -> None:
    """The first long tick is shorter than the following ones, and counts for fewer ticks."""
    ticking = TickTimer(TICK_MS)
    for began_ms, ticks in ((1003, 2), (1150, 1), (1200, 4), (1599, 1)):
        ticking.restart(began_ms, 4)
        assert (ticking.due_ms % 400, ticking.ticks) == (0, ticks)
        assert 0 < ticking.due_ms - began_ms <= 400


def test_a_long_tick_can_be_shortened() -> None:
    """When a replica wakes up, the next tick is short and comes no later than the end of the long tick."""
    ticking = TickTimer(TICK_MS)
    ticking.restart(1200, 4)
    ticking.shorten(1250)
    assert (ticking.due_ms, ticking.ticks) == (1350, 1)
    ticking.shorten(1300)
    assert ticking.due_ms == 1350
    ticking.restart(1200, 4)
    ticking.shorten(1570)
    assert (ticking.due_ms, ticking.ticks) == (1600, 1)


@given(
    st.integers(0, 1000),
    st.lists(st.tuples(st.integers(1, 5), st.integers(0, 700), st.integers(0, 500)), min_size=1, max_size=40),
)
def test_no_period_has_more_ticks_than_fit_into_it(start_ms: int, steps: list[tuple[int, int, int]]) -> None:
    """At most one tick more than fit into a period may be counted. Each step is (ticks that may pass at once, delay of
    the next tick, time until a replica wakes up)."""
    ticking, now_ms = TickTimer(TICK_MS), start_ms
    ticking.restart(now_ms, 1)
    counted = [(now_ms, 0)]
    for rest_ticks, late_ms, woken_ms in steps:
        if now_ms + woken_ms < ticking.due_ms:
            ticking.shorten(now_ms + woken_ms)
        now_ms = ticking.due_ms + late_ms
        counted.append((now_ms, counted[-1][1] + ticking.ticks))
        ticking.restart(now_ms, rest_ticks)
    for at, (began_ms, before) in enumerate(counted):
        for ended_ms, after in counted[at:]:
            assert after - before <= (ended_ms - began_ms) // TICK_MS + 1


DEADLINE_S = 20.0


@pytest.mark.parametrize("sync", [True, False])
def test_old_segments_are_removed_whether_the_log_is_synced_or_not(sync: bool) -> None:
    """With `storage.sync` off, the positions for which the reclaimer waits still advance."""
    disk = MemoryDisk()
    wal = small_wal(disk)
    log, reclaimer, syncer = RaftLog(wal, region(1)), LogReclaimer(wal), LogSyncer(wal, sync=sync)
    log.append(entries(1, 100, size=3000))
    log.compact(LogIndex(99))
    wal.flush()
    segments, syncs = len(disk.names()), disk.syncs
    for _ in range(segments):
        reclaimer.step()
        position = wal.flush()
        if position > syncer.durable:
            syncer.request(position)
            assert select.select([syncer.fd], [], [], DEADLINE_S)[0]
            assert syncer.finished() is not None
    syncer.stop()
    assert len(disk.names()) == 1 < segments
    assert (disk.syncs > syncs) is sync
