"""Reads and writes the `History` of jobs, see `queue_layout`. A history only informs, so a job never depends on it.

- A user may lack the permission for the keys of histories. A refused commit would also undo the writes of a program,
  so a queue object tests the permission before it uses the first history.
- After a refusal, a queue object writes and deletes no history for a while, and repeats its transaction. Sweeps remove
  the histories that it leaves behind.
"""

import math
from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import replace

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.compound import inner_write
from nokv.client.errors import LimitError, NokvError, PermissionDeniedError, QuotaExceededError
from nokv.proto.region import printable
from nokv.recipes._async.retries import add_to, log, transact
from nokv.recipes.attempt_log import Kept
from nokv.recipes.queue_layout import (
    History,
    Label,
    Outcome,
    QueueKeys,
    decode_history,
    encode_history,
    encode_outcome,
    has_moved,
    suffix_of,
)

PAUSE_S: Final = 60.0
"""How long a queue object does without histories after a refusal."""
REFUSALS: Final = (PermissionDeniedError, QuotaExceededError, LimitError)
"""The errors that a history can cause. Nothing is written after such an error."""


class Histories:
    """The histories of one queue object. Threads may share it: a race costs only a further test."""

    def __init__(self, db: AsyncClient, keys: QueueKeys, kept: Kept | None = None) -> None:
        """`kept` applies to the jobs that do not say themselves for how long their outcome is kept."""
        # Constant
        self._db = db
        self.keys = keys
        self.kept = kept

        # Volatile
        self._is_permitted = False
        self._has_warned = False
        self._test_at = -math.inf
        """When the permission is tested next, by the client's expiry clock."""
        self._paused_until = -math.inf

    @property
    def is_paused(self) -> bool:
        """Whether there was a refusal a short time ago."""
        return self._db.expiry_clock().now() < self._paused_until

    async def are_permitted(self) -> bool:
        """Whether the user may write histories. The first call sends a request."""
        now = self._db.expiry_clock().now()
        if now < self._test_at:
            return self._is_permitted

        async def lock(tx: AsyncTxn) -> None:
            await tx.lock(self.keys.unused_key(self.keys.histories))
            await tx.lock(self.keys.unused_key(self.keys.dead_histories))

        try:
            with inner_write():
                await transact(self._db, lock)
        except PermissionDeniedError as error:
            if not self._has_warned:
                self._has_warned = True
                log.warning("the jobs of %s keep no error and no due time: %s", printable(self.keys.prefix), error)
            self._is_permitted = False
            self._test_at = now + PAUSE_S
        else:
            self._is_permitted = True
            self._test_at = math.inf
        return self._is_permitted

    def note_refusal(self, error: NokvError) -> None:
        """Record that a transaction which may have written a history was refused."""
        if isinstance(error, PermissionDeniedError):
            self._test_at = -math.inf
        self._paused_until = self._db.expiry_clock().now() + PAUSE_S

    async def transact[R](self, function: Callable[[AsyncTxn], Awaitable[R]]) -> R:
        """Run a transaction that moves jobs. After a refusal, repeat it once without the refused histories."""
        try:
            return await transact(self._db, function)
        except REFUSALS as error:
            self.note_refusal(error)
        try:
            return await transact(self._db, function)
        except REFUSALS:
            self._paused_until = -math.inf  # the histories were not the cause
            raise

    async def keys_of(self, job_id: bytes) -> tuple[bytes, ...]:
        """The key of a waiting or running job's history, if it may have one and the user may use it."""
        return (self.keys.histories + job_id,) if has_moved(job_id) and await self.are_permitted() else ()

    async def keys_to_delete(self, job_id: bytes) -> tuple[bytes, ...]:
        """Like `keys_of`, but empty after a refusal."""
        return () if not has_moved(job_id) or self.is_paused else await self.keys_of(job_id)

    async def read(self, tx: AsyncTxn, job_id: bytes, attempts: int, label: Label | None) -> History:
        """The history of a job that waits or runs, and has used `attempts`."""
        stored = None
        for key in await self.keys_of(job_id):
            stored = await tx.get(key, isolation="snapshot")
        return self.decoded(stored, job_id, attempts, label)

    def decoded(self, stored: bytes | None, job_id: bytes, attempts: int, label: Label | None) -> History:
        """Like `read`, but from the value of the history's key."""
        if stored is not None:
            return self.completed(decode_history(stored))
        return self.completed(self.keys.implied_history(job_id, attempts, label))

    def completed(self, history: History) -> History:
        """The history of a job in this queue object, which may keep outcomes."""
        return history if self.kept is None or history.kept is not None else replace(history, kept=self.kept)

    async def write(self, tx: AsyncTxn, key: bytes, history: History) -> None:
        """Store a history, unless there is no permission or space for it."""
        if self.is_paused or not await self.are_permitted():
            return
        encoded = encode_history(history)
        if len(encoded) > self._db.limits.value_bytes_max:
            encoded = encode_history(history.without_tracebacks())
        if len(encoded) <= self._db.limits.value_bytes_max:
            await tx.put(key, encoded)

    async def write_outcome(self, tx: AsyncTxn, outcome: Outcome, value: bytes) -> None:
        """Store the outcome of a job that is dead or cancelled, or the ID of one that has moved, unless there is no
        permission or space for it."""
        if self.is_paused:
            return
        if outcome.state is None:
            await tx.put(self.keys.outcomes + suffix_of(outcome.job_id), encode_outcome(outcome), ttl=None)
        else:
            await add_to(tx, self.keys.outcome_puts(outcome, value, None, self._db.limits.value_bytes_max))
