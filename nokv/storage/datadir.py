"""The data directory: its owner, its format version, and a lock that lets only one process use it. Two processes on the
same files destroy them, and another program version may misread them. Both mistakes happen in practice (a copied unit
file, a restored backup), and both must produce a one-line error that says what to do.

Layout of a node's directory (each part is created when it is first needed):

    LOCK          locked with flock(2) while the owner runs; contains its process id as text
    VERSION       the stamp below
    manifest/     the manifest process: LOCK VERSION wal/ lmdb/
    START         number of the node's newest run here, and its random token
    JOIN          how the store joined a running cluster, if it did (`JoinRecord`)
    RECOVERY      the plan of the last recovery, if there was one, beside the reports (nokv.recovery.procedure)
    before-recovery-TS/   a copy of this directory from before a recovery (nokv.recovery.kept_copy)
    worker-00/    worker 0: LOCK VERSION wal/ lmdb/; after damage also CONDITION damaged/ (worker_files.py)
    worker-01/    ...
    worker-02.gone/   directory of a removed worker, being deleted

Stamp: ASCII text lines in this order. The last two are missing until the directory belongs to a store:

    nokv data directory
    format 8              (of a node: see nokv.proto.formats; of a part: always 1)
    holds node            (or: manifest, worker)
    cluster 123
    store 1

- A refused directory is not changed.
- The format of a node's directory is raised only when its cluster switches to the new format (`raise_format`). Until
  this switch, the node can go back to the previous version.
- The stamp is durable before anything else is created in the directory. So a directory with files but without a stamp
  was not left by a crash of this program.
- When a node's directory belongs to a store, a missing part (the subdirectory of a process) means lost data. The part
  is never created again.
- A joining node saves its nonce before it asks the cluster for an id, so a repeated request gets the same id. After the
  cluster has answered, the JOIN record never changes, and later starts read the store's id from it, without a flag or
  configuration file.
"""

import errno
import fcntl
import os
import secrets
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from enum import Enum
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from nokv.proto.formats import FIRST_FORMAT, NEWEST_FORMAT
from nokv.proto.ids import ClusterId, StoreId, WorkerId
from nokv.proto.region import Region
from nokv.proto.stores import StoreInfo, StoreStart
from nokv.storage.crashes import forget_crashes
from nokv.storage.damage import forget_damage, lasting_damage
from nokv.storage.disk import raise_os_error, replace_file, sync_directory
from nokv.storage.engine import REJOIN_REMEDY, OutOfSpaceError, StorageError
from nokv.storage.lmdb_engine.file_format import ACCESS_REMEDY, DATA_FILE, check_file, head_to_restore
from nokv.storage.wal.segments import segment_number
from nokv.system import files, host
from nokv.system.paths import exists, is_directory, is_missing, matching

FORMAT: Final = NEWEST_FORMAT
"""Newest format that this program can read."""
FORMAT_OLDEST: Final = FIRST_FORMAT
"""Oldest format that this program can read."""

LOCK_FILE: Final = "LOCK"
STAMP_FILE: Final = "VERSION"
STAMP_FILE_NEW: Final = "VERSION.new"
START_FILE: Final = "START"
PLAN_FILE: Final = "RECOVERY"
START_FILE_BYTES: Final = 256
START_TOKEN_BYTES: Final = 8
MANIFEST_PART: Final = "manifest"
GONE: Final = ".gone"
"""Suffix of a worker's directory that is being deleted. Such a directory belongs to no worker, even if all files are
still there."""
STAMP_TITLE: Final = "nokv data directory"
STAMP_BYTES_MAX: Final = 4096
ENDING_S: Final = 5.0
"""How long a killed process, or one that only inspects the directory, may still hold its lock."""
LOCK_AGAIN_S: Final = 0.05
BRING_BACK: Final = "mount or restore its volume; a node that is restarted without its data may found a new store"
_WORTHLESS: Final = files.SYSTEM_ENTRIES | {LOCK_FILE, STAMP_FILE_NEW}
"""Names that an unused directory may contain. They are left by a crash before the stamp was written, or by the
operating system."""


class DirectoryKind(Enum):
    """The kind of a data directory: whose data it contains."""

    NODE = "node"
    """A whole store: the directories of its processes."""
    MANIFEST = "manifest"
    """The manifest process's log and engine."""
    WORKER = "worker"
    """One worker's log and engine."""


class Stamp(Struct, frozen=True):
    """Contents of VERSION. The ids are 0 if the store has not joined a cluster yet."""

    format: int
    holds: DirectoryKind
    cluster_id: ClusterId = ClusterId(0)
    store_id: StoreId = StoreId(0)


class DataDirRefusedError(Exception):
    """The directory must not be used, and was not changed. The text is one line and says what to do."""

    def __init__(self, path: Path, reason: str) -> None:
        super().__init__(f"data directory {path}: {reason}")
        self.path = path
        self.reason = reason


class DataDirLockedError(DataDirRefusedError):
    """Another process uses the directory. `pid` is 0 if the process is unknown."""

    def __init__(self, path: Path, pid: int) -> None:
        who = f"process {pid}" if pid else "another process"
        super().__init__(path, f"in use by {who}; stop that process or choose another directory")
        self.pid = pid


class FormatTooNewError(DataDirRefusedError):
    """The data were written by a newer program."""

    def __init__(self, path: Path, found: int) -> None:
        super().__init__(path, f"has format {found}, this program knows {FORMAT}; install a newer nokv")
        self.found = found


class FormatTooOldError(DataDirRefusedError):
    """The data were written by a program that is too old."""

    def __init__(self, path: Path, found: int) -> None:
        reason = f"has format {found}, this program reads {FORMAT_OLDEST} to {FORMAT}; upgrade through an older nokv"
        super().__init__(path, reason)
        self.found = found


class ForeignDirectoryError(DataDirRefusedError):
    """The directory belongs to another program, cluster or store."""


class DamagedDataError(DataDirRefusedError):
    """The store's data cannot be used, because a file is damaged or may not be read."""


class MissingDataError(DataDirRefusedError):
    """The store's data are missing. An empty directory in their place would lose votes and acknowledged entries."""


# ---- the directory --------------------------------------------------------------------------------------------------


class DataDir:
    """A stamped directory whose lock this process holds, from `open` to `close`."""

    __slots__ = ("_handle", "_lock_handle", "path", "stamp")

    def __init__(self, path: Path, lock_handle: int, stamp: Stamp) -> None:
        self.path: Final = path
        self._lock_handle = lock_handle
        self.stamp = stamp
        """The content of VERSION."""
        self._handle = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        """An open handle keeps the directory's inode from being reused, so that `displaced` can compare inodes."""

    @classmethod
    def open(
        cls,
        path: str | os.PathLike[str],
        holds: DirectoryKind = DirectoryKind.NODE,
        *,
        wait_s: float = 0,
        make: bool = True,
        new_format: int = FORMAT,
    ) -> DataDir:
        """Lock the directory. Create it if it is missing, empty, or was left incomplete by a crash.

        Args:
            wait_s: how long to wait for another process to release the directory.
            make: if False, a missing directory raises an error and is not created.
            new_format: the data format of a node's directory, if the directory is new.

        Raises:
            DataDirRefusedError: one of its subclasses; nothing was changed.
            StorageError: the file system failed.
        """
        where = Path(path).absolute()
        found = inspect(where, holds)
        if found is None and not make:
            raise MissingDataError(where, missing_text(f"the data of the {holds.value}"))
        try:
            if found is None:
                where.mkdir(mode=0o700, parents=True, exist_ok=True)
                sync_directory(where.parent)
            handle = _take_lock(where, time.monotonic() + wait_s)
        except OSError as error:
            raise_os_error(error, f"opening {where}")
        try:
            # Check again: another process may have created or upgraded the directory before this one got the lock.
            stamp = inspect(where, holds)
            if stamp is None:
                stamp = Stamp(new_format if holds is DirectoryKind.NODE else FIRST_FORMAT, holds)
                write_stamp(where, stamp)
            if holds is DirectoryKind.NODE:
                for part in where.iterdir():
                    forget_damage(part / "lmdb")
                    forget_crashes(part / "lmdb")
            return cls(where, handle, stamp)
        except BaseException:
            os.close(handle)
            raise

    def claim(self, cluster_id: ClusterId, store_id: StoreId) -> None:
        """Assign the directory to a store of a cluster permanently. Does nothing if the directory already belongs to
        this store.

        Raises:
            ForeignDirectoryError: the directory belongs to another store.
            StorageError: the file system failed.
        """
        self.stamp = _claim(self.path, self.stamp, cluster_id, store_id)

    def part(self, name: str) -> Path:
        """A subdirectory, durably created if it is missing. Raises StorageError."""
        path = self.path / name
        try:
            if not is_directory(path):
                path.mkdir(mode=0o700)
                sync_directory(self.path)
        except OSError as error:
            raise_os_error(error, f"making {path}")
        return path

    def manifest(self) -> Path:
        """The manifest process's directory, which that process opens with DirectoryKind.MANIFEST."""
        return self.part(MANIFEST_PART)

    def worker(self, worker_id: WorkerId) -> Path:
        """A worker's directory, which that process opens with DirectoryKind.WORKER."""
        return self.part(worker_directory(worker_id))

    def make_parts(self, workers: int) -> None:
        """Create the directories of all processes of a new store. For an existing store nothing is created, because a
        missing part means lost data.

        Raises:
            DataDirRefusedError: a part belongs to something else.
            StorageError: the file system failed.
        """
        if self.stamp.cluster_id:
            return
        names = [worker_directory(WorkerId(index)) for index in range(workers)]
        for name, holds in ((MANIFEST_PART, DirectoryKind.MANIFEST), *((name, DirectoryKind.WORKER) for name in names)):
            if inspect(self.path / name, holds) is None:
                DataDir.open(self.path / name, holds).close()

    def workers(self) -> list[WorkerId]:
        """Workers that have a directory here, in order, including those of earlier runs with more workers."""
        names = self._worker_names()
        return sorted(WorkerId(int(name)) for name in names if name.isdigit())

    def has_remains(self) -> bool:
        """Whether a crash interrupted the deletion of a worker's directory."""
        return any(name.endswith(GONE) for name in self._worker_names())

    def _worker_names(self) -> list[str]:
        """The parts after "worker-" in the names of the subdirectories."""
        try:
            names = [entry.name for entry in os.scandir(self.path) if entry.is_dir()]
        except OSError as error:
            raise_os_error(error, f"listing {self.path}")
        return [name.removeprefix("worker-") for name in names if name.startswith("worker-")]

    def displaced(self) -> str:
        """Describe how the directory was unmounted, moved, deleted or replaced.

        Returns "" if it is still at its path.
        """
        try:
            found = os.stat(self.path)
            ours = os.fstat(self._handle)
            if (found.st_dev, found.st_ino) == (ours.st_dev, ours.st_ino):
                return ""
            if set(os.listdir(self.path)) <= _WORTHLESS:
                return f"an empty directory is in the place of data directory {self.path}: {BRING_BACK}"
        except FileNotFoundError:
            return f"data directory {self.path} is gone: {BRING_BACK}"
        except OSError as error:
            return f"data directory {self.path} cannot be reached: {error.strerror}"
        return (
            f"another directory has taken the place of data directory {self.path}: restore the previous directory, or "
            "restart the node to use the new directory"
        )

    def owner(self) -> Stamp | None:
        """The first stamp that names a store, from this directory or one of its parts.

        Returns None if no stamp names a store yet.

        Raises:
            DataDirRefusedError: `inspect` refuses the directory of a part, or the database of the manifest is damaged.
            StorageError: the file system failed.
        """
        parts = [
            (MANIFEST_PART, DirectoryKind.MANIFEST),
            *((worker_directory(id_), DirectoryKind.WORKER) for id_ in self.workers()),
        ]
        stamps = [self.stamp, *(inspect(self.path / name, holds) for name, holds in parts)]
        manifest = stamps[1]
        if manifest is not None and manifest.cluster_id and (fault := database_fault(self.path / MANIFEST_PART)):
            raise DamagedDataError(self.path / MANIFEST_PART, fault)
        return next((stamp for stamp in stamps if stamp is not None and stamp.cluster_id), None)

    def close(self) -> None:
        """Release the lock; idempotent. The file LOCK is not deleted. Otherwise one process could lock the deleted file
        while another process locks a new file of the same name."""
        if self._lock_handle >= 0:
            os.close(self._lock_handle)
            os.close(self._handle)
            self._lock_handle = self._handle = -1


def missing_files(part: Path, *, read_only: bool = False) -> str:
    """Why the files of a part that belongs to a store cannot be used, "" if they can. A part gets its engine and log
    before it is assigned to a store. So if the engine or the log is missing, the replicas have lost votes or
    acknowledged entries."""
    if read_condition(part).is_replacing:
        return "its damaged files are being replaced: start the node with the same number of workers to complete this"
    return absent_files(part, read_only=read_only) or database_fault(part) or lasting_damage(part / "lmdb")


def start_obstacle(part: Path) -> str:
    """Why the process of a worker must not start, "" if it may. Damaged files alone do not prevent the start, because
    the worker handles them itself (nokv.workers.damage)."""
    condition = read_condition(part)
    if condition.is_replacing:
        return ""
    if condition.finding:
        return absent_files(part)
    return absent_files(part) or lasting_damage(part / "lmdb")


def absent_files(part: Path, *, read_only: bool = False) -> str:
    """Like `missing_files`, but checks only that the files exist and are accessible, not what they contain."""
    data_file = part / "lmdb" / DATA_FILE
    log_files = part / "wal"
    try:
        if not exists(data_file):
            return missing_text(f"the records in {data_file}")
        segments = [path for path in matching(log_files) if segment_number(path.name)]
        if not segments:
            return missing_text(f"the files of the log in {log_files}")
        for path in (data_file, *segments):
            if not os.access(path, os.R_OK if read_only else os.R_OK | os.W_OK) and exists(path):
                return f"{path} cannot be {'read' if read_only else 'read and written'} by this user: {ACCESS_REMEDY}"
    except OSError as error:
        remedy = f"; {ACCESS_REMEDY}" if isinstance(error, PermissionError) else ""
        return f"{error.filename} cannot be read: {error.strerror}{remedy}"
    return ""


def database_fault(part: Path) -> str:
    """Why the database of a part cannot be opened, as far as its first pages and its size show; "" if nothing is wrong
    or it does not exist."""
    directory = part / "lmdb"
    try:
        check_file(directory / DATA_FILE, head_to_restore(directory, directory / DATA_FILE))
    except StorageError as error:
        return str(error)
    return ""


def missing_text(what: str) -> str:
    """The error text, with the remedy, for a missing part of a store's data."""
    return f"{what} are missing: mount their volume or restore them; if you cannot, {REJOIN_REMEDY}"


def worker_directory(worker_id: WorkerId) -> str:
    """Name of a worker's part: worker-00, worker-01, ..."""
    return f"worker-{worker_id:02d}"


def worker_parts(path: Path, pattern: str = "worker-*") -> list[Path]:
    """The entries of a node's directory that are named like the parts of workers. Raises StorageError."""
    try:
        return matching(path, pattern)
    except OSError as error:
        raise_os_error(error, f"listing {path}")


def inspect(path: str | os.PathLike[str], holds: DirectoryKind) -> Stamp | None:
    """The stamp of a directory, None if there is no directory or it contains no data. Changes nothing.

    Raises:
        DataDirRefusedError: this program must not use the directory.
        StorageError: the file system failed.
    """
    where = Path(path).absolute()
    try:
        names = set(os.listdir(where))
        if STAMP_FILE not in names:
            if names <= _WORTHLESS:
                return None
            found = sorted(names - _WORTHLESS)[0]
            reason = f"holds {found!r} but no {STAMP_FILE}: not made by nokv, or damaged; choose an empty directory"
            raise ForeignDirectoryError(where, reason)
        with open(where / STAMP_FILE, "rb") as file:
            text = file.read(STAMP_BYTES_MAX)
    except FileNotFoundError:
        return None
    except NotADirectoryError:
        raise ForeignDirectoryError(where, "is not a directory; choose another path") from None
    except OSError as error:
        raise_os_error(error, f"looking at {where}")
    stamp = parse_stamp(where, text)
    if stamp.holds is not holds:
        reason = f"holds data of a {stamp.holds.value}, not of a {holds.value}; choose another directory"
        raise ForeignDirectoryError(where, reason)
    return stamp


# ---- lock -----------------------------------------------------------------------------------------------------------


@contextmanager
def lock_directory(path: Path) -> Iterator[int | None]:
    """Keep nodes from using the directory. Yields None, or the process id of the node that runs there (0: unknown).

    Raises:
        StorageError: there is no lock file.
    """
    try:
        handle = os.open(path / LOCK_FILE, os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        raise StorageError(f"{path / LOCK_FILE}: {error.strerror}") from error
    try:
        try:
            fcntl.flock(handle, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            text = os.pread(handle, 32, 0).strip()
            yield int(text) if text.isdigit() else 0
        else:
            yield None
    finally:
        os.close(handle)


def _take_lock(path: Path, give_up_s: float) -> int:
    """Lock the directory, and return the handle that holds the lock. Raises DataDirLockedError, OSError."""
    handle = os.open(path / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    while True:
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
            break
        except OSError as error:
            held = error.errno in (errno.EWOULDBLOCK, errno.EACCES)
            if held and time.monotonic() < give_up_s:
                time.sleep(LOCK_AGAIN_S)
                continue
            holder = os.pread(handle, 32, 0)
            os.close(handle)
            if held:
                raise DataDirLockedError(path, int(holder) if holder.strip().isdigit() else 0) from None
            raise
    # Truncating first would free the file's block, which a full disk may not give back.
    os.ftruncate(handle, os.pwrite(handle, b"%d\n" % os.getpid(), 0))
    return handle


# ---- stamp ----------------------------------------------------------------------------------------------------------


def format_stamp(stamp: Stamp) -> bytes:
    """The content of VERSION as bytes."""
    lines = [STAMP_TITLE, f"format {stamp.format}", f"holds {stamp.holds.value}"]
    if stamp.cluster_id:
        lines += [f"cluster {stamp.cluster_id}", f"store {stamp.store_id}"]
    return "".join(line + "\n" for line in lines).encode()


def parse_stamp(path: Path, text: bytes) -> Stamp:
    """The stamp in the content of VERSION. Raises FormatTooNewError, FormatTooOldError, ForeignDirectoryError."""
    foreign = ForeignDirectoryError(
        path, f"{STAMP_FILE} is damaged or not from nokv; restore the file or choose another directory"
    )
    lines = text.decode("ascii", "replace").splitlines()
    fields = dict(line.partition(" ")[::2] for line in lines[1:])
    if not lines or lines[0] != STAMP_TITLE or not _is_number(fields.get("format", "")):
        raise foreign
    found = int(fields["format"])
    # The format is checked first, because other formats may have other fields.
    if found > FORMAT:
        raise FormatTooNewError(path, found)
    if found < FORMAT_OLDEST:
        raise FormatTooOldError(path, found)
    cluster = fields.get("cluster", "0")
    store = fields.get("store", "0")
    if (
        fields.get("holds") not in {holds.value for holds in DirectoryKind}
        or not _is_number(cluster)
        or not _is_number(store)
    ):
        raise foreign
    stamp = Stamp(found, DirectoryKind(fields["holds"]), ClusterId(int(cluster)), StoreId(int(store)))
    if format_stamp(stamp) != text:
        raise foreign
    return stamp


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) <= 20


def claim_node(path: str | os.PathLike[str], cluster_id: ClusterId, store_id: StoreId) -> None:
    """Assign a node's directory, which the supervisor has locked, to its store. From then on a missing part means lost
    data.

    Raises:
        ForeignDirectoryError: the directory belongs to another store.
        StorageError: the file system failed.
    """
    where = Path(path)
    stamp = inspect(where, DirectoryKind.NODE) if not is_missing(where / STAMP_FILE) else None
    _claim(where, stamp or Stamp(FORMAT, DirectoryKind.NODE), cluster_id, store_id)


def raise_format(path: str | os.PathLike[str], data_format: int) -> int:
    """Durably raise the format of a node's directory, which the supervisor has locked, to at least `data_format`.

    Returns the resulting format. Programs that do not know this format refuse the directory.

    Raises:
        DataDirRefusedError: the stamp is missing or damaged.
        StorageError: the file system failed.
    """
    assert data_format <= FORMAT
    where = Path(path)
    stamp = inspect(where, DirectoryKind.NODE)
    if stamp is None:
        raise MissingDataError(where, missing_text("the data of the node"))
    if stamp.format >= data_format:
        # An earlier process may have raised the format, and died before it synced the directory.
        sync_directory(where)
        return stamp.format
    raised = msgspec.structs.replace(stamp, format=data_format)
    try:
        write_stamp(where, raised)
    except OutOfSpaceError:
        # Overwriting in place needs no free space, so a full disk does not stop the manifest process.
        _overwrite(where / STAMP_FILE, format_stamp(raised))
    return data_format


def _claim(path: Path, stamp: Stamp, cluster_id: ClusterId, store_id: StoreId) -> Stamp:
    """The stamp for this store. It is written if the directory belongs to no store yet."""
    assert cluster_id > 0
    assert store_id > 0
    ours = Stamp(stamp.format, stamp.holds, cluster_id, store_id)
    if stamp == ours:
        return ours
    if stamp.cluster_id:
        theirs = f"cluster {stamp.cluster_id} store {stamp.store_id}"
        reason = f"belongs to {theirs}, not to cluster {cluster_id} store {store_id}; choose another directory"
        raise ForeignDirectoryError(path, reason)
    write_stamp(path, ours)
    return ours


def write_stamp(path: Path, stamp: Stamp) -> None:
    """Replace VERSION atomically and durably. Raises StorageError, OutOfSpaceError."""
    replace_file(path / STAMP_FILE, format_stamp(stamp))


# ---- runs -----------------------------------------------------------------------------------------------------------


class _StartRecord(Struct, frozen=True):
    """Content of START as one JSON object. It describes a *run*: the time from a start of the node to its stop."""

    count: int
    token: bytes
    layout: int = 0
    follows: bytes = b""
    place: str = ""
    """The boot id of the machine, and the device and inode of the directory. Runs with the same `place` need the same
    lock, so a new run knows that the earlier runs with its `place` have ended. It is "" without a boot id, which
    proves nothing: a clone of the machine may have the same device and inode."""


def read_start(data_dir: str | os.PathLike[str]) -> StoreStart:
    """The newest run of a node. Its `count` is 0 if no run was recorded.

    Raises:
        DamagedDataError: the file is damaged.
        StorageError: the file system failed.
    """
    record = _read_start(Path(data_dir) / START_FILE)
    return StoreStart(record.count, record.token, record.layout, record.follows)


def _read_start(path: Path) -> _StartRecord:
    remedy = "remove that file and start the node: the cluster then treats the node as if its disk was rolled back"
    return _read_record(path, _StartRecord, remedy) or _StartRecord(0, b"")


def _read_record[T](path: Path, kind: type[T], remedy: str) -> T | None:
    """The JSON record in a file, or None if the file is missing. Raises DamagedDataError, StorageError."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise_os_error(error, f"reading {path}")
    except msgspec.DecodeError as error:
        raise DamagedDataError(path.parent, f"{path.name} is damaged ({error}); {remedy}") from error


def begin_start(data_dir: str | os.PathLike[str], *, above: int = 0, relaid: bool = False) -> StoreStart:
    """Record a new run before any of its processes starts. Other nodes use the record to recognise late messages of
    earlier runs, and runs on a copy of these data.

    Args:
        above: a run number that the cluster knows and this disk may have forgotten. The new number is higher.
        relaid: whether the workers' logs are about to be created anew for another number of workers.

    Raises:
        DamagedDataError: the file is damaged.
        StorageError: the file system failed.
    """
    path = Path(data_dir) / START_FILE
    place = _place(data_dir)
    before = _read_start(path)
    follows = before.token if place and before.place == place else b""
    count = max(before.count, above) + 1
    token = secrets.token_bytes(START_TOKEN_BYTES)
    begun = _StartRecord(count, token, before.layout + relaid, follows, place)
    record = msgspec.json.encode(begun).ljust(START_FILE_BYTES - 1) + b"\n"
    try:
        replace_file(path, record)
    except OutOfSpaceError:
        if is_missing(path):
            raise
        _overwrite(path, record)  # a node must start on a full disk too, and overwriting needs no more space
    return read_start(data_dir)


def _place(data_dir: str | os.PathLike[str]) -> str:
    try:
        found = os.stat(data_dir)
    except OSError as error:
        raise_os_error(error, f"looking at {data_dir}")
    boot_id = host.boot_id()
    return f"{boot_id} {found.st_dev} {found.st_ino}" if boot_id else ""


def _overwrite(path: Path, record: bytes) -> None:
    """Overwrite a file in place. The write is atomic, because the record is shorter than a disk sector."""
    try:
        with open(path, "r+b", buffering=0) as file:
            file.write(record)
            files.sync_data(file.fileno())
    except OSError as error:
        raise_os_error(error, f"writing {path}")


CONDITION_FILE: Final = "CONDITION"


class Condition(Struct, frozen=True):
    """What a worker knows about damage in its files. Without a CONDITION file, the worker has never found damage."""

    finding: str = ""
    """The check that the files have failed, or "" if the files count as intact."""
    run: int = 0
    ends: int = 0
    """How often known damage has ended the worker since the node was started. `run` has the number of that start."""
    abandoned: dict[int, int] = {}
    """Maps the incarnation (one start) of a proposing process to the sequence number from which the writes of that
    proposer have no effect (nokv.workers.damage).
    """
    is_replacing: bool = False
    """Whether the files are being put aside, so that they must not be opened."""
    replacements: int = 0
    """How often the files were replaced."""
    repaired_ms: int = 0
    """When damaged files were last replaced, in milliseconds since the epoch; 0 if no repair is known."""
    failed_entries: dict[int, int] = {}
    """Maps a region to the index of a log entry that has met the damage. Its replica stops before this entry."""
    retried_entries: dict[int, int] = {}
    """The failed entries that were tried again since the node was started, because the files had passed a check."""
    has_new_log: bool = False
    """Whether `finding` concerns only a log that the worker has replaced since."""


def read_condition(part: Path) -> Condition:
    """The record in the directory of a worker. Raises DamagedDataError, StorageError."""
    remedy = f"restore the file; if you cannot, {REJOIN_REMEDY}"
    return _read_record(part / CONDITION_FILE, Condition, remedy) or Condition()


def write_condition(part: Path, condition: Condition) -> None:
    """Replace the record durably. Raises StorageError."""
    replace_file(part / CONDITION_FILE, msgspec.json.encode(condition) + b"\n")


JOIN_FILE: Final = "JOIN"
FOUND_FILE: Final = "found.json"
NONCE_BYTES: Final = 16


class JoinRecord(Struct, frozen=True):
    """State of a join. `store_id` is 0 if the cluster has not answered yet.

    `stores` and `group_zero` come from the cluster's answer. The node uses them to find the other stores at its first
    start.
    """

    nonce: bytes
    cluster_id: ClusterId = ClusterId(0)
    store_id: StoreId = StoreId(0)
    stores: tuple[StoreInfo, ...] = ()
    group_zero: Region | None = None

    @property
    def complete(self) -> bool:
        """Whether the cluster has answered."""
        return self.store_id > 0


def read_join_record(data_dir: str | os.PathLike[str]) -> JoinRecord | None:
    """The record in a node's data directory; None if the store did not join, or has not asked yet.

    Raises:
        DamagedDataError: the file is damaged.
        StorageError: the file system failed.
    """
    return _read_record(Path(data_dir) / JOIN_FILE, JoinRecord, f"restore the file; if you cannot, {REJOIN_REMEDY}")


def write_join_record(data_dir: str | os.PathLike[str], record: JoinRecord) -> None:
    """Replace the record durably.

    Raises:
        StorageError: the file system failed.
    """
    assert len(record.nonce) == NONCE_BYTES
    replace_file(Path(data_dir) / JOIN_FILE, msgspec.json.format(msgspec.json.encode(record), indent=1) + b"\n")


def read_found(run_dir: str | os.PathLike[str]) -> tuple[StoreInfo, ...]:
    """The stores in a run directory's `found.json`: current addresses of the nodes that `--join` names. Empty without
    a file."""
    try:
        return _found_decoder.decode((Path(run_dir) / FOUND_FILE).read_bytes())
    except OSError, msgspec.DecodeError:
        return ()


def write_found(run_dir: str | os.PathLike[str], stores: Sequence[StoreInfo]) -> None:
    """Replace `found.json`. Raises OSError."""
    fresh = Path(run_dir) / f"{FOUND_FILE}.new"
    fresh.write_bytes(msgspec.json.encode(stores))
    fresh.replace(Path(run_dir) / FOUND_FILE)


_found_decoder: Final = msgspec.json.Decoder(tuple[StoreInfo, ...])
