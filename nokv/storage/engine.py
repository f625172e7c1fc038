"""The interface of storage engines: ordered column families, and one write transaction that stays open for a long time.
A synced commit costs a disk round trip, so applied writes stay in the open transaction and are committed by
checkpoints. After a crash the Raft log replays what the transaction has lost.

- Reads of an Engine see all earlier writes, with or without a checkpoint.
- A checkpoint is atomic and synced. After a crash the engine is exactly in the state of a past checkpoint.
- The data, applied indexes and region states of all regions are in the same transaction. Applied indexes and region
  states are in META.
- Every value has a checksum of key and value. A mismatch raises CorruptionError, and the value is never returned.
- All calls come from one thread. Between `begin_checkpoint` and `finish_checkpoint` a thread of the engine works, and
  only `finish_checkpoint` and reads of open Snapshots are allowed. After `resume`, all other calls are allowed as well
  while the checkpoint is being synced.
"""

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from enum import IntEnum
from typing import Final, NamedTuple, Protocol

from msgspec import DecodeError, Struct, msgpack


class ColumnFamily(IntEnum):
    """Separate key spaces of one engine. They name LMDB databases, so their names and values must not change."""

    DEFAULT = 0
    """(encoded key, start_ts) -> a transaction record, such as a long value"""
    LOCK = 1
    """encoded key -> its lock"""
    WRITE = 2
    """(encoded key, commit_ts descending) -> a commit record"""
    META = 3
    """Region states, applied indexes, control plane state, store identity."""


COUNTED_FAMILIES: Final = (ColumnFamily.DEFAULT, ColumnFamily.WRITE)
"""Column families whose records make up the size of a key range. Locks exist only briefly."""
SCAN_COST_BYTES: Final = 1024
"""In `record_sizes`, a record costs 1 unit, plus 1 unit for every SCAN_COST_BYTES of its size.

A unit takes about 1 us.
"""
UNKNOWN_BOUND: Final = (1 << 64) - 1
"""An upper bound of any timestamp or expiry. A Bucket has it where nothing better is known."""
ESTIMATE_BUCKETS_MAX: Final = 1024
"""Maximum number of buckets that `estimate` returns. Each bucket takes up to three reads of the disk."""


class StorageError(Exception):
    """The disk or the file system failed, or stored bytes are damaged. The worker must stop."""


class CorruptionError(StorageError):
    """Stored bytes have a wrong checksum or format. The text names the file or key."""

    def __init__(self, *args: object, key: bytes = b"") -> None:
        super().__init__(*args)
        self.key: Final = key
        """The engine key of a record that fails its checksum, as it was read; b"" for other damage."""


class InconsistentDataError(CorruptionError):
    """Records have valid checksums, but cannot be decoded or contradict each other. This does not prove that a file is
    damaged: all replicas may have the same records, or the directory may be the wrong one."""


class LogDamageError(CorruptionError):
    """A file of the log is damaged. This error never falls between two changes that an entry makes in the engine."""


class OtherVersionError(StorageError):
    """The stored data are valid, but another version of the program is needed to read them."""


class UnfinishedError(StorageError):
    """A crash has interrupted a commit, and a tool has no space for a copy without that commit. No data are lost: the
    node undoes the commit when it starts."""


REJOIN_REMEDY: Final = (
    "replace the store: run nokv-node decommission STORE --force on another node, then start this node with --join "
    "and a new, empty data directory, without --topology and --store-id (use other ports until the old store has "
    "left); if the remaining stores have no majority, stop them and use nokv-node recover"
)
"""The remedy for a store whose data are lost or damaged, while other stores have replicas. Such a store has forgotten
votes and entries. If it started empty with its old id, it could help to elect a leader that lacks acknowledged
writes."""


def without_remedy(error: StorageError) -> str:
    """The text of an error without REJOIN_REMEDY, for a report that names another remedy."""
    return str(error).removesuffix(f"; {REJOIN_REMEDY}")


class OutOfSpaceError(StorageError):
    """The disk or the quota is full. The refused write had no effect and may be repeated later."""


class DiskQuotaError(OutOfSpaceError):
    """The quota of the user or group is full. The free space of the file system does not show this."""


class SnapshotExpiredError(Exception):
    """The engine has ended the snapshot, because it had to enlarge its memory map. Take a new snapshot and start
    again."""


def raise_unless_guarded(engine: Engine, error: CorruptionError) -> None:
    """Handle damage that work has met which can do without the damaged records, such as the upkeep of an index.

    In a guarded engine the damage is known, so the work continues. Otherwise the error must end the process.
    """
    if not engine.is_guarded:
        raise error


def decode_stored[T](raw: bytes, kind: type[T], what: str) -> T:
    """Decode a stored MessagePack value. Raises CorruptionError, whose text begins with `what`."""
    try:
        return msgpack.decode(raw, type=kind)
    except DecodeError as error:
        raise InconsistentDataError(f"{what}: {error}") from error


class Block(NamedTuple):
    """Adjacent records of one column family."""

    keys: list[bytes]
    values: list[bytes]
    following: bytes
    """The next key of the range that was read, or b"" at its end."""


class Reader(Protocol):
    """Reads of one state. Keys and values are bytes, in byte order of the keys."""

    def get(self, cf: ColumnFamily, key: bytes) -> bytes | None:
        """The value of `key`, or None."""
        ...

    def seek(self, cf: ColumnFamily, key: bytes) -> tuple[bytes, bytes] | None:
        """The first pair whose key is >= `key`, or None."""
        ...

    def seek_key(self, cf: ColumnFamily, key: bytes) -> bytes | None:
        """The first key >= `key`, or None. Unlike `seek`, it reads no long value."""
        ...

    def seek_back(self, cf: ColumnFamily, key: bytes) -> tuple[bytes, bytes] | None:
        """The last pair whose key is < `key` (b"" = the last pair of all), or None."""
        ...

    def scan(
        self, cf: ColumnFamily, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Pairs with start <= key < end (b"" as end: no bound), in key order or its reverse.

        The caller must not write to the same column family while it iterates.
        """
        ...

    def read_block(self, cf: ColumnFamily, start: bytes, end: bytes, records_max: int, bytes_max: int) -> Block:
        """The first records with start <= key < end (b"" as end: no bound).

        The block ends with the record that reaches `records_max`, or `bytes_max` in keys and values. Both are above 0.
        The pages are checked too, so a lost record raises CorruptionError instead of being omitted.
        """
        ...


def first_block(pairs: Iterable[tuple[bytes, bytes]], records_max: int, bytes_max: int) -> Block:
    """The block of `Reader.read_block`, from a scan of its range."""
    keys: list[bytes] = []
    values: list[bytes] = []
    size_bytes = 0
    for key, value in pairs:
        if len(keys) >= records_max or size_bytes >= bytes_max:
            return Block(keys, values, key)
        keys.append(key)
        values.append(value)
        size_bytes += len(key) + len(value)
    return Block(keys, values, b"")


class EngineStatistics(Struct, frozen=True):
    """The sizes and counters of an engine.

    `checkpoints` counts the checkpoints since the engine was opened. `dirty_bytes` is an upper estimate of what the
    next checkpoint writes.
    """

    map_bytes: int
    used_bytes: int
    dirty_bytes: int
    checkpoints: int
    entries: int
    locks: int
    """Number of locks: entries of the LOCK column family."""
    readers: int
    """Open read transactions. Snapshots prevent the reuse of old pages."""


class FileUse(Struct, frozen=True):
    """What the file of an engine is used for, in bytes."""

    file_bytes: int
    tree_bytes: int
    """Branch and leaf pages of COUNTED_FAMILIES, however full they are."""
    long_value_bytes: int
    """Pages of COUNTED_FAMILIES that contain a part of a single value."""
    other_bytes: int
    """Pages of the other column families."""
    records: int
    """Number of records in COUNTED_FAMILIES."""
    work_bytes: int
    """Additional space that checkpoints need, assuming that they are as large as the open transaction."""


class Watcher(Protocol):
    """Receives all changes of a column family, to maintain derived data. A watcher may read the engine in every call.
    It may write only in `before_checkpoint`, and only to other column families. `delete_run` may make all its changes
    before it reports the first change."""

    def written(self, key: bytes, value: bytes) -> None:
        """The open transaction contains this new value."""
        ...

    def written_run(self, keys: Sequence[bytes], values: Sequence[bytes], *, is_adjacent: bool) -> None:
        """The open transaction contains all these new values. The keys ascend. `is_adjacent` is False unless they are
        the newest commits of their user keys, have one timestamp, and no other user key has a record between them."""
        ...

    def removed(self, keys: Sequence[bytes]) -> None:
        """The open transaction no longer has these keys. They ascend, and no stored key lies between them."""
        ...

    def before_checkpoint(self) -> None:
        """The open transaction is about to be committed."""
        ...


class Bucket(Struct, array_like=True, gc=False):
    """The size and the summary of the stored keys from `start` to the start of the next bucket. Buckets are stored in
    this form. Versions before 0.9 ignore the summary, and drop it when they store a bucket again."""

    start: bytes
    size_bytes: int = 0
    """Bytes of the keys and values of the records."""
    records: int = 0
    keys: int = 0
    """User keys with at least one record in WRITE."""
    estimated: bool = False
    newest_ts: int = UNKNOWN_BOUND
    """No record of WRITE has a higher timestamp."""
    expire_ms: int = UNKNOWN_BOUND
    """No record of WRITE has a later expiry. 0 means that no record has an expiry."""


class Tally(Protocol):
    """Receives the size of each record that is added to or removed from COUNTED_FAMILIES. Replacing a record is
    reported as a removal and an addition. A tally may use the engine only in `before_checkpoint`, and write only to
    META."""

    def added(self, key: bytes, size_bytes: int, is_first: bool, commit: bytes) -> None:
        """A record was added.

        `is_first` says that it is the first record of its user key in WRITE. `commit` is the value of a record in
        WRITE, and b"" for other records.
        """
        ...

    def removed(self, key: bytes, size_bytes: int, *, was_last: bool, estimated: bool) -> None:
        """A record was removed.

        `was_last` says that it was the last record of its user key in WRITE. `estimated` says that the size is not
        exact, because reading the value would have taken too long.
        """
        ...

    def added_run(
        self, keys: Sequence[bytes], sizes: Sequence[int], are_first: Sequence[bool], commits: Sequence[bytes]
    ) -> None:
        """Like a call of `added` for each of these ascending keys."""
        ...

    def removed_run(
        self, keys: Sequence[bytes], sizes: Sequence[int], were_last: Sequence[bool], *, estimated: bool
    ) -> None:
        """Like a call of `removed` for each of these ascending keys."""
        ...

    def before_checkpoint(self) -> None:
        """The open transaction is about to be committed."""
        ...


class Tracker(Protocol):
    """Receives each record that is added to COUNTED_FAMILIES of an engine with a Tally. A tracker may use the engine
    only in `before_checkpoint`, and write only to META."""

    def added(self, cf: ColumnFamily, key: bytes, value: bytes, is_first: bool) -> None:
        """A record was added or replaced. `is_first` has the same meaning as for Tally."""
        ...

    def added_run(
        self, cf: ColumnFamily, keys: Sequence[bytes], values: Sequence[bytes], are_first: Sequence[bool]
    ) -> None:
        """Like a call of `added` for each of these ascending keys."""
        ...

    def before_checkpoint(self) -> None:
        """The open transaction is about to be committed."""
        ...


class Engine(Reader, Protocol):
    """A Reader of the newest state that can also be written."""

    def watch(self, cf: ColumnFamily, watcher: Watcher) -> None:
        """Report every later change of a column family to `watcher`, which replaces an earlier one."""
        ...

    def watcher(self, cf: ColumnFamily) -> Watcher | None:
        """The watcher of a column family, or None."""
        ...

    def count(self, tally: Tally) -> None:
        """Report the size of every later change to `tally`, which replaces an earlier one."""
        ...

    def tally(self) -> Tally | None:
        """The tally that `count` has set, or None."""
        ...

    def track(self, tracker: Tracker) -> None:
        """Report every later record to `tracker`, which replaces an earlier one. REQUIRES: there is a tally."""
        ...

    def tracker(self) -> Tracker | None:
        """The tracker that `track` has set, or None."""
        ...

    def first_keys(self, cf: ColumnFamily, start: bytes, end: bytes, count: int) -> list[bytes]:
        """The first `count` keys with start <= key < end (b"" as end: no bound). No value is read."""
        ...

    def record_sizes(
        self, cf: ColumnFamily, start: bytes, end: bytes, cost: int
    ) -> tuple[list[tuple[bytes, int]], bytes]:
        """Return (key, bytes of key and value) for the first records with start <= key < end (b"" as end: no bound).

        The list ends when the cost of its records (see SCAN_COST_BYTES) reaches `cost`. The second result is the next
        key in the range, or b"". Checksums are not verified.
        """
        ...

    def estimate(self, cf: ColumnFamily) -> list[Bucket]:
        """Divide a column family into buckets with similar numbers of records, and estimate their sizes. The time does
        not grow with the data. Changes since the last checkpoint may be ignored."""
        ...

    def transaction(self) -> int:
        """Number of the open transaction: one more than that of the last committed transaction with changes.

        So consecutive states have different numbers. After a crash, the numbers of lost transactions are used again. A
        compaction restarts the numbering, and deletes the records that contain old transaction numbers
        (keys.STAMP_KEYS).
        """
        ...

    def put(self, cf: ColumnFamily, key: bytes, value: bytes) -> None:
        """Set `key` in the open transaction."""
        ...

    def delete(self, cf: ColumnFamily, key: bytes) -> bool:
        """Remove `key`; True if it was there."""
        ...

    def put_run(self, cf: ColumnFamily, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """Set many keys. REQUIRES: there is at least one key, and the keys ascend. If no stored key lies between them,
        this is several times as fast as `put`."""
        ...

    def add_commits(
        self, keys: Sequence[bytes], values: Sequence[bytes], are_first: Sequence[bool], *, is_adjacent: bool
    ) -> None:
        """`put_run` in WRITE for a caller that has read the keys, so that it is also fast between stored keys.

        REQUIRES: the keys are new, have one timestamp, and are the newest commits of distinct user keys. Tally explains
        `are_first`, and Watcher explains `is_adjacent`.
        """
        ...

    def delete_run(self, cf: ColumnFamily, start: bytes, end: bytes, records_max: int) -> int:
        """Remove the first `records_max` keys with start <= key < end (b"" as end: no bound), and return how many there
        were. To measure the removed records, the engine reads only a few long values, because reading a thousand would
        take seconds. It estimates the other sizes."""
        ...

    def dirty_bytes(self) -> int:
        """Upper estimate of what the next checkpoint must write. The call must be cheap, because every pass of the loop
        makes it."""
        ...

    def checkpoint(self) -> None:
        """Commit and sync the open transaction, and open the next one. The map grows in between if necessary.

        Raises:
            OutOfSpaceError: the file system is full. The open transaction is unchanged; try again later.
            StorageError: the disk failed. The open transaction is lost; the owner must stop and recover from the log.
        """
        ...

    def begin_checkpoint(self, on_done: Callable[[], None], on_written: Callable[[], None] | None = None) -> None:
        """Start a checkpoint without waiting for it.

        `on_done` is called once when the checkpoint has ended, successfully or not. It may run in any thread, even
        before this call returns, and must do nothing but wake the owner. Until `finish_checkpoint`, no other call on
        the engine is allowed.

        `on_written` is called in the same way before `on_done`, when everything is written and only the sync remains,
        which takes most of the time. From then on the owner may call `resume`.
        """
        ...

    def resume(self) -> None:
        """Use the engine again while the checkpoint is being synced. REQUIRES: `on_written` was called.

        Later writes belong to the next checkpoint, which may not begin before `finish_checkpoint`. After a crash before
        the sync is complete, the engine returns to the previous checkpoint.
        """
        ...

    def finish_checkpoint(self) -> None:
        """Finish what `begin_checkpoint` started. It waits if necessary, and raises what `checkpoint` would raise."""
        ...

    def snapshot(self) -> Snapshot:
        """A stable view of the last written checkpoint, which the caller must close. After `resume`, that checkpoint
        may not be durable yet."""
        ...

    def read_block_uncached(
        self, cf: ColumnFamily, start: bytes, end: bytes, records_max: int, bytes_max: int
    ) -> Block:
        """Like `read_block`, but leaves the page cache as it was."""
        ...

    def note_scans(self) -> None:
        """Remember the ascending scans from now on, until `confirm_scans`. WRITE and LOCK must not change meanwhile."""
        ...

    def confirm_scans(self) -> None:
        """Raise CorruptionError if one of these scans has stopped in a page that lies in the wrong place, and so has
        skipped records. A scan that passes such a page notices it by the order of the keys."""
        ...

    def checking_scans(self) -> AbstractContextManager[None]:
        """Within this context, ascending scans also check the pages that they read.

        So a scan raises CorruptionError instead of silently omitting a lost record. The scans of a Snapshot always make
        this check.
        """
        ...

    @property
    def is_guarded(self) -> bool:
        """Whether the file is known to be damaged, and the engine checks each page before it uses the page.

        Only a guarded engine is sure to stay usable after a read has raised CorruptionError.
        """
        ...

    def set_guarded(self, *, guarded: bool) -> None:
        """Change `is_guarded`. The calls of a guarded engine take several times as long."""
        ...

    def check_file(self) -> Generator[None]:
        """Check the structure and all checksums on the disk, without using the page cache. Each step takes about a
        millisecond, and is allowed only when other calls on the engine are allowed. Checkpoints and compactions may
        happen between steps.

        Raises:
            CorruptionError: the file is damaged. The error describes the first damage that was found.
        """
        ...

    def statistics(self) -> EngineStatistics:
        """Sizes for status and metrics."""
        ...

    def close(self) -> None:
        """Discard the open transaction and close the files. To keep the transaction, make a checkpoint first."""
        ...


class Snapshot(Reader, Protocol):
    """A Reader of one checkpoint. After a later checkpoint every read may raise SnapshotExpiredError."""

    def close(self) -> None:
        """Release the snapshot; idempotent."""
        ...
