"""The directory of a continuous backup: its spans and their bases.

A follower, a pruner and any number of readers can work at the same time. Only the follower changes span.json and adds
spans. Only the pruner removes what readers use.

In a file system, locks admit one follower and one pruner, and make the pruner wait for readers (locks.py). A directory
gets its final name when it is complete, and loses this name before its files are removed.

An object store has neither locks nor renames, so a second follower or pruner may run unnoticed:
- span.json is written conditionally. A follower stops if another follower has changed this file.
- A base is written in place, and readers ignore the base until its index is complete.
- A pruner first writes a *mark*, a file whose name tells readers to ignore everything older than a verified base. The
  pruner removes only files that a mark hides. Of several marks, the mark with the highest timestamp applies. If a new
  mark appears during a read, the reader begins again.
"""

import json
import os
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from typing import Final

import msgspec
from google_crc32c import extend
from msgspec import Struct

from nokv.backup.clocks import ClusterTime
from nokv.backup.continuous.locks import FOLLOW_LOCK, Locks
from nokv.backup.continuous.log import Log, LogEnd, empty_segment
from nokv.backup.continuous.moments import last_time_up_to, time_of
from nokv.backup.errors import BackupDamagedError, BackupRefusedError, WriteConflictError
from nokv.backup.files import Chain, Directory, chain, check_sizes, numbered
from nokv.backup.index import CONTINUOUS_FORMAT, BackupIndex
from nokv.backup.locations.location import ABSENT, Location
from nokv.proto.ids import LATEST, Ts, physical_ms
from nokv.proto.kv import KeyChange

STATE_NAME: Final = "span.json"
ROLLED_BACK: Final = "the cluster was rolled back to an older state"
"""A reason for a gap. It is stored, and restores compare it."""
_MARK: Final = "pruned-"
WATCH_S: Final = 5.0
WATCH_PAUSE_S: Final = 0.2
"""An object store has no lock that shows whether a follower runs. There, a follower counts as running if the position
in span.json advances within WATCH_S. A wrong guess cannot damage the backup, because all writes are conditional."""


class Witness(Struct, frozen=True, forbid_unknown_fields=True):
    """The last change in a log. If the cluster lacks this change, the cluster was rolled back. `value_checksum` is None
    if the change is a delete."""

    key: bytes
    value_checksum: int | None
    expire_ms: int

    @staticmethod
    def of(change: KeyChange) -> Witness:
        """The witness of a change."""
        return Witness(change.key, None if change.value is None else extend(0, change.value), change.expire_ms)

    def agrees(self, value: bytes | None, ts: Ts) -> bool:
        """Whether reading `value` at `ts` is consistent with this change being the last change of the key."""
        expected = None if 0 < self.expire_ms <= physical_ms(ts) else self.value_checksum
        return expected == (None if value is None else extend(0, value))


class SpanState(Struct, frozen=True, forbid_unknown_fields=True):
    """The content of span.json, besides its checksum."""

    origin: Ts
    """The first timestamp of the cluster's history, which identifies that history. 0 if it is unknown."""
    gap: str
    """Why the span does not continue the previous span. Empty in the first span."""
    hold: str
    """The name under which the follower holds back garbage collection."""
    position: Ts
    """The log has all commits up to this timestamp."""
    lead_ms: int
    """How far the cluster's time was ahead of the nodes' clocks (nokv.backup.clocks)."""
    end: LogEnd
    next_base: Ts = Ts(0)
    """The timestamp of the base that the follower is writing, or 0. That base needs the log from this timestamp on, so
    `_plan` in prune.py keeps this part of the log."""
    witness: Witness | None = None

    @staticmethod
    def new(origin: Ts, begin: ClusterTime, gap: str, previous: Span | None) -> SpanState:
        """The state of a span with an empty log."""
        hold = f"backup-{os.urandom(8).hex()}" if previous is None else previous.state.hold
        end = empty_segment(begin.ts, int.from_bytes(os.urandom(4)))
        return SpanState(origin, gap, hold, begin.ts, begin.lead_ms, end)

    def time_at(self, ts: Ts) -> ClusterTime:
        """Pair a timestamp of the span with the time that the nodes' clocks showed at this timestamp."""
        return ClusterTime(ts, physical_ms(ts) - self.lead_ms)


class Span:
    """A span, with the state that it had when it was opened or last written. Methods raise OSError if the disk fails,
    and BackupDamagedError."""

    def __init__(self, archive: Directory, number: int) -> None:
        self.number: Final = number
        self.path: Final = _span_path(archive.path, number)
        self.log: Final = Log(self.path)
        self._archive: Final = archive
        self._finished: Final = set[Ts]()
        self.state, self._version = _read_state(self.path / STATE_NAME)

    def write(self, state: SpanState) -> None:
        """Replace the state durably. After a failure, repeat the call before any other write.

        Raises:
            BackupRefusedError: another follower has written the state.
        """
        path = self.path / STATE_NAME
        try:
            self._version = _write_state(path, state, self._version)
        except BackupRefusedError:
            content, version = path.read()
            if content != _encoded(self.state):
                raise
            # The file has a new version but the same content. So no other follower has written it: a pruner has only
            # uploaded it again (`_renew` in prune.py). Repeat the write with the new version.
            self._version = _write_state(path, state, version)
        self.state = state

    def base_path(self, ts: int) -> Location:
        """The directory of the base at a timestamp."""
        return self.path / f"base-{ts:020d}"

    def stored_bases(self) -> dict[Ts, Directory]:
        """Like `bases`, but includes the bases that are unfinished or hidden by a pruner's mark."""
        names = self.path.entries("base-").directories
        found = {Ts(ts): Directory(self.base_path(ts)) for ts in numbered(names, "base-")}
        if self.number == 1 and (index := self._archive.read_index()) is not None and index.parts:
            found[Ts(index.ts)] = self._archive
        return {ts: found[ts] for ts in sorted(found) if ts <= self.state.position}

    def bases(self) -> dict[Ts, Directory]:
        """The finished bases that no mark hides, by timestamp, the oldest first. Bases above the span's position are
        left out."""
        first = self.mark()
        return {ts: base for ts, base in self.stored_bases().items() if ts >= first and self._is_finished(ts, base)}

    def _is_finished(self, ts: Ts, base: Directory) -> bool:
        """Whether a base is completely written. A damaged base counts as finished, so that its readers report the
        damage."""
        if ts not in self._finished:
            with suppress(BackupDamagedError, PermissionError):
                if (index := base.read_index()) is None:
                    return base.has_other_files()
                if not index.complete:
                    return False
            self._finished.add(ts)
        return True

    def mark(self) -> int:
        """The timestamp below which a pruning has hidden the bases; 0 without a mark."""
        return max(_marks(self._archive.path, self.number), default=0)

    def check_first_base(self) -> None:
        """Raises BackupDamagedError if the base that the last pruning has marked is missing."""
        if (mark := self.mark()) and self.first != mark:
            raise BackupDamagedError(f"{self.base_path(mark)} is missing")

    def check_newest(self) -> bool:
        """Whether the span has a base. Raises BackupDamagedError if a file is missing that a restore of the newest
        moment needs. Reads no data."""
        while bases := self.bases():
            try:
                with suppress(PermissionError):  # a base that this user may not read does not count as damaged
                    check_sizes(self.base_for(max(bases)))
                self.log.check_segments(max(bases), self.state.end)
                return True
            except BackupDamagedError:
                # If the set of bases has changed, a pruner may have removed the missing file, so check again.
                if self.bases().keys() == bases.keys():
                    raise
        return False

    def base_for(self, ts: int) -> Chain:
        """The chain of backups that ends with the newest base at or below a timestamp of the span."""
        if not (bases := [base for base in self.bases().items() if base[0] <= ts]):
            raise BackupDamagedError(f"{self.path} has no base for {time_of(ts)} any more")
        base_ts, directory = bases[-1]
        found = chain(directory)
        if found[-1][1].ts != base_ts:
            raise BackupDamagedError(f"{directory.path} has a backup of another timestamp, {found[-1][1].ts}")
        return found

    @property
    def first(self) -> Ts | None:
        """The first restorable timestamp; None until a base is complete."""
        return next(iter(self.bases()), None)


class Archive:
    """The directory of a continuous backup. Methods raise OSError if the disk fails, and BackupDamagedError."""

    def __init__(self, path: Path | Location) -> None:
        self.directory: Final = Directory(path)
        self.path: Final = self.directory.path
        self.locks: Final = None if self.path.local is None else Locks(self.path.local)

    def read_index(self) -> BackupIndex | None:
        """The content of backup.json. If a lifecycle rule of the bucket has removed this file, the index is rebuilt
        from a base, which has the same facts."""
        if (index := self.directory.read_index()) is not None:
            return index
        bases = (base.read_index() for span in self.spans() for base in span.bases().values())
        return next((msgspec.structs.replace(base, format=CONTINUOUS_FORMAT, parts=()) for base in bases if base), None)

    def exists(self) -> bool:
        """Whether the directory has a continuous backup."""
        index = self.read_index()
        return index is not None and index.format == CONTINUOUS_FORMAT

    def index(self) -> BackupIndex:
        """The content of backup.json.

        Raises:
            BackupRefusedError: the directory has no continuous backup.
        """
        index = self.read_index()
        if index is None or index.format != CONTINUOUS_FORMAT:
            raise BackupRefusedError(f"{self.path} has no continuous backup: `backup --follow` makes one")
        return index

    def spans(self, *, strict: bool = False) -> list[Span]:
        """All spans, the oldest first. Unless `strict` is set, an unreadable span is left out if a later span can be
        restored.

        REQUIRES: the caller is inside `reading`, or is the pruner.
        """
        spans: list[Span] = []
        for number in reversed(self.span_numbers()):
            try:
                spans.insert(0, Span(self.directory, number))
            except BackupDamagedError:
                if strict or all(later.first is None for later in spans):
                    raise
        return spans

    def last_span(self) -> Span | None:
        """The newest span, or None if there is no span. `_plan` in prune.py never drops this span."""
        return next((Span(self.directory, number) for number in reversed(self._numbers())), None)

    def span_numbers(self) -> list[int]:
        """The numbers of the spans that are not pruned, whether they are readable or not."""
        return [number for number in self._numbers() if not self.is_hidden(number)]

    def _numbers(self) -> list[int]:
        return numbered(self.path.entries("span-").directories, "span-")

    def is_hidden(self, number: int) -> bool:
        """Whether a mark hides the whole span with this number."""
        return LATEST in _marks(self.path, number)

    def begin_span(self, previous: Span | None, state: SpanState) -> Span:
        """Add a span. A failed call may be repeated. Raises the same errors as `Span.write`.

        REQUIRES: the caller is inside `following`.
        """
        number = 1 if previous is None else previous.number + 1
        if self.is_hidden(number):
            raise _taken_over(self.path)
        path = _span_path(self.path, number)
        temporary = self.path / "span.new"
        if (draft := path.draft(temporary)) is temporary:
            draft.remove_tree()
            draft.make()
        _write_state(draft / STATE_NAME, state, ABSENT)
        path.publish(draft)
        return Span(self.directory, number)

    def size_bytes(self) -> int:
        """The size of all files that this user may list."""
        files, directories = self.path.entries()
        size = sum(files.values())
        for name in directories:
            with suppress(PermissionError):
                size += sum(file_bytes for _file, file_bytes in (self.path / name).walk())
        return size

    # ---- other programs ---------------------------------------------------------------------------------------------

    def following(self) -> AbstractContextManager[None]:
        """A context in which this process is the follower. Raises BackupRefusedError if another follower runs."""
        other = "another `backup --follow` writes to it"
        if self.locks is not None:
            return self.locks.alone(FOLLOW_LOCK, other)
        if self.is_followed():
            raise BackupRefusedError(f"{self.path} is in use: {other}")
        self.path.make()
        return nullcontext()

    def is_followed(self) -> bool:
        """Whether a follower runs."""
        if self.locks is not None:
            return self.locks.is_followed()
        before = self.last_span()
        due = time.monotonic() + WATCH_S
        while before is not None and time.monotonic() < due:
            time.sleep(WATCH_PAUSE_S)
            if _read_state(before.path / STATE_NAME)[0] != before.state:
                return True
        return False

    def reading(self) -> AbstractContextManager[None]:
        """Keep the pruner from removing files, if the storage has locks."""
        return nullcontext() if self.locks is None else self.locks.reading()

    def read_spans[T](self, read: Callable[[list[Span]], T], *, strict: bool = False) -> T:
        """Call a function with all spans, and again if a pruner has hidden files meanwhile."""
        while True:
            marks = self.path.entries(_MARK).files.keys()
            try:
                result = read(self.spans(strict=strict))
                if self.path.entries(_MARK).files.keys() == marks:
                    return result
            except BackupDamagedError, BackupRefusedError, FileNotFoundError:
                if self.path.entries(_MARK).files.keys() == marks:
                    raise

    def mark_pruned(self, span: Span, before: Ts) -> None:
        """Hide the bases of a span below a timestamp in one step. If `before` is LATEST, the whole span is hidden."""
        prefix = _mark_prefix(span.number)
        (self.path / f"{prefix}{before:020d}").write(b"\n", ABSENT)
        for older in _marks(self.path, span.number)[:-1]:
            (self.path / f"{prefix}{older:020d}").remove()

    def hidden_spans(self) -> list[Location]:
        """The directories that remain of pruned spans."""
        return [_span_path(self.path, number) for number in self._numbers() if self.is_hidden(number)]


def _span_path(archive: Location, number: int) -> Location:
    return archive / f"span-{number:05d}"


def _mark_prefix(number: int) -> str:
    return f"{_MARK}{number:05d}-"


def _marks(archive: Location, number: int) -> list[int]:
    return numbered(archive.entries(_mark_prefix(number)).files, _mark_prefix(number))


def covered(spans: Sequence[Span]) -> str:
    """The restorable times, for messages."""
    ranges = [(first, span.state.position) for span in spans if (first := span.first) is not None]
    return " and ".join(interval(first, last) for first, last in ranges) or "nothing, because no base is complete yet"


def interval(first: int, last: int) -> str:
    """Format an interval of timestamps as text, with bounds that `restore --at` accepts."""
    begin = time_of(first)
    end = last_time_up_to(last)
    return f"{begin} to {end}" if begin <= end else f"{begin} (only timestamp {last})"


def _checksum(fields: object) -> int:
    return int(extend(0, json.dumps(fields, sort_keys=True).encode()))


def _taken_over(path: Location) -> BackupRefusedError:
    return BackupRefusedError(f"another `backup --follow` has changed {path}, and continues the backup")


def _encoded(state: SpanState) -> bytes:
    fields = msgspec.to_builtins(state)
    return json.dumps({**fields, "checksum": _checksum(fields)}, indent=2).encode() + b"\n"


def _write_state(path: Location, state: SpanState, version: str) -> str:
    try:
        return path.write(_encoded(state), version)
    except WriteConflictError:
        raise _taken_over(path) from None


def _read_state(path: Location) -> tuple[SpanState, str]:
    content, version = path.read()
    if content is None:
        raise BackupDamagedError(f"{path} is missing")
    try:
        fields = msgspec.json.decode(content, type=dict[str, object])
        if fields.pop("checksum", None) != _checksum(fields):
            raise BackupDamagedError(f"{path} fails its checksum")
        return msgspec.convert(fields, SpanState), version
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise BackupDamagedError(f"{path}: {error}") from error
