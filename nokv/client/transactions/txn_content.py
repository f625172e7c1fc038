"""What one transaction has read and written, and how it has ended. `_async/transactions/txn.py` sends its requests."""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final, Literal, NamedTuple

from nokv.client.connections.link import Session
from nokv.client.errors import LimitError, UsageError
from nokv.client.limits import BytesLike, Isolation, checked_isolation, checked_key
from nokv.client.lookup import Found, Query
from nokv.client.transactions.commit_machine import lock_ttl_ms
from nokv.client.transactions.read_set import WRITTEN_READS_MAX, ReadSet, ReadSpans, ScannedRange, read_spans
from nokv.client.transactions.write import Fence, Write
from nokv.client.transactions.write_buffer import WriteBuffer
from nokv.proto.ids import Ts
from nokv.proto.kv import Condition, Mutation, WithExpiry
from nokv.proto.updates import Step

TxnState = Literal["open", "committed", "rolled_back", "unknown"]

KNOWN_BYTES_MAX: Final = 1 << 20
ASSUMED_KEYS_MAX: Final = 256
"""Keys whose values a transaction assumes at a time. Their conditions must fit into the log entry of the commit."""


class Assumption(NamedTuple):
    """Writes that are right only if keys have certain stored values, which the transaction has not read."""

    values: Mapping[bytes, bytes | None]
    written: Collection[bytes]
    """The keys whose writes are taken back if a value is wrong."""
    repair: Callable[[], Any]
    """Reads the values, and makes the right writes. In the asynchronous client, it is a coroutine function."""


class ViewContent:
    """The timestamp of a transaction's snapshot, and the values that the transaction has read from it."""

    def __init__(self) -> None:
        self.ts = Ts(0)
        """0: no snapshot was taken yet."""
        self.begun_s = 0.0
        """When `ts` was issued."""
        self.is_large = False
        """Whether its calls may take all of its time. A timeout of one call would waste much work."""
        self.stable_reads: dict[tuple[bytes, ReadSet], bytes | None] = {}
        """The stable keys that were read for each set, with their values."""
        self._known: dict[bytes, tuple[bytes | None, int | None]] = {}
        """Key -> its value and expiry."""
        self._known_bytes = 0

    def _record(
        self, query: Query, found: Found, known: Mapping[bytes, tuple[bytes | None, int | None]], reads: ReadSet | None
    ) -> None:
        """Remember the values that a read has fetched, add the `known` values to them, and add all to `reads`."""
        size_bytes = 0
        for key, value in found.values.items():
            size_bytes += 100 + len(key) + len(value or b"")
        if self._known_bytes + size_bytes > KNOWN_BYTES_MAX:
            self._known = {}
            self._known_bytes = 0
        if size_bytes <= KNOWN_BYTES_MAX:
            self._known_bytes += size_bytes
            for key, value in found.values.items():
                self._known[key] = value, found.expiries.get(key, 0)
        for key, (value, expire_ms) in known.items():
            found.values[key] = value
            if expire_ms != 0:
                found.expiries[key] = expire_ms
        if reads is not None:
            for key, value in found.values.items():
                if key == query.stable and key not in found.expiries:
                    self.stable_reads[key, reads] = value
                else:
                    reads.add_key(key, found.expiries.get(key, 0))
            if query.limit:
                reads.add_scan(scanned := ScannedRange(query.range, reverse=query.reverse))
                scanned.pairs = len(found.pairs)
                scanned.reached = found.pairs[-1].key if scanned.pairs == query.limit else None


class TxnContent:
    """The reads, the writes and the outcome of a transaction."""

    def __init__(self, view: ViewContent, session: Session, now: Callable[[], float], isolation: Isolation) -> None:
        self._view = view
        self._session = session
        self._now = now
        self._isolation = isolation
        self._buffer = WriteBuffer()
        self._earlier: WriteBuffer | None = None
        self._reads = ReadSet()
        """The reads that have the level of the transaction."""
        self._serializable_reads = ReadSet(WRITTEN_READS_MAX)
        """The reads that are serializable at every level."""
        self._locked: set[bytes] = set()
        self._checked_keys: list[bytes] = []
        self._conditions: list[Condition] = []
        self.assumptions: list[Assumption] = []
        """Those that are not confirmed yet. The commit sends their values as conditions."""
        self.before_cleanup: Callable[[], None] | None = None
        """Called if the transaction has committed and its caller still waits for the removal of its locks."""
        self.fence: Fence | None = None
        """Called shortly before the commit is decided. If it raises an error, nothing is written."""
        self._write: Write | None = None
        """What the commit has sent."""
        self._commit_ts = 0
        self._outcome: TxnState = "open"
        self._owner: object = None
        """The task or thread of its last call."""
        self._pid = 0
        self._is_committing = False
        self._write_calls = 0
        self._failure: BaseException | None = None
        """The error that has left the writes incomplete."""

    @property
    def was_entered(self) -> bool:
        """Whether its block was entered."""
        return self._owner is not None

    @property
    def start_ts(self) -> int:
        """The timestamp of the snapshot that it reads.

        Raises:
            UsageError: the block has not been entered yet, or a lazy transaction has no snapshot yet.
        """
        if not self._view.ts:
            if self.was_entered:
                raise UsageError("the lazy transaction has no snapshot yet: call start() first")
            raise UsageError("the transaction is not open: enter its with block first")
        return self._view.ts

    @property
    def commit_ts(self) -> int | None:
        """The timestamp at which its writes become visible. None before the commit, or if it has written nothing."""
        return self._commit_ts or None

    @property
    def outcome(self) -> TxnState:
        """ "open", "committed", "rolled_back", or "unknown" if the commit was sent but not answered."""
        return self._outcome

    @property
    def isolation(self) -> Isolation:
        """ "snapshot" or "serializable"."""
        return self._isolation

    @property
    def size_bytes(self) -> int:
        """Bytes of all keys and values written so far. The limit is `commit_bytes_max`."""
        return self._buffer.size_bytes

    @property
    def expiry_delay_ms(self) -> int | None:
        """How much later than requested the values of `put_until` expire. None unless it has committed such values."""
        return self._write.expiry_delay_ms if self._write and self._commit_ts else None

    @property
    def mutations(self) -> Sequence[Mutation]:
        """What its commit has sent."""
        return self._write.mutations if self._write else ()

    @property
    def writes(self) -> WriteBuffer:
        """What it has written so far."""
        return self._buffer

    @contextmanager
    def reading_with(self, earlier: WriteBuffer) -> Iterator[None]:
        """A block whose reads of ranges see an `earlier` copy of `writes`. They depend on no current assumption."""
        assumptions = self.assumptions
        self.assumptions = []
        self._earlier = earlier
        try:
            yield
        finally:
            self.assumptions = assumptions + self.assumptions
            self._earlier = None

    def make_serializable(self) -> None:
        """Raise the isolation level to "serializable", also for the reads so far.

        Raises:
            UsageError: the transaction has ended.
        """
        self._check_usable()
        self._isolation = "serializable"

    def expect(self, values: Mapping[bytes, bytes | WithExpiry | None], *, isolation: Isolation | None = None) -> None:
        """Let the commit check that keys have these stored values (None: no value), instead of reading them now.

        Otherwise the commit raises ConditionError, and is not repeated. A lazy transaction that has called this takes
        no snapshot for its writes. `isolation`: as for `get`.

        Raises:
            UsageError: the transaction has ended.
        """
        self._check_usable()
        self._conditions += map(Condition, map(checked_key, values), values.values())
        if (reads := self._read_set(isolation)) is not None:
            for key in values:
                reads.add_key(key, 0)

    def may_assume(self, keys: Collection[bytes]) -> bool:
        """Whether a new `Assumption` may concern these keys. Only keys without a mutation can be taken back."""
        count = len(keys)
        for assumption in self.assumptions:
            count += len(assumption.values)
        return count <= ASSUMED_KEYS_MAX and not any(map(self._buffer.keys().__contains__, keys))

    def _check_usable(self) -> None:
        """Raises an error unless the transaction is open and belongs to the caller."""
        raise NotImplementedError

    def _check_age(self) -> None:
        """The TTL of locks counts from start_ts, so the locks of a very old transaction would expire at once."""
        ttl_ms = lock_ttl_ms(self._now() - self._view.begun_s, self._buffer.size_bytes)
        limit_ms = self._session.limits.lock_ttl_ms_max
        if ttl_ms > limit_ms:
            raise LimitError("lock_ttl_ms_max", limit_ms, ttl_ms)

    def _update(self, key: BytesLike, step: Step) -> None:
        self._check_usable()
        limits = self._session.limits
        key = checked_key(key, limits.key_bytes_max)
        self._buffer.update(key, step, limits)

    def _read_set(self, isolation: Isolation | None) -> ReadSet | None:
        """The set for a read with this level. None: the commit does not depend on the read."""
        if isolation is None:
            return self._reads
        return self._serializable_reads if checked_isolation(isolation) == "serializable" else None

    def _read_updates(self) -> list[Mutation]:
        """The updates of keys that were read or locked. They must become puts before the commit."""
        updates = {update.key: update for update in self._buffer.updates()}
        read = {*self._reads.covered(updates), *self._serializable_reads.covered(updates), *self._locked}
        return [update for key, update in updates.items() if key in read]

    def _dependencies(
        self, stable_reads: Mapping[tuple[bytes, ReadSet], bytes | None]
    ) -> tuple[list[Condition], ReadSpans, list[Condition]]:
        """The `conditions`, `reads` and `stable` keys of the commit's `Write`."""
        always = self._serializable_reads
        sets = (always, self._reads) if self._isolation == "serializable" else (always,)
        stable = {key: Condition(key, value) for (key, reads), value in stable_reads.items() if reads in sets}
        reads = read_spans(sets, self._buffer.keys())
        if self._checked_keys:
            reads = reads.with_keys(self._checked_keys)
        conditions = self._conditions.copy()
        for assumption in self.assumptions:
            conditions += map(Condition, assumption.values, assumption.values.values())
        return conditions, reads, list(stable.values())
