"""Opening a log removes an incomplete end, and refuses other damage with its position. An incomplete end is never
mistaken for other damage, and other damage is never mistaken for an incomplete end."""

import random
import struct
from itertools import pairwise
from pathlib import Path

import pytest
from google_crc32c import extend

from nokv.proto.ids import LogIndex
from nokv.storage.disk import SECTOR_BYTES, RealDisk
from nokv.storage.engine import REJOIN_REMEDY, CorruptionError, StorageError
from nokv.storage.raft_log import RaftLog
from nokv.storage.wal.log import Wal
from nokv.storage.wal.records import RECORD_OVERHEAD_BYTES, RecordKind
from nokv.storage.wal.segments import (
    SEGMENT_HEADER_BYTES,
    SILENT_FORMAT,
    SegmentScan,
    encode_header,
    segment_name,
    segment_number,
)
from tests.server.storage.logs import (
    NO_LIMIT,
    State,
    conf_state,
    contents,
    disk_with,
    entries,
    entry,
    hard_state,
    metadata,
    payload,
    region,
    save,
    small_wal,
    state_of,
)
from tests.sim.environment.memory_disk import MemoryDisk

GROUPS = [region(1), region(2)]
States = tuple[State, ...]


def states_of(wal: Wal) -> States:
    return tuple(state_of(RaftLog(wal, group)) for group in GROUPS)


def places(files: dict[str, bytes], *, marks: bool = True) -> list[tuple[int, int, int]]:
    """(segment, offset, end) of all records of a valid log. `marks`: include SYNCED records."""
    return [
        (segment, offset, offset + length)
        for segment, data in sorted((segment_number(name) or 0, data) for name, data in files.items())
        for head, _payload, offset, length in SegmentScan(segment, data, last=False)
        if marks or head.kind != RecordKind.SYNCED
    ]


def written_log(seed: int, records: int, size_max: int) -> tuple[dict[str, bytes], list[tuple[int, int]], list[States]]:
    """The files of a synced log, the end of each record (segment, offset), and the state of the groups after each
    record."""
    rng = random.Random(seed)
    disk = MemoryDisk()
    wal = small_wal(disk)
    logs = [RaftLog(wal, group) for group in GROUPS]
    states = [states_of(wal)]
    while wal.position < records:
        log = rng.choice(logs)
        draw = rng.random()
        before = wal.position
        if draw < 0.75:
            back = rng.choice([0, 0, 0, 1]) if log.last_index() >= log.first_index() else 0
            log.append([entry(log.last_index() + 1 - back, rng.randint(1, 9), payload(rng, size_max))])
        elif draw < 0.85:
            log.set_hard_state(hard_state(before, 1, 2))
        elif draw < 0.9:
            log.set_conf_state(conf_state(*range(before % 5)))
        elif draw < 0.97 and log.last_index() > log.first_index():
            log.compact(LogIndex(rng.randint(log.first_index(), log.last_index())))
        elif draw >= 0.97:
            log.apply_snapshot(metadata(log.last_index() + 3, 4, 1))
        assert wal.position <= before + 1
        if wal.position > before:
            save(wal)
            states.append(states_of(wal))
    files = contents(disk)
    ends = [(segment, end) for segment, _offset, end in places(files, marks=False)]
    return files, [(1, SEGMENT_HEADER_BYTES), *ends], states


@pytest.fixture(scope="module")
def one_segment() -> tuple[bytes, list[int], list[States]]:
    """A log as `written_log` returns it, with one segment of nearly 64 KiB."""
    files, ends, states = written_log(seed=1, records=70, size_max=3200)
    name = segment_name(1)
    count = sum(segment == 1 for segment, _ in ends)
    assert 55_000 < len(files[name]) <= 64 << 10
    return files[name], [offset for _, offset in ends[:count]], states[:count]


@pytest.mark.soak
@pytest.mark.parametrize("step", [pytest.param(1, marks=pytest.mark.soak), 11])
def test_a_tail_torn_at_any_byte_is_cut_off(one_segment: tuple[bytes, list[int], list[States]], step: int) -> None:
    """`./run soak` tries every byte. Each commit tries some of the bytes, and another test tries every
    record boundary."""
    data, ends, states = one_segment
    for cut in range(0, len(data), step):
        disk = disk_with({segment_name(1): data[:cut]})
        wal = small_wal(disk)
        whole = max((at for at, end in enumerate(ends) if end <= cut), default=0)
        assert wal.position == whole
        assert disk.size(segment_name(1)) - ends[whole] in (0, RECORD_OVERHEAD_BYTES), (
            "a SYNCED record may follow the last complete record"
        )
        if cut in (ends[whole], ends[whole] + 1, ends[whole] + 28):
            assert states_of(wal) == states[whole]


def test_a_log_cut_at_a_record_boundary_continues(one_segment: tuple[bytes, list[int], list[States]]) -> None:
    data, ends, states = one_segment
    for whole, boundary in enumerate(ends):
        for cut in (boundary - 1, boundary, boundary + 1):
            disk = disk_with({segment_name(1): data[:cut]})
            wal = small_wal(disk)
            expected = whole - (cut < boundary) if whole else 0
            assert states_of(wal) == states[expected]
            log = RaftLog(wal, GROUPS[0])
            log.append([entry(log.last_index() + 1, 77, b"new")])
            save(wal)
            after = states_of(wal)
            assert states_of(small_wal(disk)) == after != states[expected]


def test_a_torn_tail_followed_by_zeros_is_cut_off(one_segment: tuple[bytes, list[int], list[States]]) -> None:
    data, ends, states = one_segment
    for whole, boundary in enumerate(ends):
        for zeros in (1, 7, 24, 25, 29, 600, 5000):
            wal = small_wal(disk_with({segment_name(1): data[:boundary] + bytes(zeros)}))
            assert states_of(wal) == states[whole]
    for sector in range(SECTOR_BYTES, len(data), SECTOR_BYTES):
        torn = data[:sector] + bytes(len(data) - sector)
        whole = max(at for at, end in enumerate(ends) if end <= sector or not any(data[sector:end]))
        assert states_of(small_wal(disk_with({segment_name(1): torn}))) == states[whole]


def header_of(version: int) -> bytes:
    """The header of a log's first segment in this log format."""
    header = struct.pack("<8sIQQ", b"NOKVWAL\n", version, 1, 1)
    return header + extend(0, header).to_bytes(4, "little")


def test_a_hole_is_torn_unless_it_was_synced() -> None:
    """Before a sync has ended, a disk may write sectors in any order. So a power failure may leave only the later
    sectors."""
    disk, name = MemoryDisk(), segment_name(1)
    wal = small_wal(disk)
    log = RaftLog(wal, region(1))
    log.append(entries(1, 3, size=100))
    save(wal)
    synced = disk.size(name)
    log.append(entries(4, 9, size=1500))
    wal.flush()
    written = contents(disk)[name]
    ends = [end for _segment, _start, end in places({name: written}, marks=False)]
    save(wal)
    log.append(entries(10, 10))
    save(wal)
    later = contents(disk)[name]
    silent = header_of(SILENT_FORMAT) + written[SEGMENT_HEADER_BYTES:]
    starts = [synced, *range(synced + SECTOR_BYTES - synced % SECTOR_BYTES, len(written) - SECTOR_BYTES, SECTOR_BYTES)]
    for start, end in pairwise(starts):
        hole = bytes(end - start)
        opened = small_wal(disk_with({name: written[:start] + hole + written[end:]}))
        assert opened.position == sum(boundary <= start for boundary in ends)
        for files in (later, silent):
            assert_refused({name: files[:start] + hole + files[end:]}, 1)


def assert_refused(files: dict[str, bytes], segment: int, offset: int | None = None) -> str:
    """Check that opening the log raises an error with position and remedy, and changes nothing."""
    disk = disk_with(files)
    with pytest.raises(CorruptionError) as caught:
        small_wal(disk)
    assert contents(disk) == files
    text = str(caught.value)
    assert segment_name(segment) in text
    assert REJOIN_REMEDY in text
    if offset is not None:
        assert f"offset {offset}:" in text
    return text


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("part", range(4))
def test_a_flipped_bit_is_refused_with_its_position(part: int) -> None:
    rng = random.Random(100 + part)
    files, _, _ = written_log(seed=2, records=400, size_max=1100)
    records = places(files)
    assert len(files) >= 3
    for _ in range(500):
        name = rng.choice(sorted(files))
        segment = segment_number(name) or 0
        data = bytearray(files[name])
        at = rng.randrange(len(data))
        data[at] ^= rng.randrange(1, 256)
        offset = max((start for number, start, _end in records if number == segment and start <= at), default=0)
        assert_refused({**files, name: bytes(data)}, segment, offset)


def test_every_flip_in_the_last_record_is_refused() -> None:
    files, _, _ = written_log(seed=3, records=9, size_max=40)
    name, data = segment_name(1), files[segment_name(1)]
    _segment, start, end = places(files, marks=False)[-1]
    for at in range(start, end):
        for bit in range(8):
            flipped = bytearray(data)
            flipped[at] ^= 1 << bit
            assert_refused({name: bytes(flipped)}, 1, start)


def test_a_cut_in_an_earlier_segment_is_refused() -> None:
    files, ends, _ = written_log(seed=4, records=150, size_max=2000)
    first = segment_name(1)
    assert len(files) >= 2
    boundaries = [offset for segment, offset in ends if segment == 1]
    for cut in [*boundaries[:-1], boundaries[-1] - 1, boundaries[3] + 5, 0, 5, 31]:
        disk = disk_with({**files, first: files[first][:cut]})
        with pytest.raises(CorruptionError, match="replace the store"):
            small_wal(disk)


def test_a_missing_segment_is_refused() -> None:
    files, _, _ = written_log(seed=5, records=300, size_max=2500)
    names = sorted(files)
    assert len(names) >= 4
    for missing in names[:-1]:
        text = assert_refused(
            {name: data for name, data in files.items() if name != missing}, segment_number(missing) or 0
        )
        assert "missing" in text


def test_exchanged_segments_are_refused() -> None:
    files, _, _ = written_log(seed=5, records=300, size_max=2500)
    names = sorted(files)
    exchanged = {**files, names[0]: files[names[1]], names[1]: files[names[0]]}
    assert "header" in assert_refused(exchanged, 1, 0)


def test_a_record_written_to_the_wrong_place_is_refused() -> None:
    files, _, _ = written_log(seed=6, records=20, size_max=40)
    name, data = segment_name(1), files[segment_name(1)]
    records = [(start, end) for _segment, start, end in places(files, marks=False)]
    (fifth, after), (last, end) = records[4], records[-1]
    assert "found record 20 instead of record 21" in assert_refused({name: data + data[last:end]}, 1, len(data))
    skipped = data[:fifth] + data[after:]
    text = assert_refused({name: skipped}, 1, fifth + RECORD_OVERHEAD_BYTES)
    assert "found record 6 instead of record 5" in text


def test_a_bad_record_followed_by_valid_ones_is_reported() -> None:
    files, _, _ = written_log(seed=6, records=20, size_max=40)
    data = bytearray(files[segment_name(1)])
    _segment, start, end = places(files, marks=False)[7]
    data[start + 27] ^= 1
    text = assert_refused({segment_name(1): bytes(data)}, 1, start)
    assert f"a valid record follows at offset {end}" in text


def test_an_incomplete_new_segment_is_removed() -> None:
    files, _, states = written_log(seed=7, records=60, size_max=40)
    header = encode_header(2, 61)
    for left in (b"", header[:1], header[:31], bytes(10), bytes(32), bytes(100)):
        disk = disk_with({**files, segment_name(2): left})
        wal = small_wal(disk)
        assert disk.names() == [segment_name(1)]
        assert states_of(wal) == states[-1]
    wal = small_wal(disk_with({**files, segment_name(2): header}))
    assert states_of(wal) == states[-1]
    assert wal.position == 60
    assert_refused({**files, segment_name(2): encode_header(2, 62)}, 2, 0)
    assert_refused({**files, segment_name(2): header[:31] + b"\xff"}, 2, 0)


def test_a_log_in_an_unknown_format_is_refused_with_the_format() -> None:
    files, _, _ = written_log(seed=7, records=5, size_max=40)
    disk = disk_with({segment_name(1): header_of(3) + files[segment_name(1)][32:]})
    with pytest.raises(StorageError, match="log format 3, this program reads 1 and 2") as caught:
        small_wal(disk)
    assert not isinstance(caught.value, CorruptionError)


def test_a_log_of_the_previous_format_continues_in_a_new_segment() -> None:
    """If older programs found unknown records in a segment of their own format, they would report damage instead of a
    newer format."""
    files, _, states = written_log(seed=7, records=5, size_max=40)
    disk = disk_with({segment_name(1): header_of(SILENT_FORMAT) + files[segment_name(1)][32:]})
    wal = small_wal(disk)
    assert states_of(wal) == states[-1]
    RaftLog(wal, region(3)).append(entries(1, 2))
    save(wal)
    again = small_wal(disk)
    assert states_of(again) == states[-1] and again.position == 7
    assert disk.read(segment_name(1), 32, disk.size(segment_name(1)) - 32) == files[segment_name(1)][32:]
    assert again.file_segment == 2


def test_a_real_log_that_lacks_two_bytes_loses_only_its_last_record(tmp_path: Path) -> None:
    wal = small_wal(RealDisk(tmp_path))
    log = RaftLog(wal, region(1))
    log.append([entry(1), entry(2)])
    save(wal)
    wal.close()
    file = tmp_path / segment_name(1)
    file.write_bytes(file.read_bytes()[:-2])
    wal = small_wal(RealDisk(tmp_path))
    assert RaftLog(wal, region(1)).entries(LogIndex(1), LogIndex(2), NO_LIMIT) == [entry(1)]
    assert wal.position == 1
    wal.close()
