"""The keys that one store has lost, and the writes that cannot be replayed because of them.

The result of a write can depend on every key that it names: a lock or a newer version of one key refuses the whole
write. So the replay skips a write that names a key whose records are incomplete, and all keys of that write become
doubtful. They keep an earlier value. No value is ever computed from incomplete records.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby
from typing import Final

from nokv.mvcc.footprint import footprint_of
from nokv.mvcc.key_state import newest_commit, newest_version, read_txn_record
from nokv.mvcc.records import WriteKind, decode_commit, decode_lock
from nokv.proto.frame import DECODE_ERRORS, Frame
from nokv.proto.ids import LATEST, Ts
from nokv.proto.kv import WRITE_DECODERS, GcRequest, SequenceRequest
from nokv.proto.region import Region, prefix_end
from nokv.proto.replication.command import COMMANDS, Origin, commands_of, encode_commands
from nokv.recovery.salvage.key_ranges import Bounds, KeyRanges, key_after, only
from nokv.storage.engine import ColumnFamily, CorruptionError, Reader
from nokv.storage.keys import TS_BYTES, decode_key, decode_ts, encode_bounds, encode_key
from nokv.storage.lmdb_engine.file_format import Gap
from nokv.workers.state.state_machine import RegionStateMachine


class Losses:
    """What the damage of one store means for the keys of its replicas."""

    def __init__(self) -> None:
        self.missing: Final = KeyRanges()
        """The keys whose newest version may be unreadable."""
        self.doubtful: Final = KeyRanges()
        """The keys that may lack later writes."""
        self.incomplete: Final = KeyRanges()
        """The keys that may lack any record, even an old version or the record of a rollback."""
        self.findings: Final[list[str]] = []

    def doubt(self, bounds: Bounds) -> None:
        """Note that the keys of a range may lack later writes."""
        self.doubtful.add(bounds)
        self.incomplete.add(bounds)

    def add_gaps(self, reader: Reader, gaps: Sequence[Gap], regions: Iterable[Region]) -> None:
        """Note the gaps of a worker's database, as far as they concern the worker's regions."""
        own = KeyRanges((region.start, region.end) for region in regions)
        explained = self._explain_by_values(reader, [gap for gap in gaps if gap.family is ColumnFamily.DEFAULT], own)
        for gap in gaps:
            if gap.family is ColumnFamily.META or (gap.family is ColumnFamily.DEFAULT and explained):
                continue
            start, end = _bounds_of(gap)
            for bounds in own.within((start, end)):
                self.incomplete.add(bounds)
                # A lost lock may belong to a committed transaction. `find_lost_values` handles lost long values.
                if not gap.is_lost or gap.family is ColumnFamily.LOCK:
                    self.doubtful.add(bounds)
            if gap.is_lost and gap.family is ColumnFamily.WRITE:
                for bounds in own.within((_first_lost_key(reader, start), end)):
                    self.missing.add(bounds)

    def _explain_by_values(self, reader: Reader, gaps: Sequence[Gap], own: KeyRanges) -> bool:
        """Whether the gaps of DEFAULT have lost nothing but long values to which commits refer. Then only the keys of
        these values are incomplete. Long values may be far apart, so a gap can span many intact keys."""
        if not gaps or not gaps[0].lost_in_family:
            return False
        ranges = KeyRanges(bounds for gap in gaps for bounds in own.within(_bounds_of(gap)))
        keys = [key for bounds in ranges for key in _keys_of_lost_values(reader, bounds)]
        if len(keys) != gaps[0].lost_in_family:
            return False
        for key in keys:
            self.incomplete.add(only(key))
        return True

    def apply(self, machine: RegionStateMachine, origin: Origin, data: bytes) -> None:
        """Apply an entry without the writes that depend on incomplete records."""
        region = machine.region
        if origin.marker == COMMANDS and self.incomplete:
            kept = [(ts, frame.whole) for ts, frame in commands_of(data) if self._admit(frame, region)]
            data = encode_commands(origin, kept)
        try:
            machine.apply(origin, data, answer=False)
        except CorruptionError as error:
            self.findings.append(f"an entry of region {region.id} cannot be applied: {error}")
            self.doubt((region.start, region.end))

    def _admit(self, frame: Frame, region: Region) -> bool:
        """Whether a write can be applied. If not, its keys become doubtful."""
        named = list(_ranges_of(frame).within((region.start, region.end)))
        if not any(map(self.incomplete.overlaps, named)):
            return True
        for bounds in named:
            self.doubt(bounds)
        return False

    def find_lost_values(self, reader: Reader, region: Region) -> None:
        """Note the keys of a replica whose newest version or lock refers to a long value that is missing."""
        bounds = encode_bounds(region.start, region.end)
        for encoded, raw in reader.scan(ColumnFamily.LOCK, *bounds):
            lock = decode_lock(raw)
            if lock.kind is WriteKind.PUT and lock.value is None:
                self._check_value(reader, encoded, lock.start_ts)

        for encoded, commits in groupby(reader.scan(ColumnFamily.WRITE, *bounds), key=lambda one: one[0][:-TS_BYTES]):
            stored, raw = next(commits)
            version = newest_version(reader, encoded, (decode_ts(stored), decode_commit(raw)))
            if version is not None and version[1].kind is WriteKind.PUT and version[1].value is None:
                self._check_value(reader, encoded, version[1].start_ts)

    def _check_value(self, reader: Reader, encoded: bytes, start_ts: Ts) -> None:
        record = read_txn_record(reader, encoded, start_ts)
        if record is None or record.value is None:
            key = decode_key(encoded)
            if key not in self.incomplete:
                self.findings.append(f"the value of {encoded.hex()} written by {start_ts} is missing")
            self.missing.add(only(key))


def _bounds_of(gap: Gap) -> Bounds:
    end = key_after(_user_key(gap.family, gap.before)) if gap.before else b""
    return _user_key(gap.family, gap.after), end


def _keys_of_lost_values(reader: Reader, bounds: Bounds) -> Iterator[bytes]:
    """The key of each commit in a range whose long value cannot be read, also of old commits."""
    for stored, raw in reader.scan(ColumnFamily.WRITE, *encode_bounds(*bounds)):
        commit = decode_commit(raw)
        encoded = stored[:-TS_BYTES]
        is_long = commit.kind is WriteKind.PUT and commit.value is None
        if is_long and read_txn_record(reader, encoded, commit.start_ts) is None:
            yield decode_key(encoded)


def _user_key(family: ColumnFamily, stored: bytes) -> bytes:
    if not stored:
        return b""
    return decode_key(stored if family is ColumnFamily.LOCK else stored[:-TS_BYTES])


def _first_lost_key(reader: Reader, last_read: bytes) -> bytes:
    """The start of the missing keys after the last key that precedes a gap in WRITE. The gap has only older commits of
    that key, which matter only if its newest commit changes no value."""
    newest = newest_commit(reader, encode_key(last_read), LATEST) if last_read else None
    if newest is None or newest[1].kind is WriteKind.LOCK:
        return last_read
    return key_after(last_read) or last_read


def _ranges_of(frame: Frame) -> KeyRanges:
    """The keys that a write reads or changes. Garbage collection changes no value, and an invalid write nothing."""
    ranges = KeyRanges()
    decoder = WRITE_DECODERS.get(frame.kind)
    with suppress(*DECODE_ERRORS):
        request = None if decoder is None else decoder.decode(frame.body)
        if request is None or isinstance(request, GcRequest):
            return ranges
        footprint = footprint_of(request)
        ranges = KeyRanges(map(only, footprint.keys))
        for start, end in footprint.spans:
            ranges.add(only(start) if end is None else (start, end))
        if footprint.bounds is not None:
            ranges.add(footprint.bounds)
        if isinstance(request, SequenceRequest):  # a footprint omits the items that a claim reads
            ranges.add((request.prefix, prefix_end(request.prefix)))
    return ranges
