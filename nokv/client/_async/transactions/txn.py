"""Transactions: reads from one snapshot, buffered writes, and a commit that applies all of them or none.

`AsyncTxn` is one attempt. attempts.py repeats it after a conflict.

- Every read sees the snapshot at start_ts and the transaction's own writes. Nothing is sent for a write before the
  commit.
- Of two concurrent transactions that write or `lock` the same key, only one commits.
- The commit of a serializable transaction fails if one of its reads has changed. With snapshot isolation, keys that
  were only read are not protected.
- Atomic operations are evaluated by the store and do not conflict. If the transaction has read the key, before or after
  the operation, the client evaluates the operation and puts the result.
- The snapshot is taken when the block is entered. A *lazy* attempt takes it with its first read or write.
"""

import builtins
import os
import sys
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from itertools import islice
from types import TracebackType
from typing import Final, overload
lazy from asyncio import CancelledError

from msgspec import UNSET, UnsetType

from nokv.client._async.scan import AsyncTxnScan
from nokv.client._async.transactions.txn_view import TxnParts, TxnView, admit
from nokv.client.calls.call_context import CallContext
from nokv.client.connections.async_net import current_owner
from nokv.client.errors import (
    AlreadyExistsError,
    ConflictError,
    LimitError,
    NokvError,
    TxnClosedError,
    UsageError,
    WrongThreadError,
    describe_key,
)
from nokv.client.hooks import observed_transaction
from nokv.client.limits import (
    BytesLike,
    Duration,
    Isolation,
    checked_integer,
    checked_isolation,
    checked_key,
    checked_page,
    checked_ttl,
    checked_value,
    frozen,
)
from nokv.client.lookup import PLACEHOLDER_BYTES, Found, Query, refuse_placeholder
from nokv.client.outcome import Progress
from nokv.client.routing.scan_range import scan_range
from nokv.client.transactions.read_set import WRITTEN_READS_MAX, ReadSet, read_spans, with_wide
from nokv.client.transactions.txn_content import Assumption, TxnState
from nokv.client.transactions.write import ConditionError, Fence, Write
from nokv.client.transactions.write_buffer import WriteBuffer, mutations_of, updated, value_of
from nokv.commits.content import BATCH_KEYS_MAX, WINDOW_KEYS_MAX, ReadSpans, range_with
from nokv.commits.machine import LARGE_TXN_BYTES, lock_ttl_ms
from nokv.proto.gateway_keys import PLACEHOLDER
from nokv.proto.ids import physical_ms, repeated_start_ts
from nokv.proto.kv import Condition, GetReply, Mutation, MutationOp, Until, WithExpiry
from nokv.proto.updates import Add, Append, Max, Min, Step, decode_steps, has_bounds
lazy from nokv.access.rights import own_rights

ASSUMED_KEYS_MAX: Final = 256
"""The most keys whose values a transaction assumes at a time. Their conditions must fit into the commit's log entry."""


def _is_failure(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return any(map(_is_failure, error.exceptions))
    if isinstance(error, AlreadyExistsError):
        return False  # programs insert a record to find out whether their work is already done
    if "asyncio" in sys.modules and isinstance(error, CancelledError):  # a program with threads need not load asyncio
        return True
    return isinstance(error, NokvError | builtins.TimeoutError | KeyboardInterrupt)


class AsyncTxn:
    """A transaction for a `with` block. It commits at the end of the block, and rolls back if the block raises.

    Several threads or tasks may use it in turn. A call raises WrongThreadError while another call waits for an answer.

    This is one attempt. If another transaction writes one of the keys first, the commit raises ConflictError, or
    LockedError if the other transaction is still committing. Both are TransientErrors, after which `client.run` and
    `client.attempts` try again.
    """

    def __init__(
        self,
        parts: TxnParts,
        *,
        deadline: float,
        isolation: Isolation = "serializable",
        attempt: int = 1,
        managed: bool = False,
    ) -> None:
        """The whole transaction must end by `deadline`. A `managed` transaction is committed only by its block."""
        # Constant
        self._parts = parts
        self._hooks = parts.hooks
        self._net = parts.sender.net
        self._session = parts.sender.session
        self._view = TxnView(parts, deadline)
        self._deadline = deadline
        self._managed = managed
        self.attempt = attempt
        """The number of the attempt, from 1."""

        # Volatile
        self._isolation = isolation
        self._buffer = WriteBuffer()
        self._earlier: WriteBuffer | None = None
        self._reads = ReadSet()
        """The reads that use the isolation level of the transaction."""
        self._serializable_reads = ReadSet(WRITTEN_READS_MAX)
        """The reads with `isolation="serializable"`. The commit checks them whatever the level of the transaction."""
        self._locked: set[bytes] = set()
        self._checked_keys: list[bytes] = []
        self._conditions: list[Condition] = []
        self.assumptions: list[Assumption] = []
        """The assumptions that are not confirmed yet. The commit sends their `checked` values as conditions."""
        self.before_cleanup: Callable[[], None] | None = None
        """Called if the transaction has committed and its caller still waits for the removal of its locks."""
        self.fence: Fence | None = None
        """Called shortly before the commit is decided. If it raises an error, nothing is written."""
        self._write: Write | None = None
        """What the commit has sent."""
        self._commit_ts = 0
        self._outcome: TxnState = "open"
        self._has_failed = False
        self._owner: object = None
        """The task or thread that has used the transaction last."""
        self._entered_by: object = None
        self._pid = 0
        self._is_committing = False
        self._write_calls = 0
        self._failure: BaseException | None = None
        """The error that has interrupted `confirm` while it corrected the writes of a wrong `Assumption`. The buffered
        writes are then incomplete, so the commit raises this error."""
        self._observers = parts.hooks
        """The hooks that observe this attempt as a transaction. Empty if they observe all attempts as one
        transaction."""
        self._observation: ExitStack | None = None
        self._before_commit: list[Callable[[], Awaitable[None]]] = []

    def __repr__(self) -> str:
        written = f", {len(self._buffer)} keys written" if len(self._buffer) else ""
        started = f", started at {self._view.ts}" if self._view.ts else ""
        state = f"{self._outcome}{started}{written}" if self.was_entered else "not entered"
        return f"<{type(self).__name__} {self._parts.sender.config.address} {state}>"

    @property
    def was_entered(self) -> bool:
        """Whether the transaction's `with` block was entered."""
        return self._owner is not None

    @property
    def start_ts(self) -> int:
        """The timestamp of the snapshot that the transaction reads.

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
        """The timestamp at which the transaction's writes become visible. None before the commit, or if it has written
        nothing."""
        return self._commit_ts or None

    @property
    def outcome(self) -> TxnState:
        """ "open", "committed", "rolled_back", or "unknown" if the commit was sent but not answered."""
        return self._outcome

    @property
    def has_failed(self) -> bool:
        """Whether a failed commit, a NokvError, a timeout or a cancellation has ended the transaction.

        It is False if the program has rolled back: by `rollback`, by an exception of its own, or by an
        AlreadyExistsError in the block. An attempt answers for the latest attempt.
        """
        return self._has_failed

    @property
    def isolation(self) -> Isolation:
        """ "snapshot" or "serializable"."""
        return self._isolation

    @property
    def size_bytes(self) -> int:
        """Bytes of all keys and values written so far. The limit is `commit_bytes_max`."""
        return self._buffer.size_bytes

    @property
    def mutations(self) -> Sequence[Mutation]:
        """The mutations that the commit has sent."""
        return self._write.mutations if self._write else ()

    @property
    def writes(self) -> WriteBuffer:
        """The writes that the transaction has buffered so far."""
        return self._buffer

    # ---- begin and end ----------------------------------------------------------------------------------------------

    async def __aenter__(self) -> AsyncTxn:
        if self._owner is not None:
            raise UsageError("the transaction was already entered: begin a new transaction")
        self._pid = os.getpid()
        self._owner = self._entered_by = current_owner()
        if (admission := self._parts.admission) is not None:
            if self.attempt == 1:
                await admit(admission, self._net.check(), self._deadline)
            admission.enter_transaction(self)
        if self._observers:
            with observed_transaction(self._observers) as observation:
                await self._begin()
                self._observation = observation.pop_all()
        else:
            await self._begin()
        self._parts.open_blocks.enter(self._entered_by, self)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        try:
            if self._outcome == "open":
                if error is None:
                    await self._end_block()
                else:
                    self._outcome = "rolled_back"  # nothing was sent, so there is nothing to undo
                    self._has_failed = _is_failure(error)
                    if isinstance(error, LimitError):
                        await self._parts.sender.refresh_limits()  # the cluster's limit may be higher by now
        except BaseException as failure:
            kind = type(failure)
            error = failure
            trace = None
            raise
        finally:
            self._parts.open_blocks.leave(self._entered_by, self)
            self._parts.protected.release(self._view)
            if self._observation is not None:
                self._observation.__exit__(kind, error, trace)
            del error  # avoid a reference cycle: the error's traceback refers to this frame
        return None

    async def commit(self) -> None:
        """Commit before the end of the block. This ends the transaction.

        Raises:
            ConflictError: another transaction has committed a key, or a serializable read has changed; nothing was
                written.
            BoundsError, WrongTypeError: an atomic operation has failed; nothing was written.
            LockedError: a younger transaction is committing a key; nothing was written.
            CommitUnknownError: the transaction may be committed; see `outcome`.
            UsageError: the transaction is managed by `run` or a decorator, which commit it.
            NokvError: nothing was written.
        """
        self._check_usable()
        if self._managed:
            raise UsageError("commit() was called in a transaction function: return to commit")
        await self._commit()

    async def rollback(self) -> None:
        """Discard the writes and end the transaction.

        Raises:
            UsageError: it has ended, or it is managed by `run` or a decorator.
        """
        self._check_usable()
        if self._managed:
            raise UsageError("rollback() was called in a transaction function: raise an exception to roll back")
        self._outcome = "rolled_back"

    async def start(self) -> None:
        """Take the snapshot of a lazy transaction now. Other transactions have their snapshot from their beginning.

        Raises:
            NokvError: the oracle does not answer.
        """
        self._check_usable()
        await self._view.start()

    # ---- reads ------------------------------------------------------------------------------------------------------

    @overload
    async def get(
        self, key: BytesLike, *, for_update: bool = False, isolation: Isolation | None = None
    ) -> bytes | None: ...
    @overload
    async def get[D](
        self, key: BytesLike, default: D, *, for_update: bool = False, isolation: Isolation | None = None
    ) -> bytes | D: ...
    async def get[D](
        self, key: BytesLike, default: D | None = None, *, for_update: bool = False, isolation: Isolation | None = None
    ) -> bytes | D | None:
        """The value of a key, or `default`.

        Args:
            for_update: also lock the key (see `lock`): the commit fails if another transaction commits it meanwhile.
            isolation: the level of this read. "snapshot": the commit does not depend on the read, even if the
                transaction is serializable or has an atomic operation on the key. "serializable": the commit fails if
                the key changes meanwhile, at every level of the transaction.

        Raises:
            BoundsError, WrongTypeError: an atomic operation of the transaction fails on the value.
            NokvError: the request has failed.
        """
        self._check_usable()
        key = checked_key(key)
        reads = self._read_set(isolation)
        if for_update:
            await self.lock(key)
        own = self._buffer.written(key)
        if own is None:
            value = (await self._view.read("get", Query((key,)), reads)).values[key]
        else:
            value = await self._own_value(own, reads)
        if value and value[:PLACEHOLDER_BYTES] == PLACEHOLDER:
            refuse_placeholder(key)
        return default if value is None else value

    async def exists(self, key: BytesLike, *, isolation: Isolation | None = None) -> bool:
        """Whether a key has a value. See `get` for `isolation`.

        Raises:
            NokvError: the request has failed.
        """
        self._check_usable()
        key = checked_key(key)
        return (await self._lookup("get", Query((key,)), self._read_set(isolation))).values[key] is not None

    async def written_at(self, key: BytesLike) -> int | None:
        """The commit timestamp of a key's value in the snapshot, or None. The transaction's own writes do not count.

        Raises:
            NokvError: the request has failed.
        """
        self._check_usable()
        found = await self._read_version(checked_key(key), self._reads)
        return None if found.value is None else found.commit_ts

    async def get_many(
        self, keys: Iterable[BytesLike], *, for_update: bool = False, isolation: Isolation | None = None
    ) -> dict[bytes, bytes]:
        """Values by key, in the order of `keys`. Keys without a value are missing. The options are those of `get`.

        Raises:
            NokvError: the request has failed.
        """
        self._check_usable()
        distinct = list(dict.fromkeys(map(checked_key, keys)))
        reads = self._read_set(isolation)
        if for_update:
            await self.lock(*distinct)
        return (await self._lookup("get_many", Query(distinct), reads)).whole_values(distinct)

    async def lookup(
        self, query: Query, *, expected: Mapping[bytes, bytes | None] | None = None, isolation: Isolation | None = None
    ) -> Found:
        """The client's `lookup`, with the transaction's own writes.

        Args:
            expected: the values that some of the keys probably have (None: no value). This hint does not change the
                result.
            isolation: as for `get`.

        Raises:
            NokvError: the request has failed.
        """
        self._check_usable()
        reads = self._read_set(isolation)
        wanted = query.range
        buffer = self._buffer if self._earlier is None else self._earlier
        if not query.limit or buffer.next_written(wanted, reverse=query.reverse) is None:
            return await self._lookup("lookup", query, reads)
        scan = self.scan(
            wanted.start, wanted.end or None, limit=query.limit, reverse=query.reverse, isolation=isolation
        )
        pairs = [pair async for pair in scan]
        named = () if query.follow is None else query.follow.keys_of(pairs)
        keys = Query(list(dict.fromkeys((*query.keys, *named))), stable=query.stable)
        return (await self._lookup("lookup", keys, reads))._replace(pairs=pairs)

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
        isolation: Isolation | None = None,
    ) -> AsyncTxnScan:
        """Pairs of `start <= key < end` with `prefix`, in key order, with the transaction's own writes.

        It also returns writes that are made during the iteration, if the scan has not passed their keys yet. See the
        client's `scan`, and `get` for `isolation`. A serializable scan protects its range up to the last pair that it
        has returned, and the whole range once it has found no further pair.

        Raises:
            UsageError: the range or a limit is invalid. While iterating: NokvError.
        """
        self._check_usable()
        reads = self._read_set(isolation)
        return AsyncTxnScan(
            self._view,
            self._parts.reads,
            self._buffer if self._earlier is None else self._earlier,
            self._check_usable,
            scan_range(start, end, prefix, after, reverse=reverse),
            limit=limit,
            reverse=reverse,
            keys_only=keys_only,
            page=checked_page(page, limit, self._session.limits),
            own_value=lambda own: self._own_value(own, reads),
            reads_of_txn=reads,
        )

    @contextmanager
    def reading_with(self, earlier: WriteBuffer) -> Iterator[None]:
        """Within this block, range reads see `earlier`, an earlier copy of `writes`, instead of the current writes.

        These reads do not depend on the current assumptions, so the assumptions are set aside until the block ends.
        """
        assumptions = self.assumptions
        self.assumptions = []
        self._earlier = earlier
        try:
            yield
        finally:
            self.assumptions = assumptions + self.assumptions
            self._earlier = None

    # ---- writes -----------------------------------------------------------------------------------------------------

    async def put(
        self, key: BytesLike, value: BytesLike, *, ttl: Duration | UnsetType | None = UNSET, keep_ttl: bool = False
    ) -> None:
        """Set a key when the transaction commits.

        Args:
            ttl: seconds from the commit until the value expires. With None or without `ttl`, it never expires.
            keep_ttl: a key that has a value keeps its expiry, or stays without one. `ttl` applies only to a new key.

        Raises:
            LimitError: the key, the value or the transaction is too large.
            UsageError: the transaction has ended. Or it has read that the key expires, and the call has neither `ttl`
                nor `keep_ttl`.
        """
        self._check_usable()
        limits = self._session.limits
        key = checked_key(key, limits.key_bytes_max)
        value = checked_value(value, limits)
        ttl_ms: int | Until = checked_ttl(None if ttl is UNSET else ttl)
        if keep_ttl:
            ttl_ms = (await self._expiries([key])).get(key, ttl_ms)
        elif ttl is UNSET and self._view.expiring is not None:
            await self.refuse_lost_expiry([key])
        await self._prepare_writes((key,))
        self._buffer.write(Mutation(MutationOp.PUT, key, value, ttl_ms), limits)

    async def put_until(self, key: BytesLike, value: BytesLike, expire_ms: int) -> None:
        """Like `put`, but the value expires at a time, in milliseconds since 1970 by the oracle's clock.

        If the time has passed, the value expires after 1 ms.

        Raises:
            UsageError: the time lies in 1970, such as 0 or a time in seconds.
            LimitError, UsageError: as for `put`.
        """
        if not hasattr(expire_ms, "__int__"):
            raise TypeError(f"expire_ms must be a number of milliseconds since 1970, not {type(expire_ms).__name__}")
        await self.start()
        if expire_ms < physical_ms(self._view.ts) // 100:
            raise UsageError(
                f"put_until got {expire_ms}, a time in 1970: pass milliseconds, not seconds; "
                "for the expire_ms 0 of a pair without expiry, use put"
            )
        limits = self._session.limits
        key = checked_key(key, limits.key_bytes_max)
        value = checked_value(value, limits)
        checked_ttl(max(1, expire_ms - physical_ms(self._view.ts)) / 1000)
        await self._prepare_writes((key,))
        self._buffer.write(Mutation(MutationOp.PUT, key, value, Until(max(1, int(expire_ms)))), limits)

    async def put_many(
        self,
        pairs: Mapping[bytes, BytesLike] | Iterable[tuple[BytesLike, BytesLike]],
        *,
        ttl: Duration | UnsetType | None = UNSET,
        keep_ttl: bool = False,
    ) -> None:
        """Set keys when the transaction commits. The options are those of `put`.

        Raises:
            LimitError, UsageError: as for `put`.
        """
        items = list(pairs.items()) if isinstance(pairs, Mapping) else pairs
        kept: Mapping[bytes, int | Until] = {}
        if keep_ttl or (ttl is UNSET and self._view.expiring is not None):
            self._check_usable()
            items = checked = [(checked_key(key), frozen(value)) for key, value in items]
            if keep_ttl:
                kept = await self._expiries([key for key, _value in checked])
            else:
                await self.refuse_lost_expiry([key for key, _value in checked])
        for key, value in items:
            await self.put(key, value, ttl=None if keep_ttl and ttl is UNSET else ttl)
            if kept and (own := self._buffer.written(checked_key(key))) is not None and own.key in kept:
                self._buffer.write(Mutation(own.op, own.key, own.value, kept[own.key]), self._session.limits)

    async def refuse_lost_expiry(self, keys: Sequence[bytes]) -> None:
        """Raise UsageError if a put of these keys would remove an expiry that the transaction has read."""
        if (read := self._view.expiring) is None:
            return
        seen = [key for key in keys if key in read.keys or (read.further is not None and read.further.has(key))]
        for key in seen:
            own = self._buffer.written(key)
            if own is not None and own.op is not MutationOp.UPDATE:
                expires = bool(own.ttl_ms)
            else:
                expires = key in read.keys or key in (await self._view.read("get", Query((key,)), None)).expiries
            if expires:
                raise UsageError(
                    f"the transaction has read {describe_key(key)}, which expires, and this put would make it "
                    "permanent: pass keep_ttl=True, a new ttl, or ttl=None to remove the expiry"
                )

    async def delete(self, key: BytesLike) -> None:
        """Remove a key's value when the transaction commits.

        Raises:
            LimitError, UsageError: as for `put`.
        """
        self._check_usable()
        key = checked_key(key)
        await self._prepare_writes((key,))
        self._buffer.write(Mutation(MutationOp.DELETE, key), self._session.limits)

    async def delete_many(self, keys: Iterable[BytesLike]) -> None:
        """Remove the values of keys when the transaction commits.

        Raises:
            LimitError, UsageError: as for `put`.
        """
        for key in keys:
            await self.delete(key)

    async def write_many(self, changes: Mapping[bytes, BytesLike | None], *, ttl: Duration | None = None) -> None:
        """Set keys, and remove those whose value is None. If this raises an error, the transaction is unchanged.

        Raises:
            LimitError, UsageError: as for `put`.
        """
        self._check_usable()
        limits = self._session.limits
        mutations = mutations_of(changes, ttl, limits)
        await self._prepare_writes(mutation.key for mutation in mutations)
        self._buffer.write_all(mutations, limits)

    async def lock(self, *keys: BytesLike) -> None:
        """Make the commit fail if another transaction commits one of the keys meanwhile. The keys do not change.

        Snapshot isolation allows write skew: each of two transactions reads what the other one writes. Locking the keys
        that were read prevents write skew for these keys. Only a serializable transaction also notices keys that are
        inserted into a scanned range. The locks are taken during the commit, which may wait for the commit of an older
        transaction. See `commit` for the errors.

        Raises:
            LimitError, UsageError: as for `put`.
        """
        self._check_usable()
        limits = self._session.limits
        if keys:
            await self._prepare_writes(())
        for key in list(map(checked_key, keys)):
            self._buffer.write(Mutation(MutationOp.LOCK, key), limits)
            self._locked.add(key)

    # ---- atomic operations ------------------------------------------------------------------------------------------

    async def add(
        self, key: BytesLike, n: int = 1, *, min: int | None = None, max: int | None = None, ttl: Duration | None = None
    ) -> None:
        """Add to a key that holds a decimal integer of 64 bits (no value counts as 0), when the transaction commits.

        `add`, `min`, `max` and `append` are evaluated on the newest value, so they do not conflict with other writes of
        the key. If the transaction reads or locks the key, they conflict like a `put`. The key keeps its expiry.

        Args:
            min, max: bounds of the sum. For a sum outside them, the commit raises BoundsError and writes nothing.
            ttl: if this call creates the key, the seconds from the commit until it expires.

        Raises:
            UsageError: `min` is above `max`, the ttl is invalid, or the transaction has ended.
            LimitError: as for `put`.
            BoundsError, WrongTypeError: the operation fails on a value that the transaction has written.
        """
        low, high = (None if bound is None else checked_integer(bound) for bound in (min, max))
        if low is not None and high is not None and low > high:
            raise UsageError(f"min is {low}, which is above max, {high}")
        self._update(key, Add(checked_integer(n), low, high), 0 if ttl is None else checked_ttl(ttl))

    async def min(self, key: BytesLike, n: int) -> None:
        """Set an integer key to `n` if `n` is lower than its value at the commit, or if it has none. See `add`."""
        self._update(key, Min(checked_integer(n)))

    async def max(self, key: BytesLike, n: int) -> None:
        """Set an integer key to `n` if `n` is higher than its value at the commit, or if it has none. See `add`."""
        self._update(key, Max(checked_integer(n)))

    async def append(self, key: BytesLike, suffix: BytesLike) -> None:
        """Append bytes to the value that a key has at the commit (no value counts as b""). See `add`."""
        self._update(key, Append(checked_value(suffix, self._session.limits)))

    # ---- the commit -------------------------------------------------------------------------------------------------

    def make_serializable(self) -> None:
        """Raise the isolation level to "serializable", also for the reads so far.

        Raises:
            UsageError: the transaction has ended.
        """
        self._check_usable()
        self._isolation = "serializable"

    def expect(self, values: Mapping[bytes, bytes | WithExpiry | None], *, isolation: Isolation | None = None) -> None:
        """Let the commit check that keys have these stored values (None: no value), instead of reading them now.

        If a value differs, the commit raises ConditionError and is not repeated. After this call, the writes of a lazy
        transaction do not make it take a snapshot. See `get` for `isolation`.

        Raises:
            UsageError: the transaction has ended.
        """
        self._check_usable()
        self._conditions += map(Condition, map(checked_key, values), values.values(), strict=True)
        if (reads := self._read_set(isolation)) is not None:
            for key in values:
                reads.add_key(key, 0)

    def may_assume(self, keys: Collection[bytes]) -> bool:
        """Whether a new `Assumption` may cover these keys.

        The keys must have no buffered mutation yet, because undoing a wrong assumption would discard that mutation too.
        """
        count = len(keys)
        for assumption in self.assumptions:
            count += len(assumption.values)
        return count <= ASSUMED_KEYS_MAX and not any(map(self._buffer.keys().__contains__, keys))

    async def confirm(self, prefix: bytes = b"") -> None:
        """If any assumed key has the prefix, check all assumptions by reading their keys. If an assumption is wrong,
        repair the writes.

        Call this method before any other use of keys that a repair may change.

        Raises:
            NokvError: a request has failed. After an error of a repair, the commit raises the same error.
        """
        assumptions = self.assumptions
        values = [pair for one in self.assumptions for pair in one.values.items()]
        if not any(key.startswith(prefix) for key, _ in values):
            return
        found = await self._view.read("lookup", Query(list(dict(values))), None)
        self.assumptions = []
        if all(found.values[key] == value for key, value in values):
            return
        try:
            self._buffer.discard(key for one in assumptions for key in one.written)
            for assumption in assumptions:
                await assumption.repair()
        except BaseException as error:
            self._failure = error
            raise

    async def expect_unchanged(self, keys: Iterable[BytesLike]) -> None:
        """Make the commit fail if one of the keys changes, as after a serializable read. Raises as `start`."""
        await self.start()
        self._checked_keys += map(checked_key, keys)

    def before_commit(self, step: Callable[[], Awaitable[None]]) -> None:
        """Call `step` when the commit begins. It may still use the transaction. If it raises, nothing is written.

        Raises:
            UsageError: the transaction has ended.
        """
        self._check_usable()
        self._before_commit.append(step)

    # ---- internals --------------------------------------------------------------------------------------------------

    async def _begin(self) -> None:
        """Take the snapshot."""
        await self._view.start()

    async def _end_block(self) -> None:
        """Called if the block ends without an error while the transaction is open."""
        await self._commit()

    def _prepare_commit(self, ctx: CallContext) -> None:
        """A hook that runs before the commit. `AsyncAttempt` overrides it to add its reservation to `ctx`."""

    def _yields(self) -> bool:
        """Whether the commit yields to the locks and reservations of other calls."""
        return False

    def _update(self, key: BytesLike, step: Step, ttl_ms: int = 0) -> None:
        self._check_usable()
        limits = self._session.limits
        key = checked_key(key, limits.key_bytes_max)
        self._buffer.update(key, step, limits, ttl_ms)

    def _read_set(self, isolation: Isolation | None) -> ReadSet | None:
        """The set that records a read with this isolation level. Returns None if the commit does not depend on the
        read."""
        if isolation is None:
            return self._reads
        return self._serializable_reads if checked_isolation(isolation) == "serializable" else None

    async def _lookup(self, name: str, query: Query, reads: ReadSet | None) -> Found:
        """Read a query and apply the transaction's own writes. REQUIRES: the transaction has not written to the query's
        range."""
        if not len(self._buffer):
            return await self._view.read(name, query, reads)
        written = self._buffer.written
        own = dict.fromkeys(filter(written, query.keys))
        if own:
            query = query.without(own)
        found = await self._view.read(name, query, reads)
        for key in (*own, *found.values):
            if (mutation := written(key)) is not None:
                found.values[key] = await self._own_value(mutation, reads)
                found.expiries.pop(key, None)
        return found

    async def _read_version(self, key: bytes, reads: ReadSet | None) -> GetReply:
        await self._view.start()
        with self._view.begin_call("get") as ctx:
            found = await self._parts.reads.get_version(ctx, key, self._view.ts)
        if reads is not None:
            reads.add_key(key, found.expire_ms)
        if found.expire_ms:
            self._view.note_expiring(key)
        return found

    async def _expiries(self, keys: Sequence[bytes]) -> dict[bytes, int | Until]:
        """For the keys that have a value, the `ttl_ms` with which a put keeps the expiry."""
        own = {key: one for key in keys if (one := self._buffer.written(key)) and one.op is not MutationOp.UPDATE}
        stored = Query([key for key in dict.fromkeys(keys) if key not in own])
        found = await self._view.read("get_many", stored, self._serializable_reads)
        expiries = {key: one.ttl_ms for key, one in own.items() if one.op is MutationOp.PUT}
        for key, value in found.values.items():
            if value is not None:
                expiries[key] = Until(found.expiries[key]) if key in found.expiries else 0
            elif (update := self._buffer.written(key)) and update.ttl_ms:
                expiries[key] = update.ttl_ms
        return expiries

    async def _own_value(self, own: Mutation, reads: ReadSet | None) -> bytes | None:
        """The value of a key that the transaction has written.

        For an atomic update, this reads the stored value and applies the update to it. The transaction then depends on
        that value, so a put of the result replaces the update, unless `reads` is None.
        """
        if own.op is not MutationOp.UPDATE:
            if own.ttl_ms:
                self._view.note_expiring(own.key)
            return value_of(own)
        found = await self._read_version(own.key, reads)
        value = updated(own.key, found.value, decode_steps(own.value))
        ttl_ms = own.ttl_ms if found.value is None else 0
        if ttl_ms:
            self._view.note_expiring(own.key)
        if reads is not None:
            self._buffer.write(Mutation(MutationOp.PUT, own.key, value, ttl_ms), self._session.limits)
            if found.expire_ms:
                await self.put_until(own.key, value, found.expire_ms)
        return value

    async def _prepare_writes(self, keys: Iterable[bytes]) -> None:
        """Take the snapshot before a write, so that later commits of the keys cause a conflict. A transaction that has
        called `expect` relies on its conditions instead.

        If a write replaces an earlier `add` that has bounds, the store never sees that `add`. So read the key here to
        check its bounds.
        """
        if not self._view.ts and not self._conditions:
            await self._view.start()
        self._write_calls += 1
        self._view.is_large |= self._buffer.size_bytes > LARGE_TXN_BYTES
        if not self._write_calls % BATCH_KEYS_MAX and len(self._buffer) > self._session.limits.txn_keys_max:
            await self._net.sleep(0)  # a long loop of writes must let other tasks run
        if self._buffer.has_updates:
            for key in keys:
                own = self._buffer.written(key)
                if own is not None and own.op is MutationOp.UPDATE and any(map(has_bounds, decode_steps(own.value))):
                    await self._own_value(own, self._reads)

    def _check_usable(self) -> None:
        """Raises an error unless the transaction is open, and no other task or thread is using it."""
        if self._outcome != "open" or self._is_committing:
            raise TxnClosedError(f"the transaction is {'committing' if self._is_committing else self._outcome}")
        if (owner := current_owner()) is not self._owner:
            if self._owner is None:
                raise UsageError("the transaction is not open: enter its with block first")
            if self._pid != os.getpid():
                raise WrongThreadError("this transaction was begun before the fork: begin a separate transaction")
            if self._view.is_reading:
                text = "another task or thread uses this transaction at the same time, for example with gather()"
                raise WrongThreadError(f"{text}: use get_many(), or begin a separate transaction")
            self._owner = owner

    async def _commit(self, *, is_repeated: bool = False) -> None:
        self._check_usable()
        try:
            if is_repeated:
                await self.confirm()
                self._view.ts = repeated_start_ts(self._view.ts)
            self._write = write = await self._complete()
            ctx = self._parts.begin("commit", self._deadline) if write is not None else None
        except BaseException:
            self._outcome = "rolled_back"
            self._has_failed = True
            raise
        if write is None or ctx is None:
            self._outcome = "committed"
            return
        self._is_committing = True
        try:
            self._prepare_commit(ctx)
            ctx.before_cleanup = self.before_cleanup
            await self._parts.commits.commit_transaction(ctx, write, self._check_age if write.snapshot_ts else None)
            return
        except ConditionError:
            if not self.assumptions:
                raise
        except ConflictError as error:
            if scanned := range_with(write.reads.ranges(), error.key):
                error.in_range(*scanned)
            raise
        finally:
            self._outcome = write.progress.state
            self._has_failed = self._outcome != "committed"
            self._commit_ts = write.progress.commit_ts
            self._is_committing = False
            start_ts = write.progress.start_ts
            # `Commits.commit` may have repeated a late commit with another start timestamp. Adopt that timestamp.
            if start_ts < self._view.ts and start_ts == repeated_start_ts(self._view.ts):
                self._view.ts = start_ts
        self._outcome = "open"
        self._has_failed = False
        await self._commit(is_repeated=True)

    async def _complete(self) -> Write | None:
        """Run the steps that precede the commit, and build its `Write`. Returns None if the transaction has written
        nothing."""
        view = self._view
        buffer = self._buffer
        while self._before_commit:
            await self._before_commit.pop(0)()
        if self._failure is not None:
            raise self._failure
        if self._buffer.has_updates:
            for update in self._read_updates():
                await self._own_value(update, self._reads)
        if not len(buffer):
            if self._conditions:
                with view.begin_call("get_many") as ctx:
                    view.adopt(await self._parts.commits.general.check(ctx, self._conditions, view.ts))
            return None
        conditions, reads, stable = self._dependencies(view.stable_reads)
        if reads.wide:
            # The store refuses a refresh of keys that the user may not read. A renewal by this client would cause a
            # conflict in every attempt.
            readable = own_rights(await self._parts.access.read()).read
            renewed = {put.key for puts in list(self._parts.renewals.values()) for put in puts()}
            reads = with_wide(reads, readable.parts_of, renewed)
        depends = conditions, reads, stable
        ordered = buffer.mutations()
        mutations = list(islice(ordered, WINDOW_KEYS_MAX))
        while part := list(islice(ordered, WINDOW_KEYS_MAX)):
            mutations += part
            await self._net.sleep(0)
        return Write(
            mutations, *depends, view.ts, view.begun_s, self._yields(), progress=Progress(view.ts), fence=self.fence
        )

    def _check_age(self) -> None:
        """Refuse to commit a very old transaction. The TTL of locks counts from start_ts, so this transaction would
        need a TTL above `lock_ttl_ms_max` to keep its locks alive."""
        ttl_ms = lock_ttl_ms(self._net.now() - self._view.begun_s, self._buffer.size_bytes)
        limit_ms = self._session.limits.lock_ttl_ms_max
        if ttl_ms > limit_ms:
            raise LimitError("lock_ttl_ms_max", limit_ms, ttl_ms)

    def _read_updates(self) -> list[Mutation]:
        """The atomic updates of keys that the transaction has also read or locked. The transaction depends on the
        values of these keys, so the client must turn the updates into puts before the commit."""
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
            conditions += [Condition(key, assumption.values[key]) for key in assumption.checked]
        return conditions, reads, list(stable.values())
