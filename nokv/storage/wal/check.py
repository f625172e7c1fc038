"""Verifies the segments of a log that is in use. Otherwise damage would stay unnoticed until the next start needs the
log."""

from collections.abc import Generator
from typing import Final

from nokv.storage.disk import Disk
from nokv.storage.wal.groups import SegmentTable
from nokv.storage.wal.records import HEAD_BYTES, RecordKind, decode_head, read_record
from nokv.storage.wal.segments import SEGMENT_HEADER_BYTES, SegmentScan, damage, segment_name

STEP_BYTES: Final = 32 << 10
"""Bytes that one step verifies, unless a record is longer.

Even with the smallest records, a step takes only about a millisecond.
"""


def check_segments(disk: Disk, table: SegmentTable) -> Generator[None]:
    """Verify the flushed records in steps. The log may change between the steps. Raises CorruptionError."""
    for segment, use in list(table.uses.items()):
        if segment not in table.uses or use.size_bytes < SEGMENT_HEADER_BYTES:
            continue
        for _ in _check_segment(disk, segment, use.size_bytes):
            yield
            if segment not in table.uses:
                break


def _check_segment(disk: Disk, segment: int, size_bytes: int) -> Generator[None]:
    name = segment_name(segment)
    sequence = SegmentScan(segment, disk.read_uncached(name, 0, SEGMENT_HEADER_BYTES), last=False).sequence
    offset = SEGMENT_HEADER_BYTES
    while offset < size_bytes:
        data = disk.read_uncached(name, offset, min(STEP_BYTES, size_bytes - offset))
        first = decode_head(data, 0) if len(data) >= HEAD_BYTES else None
        if first is not None and first.record_bytes > len(data):
            data = disk.read_uncached(name, offset, first.record_bytes)
        at = 0
        while (record := read_record(data, at, len(data))) is not None:
            head = record[0]
            if head.kind != RecordKind.SYNCED:
                if head.sequence != sequence:
                    raise damage(segment, offset + at, f"found record {head.sequence} instead of record {sequence}")
                sequence += 1
            at += head.record_bytes
        if not at:
            raise damage(segment, offset, "a record fails its checksum")
        offset += at
        yield
