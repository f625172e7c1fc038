"""Decides which of several registrations with the same key and value renews and removes the entry. The value belongs to
the program and cannot name an owner, so the commit timestamp of the entry identifies its last writer.

The last writer renews and removes the entry. The others only read it, and take over when a renewal is overdue.
"""

from typing import Final

from nokv.client._async.transactions.txn import AsyncTxn
from nokv.proto.ids import Ts, physical_ms

OVERDUE_PART: Final = 0.45
"""The part of its TTL after which an entry is taken over. Its writer renews it after a third. The others read it that
often, too, so they take over before `lease.SAFE_PART` has passed."""


class Renewer:
    """Tells the writes of one registration from those of others."""

    def __init__(self, key: bytes, written_ts: float) -> None:
        """The registration has written the entry at `written_ts`."""
        self._key = key
        self._own_ts = written_ts
        self._last: AsyncTxn | None = None
        """The last renewal. It may not have committed."""

    async def is_foreign(self, tx: AsyncTxn) -> bool:
        """Whether the entry exists and another registration has written it last."""
        ts = await tx.written_at(self._key)
        if not ts or ts == self._own_ts:
            return False
        last = self._last
        if last is None:
            return True
        may_commit = last.outcome in ("open", "unknown") and ts > last.start_ts
        if may_commit or ts == last.commit_ts:
            self._own_ts = ts
        return ts != self._own_ts

    async def foreign_age(self, tx: AsyncTxn) -> float | None:
        """The part of its TTL that has passed since another registration has written the entry.

        None: the caller must renew the entry in `tx`.
        """
        if await self.is_foreign(tx):
            written_ms = physical_ms(Ts(await tx.written_at(self._key) or 0))
            async for entry in tx.scan(self._key, self._key + b"\0", keys_only=True):
                age_ms, ttl_ms = physical_ms(Ts(tx.start_ts)) - written_ms, entry.expire_ms - written_ms
                if age_ms < OVERDUE_PART * ttl_ms:
                    return age_ms / ttl_ms
        self._last = tx
        return None
