"""Read-only snapshots: several reads that all see the store as it was at one timestamp.

The timestamp may be passed to another process, which then reads the same data. While the block is open, garbage
collection keeps the versions that the snapshot reads. A timestamp that is too old raises SnapshotTooOldError.
"""

from collections.abc import Callable, Iterable
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import overload

from nokv.client._async.lookups import Lookups
from nokv.client._async.protected_timestamps import ProtectedTimestamps
from nokv.client._async.reads import Reads
from nokv.client._async.scan import AsyncScan
from nokv.client.calls.call_context import CallContext
from nokv.client.errors import UsageError
from nokv.client.hooks import Hooks
from nokv.client.limits import BytesLike, checked_key, checked_page
from nokv.client.lookup import PLACEHOLDER_BYTES, Found, Query, refuse_placeholder
from nokv.client.routing.scan_range import scan_range
from nokv.client.timestamps import checked_moment, snapshot_ts
from nokv.proto.gateway_keys import PLACEHOLDER
from nokv.proto.ids import LATEST, Ts


class AsyncSnapshot:
    """A read-only view of the store at the timestamp `ts`. Get one from `client.snapshot()` and use it in a `with`
    block."""

    def __init__(
        self,
        begin: Callable[[str], CallContext],
        reads: Reads,
        lookups: Lookups,
        holds: ProtectedTimestamps,
        at: int | datetime | None,
        hooks: tuple[Hooks, ...] = (),
        purpose: str = "snapshot",
    ) -> None:
        if not isinstance(purpose, str) or not purpose.isprintable():
            raise UsageError(f"the purpose of a snapshot must be printable text, not {purpose!r:.80}")
        self._begin = begin
        self._hooks = hooks
        self._reads = reads
        self._lookups = lookups
        self._oracle = reads.oracle
        self._protected = holds
        self._purpose = purpose
        self._at = None if at is None else checked_moment(at)
        self._ts: Ts | None = None
        self._is_issued = False
        """Whether the oracle is known to have passed the timestamp."""
        self._origin = reads.oracle.origin

    def __repr__(self) -> str:
        at = self._ts or self._at
        state = "not entered" if at is None else f"at {at}"
        return f"<{type(self).__name__} {self._reads.sender.config.address} {state}>"

    @property
    def ts(self) -> int:
        """The timestamp at which the snapshot reads.

        Raises:
            UsageError: the block has not been entered yet.
        """
        return self._reads.fences.give_out(self._entered_ts(), self._origin)

    async def __aenter__(self) -> AsyncSnapshot:
        """Take the snapshot.

        Raises:
            UsageError: `at` is no timestamp of the store, or in the future.
            SnapshotTooOldError: the cluster did not exist then.
            NokvError: the oracle does not answer.
        """
        async with self._begin("snapshot") as ctx:
            given = self._ts or self._at
            now = await self._oracle.get_timestamp(ctx)
            self._ts = now if given is None else snapshot_ts(given, origin=self._oracle.origin, now=now)
            self._origin = self._oracle.origin
            self._is_issued = True
            self._protected.protect(self, self._ts, self._purpose, old=given is not None)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._protected.release(self)

    @overload
    async def get(self, key: BytesLike) -> bytes | None: ...
    @overload
    async def get[D](self, key: BytesLike, default: D) -> bytes | D: ...
    async def get[D](self, key: BytesLike, default: D | None = None) -> bytes | D | None:
        """The value of a key, or `default`.

        Raises:
            NokvError: the request has failed.
        """
        ts = self._entered_ts()
        key = checked_key(key)
        with self._begin("get") as ctx:
            await self._refuse_future(ctx)
            value = await self._reads.get(ctx, key, ts)
        if value and value[:PLACEHOLDER_BYTES] == PLACEHOLDER:
            refuse_placeholder(key)
        return default if value is None else value

    async def get_many(self, keys: Iterable[BytesLike]) -> dict[bytes, bytes]:
        """Values by key, in the order of `keys`. Keys without a value are missing.

        Raises:
            NokvError: the request has failed.
        """
        wanted = list(dict.fromkeys(map(checked_key, keys)))
        return (await self._lookup("get_many", Query(wanted))).whole_values(wanted)

    async def lookup(self, query: Query) -> Found:
        """See the client's `lookup`."""
        return await self._lookup("lookup", query)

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
    ) -> AsyncScan:
        """Pairs of `start <= key < end` with `prefix`, in key order. See the client's `scan`."""
        return AsyncScan(
            self._begin,
            self._reads,
            scan_range(start, end, prefix, after, reverse=reverse),
            ts=self._entered_ts(),
            limit=limit,
            reverse=reverse,
            keys_only=keys_only,
            page=checked_page(page, limit, self._reads.sender.session.limits),
            check=self._refuse_future,
        )

    async def _lookup(self, name: str, query: Query) -> Found:
        ts = self._entered_ts()
        if not self._is_issued:
            with self._begin(name) as ctx:
                await self._refuse_future(ctx)
        return await self._lookups.read(partial(self._begin, name), query, ts)

    async def _refuse_future(self, ctx: CallContext) -> None:
        """Refuse a future timestamp if the snapshot is used without a `with` block.

        A read in the future would force later commits above its timestamp, so that snapshots would not see these
        commits until that time.
        """
        if not self._is_issued:
            now = await self._oracle.get_timestamp(ctx)
            snapshot_ts(self._entered_ts(), origin=self._oracle.origin, now=now)
            self._is_issued = True

    def _entered_ts(self) -> Ts:
        if self._ts is not None:
            return self._ts
        if not isinstance(self._at, int):
            raise UsageError("the snapshot is not open: enter its with block first")
        return snapshot_ts(self._at, origin=self._oracle.origin, now=LATEST)
