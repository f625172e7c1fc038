"""Claims jobs that lie in another region than their claims. The worker lists the IDs of the first jobs, and the leader
of the region with the claims chooses among these IDs. So workers do not conflict even if a queue is split over several
regions.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from msgspec.structs import replace

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.key_range import KeyRange, prefix_end
from nokv.client.lookup import Query
from nokv.proto.kv import LISTED_ITEMS_MAX, ClaimedItem, SequenceReply
from nokv.proto.lanes import HIGH, LAST, LOW, USUAL, rank_of
from nokv.recipes._async.jobs.search import scan_due
from nokv.recipes._async.retries import transact
from nokv.recipes.jobs.claims import (
    Hints,
)
from nokv.recipes.queue_layout import (
    QueueKeys,
    job_id_at,
)

SPARE_IDS: Final = 8
"""A worker lists more job IDs than it wants to claim: this many more, plus as many as the leader skipped last time."""
LISTED_BYTES_MAX: Final = 256 << 10
"""A listing also fetches the values of the jobs if they total at most about this size. That costs less than two further
requests."""


class Offer(Protocol):
    """Asks the leader to claim free jobs among `ids`. `claiming` explains the reply."""

    async def __call__(self, ids: list[bytes], listed_ts: int) -> SequenceReply | None: ...


@dataclass(eq=False)
class Listing:
    """One try to claim up to `limit` jobs."""

    db: AsyncClient
    keys: QueueKeys
    hints: Hints
    limit: int

    async def claim(self, offer: Offer) -> SequenceReply | None:
        """Offer ever longer lists until the leader finds a job. Returns None if no listing is needed or possible."""
        keys = self.keys
        hints = self.hints
        if not hints.listed and await self.db.needs_listing(keys.claims, keys.jobs + b"~"):
            hints.listed = SPARE_IDS
        spare = hints.listed
        while spare:
            ts, jobs = await transact(self.db, self._list, min(self.limit + spare, LISTED_ITEMS_MAX))
            ids = list(jobs)
            if not ids:
                break
            reply = await offer(sorted(ids), ts)
            if reply is None or reply.claimed is None:
                return reply
            if reply.claimed:
                claimed = await self._with_values(reply.claimed, jobs)
                first = min((item.name for item in reply.claimed), key=rank_of)
                is_cut = await self.db.needs_listing(keys.claims, keys.jobs + rank_of(first))
                hints.listed = max(ids.index(first) + SPARE_IDS, spare * 7 // 8) if is_cut else 0
                return replace(reply, claimed=claimed)
            if len(ids) < self.limit + spare:
                return reply
            spare *= 2
        return None

    async def _with_values(
        self, claimed: Sequence[ClaimedItem], jobs: dict[bytes, bytes | None]
    ) -> tuple[ClaimedItem, ...]:
        """Add the values, which the reply lacks because the jobs lie in another region than the claims."""
        prefix = self.keys.jobs
        unread = [prefix + item.name for item in claimed if jobs[item.name] is None]
        if unread:
            values = await self.db.get_many(unread)
            jobs |= {key.removeprefix(prefix): raw for key, raw in values.items()}
        found = [replace(item, value=raw) for item in claimed if (raw := jobs[item.name]) is not None]
        self.hints.job_bytes = 1 + max([len(item.value) for item in found], default=0)
        return tuple(found)

    async def _list(self, tx: AsyncTxn, size: int) -> tuple[int, dict[bytes, bytes | None]]:
        """Return the snapshot's timestamp, and a dict from ID to value for the first due jobs, in the order of the
        queue. The values are None unless they are expected to be short."""
        prefix = self.keys.jobs
        pairs = list[tuple[bytes, bytes | None]]()
        if 0 < size * self.hints.job_bytes <= LISTED_BYTES_MAX:
            found = await tx.lookup(Query((), KeyRange(prefix, prefix_end(prefix)), size))
            pairs += [(pair.key, pair.value) for pair in found.pairs]
        else:
            pairs += [(key, None) async for key, _ in tx.scan(prefix=prefix, limit=size, keys_only=True)]
        if pairs and pairs[0][0] < prefix + USUAL:
            return tx.start_ts, dict.fromkeys(await self._list_by_priority(tx, size))
        due = prefix + job_id_at(tx.start_ts, b"~")
        return tx.start_ts, {key.removeprefix(prefix): raw for key, raw in pairs if key < due}

    async def _list_by_priority(self, tx: AsyncTxn, size: int) -> list[bytes]:
        prefix = self.keys.jobs
        ids = list[bytes]()
        for start, end in ((HIGH, LOW), (USUAL, LAST), (LOW, USUAL)):
            pairs = await scan_due(tx, prefix, start, end, size - len(ids), keys_only=True)
            ids += [pair.key.removeprefix(prefix) for pair in pairs]
        return ids
