# Generated from _async/txn.py by `python ops/unasync.py`. Do not edit.
# fmt: off
# ruff: noqa
"""Transactions: reads from one snapshot, buffered writes, and a commit that applies all of them or none.

`Txn` is one attempt. `Attempts` repeats it after a conflict.

- Every read sees the snapshot at start_ts and the transaction's own writes. Nothing is sent for a write before the
  commit.
- The isolation level is snapshot isolation. Of two concurrent transactions that write or `lock` the same key, only one
  commits. Keys that were only read are not protected.
- An attempt is repeated only if it has written nothing (TransientError with the outcome "not_applied").
- After a conflict, the next attempt begins when it has reserved the keys of the failed attempt (reservations.py).
"""

import warnings
import weakref
from collections.abc import Iterator, Awaitable, Callable, Collection, Hashable, Iterable, Mapping
from random import Random
from types import TracebackType
from typing import Concatenate, Literal, NamedTuple, ParamSpec, TypeVar, overload

from nokv.client._sync.commits import Commits
from nokv.client._sync.protected_timestamps import ProtectedTimestamps
from nokv.client._sync.reads import Reads
from nokv.client._sync.request_sender import RequestSender
from nokv.client._sync.reservations import Reservations
from nokv.client._sync.scan import TxnScan
from nokv.client.batching.blocking_oracle import BlockingOracle
from nokv.client.call_context import CallContext
from nokv.client.connections.blocking_net import BlockingNet, current_owner
from nokv.client.deadline import block_deadline
from nokv.client.errors import (
    ConflictError,
    LimitError,
    LockedError,
    NokvError,
    TimeoutError,
    TransientError,
    TxnClosedError,
    UnavailableError,
    UsageError,
    WrongThreadError,
)
from nokv.client.fences import last_given, may_be_behind
from nokv.client.hooks import Hooks
from nokv.client.limits import BytesLike, checked_key, checked_page, checked_ttl, checked_value
from nokv.client.routing.backoff import Backoff
from nokv.client.routing.retry import txn_log
from nokv.client.routing.scan_range import scan_range
from nokv.client.transactions.commit_machine import CommitMachine, Phase, lock_ttl_ms
from nokv.client.transactions.contention import LOOPS, Reservation, identity_of, is_nested
from nokv.client.transactions.txn_function import check_blocking
from nokv.client.transactions.write_buffer import WriteBuffer, value_of
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.kv import Mutation, MutationOp

D = TypeVar("D")
P = ParamSpec("P")
R = TypeVar("R")

TxnState = Literal["open", "committed", "rolled_back", "unknown"]
OnRetry = Callable[[NokvError, int], None]
"""Called before a retry, with the error and the number of the attempt that failed."""


class TxnParts(NamedTuple):
    """What a transaction needs from its client."""

    begin: Callable[[str, float], CallContext]
    """Begins a call that must end by the given time."""
    sender: RequestSender
    oracle: BlockingOracle
    reads: Reads
    commits: Commits
    reservations: Reservations
    protected: ProtectedTimestamps
    hooks: tuple[Hooks, ...]


class Txn:
    """A transaction for a `with` block. It commits at the end of the block, and rolls back if the block raises.

    It belongs to the thread or task that enters the block. Some frameworks run the parts of one request in several
    threads (FastAPI does this with a dependency that yields and is not a coroutine). Begin the transaction in the
    function that uses it.

    This is one attempt. If another transaction writes one of the keys first, the commit raises ConflictError, or
    LockedError if the other transaction is still committing. Both are TransientErrors, after which `client.run` and
    `client.attempts` try again.
    """

    def __init__(self, parts: TxnParts, *, deadline: float, attempt: int = 1, managed: bool = False) -> None:
        """The whole transaction must end by `deadline`. A `managed` transaction is committed only by its block."""
        # Constant
        self._parts = parts
        self._net = parts.sender.net
        self._session = parts.sender.session
        self._deadline = deadline
        self._managed = managed
        self.attempt = attempt
        """The number of the attempt, from 1."""

        # Set when the block is entered
        self._start_ts = Ts(0)
        self._begun_s = 0.0
        self._last_given: object = None
        self._owner: object = None

        # Volatile
        self._buffer = WriteBuffer()
        self._answered_s = 0.0
        self._commit_ts = 0
        self._outcome: TxnState = "open"
        self._is_committing = False
        self._expiry_times: dict[bytes, tuple[Mutation, int]] = {}
        """Key -> its last `put_until`, and the expiry time."""
        self._expiry_ts = Ts(0)
        """The timestamp from which the TTLs of these puts were computed."""
        self._before_commit: list[Callable[[], None]] = []

    def __repr__(self) -> str:
        written = f", {len(self._buffer)} keys written" if len(self._buffer) else ""
        state = f"{self._outcome}, started at {self._start_ts}{written}" if self._start_ts else "not entered"
        return f"<{type(self).__name__} {self._parts.sender.config.address} {state}>"

    # ---- properties -------------------------------------------------------------------------------------------------

    @property
    def start_ts(self) -> int:
        """The timestamp of the snapshot that it reads.

        Raises:
            UsageError: the block has not been entered yet.
        """
        if not self._start_ts:
            raise UsageError("the transaction is not open: enter its with block first")
        return self._start_ts

    @property
    def commit_ts(self) -> int | None:
        """The timestamp at which its writes become visible. None before the commit, or if it has written nothing."""
        return self._commit_ts or None

    @property
    def outcome(self) -> TxnState:
        """ "open", "committed", "rolled_back", or "unknown" if the commit was sent but not answered."""
        return self._outcome

    @property
    def size_bytes(self) -> int:
        """Bytes of all keys and values written so far. The limit is `txn_bytes_max`."""
        return self._buffer.size_bytes

    @property
    def expiry_delay_ms(self) -> int | None:
        """How much later than requested the values of `put_until` expire. None unless it has committed such values."""
        if not self._expiry_ts or not self._commit_ts:
            return None
        return physical_ms(Ts(self._commit_ts)) - physical_ms(self._expiry_ts)

    @property
    def was_entered(self) -> bool:
        """Whether its block was entered."""
        return self._owner is not None

    # ---- begin and end ----------------------------------------------------------------------------------------------

    def __enter__(self) -> "Txn":
        if self._owner is not None:
            raise UsageError("the transaction was already entered: begin a new transaction")
        self._owner = current_owner()
        with self._parts.begin("begin", self._deadline) as ctx:
            self._prepare_begin(ctx)
            self._last_given = last_given()
            self._start_ts = self._parts.oracle.get_timestamp(ctx)
            self._begun_s = self._answered_s = self._net.now()
        if self._deadline - self._begun_s > self._parts.protected.grace_s:
            self._parts.protected.protect(self, self._start_ts)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        try:
            if self._outcome == "open":
                if error is None:
                    self._commit()
                else:
                    self._outcome = "rolled_back"  # nothing was sent, so there is nothing to undo
        finally:
            self._parts.protected.release(self)
        return None

    def commit(self) -> None:
        """Commit before the end of the block. This ends the transaction.

        Raises:
            ConflictError: another transaction has committed a key; nothing was written.
            LockedError: a younger transaction is committing a key; nothing was written.
            CommitUnknownError: the transaction may be committed; see `outcome`.
            UsageError: the transaction is managed by `run`, `attempts` or a decorator, which commit it.
            NokvError: nothing was written.
        """
        self._check_usable()
        if self._managed:
            raise UsageError("commit() was called in a managed transaction: return or leave the block to commit")
        self._commit()

    def rollback(self) -> None:
        """Discard the writes and end the transaction.

        Raises:
            UsageError: it has ended, or it is managed by `run`, `attempts` or a decorator.
        """
        self._check_usable()
        if self._managed:
            raise UsageError("rollback() was called in a managed transaction: raise an exception to roll back")
        self._outcome = "rolled_back"

    # ---- reads ------------------------------------------------------------------------------------------------------

    @overload
    def get(self, key: BytesLike, *, for_update: bool = False) -> bytes | None: ...
    @overload
    def get(self, key: BytesLike, default: D, *, for_update: bool = False) -> bytes | D: ...
    def get(self, key: BytesLike, default: D | None = None, *, for_update: bool = False) -> bytes | D | None:
        """The value of a key, or `default`.

        `for_update` also locks the key (see `lock`): the commit fails if another transaction commits it meanwhile.

        Raises:
            NokvError: the request has failed.
        """
        self._check_usable()
        key = checked_key(key)
        if for_update:
            self._buffer.write(Mutation(MutationOp.LOCK, key), self._session.limits)
        own = self._buffer.written(key)
        if own is not None:
            value = value_of(own)
        else:
            with self._begin_call("get") as ctx:
                value = self._parts.reads.get(ctx, key, self._start_ts)
            self._answered_s = self._net.now()
        return default if value is None else value

    def exists(self, key: BytesLike) -> bool:
        """Whether a key has a value.

        Raises:
            NokvError: the request has failed.
        """
        return self.get(key) is not None

    def written_at(self, key: BytesLike) -> int | None:
        """The commit timestamp of a key's value in the snapshot, or None. The transaction's own writes do not count.

        Raises:
            NokvError: the request has failed.
        """
        self._check_usable()
        with self._begin_call("get") as ctx:
            found = self._parts.reads.read_version(ctx, checked_key(key), self._start_ts)
        return None if found.value is None else found.commit_ts

    def get_many(self, keys: Iterable[BytesLike]) -> dict[bytes, bytes]:
        """Values by key, in the order of `keys`. Keys without a value are missing.

        Raises:
            NokvError: the request has failed.
        """
        self._check_usable()
        distinct = list(dict.fromkeys(map(checked_key, keys)))
        own = {key: written for key in distinct if (written := self._buffer.written(key)) is not None}
        found: dict[bytes, bytes] = {}
        stored = [key for key in distinct if key not in own]
        if stored:
            found = self._parts.reads.get_all(self._begin_call, stored, self._start_ts)
            self._answered_s = self._net.now()
        if not own:
            return found
        merged = {key: value_of(own[key]) if key in own else found.get(key) for key in distinct}
        return {key: value for key, value in merged.items() if value is not None}

    def scan(
        self,
        start: BytesLike = b"",
        end: BytesLike | None = None,
        *,
        prefix: BytesLike | None = None,
        after: BytesLike | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        page: int = 1000,
    ) -> TxnScan:
        """Pairs of `start <= key < end` with `prefix`, in key order, with the transaction's own writes.

        It also returns writes that are made during the iteration, if the scan has not passed their keys yet. See the
        client's `scan`.

        Raises:
            UsageError: the range or a limit is invalid. While iterating: NokvError.
        """
        self._check_usable()
        parts = self._parts
        return TxnScan(
            self._begin_call,
            parts.reads,
            parts.oracle,
            self._buffer,
            self._check_usable,
            scan_range(start, end, prefix, after, reverse=reverse),
            ts=self._start_ts,
            limit=limit,
            reverse=reverse,
            keys_only=keys_only,
            page=checked_page(page, limit, self._session.limits),
        )

    # ---- writes -----------------------------------------------------------------------------------------------------

    def put(self, key: BytesLike, value: BytesLike, *, ttl: float | None = None) -> None:
        """Set a key when the transaction commits. The value expires `ttl` seconds after the commit.

        Raises:
            LimitError: the key, the value or the transaction is too large.
            UsageError: the transaction has ended.
        """
        self._check_usable()
        limits = self._session.limits
        key, value = checked_key(key, limits.key_bytes_max), checked_value(value, limits)
        self._buffer.write(Mutation(MutationOp.PUT, key, value, checked_ttl(ttl)), limits)

    def put_until(self, key: BytesLike, value: BytesLike, expire_ms: int) -> None:
        """Like `put`, but the value expires at a time, in milliseconds since 1970 by the oracle's clock.

        Stores count a TTL from the commit, so the time is converted when the commit begins. It is exact if the
        transaction writes to one region that nobody else uses at that moment. Otherwise the value expires later, by at
        most the duration of the commit (`expiry_delay_ms`). If the time has passed, the value expires after 1 ms.

        Raises:
            LimitError: as for `put`.
            UsageError: as for `put`.
        """
        self.put(key, value, ttl=max(1, expire_ms - physical_ms(self._start_ts)) / 1000)
        mutation = self._buffer.written(checked_key(key))
        assert mutation is not None
        self._expiry_times[mutation.key] = mutation, expire_ms

    def put_many(
        self, pairs: Mapping[bytes, BytesLike] | Iterable[tuple[BytesLike, BytesLike]], *, ttl: float | None = None
    ) -> None:
        """Set keys when the transaction commits.

        Raises:
            LimitError: as for `put`.
            UsageError: as for `put`.
        """
        for key, value in list(pairs.items()) if isinstance(pairs, Mapping) else pairs:
            self.put(key, value, ttl=ttl)

    def delete(self, key: BytesLike) -> None:
        """Remove a key's value when the transaction commits.

        Raises:
            LimitError: as for `put`.
            UsageError: as for `put`.
        """
        self._check_usable()
        limits = self._session.limits
        self._buffer.write(Mutation(MutationOp.DELETE, checked_key(key)), limits)

    def delete_many(self, keys: Iterable[BytesLike]) -> None:
        """Remove the values of keys when the transaction commits.

        Raises:
            LimitError: as for `put`.
            UsageError: as for `put`.
        """
        for key in keys:
            self.delete(key)

    def lock(self, *keys: BytesLike) -> None:
        """Make the commit fail if another transaction commits one of the keys meanwhile. The keys do not change.

        Snapshot isolation allows write skew: each of two transactions reads what the other one writes. To prevent it,
        lock the keys that were read. The locks are taken during the commit, which may wait for the commit of an older
        transaction. See `commit` for the errors.

        Raises:
            LimitError: as for `put`.
            UsageError: as for `put`.
        """
        self._check_usable()
        limits = self._session.limits
        for key in list(map(checked_key, keys)):
            self._buffer.write(Mutation(MutationOp.LOCK, key), limits)

    def before_commit(self, step: Callable[[], None]) -> None:
        """Call `step` when the commit begins. It may still use the transaction. If it raises, nothing is written.

        Raises:
            UsageError: the transaction has ended.
        """
        self._check_usable()
        self._before_commit.append(step)

    # ---- internals --------------------------------------------------------------------------------------------------

    def _prepare_begin(self, ctx: CallContext) -> None:
        """Wait until the transaction may take its snapshot. A transaction with a single attempt does not wait."""

    def _prepare_commit(self, ctx: CallContext) -> None:
        """Prepare the context of the commit."""

    def _yields(self) -> bool:
        """Whether the commit yields to the locks and reservations of other calls."""
        return False

    def _begin_call(self, name: str) -> CallContext:
        return self._parts.begin(name, min(self._deadline, self._net.now() + self._parts.sender.config.timeout))

    def _check_usable(self) -> None:
        """Raises an error unless the transaction is open and belongs to the current task or thread."""
        if self._outcome != "open" or self._is_committing:
            raise TxnClosedError(f"the transaction is {'committing' if self._is_committing else self._outcome}")
        if current_owner() is not self._owner:
            if self._owner is None:
                raise UsageError("the transaction is not open: enter its with block first")
            raise WrongThreadError("another task or thread entered this transaction: begin a separate transaction")

    def _commit(self) -> None:
        self._check_usable()
        try:
            while self._before_commit:
                self._before_commit.pop(0)()
            if self._expiry_times:
                self._convert_expiry_times()
        except BaseException:
            self._outcome = "rolled_back"
            raise
        if not len(self._buffer):
            self._outcome = "committed"
            return
        parts = self._parts
        self._is_committing = True
        machine = CommitMachine(self._buffer.mutations(), self._start_ts, begun_s=self._begun_s, yields=self._yields())
        if self._expiry_ts:
            machine.set_timestamp(self._expiry_ts, self._net.now())
        try:
            with parts.begin("commit", self._deadline) as ctx:
                self._check_age()
                self._prepare_commit(ctx)
                age_s, pause_s = ctx.started - self._begun_s, ctx.started - self._answered_s
                # `_expiry_ts` is new, and a later timestamp would delay the expiry of the values.
                if not self._expiry_ts and may_be_behind(self._last_given, age_s=age_s, pause_s=pause_s):
                    machine.set_timestamp(parts.oracle.get_timestamp(ctx), self._net.now())
                parts.commits.commit(ctx, machine)
        finally:
            self._is_committing = False
            self._commit_ts = machine.commit_ts if machine.committed else 0
            unknown = machine.phase is Phase.UNKNOWN
            self._outcome = "committed" if machine.committed else "unknown" if unknown else "rolled_back"
            for hook in parts.hooks:
                hook.commit(self._start_ts, self._outcome, self._net.now() - self._begun_s)

    def _convert_expiry_times(self) -> None:
        """Give the values of `put_until` the TTL that is left at a new timestamp, which the commit then carries."""
        with self._begin_call("now") as ctx:
            self._expiry_ts = self._parts.oracle.get_timestamp(ctx)
        for key, (mutation, expire_ms) in self._expiry_times.items():
            if self._buffer.written(key) is mutation:  # otherwise a later write has replaced it
                ttl_ms = max(1, expire_ms - physical_ms(self._expiry_ts))
                self._buffer.write(Mutation(MutationOp.PUT, key, mutation.value, ttl_ms), self._session.limits)

    def _check_age(self) -> None:
        """The TTL of locks counts from start_ts, so the locks of a very old transaction would expire at once."""
        ttl_ms = lock_ttl_ms(self._net.now() - self._begun_s, self._buffer.size_bytes)
        limit_ms = self._session.limits.lock_ttl_ms_max
        if ttl_ms > limit_ms:
            raise LimitError("lock_ttl_ms_max", limit_ms, ttl_ms)


class Attempts(Iterator["Attempt"]):
    """The result of `attempts`: an iterator that yields transactions until one has committed.

    Use each of them in a `with` block. The block suppresses an error that the next attempt may avoid, so the loop must
    run to its end. After a `return` or `break` in the loop there is no next attempt. The block cannot see these
    statements, so the iterator issues a warning if it is dropped while a retry is pending.
    """

    def __init__(
        self,
        parts: TxnParts,
        net: BlockingNet,
        random: Random,
        *,
        deadline: float,
        max_attempts: int | None = None,
        on_retry: OnRetry | None = None,
    ) -> None:
        # Constant
        self._parts = parts
        self._net = net
        self._deadline = deadline
        self._max_attempts = max_attempts
        self._on_retry = on_retry
        self._backoff = Backoff(random)
        self.begun_s = net.now()

        # Volatile
        self._function: Hashable = LOOPS
        self._reservation: Reservation | None = None
        self._count = 0
        self._delay_s = 0.0
        self._is_conflict = False
        """Whether the last attempt has failed because of another transaction. A reservation replaces its delay."""
        self._continues = True
        self._last: Attempt | None = None
        self._suppressed = ""
        """The error of the last attempt, until the next attempt starts. Kept as text: an exception keeps frames
        alive."""

        # Checked last, because __del__ uses the fields above.
        if max_attempts is not None and not isinstance(max_attempts, int):
            raise TypeError(f"max_attempts must be an int, not {type(max_attempts).__name__}")
        if max_attempts is not None and max_attempts < 1:
            raise UsageError(f"max_attempts must be 1 or more, not {max_attempts}")

    def __iter__(self) -> "Attempts":
        return self

    def __next__(self) -> "Attempt":
        self._suppressed = ""
        if self._last is not None and not self._last.was_entered:
            raise UsageError("the previous attempt was not entered: use every attempt in a with block")
        if not self._continues:
            raise StopIteration
        if self._last is None:
            self._reservation = self._parts.reservations.hot_keys.predict(self._function)
        elif self._delay_s and self._reservation is None:
            self._net.sleep(self._delay_s)
        self._count += 1
        self._continues = False
        self._last = Attempt(self._parts, self, deadline=self._deadline, attempt=self._count)
        return self._last

    def run(
        self, function: Callable[Concatenate[Txn, P], R], *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Call the function with a transaction until one has committed, and return its result.

        Raises:
            NokvError: the last attempt failed, or its outcome is unknown. Any error of the function.
        """
        check_blocking(function)
        self._function = identity_of(function)
        try:
            for attempt in self:
                with attempt as tx:
                    result = function(tx, *args, **kwargs)
                if not self._continues:
                    return result
        finally:
            self._suppressed = ""  # an interrupt between two attempts is not a mistake in the program
        raise AssertionError("the last attempt neither committed nor raised")

    @property
    def reservation(self) -> Reservation | None:
        """The keys that the attempts reserve. None before the first conflict."""
        return self._reservation

    @property
    def is_last(self) -> bool:
        """Whether `max_attempts` allows no attempt after the current one."""
        return self._max_attempts is not None and self._count >= self._max_attempts

    def reserve(self, ctx: CallContext, reservation: Reservation) -> None:
        """Wait until the keys are reserved for the current attempt, or else for the delay after the previous attempt.

        Raises:
            NokvError: see Reservations.acquire.
        """
        began_s = self._net.now()
        try:
            if self._parts.reservations.acquire(ctx, reservation) and self._is_conflict:
                return
        except ConflictError as conflict:
            self._parts.reservations.hot_keys.record_timeout(self._function)
            conflict.gave_up(self._count, self._net.now() - self.begun_s)
            raise
        if (left_s := began_s + self._delay_s - self._net.now()) > 0:
            self._net.sleep(left_s)

    def add_conflict(self, key: bytes, written: Iterable[bytes], start_ts: Ts, attempt_s: float) -> None:
        """Let the next attempt reserve the keys of a commit that has failed because of `key`."""
        self._reservation = self._reservation or Reservation()
        self._reservation.add_conflict(key, written, start_ts, attempt_s)

    def committed(self, written: Collection[bytes], attempt_s: float) -> None:
        """Record that the current attempt has committed these keys in `attempt_s` seconds."""
        self._parts.reservations.hot_keys.record(self._function, self._reservation, written, attempt_s)

    def may_go_on(self, error: BaseException) -> bool:
        """Whether another attempt follows after this error. If so, the error is suppressed."""
        now = self._net.now()
        if not isinstance(error, TransientError) or error.outcome != "not_applied":
            if self._count > 1 and isinstance(error, TimeoutError | UnavailableError):
                error.gave_up(self._count, now - self.begun_s)
            return False
        delay_s = self._backoff.next(getattr(error, "retry_after", 0.0))
        if self.is_last or now + delay_s >= min(self._deadline, block_deadline()):
            error.gave_up(self._count, now - self.begun_s)
            return False
        self._delay_s, self._is_conflict = delay_s, isinstance(error, ConflictError | LockedError)
        self._continues = True
        txn_log.debug(
            "attempt %d failed: %s/%s; next in %.3f s", self._count, type(error).__name__, error.code, delay_s
        )
        for hook in self._parts.hooks:
            hook.retry("txn", self._count, error, delay_s, error.trace)
        if self._on_retry is not None:
            self._on_retry(error, self._count)
        self._suppressed = f"{type(error).__name__}: {error}"
        return True

    def __del__(self) -> None:
        """Warn if the loop was left while a retry was pending, because the program may not have seen any error.

        A finalizer cannot see an exception that leaves the loop, so a program may get both the exception and the
        warning.
        """
        if self._suppressed:
            text = (
                f"a transaction was NOT committed: attempt {self._count} failed ({self._suppressed}), and the loop "
                "over attempts() was left before the next one; return or break after the loop, not inside it"
            )
            txn_log.error("%s", text)
            warnings.warn(text, RuntimeWarning, stacklevel=2)


class Attempt(Txn):
    """A transaction of `Attempts`."""

    def __init__(self, parts: TxnParts, attempts: Attempts, *, deadline: float, attempt: int) -> None:
        super().__init__(parts, deadline=deadline, attempt=attempt, managed=True)
        self._attempts = weakref.ref(attempts)  # this object must not keep a dropped iterator alive
        self._reservation = attempts.reservation
        self._is_last = attempts.is_last
        self._first_begun_s = attempts.begun_s

    def __enter__(self) -> "Txn":
        if self._reservation is None:
            return super().__enter__()
        try:
            super().__enter__()
        except BaseException:
            self._parts.reservations.release(self._reservation)
            raise
        if not is_nested():
            self._reservation.use()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        reservation, written = self._reservation, self._buffer.keys()
        if reservation is not None:
            reservation.is_in_use = False
        is_followed = False
        try:
            super().__exit__(kind, error, trace)
        except TransientError as failure:
            is_followed = self._is_followed(failure, at_commit=True)
            if not is_followed:
                raise
        else:
            if error is not None:
                is_followed = self._is_followed(error, at_commit=False)
            elif (attempts := self._attempts()) is not None:
                attempts.committed(written, self._net.now() - self._begun_s)
        finally:
            if reservation is not None and not is_followed:
                self._parts.reservations.release(reservation, written if self._outcome == "committed" else ())
        return is_followed

    def _prepare_begin(self, ctx: CallContext) -> None:
        if self._reservation is not None and (attempts := self._attempts()) is not None:
            attempts.reserve(ctx, self._reservation)

    def _prepare_commit(self, ctx: CallContext) -> None:
        if self._reservation is not None:
            ctx.reservation, ctx.trace = self._reservation, self._reservation.trace or ctx.trace

    def _yields(self) -> bool:
        allowed_s = min(self._deadline, block_deadline()) - self._first_begun_s
        return not self._is_last and self._parts.reservations.can_queue(allowed_s)

    def _is_followed(self, error: BaseException, *, at_commit: bool) -> bool:
        """Whether another attempt follows. None does after the iterator was dropped."""
        attempts = self._attempts()
        if attempts is None:
            return False
        if at_commit and isinstance(error, ConflictError | LockedError):
            attempts.add_conflict(error.key, self._buffer.keys(), self._start_ts, self._net.now() - self._begun_s)
        return attempts.may_go_on(error)
