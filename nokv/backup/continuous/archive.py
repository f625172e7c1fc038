"""The directory of a continuous backup: its spans, their bases, and the locks of the programs that use it.

One follower, one pruner and any number of readers can work at the same time. Only the follower writes span.json and
adds spans. Only the pruner removes what readers use, and it waits for them. A directory gets its final name when it is
complete, and loses this name before its files are removed.

All files belong to the user of the follower, even if root prunes or follows once.
"""

import fcntl
import json
import os
import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final

import msgspec
from google_crc32c import extend
from msgspec import Struct

from nokv.backup.blocks import BackupDamagedError
from nokv.backup.clocks import ClusterTime
from nokv.backup.continuous.log import Log, LogEnd
from nokv.backup.continuous.moments import last_time_up_to, time_of
from nokv.backup.dump import BackupRefusedError
from nokv.backup.files import Chain, Directory, chain, numbered
from nokv.backup.index import BOOK_NAME, CONTINUOUS_FORMAT, BackupIndex
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.kv import KeyChange
from nokv.runtime.files import copy_owner, copy_owner_to_tree, replace_file, sync_directory

FOLLOW_LOCK: Final = "follow.lock"
PRUNE_LOCK: Final = "prune.lock"
READ_LOCK: Final = "read.lock"
LOCK_ATTEMPTS: Final = 20
LOCK_PAUSE_S: Final = 0.05
"""A lock is tried for a second, because `is_followed` and a process that was just killed hold it for a moment."""
STATE_NAME: Final = "span.json"
_OWN_ENTRIES: Final = (BOOK_NAME, "*.lock", "span*")
"""The entries of the directory that a follower or pruner creates or replaces, and that stay."""


class Witness(Struct, frozen=True, forbid_unknown_fields=True):
    """The last change in a log. A cluster that lacks it was rolled back. `value_checksum` None: a delete."""

    key: bytes
    value_checksum: int | None
    expire_ms: int

    @staticmethod
    def of(change: KeyChange) -> "Witness":
        """The witness of a change."""
        return Witness(change.key, None if change.value is None else extend(0, change.value), change.expire_ms)

    def agrees(self, value: bytes | None, ts: Ts) -> bool:
        """Whether the key can have this value at `ts`, if it was not changed again."""
        expected = None if 0 < self.expire_ms <= physical_ms(ts) else self.value_checksum
        return expected == (None if value is None else extend(0, value))


class SpanState(Struct, frozen=True, forbid_unknown_fields=True):
    """The content of span.json, besides its checksum."""

    origin: Ts
    """The history of the cluster (nokv.client.timestamps). 0: unknown."""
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
    """The timestamp of the base that the follower is writing, which pruning must not pass. 0: none."""
    witness: Witness | None = None

    def time_at(self, ts: Ts) -> ClusterTime:
        """A timestamp of the span with the time of the nodes' clocks."""
        return ClusterTime(ts, physical_ms(ts) - self.lead_ms)


class Span:
    """A span, with the state that it had when it was opened or last written. Methods raise OSError if the disk fails,
    and BackupDamagedError."""

    def __init__(self, path: Path, continued: Directory | None) -> None:
        """`continued`: the directory of the archive, if its own parts are a base of this span."""
        self.path: Final = path
        self.log: Final = Log(path)
        self._continued: Final = continued
        self.state = _read_state(path / STATE_NAME)

    def write(self, state: SpanState) -> None:
        """Replace the state durably."""
        _write_state(self.path / STATE_NAME, state)
        self.state = state

    def base_path(self, ts: int) -> Path:
        """The directory of the base at a timestamp."""
        return self.path / f"base-{ts:020d}"

    def bases(self) -> dict[Ts, Directory]:
        """The bases up to the position by their timestamps, the oldest first."""
        found = {Ts(ts): Directory(self.base_path(ts)) for ts in numbered(self.path, "base-")}
        if self._continued is not None and (index := self._continued.read_index()) is not None and index.parts:
            found[Ts(index.ts)] = self._continued
        return {ts: found[ts] for ts in sorted(found) if ts <= self.state.position}

    def base_for(self, ts: int) -> Chain:
        """The newest base at or below a timestamp of the span, after the backups that it builds on."""
        base_ts, directory = [base for base in self.bases().items() if base[0] <= ts][-1]
        found = chain(directory)
        if found[-1][1].ts != base_ts:
            raise BackupDamagedError(f"{directory.path} has a backup of another timestamp, {found[-1][1].ts}")
        return found

    def add_base(self, complete: Path, ts: int) -> None:
        """Turn a complete backup into a base."""
        if self.base_path(ts).exists():
            shutil.rmtree(complete)
        else:
            complete.rename(self.base_path(ts))
        sync_directory(self.path)

    @property
    def first(self) -> Ts | None:
        """The first restorable timestamp; None until a base is complete."""
        return next(iter(self.bases()), None)


class Archive:
    """The directory of a continuous backup. Methods raise OSError if the disk fails, and BackupDamagedError."""

    def __init__(self, path: Path) -> None:
        self.path: Final = path
        self.directory: Final = Directory(path)

    def exists(self) -> bool:
        """Whether the directory has a continuous backup."""
        index = self.directory.read_index()
        return index is not None and index.format == CONTINUOUS_FORMAT

    def index(self) -> BackupIndex:
        """The content of backup.json.

        Raises:
            BackupRefusedError: the directory has no continuous backup.
        """
        index = self.directory.read_index()
        if index is None or index.format != CONTINUOUS_FORMAT:
            raise BackupRefusedError(f"{self.path} has no continuous backup: `backup --follow` makes one")
        return index

    def spans(self) -> list[Span]:
        """All spans, the oldest first. REQUIRES: `reading`, or the caller is the pruner."""
        return [self._span(number) for number in numbered(self.path, "span-")]

    def last_span(self) -> Span | None:
        """The newest span, which is never pruned away."""
        return next(map(self._span, reversed(numbered(self.path, "span-"))), None)

    def _span(self, number: int) -> Span:
        return Span(self.path / f"span-{number:05d}", self.directory if number == 1 else None)

    def begin_span(self, origin: Ts, begin: ClusterTime, gap: str) -> Span:
        """Add a span with an empty log. REQUIRES: `following`."""
        last, fresh = self.last_span(), self.path / "span.new"
        remove_tree(fresh)
        fresh.mkdir()
        end = Log(fresh).begin(begin.ts, int.from_bytes(os.urandom(4)))
        hold = f"backup-{os.urandom(8).hex()}" if last is None else last.state.hold
        _write_state(fresh / STATE_NAME, SpanState(origin, gap, hold, begin.ts, begin.lead_ms, end))
        number = max(numbered(self.path, "span-"), default=0) + 1
        fresh.rename(self.path / f"span-{number:05d}")
        sync_directory(self.path)
        return self._span(number)

    # ---- owner ------------------------------------------------------------------------------------------------------

    def give_to_owner(self, path: Path) -> None:
        """Give a new file or directory, with its content, the owner and mode of the backup's files."""
        copy_owner_to_tree(self._model(), path)

    def _model(self) -> os.stat_result:
        """A file with the owner and mode of the backup. The follower's lock is the only one that is never replaced."""
        lock = self.path / FOLLOW_LOCK
        return (lock if lock.exists() else self.directory.index_path).stat()

    def _return_files(self) -> None:
        """Give the owner all files that this user has, including those that an interrupted command has left."""
        if (model := self._model()).st_uid != os.geteuid():
            for pattern in _OWN_ENTRIES:
                for path in self.path.glob(pattern):
                    copy_owner_to_tree(model, path)

    # ---- locks ------------------------------------------------------------------------------------------------------

    def following(self) -> AbstractContextManager[None]:
        """Be the only follower. Raises BackupRefusedError if there is another one."""
        return self._alone(FOLLOW_LOCK, "another `backup --follow` writes to it")

    def pruning(self) -> AbstractContextManager[None]:
        """Be the only pruner. Raises BackupRefusedError if there is another one."""
        return self._alone(PRUNE_LOCK, "another `backup --prune` runs")

    @contextmanager
    def _alone(self, name: str, other: str) -> Iterator[None]:
        self._open_lock(READ_LOCK).close()
        with self._open_lock(name) as file:
            for _ in range(LOCK_ATTEMPTS):
                if _try_lock(file.fileno(), fcntl.LOCK_EX):
                    break
                time.sleep(LOCK_PAUSE_S)
            else:
                raise BackupRefusedError(f"{self.path} is in use: {other}")
            try:
                yield
            finally:
                with suppress(OSError):  # must not hide the cause of a failure
                    self._return_files()

    def _open_lock(self, name: str) -> BinaryIO:
        """Open or create the file of an exclusive lock."""
        path = self.path / name
        if not path.exists():
            model = self._model() if self.directory.index_path.exists() else None
            with suppress(FileExistsError), open(path, "xb") as file:
                if model is not None:
                    copy_owner(model, file.fileno())
        try:
            return open(path, "r+b")  # NFS needs write access for the lock
        except PermissionError:
            return open(path, "rb")

    def is_followed(self) -> bool:
        """Whether a follower runs."""
        try:
            with open(self.path / FOLLOW_LOCK, "rb") as file:
                return not _try_lock(file.fileno(), fcntl.LOCK_SH)
        except FileNotFoundError:
            return False

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Keep the pruner from removing files. This needs no permission to write."""
        if not (self.path / READ_LOCK).exists():  # an ordinary backup, or a copy without the empty files
            yield
            return
        with open(self.path / READ_LOCK, "rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH)
            yield

    @contextmanager
    def removing(self) -> Iterator[None]:
        """Wait until all readers have ended, and keep new ones waiting."""
        with self._open_lock(READ_LOCK) as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield


def covered(spans: Sequence[Span]) -> str:
    """The restorable times, for messages."""
    ranges = [(first, span.state.position) for span in spans if (first := span.first) is not None]
    return " and ".join(interval(first, last) for first, last in ranges) or "nothing, because no base is complete yet"


def interval(first: int, last: int) -> str:
    """Two timestamps as moments that `restore --at` accepts."""
    begin, end = time_of(first), last_time_up_to(last)
    return f"{begin} to {end}" if begin <= end else f"{begin} (only timestamp {last})"


def remove_tree(path: Path) -> None:
    """Remove a directory if it exists. Raises OSError."""
    if path.exists():
        shutil.rmtree(path)


def _try_lock(handle: int, mode: int) -> bool:
    try:
        fcntl.flock(handle, mode | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _checksum(fields: object) -> int:
    return int(extend(0, json.dumps(fields, sort_keys=True).encode()))


def _write_state(path: Path, state: SpanState) -> None:
    fields = msgspec.to_builtins(state)
    replace_file(path, json.dumps({**fields, "checksum": _checksum(fields)}, indent=2).encode() + b"\n")


def _read_state(path: Path) -> SpanState:
    try:
        fields = msgspec.json.decode(path.read_bytes(), type=dict[str, object])
        if fields.pop("checksum", None) != _checksum(fields):
            raise BackupDamagedError(f"{path} fails its checksum")
        return msgspec.convert(fields, SpanState)
    except FileNotFoundError:
        raise BackupDamagedError(f"{path} is missing") from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise BackupDamagedError(f"{path}: {error}") from error
