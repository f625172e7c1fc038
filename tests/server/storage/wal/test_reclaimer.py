"""The reclaimer of log segments removes segments without live records, keeps all live records, and works in limited
steps."""

from random import Random

import pytest

from nokv.proto.ids import LogIndex
from nokv.storage.engine import CorruptionError
from nokv.storage.raft_log import RaftLog
from nokv.storage.wal.log import Wal
from nokv.storage.wal.place import Place
from nokv.storage.wal.reclaimer import COPY_BYTES, RECORD_COST_BYTES, LogReclaimer
from nokv.storage.wal.segments import segment_name
from tests.server.storage.logs import (
    NO_LIMIT,
    conf_state,
    contents,
    disk_with,
    entries,
    hard_state,
    metadata,
    region,
    save,
    small_wal,
    state_of,
)
from tests.sim.environment.memory_disk import MemoryDisk


def settle(wal: Wal, reclaimer: LogReclaimer, rounds: int = 50) -> int:
    """Run reclaimer steps and syncs until no more space is freed. Returns the number of freed bytes."""
    freed = 0
    for _ in range(rounds):
        freed += reclaimer.step()
        save(wal)
    return freed


def busy_log(disk: MemoryDisk) -> tuple[Wal, RaftLog, RaftLog]:
    """A log with ten segments: the history of a busy group, and a few old records of an idle group."""
    wal = small_wal(disk, cache_bytes=0)
    busy, quiet = RaftLog(wal, region(1)), RaftLog(wal, region(2))
    quiet.apply_snapshot(metadata(5, 5, 1, 2))
    quiet.append(entries(6, 9, term=6))
    quiet.set_hard_state(hard_state(6, 1, 8))
    for first in range(1, 200, 10):
        busy.append(entries(first, first + 9, size=3000))
        busy.set_hard_state(hard_state(1, 1, first))
        wal.flush()
    busy.set_conf_state(conf_state(1, 2, 3))
    save(wal)
    return wal, busy, quiet


def test_no_live_record_is_removed() -> None:
    disk = MemoryDisk()
    wal, _, _ = busy_log(disk)
    before = contents(disk)
    assert settle(wal, LogReclaimer(wal)) == 0
    assert contents(disk) == before


def test_compacted_segments_are_removed_and_old_records_of_idle_groups_move() -> None:
    disk = MemoryDisk()
    wal, busy, quiet = busy_log(disk)
    busy.compact(LogIndex(190))
    states = state_of(busy), state_of(quiet)
    before = wal.statistics()
    freed = settle(wal, LogReclaimer(wal))
    after = wal.statistics()
    assert after.segments <= 2 < before.segments
    assert freed > 500_000
    assert after.log_bytes == sum(disk.size(name) for name in disk.names())
    assert (state_of(busy), state_of(quiet)) == states
    again = small_wal(disk)
    assert (state_of(RaftLog(again, region(1))), state_of(RaftLog(again, region(2)))) == states
    assert again.statistics().live_bytes == after.live_bytes


def test_all_segments_without_live_records_are_removed() -> None:
    """If each checkpoint removed only one segment, a log that grows faster would never shrink."""
    disk = MemoryDisk()
    wal, busy, _ = busy_log(disk)
    busy.compact(LogIndex(190))
    save(wal)
    assert wal.statistics().segments >= 10
    reclaimer = LogReclaimer(wal)
    reclaimer.step()
    steps = 1
    while reclaimer.unfinished:
        save(wal)
        reclaimer.step()
        steps += 1
        assert steps < 50
    assert wal.statistics().segments <= 2


def test_one_step_copies_a_bounded_number_of_bytes() -> None:
    disk = MemoryDisk()
    wal, busy, quiet = busy_log(disk)
    busy.compact(LogIndex(190))
    quiet_entries = quiet.entries(LogIndex(6), LogIndex(10), NO_LIMIT)
    reclaimer = LogReclaimer(wal)
    steps = 0
    while min(wal.table.uses) == 1:
        position = wal.position
        reclaimer.step(copy_bytes=1)
        # A step writes the small state of a group, one entry, and the RECLAIMED record.
        assert wal.position - position <= 5
        save(wal)
        steps += 1
        assert steps < 100
    assert steps > 3
    assert quiet.entries(LogIndex(6), LogIndex(10), NO_LIMIT) == quiet_entries


def test_many_small_records_are_copied_in_several_steps() -> None:
    """Each record costs a read. Ten thousand reads in one step would stop the worker for half a second."""
    wal = small_wal(MemoryDisk(), cache_bytes=0)
    busy, quiet = RaftLog(wal, region(1)), RaftLog(wal, region(2))
    quiet.append(entries(1, 600, size=8))
    for first in range(1, 200, 10):
        busy.append(entries(first, first + 9, size=3000))
        wal.flush()
    busy.compact(LogIndex(190))
    save(wal)
    reclaimer = LogReclaimer(wal)
    steps = []
    while not steps or reclaimer.unfinished:
        position = wal.position
        reclaimer.step()
        steps.append(wal.position - position)
        save(wal)
    assert len(steps) > 1
    assert max(steps) <= COPY_BYTES // RECORD_COST_BYTES + 5


def test_a_segment_stays_until_the_copies_are_durable() -> None:
    disk = MemoryDisk()
    wal, busy, _ = busy_log(disk)
    busy.compact(LogIndex(190))
    save(wal)
    reclaimer = LogReclaimer(wal)
    for _ in range(5):
        assert reclaimer.step() == 0
        assert segment_name(1) in disk.names()
    wal.flush()
    assert reclaimer.step() == 0
    assert segment_name(1) in disk.names()
    wal.sync()
    assert reclaimer.step() > 0
    assert segment_name(1) not in disk.names()


def test_a_regular_shutdown_leaves_no_segment_without_live_records() -> None:
    """The owner of the log syncs the last RECLAIMED record, and makes no further step."""
    disk = MemoryDisk()
    wal, busy, _ = busy_log(disk)
    reclaimer = LogReclaimer(wal)
    busy.compact(LogIndex(190))
    while segment_name(1) in disk.names():
        assert reclaimer.drop_reclaimed() == 0, "a segment must stay until it has a RECLAIMED record"
        reclaimer.step()
        wal.flush()
        assert reclaimer.drop_reclaimed() == 0, "a segment must stay until its RECLAIMED record is durable"
        wal.sync()
        reclaimer.drop_reclaimed()
    assert set(disk.names()) == {segment_name(segment) for segment in wal.table.uses}


def test_a_destroyed_group_keeps_no_segment() -> None:
    disk = MemoryDisk()
    wal, busy, quiet = busy_log(disk)
    busy.destroy()
    quiet.destroy()
    assert wal.statistics().live_bytes == 0
    assert wal.statistics().groups == 0
    settle(wal, LogReclaimer(wal))
    assert len(disk.names()) == 1
    assert small_wal(disk).statistics().groups == 0


def test_the_segment_being_written_is_never_reclaimed() -> None:
    disk = MemoryDisk()
    wal = small_wal(disk)
    log = RaftLog(wal, region(1))
    log.append(entries(1, 10, size=3000))
    log.compact(LogIndex(10))
    assert settle(wal, LogReclaimer(wal)) == 0
    assert disk.names() == [segment_name(1)]


def test_a_group_that_is_compacted_late_does_not_hold_an_unbounded_log() -> None:
    disk = MemoryDisk()
    wal = small_wal(disk, cache_bytes=0)
    late, busy = RaftLog(wal, region(1)), RaftLog(wal, region(2))
    late.append(entries(1, 20, size=3000))
    reclaimer = LogReclaimer(wal)
    largest = 0
    for index in range(1, 600):
        busy.append(entries(index, index, size=3000))
        if index % 5 == 0:
            busy.compact(LogIndex(index - 2))
        reclaimer.step(copy_bytes=5000)
        save(wal)
        largest = max(largest, wal.statistics().log_bytes)
    assert largest < 5 * (64 << 10)
    assert late.entries(LogIndex(1), LogIndex(21), NO_LIMIT) == entries(1, 20, size=3000)
    again = RaftLog(small_wal(disk), region(1))
    assert again.entries(LogIndex(1), LogIndex(21), NO_LIMIT) == entries(1, 20, size=3000)


def test_moved_entries_can_be_overwritten_compacted_and_moved_again() -> None:
    disk = MemoryDisk()
    wal = small_wal(disk, cache_bytes=0)
    lagging, busy = RaftLog(wal, region(1)), RaftLog(wal, region(2))
    lagging.append(entries(1, 8, size=100))
    reclaimer = LogReclaimer(wal)
    at = 1

    def churn() -> None:
        nonlocal at
        busy.append(entries(at, at + 40, size=3000))
        busy.compact(LogIndex(at + 39))
        at += 41
        save(wal)
        settle(wal, reclaimer, rounds=6)

    churn()
    lagging.append(entries(9, 12, size=100))
    churn()
    lagging.append(entries(6, 7, term=2, size=100))
    churn()
    lagging.compact(LogIndex(3))
    churn()
    expected = entries(4, 5, size=100) + entries(6, 7, term=2, size=100)
    assert lagging.entries(LogIndex(4), LogIndex(8), NO_LIMIT) == expected
    assert min(wal.table.uses) > 4
    again = RaftLog(small_wal(disk), region(1))
    assert again.entries(LogIndex(4), LogIndex(8), NO_LIMIT) == expected
    assert again.term(LogIndex(3)) == 1


def test_a_reclamation_that_a_crash_interrupted_is_finished_by_opening() -> None:
    disk = MemoryDisk()
    wal, busy, quiet = busy_log(disk)
    busy.compact(LogIndex(190))
    reclaimer = LogReclaimer(wal)
    reclaimer.step()
    save(wal)
    states = state_of(busy), state_of(quiet)
    assert segment_name(1) in disk.names()
    again = small_wal(disk)
    assert segment_name(1) not in disk.names()
    assert (state_of(RaftLog(again, region(1))), state_of(RaftLog(again, region(2)))) == states


def test_a_missing_segment_is_reported_unless_it_was_reclaimed() -> None:
    disk = MemoryDisk()
    wal, busy, _ = busy_log(disk)
    busy.compact(LogIndex(190))
    reclaimer = LogReclaimer(wal)
    while segment_name(2) in disk.names():
        reclaimer.step()
        save(wal)
    files = contents(disk)
    noted = segment_name(wal.reclaimed)
    assert noted == min(files)
    small_wal(disk_with({name: data for name, data in files.items() if name > noted}))
    needed = segment_name(wal.reclaimed + 1)
    with pytest.raises(CorruptionError, match=f"{needed} offset 0: the file is missing"):
        small_wal(disk_with({name: data for name, data in files.items() if name > needed}))


def test_a_damaged_live_record_is_reported_with_its_position() -> None:
    disk = MemoryDisk()
    wal, busy, _ = busy_log(disk)
    busy.compact(LogIndex(190))
    place = wal.groups[region(2)].place(LogIndex(7))
    disk.overwrite(segment_name(place.segment), place.offset + 30, b"!")
    with pytest.raises(CorruptionError, match=f"{segment_name(place.segment)} offset {place.offset}"):
        LogReclaimer(wal).step()
    save(wal)
    assert segment_name(1) in disk.names()


def damage_record(disk: MemoryDisk, place: Place) -> None:
    disk.flip_bit(segment_name(place.segment), place.offset + place.length - 6, 0)


def test_new_segments_replace_damaged_votes_and_obsolete_entries() -> None:
    disk = MemoryDisk()
    wal, busy, quiet = busy_log(disk)
    damage_record(disk, wal.group(region(1)).place(LogIndex(50)))
    damage_record(disk, wal.group(region(1)).hard_state_place)
    damage_record(disk, wal.group(region(2)).base_place)
    busy.compact(LogIndex(120))
    expected = [state_of(busy), state_of(quiet)]
    old_names = disk.names()

    LogReclaimer(wal).replace_all_segments()

    disk.crash(Random(1))
    reopened = small_wal(disk)
    assert [state_of(RaftLog(reopened, region(number))) for number in (1, 2)] == expected
    assert not set(old_names) & set(disk.names())


def test_a_damaged_live_entry_is_written_again_from_the_cache() -> None:
    disk = MemoryDisk()
    wal = small_wal(disk)
    RaftLog(wal, region(1)).append(entries(1, 9))
    save(wal)
    damage_record(disk, wal.group(region(1)).place(LogIndex(5)))

    LogReclaimer(wal).replace_all_segments()

    assert RaftLog(small_wal(disk), region(1)).entries(LogIndex(1), LogIndex(10), NO_LIMIT) == entries(1, 9)


def test_no_segment_is_removed_if_a_live_entry_cannot_be_read() -> None:
    disk = MemoryDisk()
    wal, _, _ = busy_log(disk)
    damage_record(disk, wal.group(region(1)).place(LogIndex(150)))
    old_names = disk.names()

    with pytest.raises(CorruptionError):
        LogReclaimer(wal).replace_all_segments()

    assert set(old_names) <= set(disk.names())
    with pytest.raises(CorruptionError):
        small_wal(disk)
