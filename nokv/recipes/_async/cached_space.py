"""A local copy of a space that a watch keeps up to date.

The copy begins with a snapshot. The watch starts at the snapshot's timestamp, so no change is missed. The snapshot
stays open until the watch has read its backlog, because a long load may already have passed `gc.lifetime_ms`. If the
program pauses for so long that garbage collection removes unread changes, or if the cluster is founded again, the copy
is loaded again. If the permission to read is withdrawn, the watch starts again at its position when the permission has
returned.

The age of the copy is measured without comparing clocks: the helper (the background thread or task that follows the
changes) requests a timestamp from the cluster and records the local time of the request. As soon as the watch has
passed this timestamp, the copy has everything that was committed before the request.
"""

import math
from asyncio import CancelledError
from contextlib import AsyncExitStack, suppress
from functools import partial
from types import TracebackType
from typing import Final, Self

from nokv.client._async.client import AsyncClient
from nokv.client._async.twins.space import AsyncSpace
from nokv.client._async.twins.watch import AsyncWatch
from nokv.client.background.async_helper import AsyncHelper
from nokv.client.base.forks import ForkNotice, leave_to_parent, notice_fork
from nokv.client.deadline import block_deadline
from nokv.client.errors import (
    ACCESS_ERRORS,
    ClientClosedError,
    CodecError,
    NokvError,
    SnapshotTooOldError,
    TimeoutError,
    UnreachableError,
    UsageError,
    WatchCompactedError,
)
from nokv.client.limits import Duration, checked_seconds
from nokv.client.results import Change
from nokv.client.spaces.codecs import OnCodecError, codec_error_handler
from nokv.recipes._async.retries import log
from nokv.recipes.errors import call_program, error_text
from nokv.recipes.local_copy import LocalCopy, Undecodable, Update

RETRY_S: Final = 0.5
"""Pause after a transient failure. The failed request has already waited for the cluster."""
DENIED_RETRY_S: Final = 2.0
"""Pause after a refusal for lack of permissions. A `refresh` ends the pause."""
MEASURE_S: Final = 0.25
"""Shortest time between two measurements of the age."""
LOOP_HAS_ENDED: Final = "its event loop has ended: start it in the loop that reads it, or call refresh() in that loop"


class AsyncCachedSpace[K, V](LocalCopy[K, V]):
    """A dict with all pairs of a space, which follows the changes of the store::

        async with AsyncCachedSpace(db.space(b"price:", key=Utf8(), value=Json(float))) as prices:
            prices["tea"]

    - Reading a key is about as fast as with any dict, and never fails or waits because of the cluster.
    - `age` says how old the copy can be. `refresh` waits until the copy has caught up.
    - A loop over `items()`, `keys()` or `values()` sees one moment of the store, with complete transactions.
    - Reads raise UsageError before `start`. In the child of a fork, call `start` again.
    - Reads raise UsageError if the updates have ended without `close`: after a permanent error, or with the client or
      the event loop. A `refresh` in the next loop loads the copy again.
    - The copy is read-only. Write to the space instead.
    - A read raises CodecError if its result would include a key or value that the codec cannot decode.
    """

    def __init__(self, space: AsyncSpace[K, V], *, prefix: bytes = b"", errors: OnCodecError = "strict") -> None:
        """The constructor sends no request.

        Args:
            prefix: copy only keys whose encoding begins with these bytes (see `Tuple.prefix`).
            errors: "ignore" leaves out the pairs that cannot be decoded. So does a function that gets each CodecError
                in the background, unless it raises an exception.

        Raises:
            UsageError: this is a space on a transaction or a snapshot, or `errors` is invalid.
        """
        super().__init__()
        if not isinstance(space.target, AsyncClient):
            raise UsageError("cannot cache a space of a transaction or a snapshot: use the client's space")
        # Constant
        self._db = space.target
        self._space = space
        self._prefix = space.prefix + prefix
        self._on_error = codec_error_handler(errors)

        self._reset()
        self._forks = ForkNotice(self._forked)

    def _reset(self) -> None:
        # Set by `start`
        self._helper: AsyncHelper | None = None

        # Volatile
        self._has_stopped = False
        """Whether the helper has ended without `close`."""
        self._position = 0
        """All changes up to this timestamp are in the copy. 0 means that the copy must be loaded anew."""
        self._complete_at = -math.inf
        """Everything that was committed before this time is in the copy, on the helper's clock."""
        self._measured_ts = 0
        self._measured_at = -math.inf
        """When `_measured_ts` was requested."""
        self._snapshot = AsyncExitStack()
        """Has the snapshot of the last load, until the watch no longer needs its timestamp."""
        self._changes: AsyncWatch[tuple[Change[bytes, bytes], ...]] | None = None
        self._failure: NokvError | None = None
        """The error that has ended the updates for good."""
        self._denial: NokvError | None = None
        """The latest refusal for lack of permissions. The right may have returned since."""
        self._is_awaited = False
        """Whether a `refresh` has begun since the refusal in `_denial`."""

    def _forked(self) -> None:
        """Forbid reads in the child of a fork. The helper runs only in the parent, so nothing would update the
        content."""
        if self._helper is not None and not self._helper.is_ending:
            leave_to_parent(self._helper, self._changes)
            self._reset()
            self._renew_lock()
            self._forbid_reads("this cached space was started before a fork: call start() in this process")

    def __repr__(self) -> str:
        state = "stopped copy" if self._has_stopped else "unstarted copy" if self._unreadable else f"{len(self)} keys"
        return f"<{type(self).__name__} {state} of {self._space!r}>"

    async def start(self) -> None:
        """Read the space, and follow its changes until `close`. The `with` block does this, too.

        Raises:
            UsageError: it was started before.
            NokvError: the space cannot be read.
        """
        notice_fork()
        if self._helper is not None:
            raise UsageError("this cached space was started before: create a new cached space")
        self._helper = helper = AsyncHelper("nokv-cached-space")
        try:
            await self._load(helper)
        except BaseException:
            self._helper = None
            await self._snapshot.aclose()
            raise
        helper.start(self._follow)

    async def close(self) -> None:
        """Stop following. The content stays, and becomes older. Closing twice has no effect."""
        notice_fork()
        if self._helper is not None:
            self._helper.end()
            if self._changes is not None and not self._helper.is_loop_closed():
                self._changes.close()
            await self._helper.join()
            await self._snapshot.aclose()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    # ---- age --------------------------------------------------------------------------------------------------------

    @property
    def age(self) -> float:
        """The copy has every change that was committed longer ago than this, in seconds.

        Usually below 2. It grows while the cluster cannot be reached.
        """
        notice_fork()
        return math.inf if self._helper is None else self._helper.now() - self._complete_at

    async def refresh(self, max_age: Duration = 0.0) -> None:
        """Wait until the copy is at most `max_age` seconds old. With 0, the copy then has everything that was committed
        before this call, including the writes of this program.

        Raises:
            TimeoutError: the changes did not arrive within the client's timeout.
            UsageError: the copy is not open.
            NokvError: the cluster cannot be reached, the user lacks the permission, or the updates have ended.
        """
        if type(max_age) is not float and type(max_age) is not int:  # programs refresh before each read
            max_age = checked_seconds("max_age", max_age)
        notice_fork()
        helper = self._helper
        if helper is None or helper.is_ending:
            raise UsageError("the cached space is not open: use a with block, or call start()")
        if helper.is_loop_closed():
            self._stop(helper, LOOP_HAS_ENDED)
        if self._has_stopped and self._failure is None:
            self._has_stopped = False
            self._helper = (helper := AsyncHelper("nokv-cached-space"))
            self._changes = None
            helper.start(self._follow)
        if self.age <= max_age:
            return
        until = min(helper.now() + self._db.config.timeout, block_deadline())
        began = helper.now()
        # `is_complete` also requires that the position has changed. If the cluster was founded again, the old position
        # may be above `wanted_ts` although the copy is outdated.
        old_position = self._position
        wanted_ts = await self._db.now()
        old_denial = self._denial
        self._is_awaited = True
        helper.notify()

        def failure() -> NokvError | None:
            return self._failure or (None if self._denial is old_denial else self._denial)

        def is_complete() -> bool:
            return failure() is not None or (self._position >= wanted_ts and self._position != old_position)

        while not is_complete():
            if self._changes is not None:
                self._changes.request_progress()
            before = self._position
            if not await helper.wait_for(lambda: is_complete() or self._position != before, until - helper.now()):  # noqa: B023
                raise TimeoutError(f"the changes of the last {self.age:.3g} s did not arrive in time")
        if (error := failure()) is not None:
            raise error.copy()
        self._complete_at = max(self._complete_at, began)

    # ---- following the store ----------------------------------------------------------------------------------------

    async def _follow(self) -> None:
        helper = self._helper
        assert helper is not None
        reason = "its updates have failed with an unexpected exception"
        try:
            with helper.on_loop_close(partial(self._stop, helper, LOOP_HAS_ENDED)):
                await self._keep_up(helper)
        except CancelledError:
            reason = LOOP_HAS_ENDED
            raise
        except NokvError as error:
            if not isinstance(error, ClientClosedError):
                log.error("%r is not updated any more: %s", self, error)
            reason = error_text(error)
            self._failure = error
        finally:
            self._stop(helper, reason)
        helper.notify()

    def _stop(self, helper: AsyncHelper, reason: str) -> None:
        """Forbid reads because `helper` has ended, unless the copy is closed or has another helper."""
        if helper is self._helper and not helper.is_ending and not self._has_stopped:
            self._forbid_reads(f"this cached space is not updated any more: {reason}")
            self._has_stopped = True
            self._position = 0
            self._complete_at = -math.inf

    async def _keep_up(self, helper: AsyncHelper) -> None:
        """Apply changes until `close`. Raises NokvError if a retry cannot help."""
        denied_at: int | None = None
        while not helper.is_ending:
            try:
                await self._read_changes(helper)
            except WatchCompactedError, SnapshotTooOldError:
                self._position = 0
            except ACCESS_ERRORS as error:
                if denied_at != self._position:
                    log.error("%r is not updated until its user may read it again: %s", self, error)
                denied_at = self._position
                self._is_awaited = False
                self._denial = error
                helper.notify()
                await helper.wait_for(lambda: self._is_awaited, DENIED_RETRY_S)
            except NokvError as error:
                if not error.retryable:
                    raise
                await helper.wait_for(lambda: False, RETRY_S)
            finally:
                await self._snapshot.aclose()

    async def _load(self, helper: AsyncHelper) -> None:
        """Replace the content by that of a new snapshot."""
        began = helper.now()
        found = Update[K, V]()
        snapshot = await self._snapshot.enter_async_context(self._db.snapshot())
        async for key, value in snapshot.scan(prefix=self._prefix):
            self._decode(key, value, found)
        self._replace(found)
        self._position = snapshot.ts
        self._complete_at = began
        self._measured_ts = 0
        self._measured_at = -math.inf

    async def _read_changes(self, helper: AsyncHelper) -> None:
        if not self._position:
            await self._load(helper)
        async with self._db.watch(prefix=self._prefix, since=self._position, progress=True, batches=True) as changes:
            self._changes = changes
            if helper.is_ending:
                return
            changes.request_progress()  # for a `refresh` that waits already
            async for batch in changes:
                await self._snapshot.aclose()
                update = Update[K, V]()
                for change in batch:
                    if change.kind != "progress":
                        self._decode(change.key, change.value, update)
                self._change(update)
                self._position = batch[0].commit_ts
                await self._measure(helper)
                helper.notify()

    async def _measure(self, helper: AsyncHelper) -> None:
        """Learn how old the copy can be."""
        if self._position < self._measured_ts:
            return
        self._complete_at = max(self._complete_at, self._measured_at)
        began = helper.now()
        if began >= self._measured_at + MEASURE_S:
            with suppress(UnreachableError):  # without a new measurement, `age` keeps growing
                self._measured_ts = await self._db.now()
                self._measured_at = began

    def _decode(self, raw_key: bytes, raw: bytes | None, update: Update[K, V]) -> None:
        """Add a stored pair to an update. `raw` is None if the key was removed."""
        try:
            key = call_program(self._space.decoded_key, raw_key)
        except ValueError as error:
            update.undecodable_keys[raw_key] = None if raw is None else self._error_for_reads(raw_key, error)
            return
        if raw is None:
            update.removed.add(key)
            return
        try:
            update.written[key] = call_program(self._space.decoded_value, raw_key, raw)
        except ValueError as error:
            if (kept := self._error_for_reads(raw_key, error)) is None:
                update.removed.add(key)
            else:
                update.undecodable_values[key] = Undecodable(kept)

    def _error_for_reads(self, raw_key: bytes, cause: ValueError) -> CodecError | None:
        """The error that reads of an undecodable pair raise, or None if `errors` leaves the pair out."""
        error = cause if isinstance(cause, CodecError) else CodecError(str(cause), key=raw_key)
        try:
            call_program(self._on_error, error)
        except ValueError:
            kept = error.copy()
            kept.args = (f'{error}; repair this pair, or give the cached space errors="ignore"',)
            return kept
        return None
