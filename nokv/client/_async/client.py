"""The client: the methods that a program calls.

Each method checks its arguments, begins a call with a deadline, and passes it to the part of the client that does the
work. Nothing is sent before the arguments are checked.
"""

import math
import warnings
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from itertools import repeat
from os import PathLike
from random import Random
from types import TracebackType
from typing import Concatenate, Literal, NoReturn, Self, overload

from nokv.client._async.admin.access import AsyncAccess
from nokv.client._async.admin.cluster import AsyncCluster
from nokv.client._async.loader import AsyncLoader, LoaderParts
from nokv.client._async.lookups import Lookups
from nokv.client._async.protected_timestamps import ProtectedTimestamps
from nokv.client._async.range_deletions import RangeDeletions
from nokv.client._async.reads import Reads
from nokv.client._async.request_sender import RequestSender
from nokv.client._async.scan import AsyncScan
from nokv.client._async.snapshot import AsyncSnapshot
from nokv.client._async.transactions.attempts import AsyncAttempts
from nokv.client._async.transactions.commits import Commits
from nokv.client._async.transactions.locks import AsyncLocks, LockResolver
from nokv.client._async.transactions.one_phase import CommitParts
from nokv.client._async.transactions.reservations import Reservations
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client._async.transactions.txn_view import TxnParts
from nokv.client._async.twins.oracle import AsyncOracle
from nokv.client._async.twins.space import AsyncSpace
from nokv.client._async.twins.watch import AsyncWatch, AsyncWatches
from nokv.client._async.writes import Writes
from nokv.client.calls.async_admission import admission_of
from nokv.client.calls.call_context import TRANSACTION_WEIGHT, CallContext, TraceIds
from nokv.client.config import ClientConfig, config_of
from nokv.client.connections.connection import Dial
from nokv.client.connections.link import NO_ANSWER
from nokv.client.deadline import block_deadline, innermost_block
from nokv.client.errors import (
    AsyncCommitUnknownError,
    LimitError,
    NokvError,
    Parts,
    ProtocolError,
    SnapshotTooOldError,
    UsageError,
)
from nokv.client.expiry_clock import ExpiryClock, local_clock
from nokv.client.hooks import Hooks, client_hooks
from nokv.client.limits import (
    BytesLike,
    Duration,
    Isolation,
    Limits,
    ReadModeName,
    are_valid_pairs,
    as_bytes,
    checked_integer,
    checked_isolation,
    checked_key,
    checked_page,
    checked_pair,
    checked_read_mode,
    checked_seconds,
    checked_staleness,
    checked_ttl,
    checked_value,
    frozen,
)
from nokv.client.lookup import PLACEHOLDER_BYTES, Found, Query, refuse_placeholder
from nokv.client.priority import priority_bits
from nokv.client.results import CasResult, Change
from nokv.client.routing.scan_range import scan_range, watch_range
from nokv.client.spaces.codecs import Codec
from nokv.client.transactions.open_blocks import OpenBlocks
from nokv.client.transactions.retry_state import OnRetry
from nokv.client.transactions.txn_function import take_isolation
from nokv.client.transactions.write import ConditionError, Declined, PendingWrite, Write, check_size
from nokv.commits.attempt import CommitAttempt
from nokv.commits.requests import RegionRequest
from nokv.proto.frame import Kind
from nokv.proto.gateway_keys import PLACEHOLDER
from nokv.proto.ids import LATEST, Ts, physical_ms
from nokv.proto.kv import AtomicOp, Claim, Condition, Mutation, MutationOp, ReadMode, SequenceReply, are_within, name_at
from nokv.proto.region import KEY_BYTES_MAX, prefix_end
from nokv.proto.waiting.changes import AwaitChangeReply, AwaitChangeRequest, Turn, decode_await_reply


class AsyncClient:
    """A client for one event loop at a time. It connects with its first call, and again after that loop is closed.

    In the child of a fork, it connects again by itself. Only the parent can continue transactions and scans that were
    begun before the fork.

    Each duration that a call takes is a number of seconds or a timedelta.

    `config` has its settings. `cluster`, `access` and `locks` have the calls for administration.

    Args:
        url: "nokv://host:port,host2?timeout=2s" or a ClientConfig. None takes $NOKV_URL, else nokv://127.0.0.1:6658.
            See `ClientConfig` for the options. Arguments given here override those in the URL. Durations and numbers
            may be strings as in the URL, e.g. "2s".
        timeout: seconds that a call may take, with all retries.
        txn_timeout: seconds that a transaction may take, with all attempts and the commit.
        connect_timeout: seconds within which a first node must answer.
        reserve_timeout: seconds for which one attempt of a transaction may make writers of its keys wait; at least 3.
        max_inflight: requests in flight at the same time. Further requests wait, at most until their deadline.
        call_window: with asyncio, how many calls begin at once. Further calls wait while the running calls are slow.
            With 0, no call waits.
        read: "leader", the only value. For a single read, see `get(read_mode=)`.
        isolation: "serializable" (the default) or "snapshot", for transactions that name no level.
        zone: the zone in which the program runs. Follower reads go to a replica in this zone.
        client_name: name in the nodes' lists of clients.
        cluster_id: refuse nodes of other clusters.
        discover: ask for new nodes in the background, also while the client makes no calls. On by default.
        topology: path of the static topology file, instead of a URL.
        server_key, key_file, curve: encryption: the nodes' public key, the client's key file, and whether it is on.
        hooks: objects that are informed about calls, retries and errors.
        dial: opens connections instead of ZeroMQ over TCP, for stores in memory and simulators.
        random: source of all jitter. A seeded generator makes runs repeatable.

    Raises:
        UsageError: an argument is invalid.
    """

    open_blocks = OpenBlocks()  # each client has its own; this one lets a mock with `spec` have the attribute

    def __init__(
        self,
        url: str | ClientConfig | None = None,
        *,
        timeout: Duration | str | None = None,
        txn_timeout: Duration | str | None = None,
        connect_timeout: Duration | str | None = None,
        max_inflight: int | str | None = None,
        read: str | None = None,
        client_name: str | None = None,
        cluster_id: int | str | None = None,
        topology: str | PathLike[str] | None = None,
        server_key: str | None = None,
        key_file: str | PathLike[str] | None = None,
        curve: bool | None = None,
        hooks: Sequence[Hooks] = (),
        dial: Dial | None = None,
        random: Random | None = None,
        isolation: Isolation | None = None,
        zone: str | None = None,
        reserve_timeout: Duration | str | None = None,
        call_window: int | str | None = None,
        discover: bool | str | None = None,
    ) -> None:
        given = {
            "timeout": timeout,
            "txn_timeout": txn_timeout,
            "connect_timeout": connect_timeout,
            "max_inflight": max_inflight,
            "read": read,
            "client_name": client_name,
            "cluster_id": cluster_id,
            "topology": topology,
            "server_key": server_key,
            "key_file": key_file,
            "curve": curve,
            "isolation": isolation,
            "zone": zone,
            "call_window": call_window,
            "discover": discover,
            "reserve_timeout": reserve_timeout,
        }
        self.config = config_of(url, given)
        self._timeout_s = self.config.timeout
        self._hooks = hooks = client_hooks(hooks, "" if dial else next(iter(self.config.seeds), ""))
        self._random = random if random is not None else Random()
        self._trace_ids = TraceIds(self._random)
        self._sender = sender = RequestSender(self.config, dial, self._random)
        self._net = sender.net
        self._session = sender.session

        # The parts are created from the lowest layer up, because each constructor takes the parts that it calls.
        self._oracle = oracle = AsyncOracle(sender)
        resolver = LockResolver(sender, oracle)
        self._protected = protected = ProtectedTimestamps(sender)
        reservations = Reservations(sender, oracle, resolver)
        self._reads = reads = Reads(sender, oracle, resolver)
        self._lookups = lookups = Lookups(reads)
        commit_parts = CommitParts(sender, oracle, reads, resolver, reservations)
        self._commits = commits = Commits(commit_parts, lookups, hooks, self._commit_unknown)
        self._writes = Writes(commit_parts, commits)
        self._range_deletions = RangeDeletions(commit_parts, protected)

        # Programs use the following parts directly. So these parts get `_begin` or `_begin_until` to begin calls.
        self._admission = admission = admission_of(sender.net, self.config)
        self.cluster = AsyncCluster(self._begin, sender)
        self.access = AsyncAccess(self._begin, sender)
        self.open_blocks = OpenBlocks()
        self._txn_parts = TxnParts(
            self._begin_until,
            sender,
            oracle,
            reads,
            commits,
            reservations,
            protected,
            hooks,
            lookups,
            admission,
            self.access,
            self.open_blocks,
            {},
        )
        self._loader_parts = LoaderParts(self._begin, sender, oracle, commits, self.cluster)
        self.locks = AsyncLocks(self._begin, sender, oracle, resolver)
        self._watches = AsyncWatches(self._begin, sender, oracle, reads, resolver, protected)
        self._closed = False

    # ---- connection -------------------------------------------------------------------------------------------------

    async def connect(self) -> None:
        """Connect to a node and load the routes now, instead of with the first call. If the client is already
        connected, the call also fetches the cluster's current limits.

        Raises:
            ConnectError: no node answered within connect_timeout.
            AuthError: the client's key or the node's is not accepted.
            ProtocolError: the node has another protocol version or belongs to another cluster.
        """
        with self._begin("connect") as ctx:
            if self._sender.cache.knows_stores:
                await self._sender.routes.load(ctx)
                await self._sender.refresh_limits(ctx)
            else:
                await self._sender.routes.connect(ctx)

    async def current_limits(self) -> Limits:
        """Like `limits`, but first asks a node for changes, at most once a second. Raises as `connect`."""
        await (self._sender.refresh_limits() if self._sender.cache.knows_stores else self.connect())
        return self.limits

    @property
    def limits(self) -> Limits:
        """The limits of the cluster, such as `value_bytes_max`. Until the client has connected, these are the default
        limits."""
        return self._session.limits

    async def close(self, timeout: Duration = 2.0) -> None:
        """Wait up to `timeout` seconds for calls in flight, then end them. Closing twice has no effect."""
        self._closed = True
        await self._net.close(timeout.total_seconds() if isinstance(timeout, timedelta) else timeout)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    def __repr__(self) -> str:
        state = "closed" if self._closed else "connected" if self._net.is_open else "not connected"
        return f"<{type(self).__name__} {self.config.address} {state}>"

    def __del__(self) -> None:
        net = getattr(self, "_net", None)  # missing if __init__ raised
        if net is not None and net.is_open:
            warnings.warn(f"{type(self).__name__} was not closed", ResourceWarning, stacklevel=2, source=self)

    def __reduce__(self) -> NoReturn:
        raise TypeError("a client cannot be pickled: pass client.config and create a new client")

    # ---- reads ------------------------------------------------------------------------------------------------------

    @overload
    async def get(
        self, key: BytesLike, *, read_mode: ReadModeName | None = None, max_staleness: Duration | None = None
    ) -> bytes | None: ...
    @overload
    async def get[D](
        self,
        key: BytesLike,
        default: D,
        *,
        read_mode: ReadModeName | None = None,
        max_staleness: Duration | None = None,
    ) -> bytes | D: ...
    async def get[D](
        self,
        key: BytesLike,
        default: D | None = None,
        *,
        read_mode: ReadModeName | None = None,
        max_staleness: Duration | None = None,
    ) -> bytes | D | None:
        """The newest committed value of a key, or `default`. Linearizable unless `max_staleness` is given.

        Args:
            read_mode: "lease" (the default): the region's leader answers at once while it holds its lease.
                "read-index": a quorum confirms the leader first, so no clock is trusted. "follower": another replica
                answers, once the leader is confirmed and the replica has caught up. This costs a round trip and takes
                load off the leader.
            max_staleness: the result may lack writes that were acknowledged at most this many seconds before the
                call. Implies "follower". A replica that is known to be recent enough answers without the leader.

        Raises:
            UsageError: `max_staleness` is negative, or given with another mode than "follower".
            NokvError: the request has failed.
        """
        key = checked_key(key)
        if max_staleness is None:
            mode = checked_read_mode(read_mode)
            staleness_ms = 0
        else:
            mode = ReadMode.FOLLOWER
            staleness_ms = checked_staleness(max_staleness, read_mode)
        async with self._begin("get") as ctx:
            value = await self._reads.get_newest(ctx, key, mode, staleness_ms)
        if value and value[:PLACEHOLDER_BYTES] == PLACEHOLDER:
            refuse_placeholder(key)
        return default if value is None else value

    async def exists(self, key: BytesLike) -> bool:
        """Whether a key has a value. Linearizable.

        Raises:
            NokvError: the request has failed.
        """
        key = checked_key(key)
        async with self._begin("exists") as ctx:
            return await self._reads.get_newest(ctx, key) is not None

    async def get_many(self, keys: Iterable[BytesLike]) -> dict[bytes, bytes]:
        """Values by key from one snapshot, in the order of `keys`. Keys without a value are missing.

        Any number of keys is allowed. Each batch of 16,384 keys has its own deadline.

        Raises:
            NokvError: the request has failed.
        """
        wanted = list(dict.fromkeys(map(checked_key, keys)))
        return (await self._lookups.read(partial(self._begin, "get_many"), Query(wanted), LATEST)).whole_values(wanted)

    async def lookup(self, query: Query) -> Found:
        """Read keys, a page of a range, and the keys that the values of this page name, from one snapshot.

        Within one region this takes one round trip. Tables use it to read an index together with its records.

        Raises:
            NokvError: a request has failed.
        """
        return await self._lookups.read(partial(self._begin, "lookup"), query, LATEST)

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
        """Pairs of `start <= key < end` with `prefix`, in key order. `reverse` begins at the end.

        The pairs are fetched in pages of `page` while you iterate. Each page has its own deadline. All pages come from
        the snapshot of the first page.

        Args:
            after: continue after this key, e.g. the last one that another scan returned.

        Raises:
            UsageError: the range or a limit is invalid. While iterating: NokvError.
        """
        return AsyncScan(
            self._begin,
            self._reads,
            scan_range(start, end, prefix, after, reverse=reverse),
            ts=None,
            limit=limit,
            reverse=reverse,
            keys_only=keys_only,
            page=checked_page(page, limit, self._session.limits),
            holds=self._protected,
        )

    def snapshot(self, at: int | datetime | None = None, *, purpose: str = "snapshot") -> AsyncSnapshot:
        """A read-only view at `at` (None: now), for a `with` block. `nokv-node ctl holds` shows its `purpose`.

        `at` is a timestamp of the store, e.g. the `ts` of another snapshot, or a datetime. It is not a Unix time.

        Raises:
            UsageError: `at` is not a timestamp.
        """
        return AsyncSnapshot(self._begin, self._reads, self._lookups, self._protected, at, self._hooks, purpose)

    @overload
    def watch(
        self,
        start: BytesLike | None = None,
        end: BytesLike | None = None,
        *,
        prefix: BytesLike | None = None,
        since: int | datetime | None = None,
        previous: bool = False,
        progress: bool = False,
        batches: Literal[False] = False,
    ) -> AsyncWatch[Change[bytes, bytes]]: ...
    @overload
    def watch(
        self,
        start: BytesLike | None = None,
        end: BytesLike | None = None,
        *,
        prefix: BytesLike | None = None,
        since: int | datetime | None = None,
        previous: bool = False,
        progress: bool = False,
        batches: Literal[True],
    ) -> AsyncWatch[tuple[Change[bytes, bytes], ...]]: ...
    def watch(
        self,
        start: BytesLike | None = None,
        end: BytesLike | None = None,
        *,
        prefix: BytesLike | None = None,
        since: int | datetime | None = None,
        previous: bool = False,
        progress: bool = False,
        batches: bool = False,
    ) -> AsyncWatch[Change[bytes, bytes]] | AsyncWatch[tuple[Change[bytes, bytes], ...]]:
        """The changes of the key `start`, of `start <= key < end`, or of all keys with `prefix`, as they happen.

        Each committed change is returned exactly once, in commit order, and only when it can be read::

            async with db.watch(prefix=b"config/") as changes:
                async for change in changes:
                    print(change.kind, change.key, change.value)

        Args:
            since: return the changes above this timestamp, e.g. the `ts` of a snapshot or the `position` of another
                watch, or after this datetime. None: the watch begins now, and returns every change that a later read
                does not see. For a blocking client, "now" is the call of `watch`. In asyncio, it is the start of the
                `with` block.
            previous: also return the value that the key had before.
            progress: also return a change of the kind "progress" about once a second while nothing changes.
            batches: return all changes with the same commit timestamp together, as a tuple. So a transaction is never
                split.

        Raises:
            UsageError: the range or `since` is invalid. While iterating: WatchCompactedError, NokvError.
        """
        wanted = watch_range(start, end, prefix)
        return self._watches.watch(wanted, since, previous=previous, progress=progress, batches=batches)

    async def now(self) -> int:
        """A new timestamp of the cluster. A read at this timestamp sees everything committed before this call.

        It can be the `since` of a watch: the watch returns every change that later reads of this client do not see.

        Raises:
            NokvError: the request has failed.
        """
        with self._begin("now") as ctx:
            return self._reads.fences.give_out(await self._oracle.get_timestamp(ctx), self._oracle.origin)

    # ---- writes -----------------------------------------------------------------------------------------------------

    async def put(self, key: BytesLike, value: BytesLike, *, ttl: Duration | None = None) -> None:
        """Set a key. When this returns, a majority has stored it. Retries never apply it twice.

        Args:
            ttl: seconds until the value expires, counted from the commit by the oracle's clock. With None, it never
                expires. When the leader of the control plane fails, this clock jumps by up to `manifest.tso_window_ms`
                (3 s).

        Raises:
            NokvError: `outcome` says whether the write may have been applied.
        """
        try:
            key, value = checked_pair(key, value, self._session.limits)
        except LimitError:
            await self._learn_limits((key,), (value,))
            key, value = checked_pair(key, value, self._session.limits)
        ttl_ms = checked_ttl(ttl)
        async with self._begin("put") as ctx:
            await self._writes.write(ctx, Mutation(MutationOp.PUT, key, value, ttl_ms))

    async def delete(self, key: BytesLike) -> None:
        """Remove a key's value. A key without a value is not an error.

        Raises:
            NokvError: as for `put`.
        """
        key = checked_key(key)
        async with self._begin("delete") as ctx:
            await self._writes.write(ctx, Mutation(MutationOp.DELETE, key))

    async def put_many(
        self, pairs: Mapping[bytes, BytesLike] | Iterable[tuple[BytesLike, BytesLike]], *, ttl: Duration | None = None
    ) -> None:
        """Set several keys, all or none. If a key is given twice, the last value counts.

        Any number of keys is allowed, but keys and values together must not exceed 16 MiB. The deadline is extended by
        the client's timeout for each further 10,000 keys. To write more, or faster, use `loader`.

        Args:
            ttl: seconds until all of them expire. With None, they never expire.

        Raises:
            LimitError: too many bytes.
            CommitUnknownError: the keys may have been set.
            NokvError: as for `put`.
        """
        checked = pairs if are_valid_pairs(pairs, self._session.limits) else await self._checked_pairs(pairs)
        ttls = repeat(checked_ttl(ttl))
        await self._write_many("put_many", list(map(Mutation, repeat(MutationOp.PUT), checked, checked.values(), ttls)))

    async def _checked_pairs(
        self, pairs: Mapping[bytes, BytesLike] | Iterable[tuple[BytesLike, BytesLike]]
    ) -> dict[bytes, bytes]:
        """Convert pairs to bytes, and check them against the cluster's current limits."""
        source = pairs.items() if isinstance(pairs, Mapping) else pairs
        given = [(frozen(key), frozen(value)) for key, value in source]
        await self._learn_limits((key for key, _value in given), [value for _key, value in given])
        limits = self._session.limits
        return {checked_key(key, limits.key_bytes_max): checked_value(value, limits) for key, value in given}

    async def delete_many(self, keys: Iterable[BytesLike]) -> None:
        """Remove the values of several keys, all or none. The limits are those of `put_many`.

        Raises:
            LimitError: too many bytes.
            CommitUnknownError: the values may have been removed.
            NokvError: as for `put`.
        """
        distinct = dict.fromkeys(map(checked_key, keys))
        await self._write_many("delete_many", [Mutation(MutationOp.DELETE, key) for key in distinct])

    async def _write_many(self, name: str, mutations: list[Mutation]) -> None:
        limits = self._session.limits
        check_size(mutations, limits)
        if mutations:
            parts = -(-len(mutations) // limits.txn_keys_max)
            async with self._begin(name, self._timeout_s * parts) as ctx:
                await self._writes.write(ctx, *mutations)

    def loader(
        self, pairs: Mapping[bytes, BytesLike] | Iterable[tuple[BytesLike, BytesLike]], *, ttl: Duration | None = None
    ) -> AsyncLoader:
        """A bulk load: its method `run` writes any number of pairs, with many requests in flight.

        The load is not atomic: other clients see each pair as soon as it is written. After a failure, call `run` again
        to continue. Memory is bounded, so `pairs` may be a generator over a file of any size::

            load = db.loader(pairs)
            await load.run(on_progress=print)

        Args:
            ttl: seconds until each value expires. With None, the values never expire.

        Raises:
            UsageError: the ttl is invalid. For other errors see `run`.
        """
        given = pairs.items() if isinstance(pairs, Mapping) else pairs
        return AsyncLoader(self._loader_parts, given, checked_ttl(ttl))

    async def resolve(self, error: NokvError, *, timeout: Duration | None = None) -> int | None:
        """The commit timestamp of a write that raised `error`, or None if it was not applied and never will be.

        Use this after a single write (`put`, `delete`, `add`, `cas`, ...), `put_many`, `delete_many` or a transaction
        fails with the outcome "unknown". To see the resulting value, read the key in `snapshot(at=timestamp)`.
        `resolve` can determine the outcome of a write for 10 minutes (`gc.lifetime_ms`).

        Raises:
            UsageError: the error belongs to a call with several commits, which may be partly applied.
            NokvError: the outcome is not known within `timeout` seconds (None: the client's), or any more. Like
                `error`, this error has the outcome "unknown".
        """
        if error.outcome == "not_applied":
            return None
        try:
            if error._parts is not None:
                return await self._resolve_parts(error._parts, timeout)
            if not error.start_ts:
                raise UsageError(
                    "this error does not belong to a single write or transaction, so it has no single outcome"
                )
            return await self.locks.outcome(error.primary, error.start_ts, timeout=timeout)
        except NokvError as failure:  # a handler further out must not take the write for failed
            failure._describe_write_of(error)
            raise

    async def _resolve_parts(self, parts: Parts, timeout: Duration | None) -> int | None:
        is_partly_applied = parts.is_partly_applied
        if parts.unknown:
            with self._begin("txn_outcome", timeout) as ctx:
                for (primary, start_ts), part in parts.unknown.items():
                    commit_ts = await self.locks.wait_for_outcome(ctx, primary, Ts(start_ts))
                    if commit_ts and part.is_last:
                        return commit_ts
                    if commit_ts and part.has_effect:
                        is_partly_applied = True

        if is_partly_applied:
            raise UsageError(f"the call may be partly applied, so it has no single outcome: {parts.remedy}")
        return None

    async def delete_range(
        self,
        start: BytesLike | None = None,
        end: BytesLike | None = None,
        *,
        prefix: BytesLike | None = None,
        concurrency: int = 1,
    ) -> int:
        """Remove every key of `start <= key < end` (None: no bound) with `prefix`. Returns their number.

        This removes the keys that the range has when the call begins, except those that are written meanwhile. It
        deletes page by page. Each page has its own deadline and is committed separately.

        Args:
            concurrency: the number of regions in which the call deletes at the same time. With 1, an interrupted call
                has deleted the lowest keys of the range. Otherwise it may have deleted any of them.

        Raises:
            UsageError: there is no range, or it is empty, or `concurrency` is invalid.
            NokvError: a part of the range may have been removed; calling it again removes the rest.
        """
        if start is None and end is None and prefix is None:
            raise UsageError("no range to delete was given: pass start, end or prefix")
        wanted = scan_range(b"" if start is None else start, end, prefix)
        if wanted.is_empty:
            raise UsageError("the range is empty: no key satisfies all of start, end and prefix")
        if not isinstance(concurrency, int) or concurrency < 1:
            raise UsageError(f"concurrency must be an int above 0, not {concurrency!r:.80}")
        return await self._range_deletions.delete(self._begin, wanted, concurrency)

    def space[K, V](self, prefix: BytesLike, *, key: Codec[K], value: Codec[V]) -> AsyncSpace[K, V]:
        """The keys that begin with `prefix`, with keys and values of Python types, which the two codecs convert.

        Raises:
            UsageError: the prefix is empty.
        """
        return AsyncSpace(self, prefix, key, value)

    # ---- transactions -----------------------------------------------------------------------------------------------

    def begin(self, *, timeout: Duration | None = None, isolation: Isolation | None = None) -> AsyncTxn:
        """A transaction for a `with` block. It commits at the end of the block and is not repeated after a conflict.

        Args:
            timeout: seconds until it must have ended (None: the client's txn_timeout).
            isolation: "serializable" or "snapshot" (None: the client's level).

        Raises:
            UsageError: the client is closed. At the end of the block: see `AsyncTxn.commit`.
        """
        return AsyncTxn(self._txn_parts, deadline=self._txn_deadline(timeout), isolation=self._isolation(isolation))

    @overload
    async def run[**P, R](
        self, function: Callable[Concatenate[AsyncTxn, P], Awaitable[R]], *args: P.args, **kwargs: P.kwargs
    ) -> R: ...
    @overload
    async def run[*Args, R](
        self, function: Callable[[AsyncTxn, *Args], Awaitable[R]], /, *args: *Args, isolation: Isolation
    ) -> R: ...
    async def run[**P, R](  # type: ignore[misc]  # a ParamSpec cannot be combined with another keyword argument
        self, function: Callable[Concatenate[AsyncTxn, P], Awaitable[R]], *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Call `function(tx, *args, **kwargs)`, commit, and return its result. Repeats both after a conflict.

        The function may run several times, so it should only read and write through `tx`. The keyword argument
        `isolation` is the level of the transaction, unless the function has a parameter of this name.

        Raises:
            CommitUnknownError: the last attempt may be committed.
            NokvError: nothing was written before the deadline.
            Exception: any exception from the function. Nothing was written.
        """
        isolation = take_isolation(function, kwargs) if "isolation" in kwargs else None
        return await self.attempts(isolation=isolation).run(function, *args, **kwargs)

    def attempts(
        self,
        *,
        timeout: Duration | None = None,
        max_attempts: int | None = None,
        on_retry: OnRetry | None = None,
        isolation: Isolation | None = None,
        lazy: bool = False,
    ) -> AsyncAttempts:
        """Transactions to try until one has committed. Iterate over them, and use each in a `with` block.

        A block that writes must end with `tx.commit()`. After a conflict, the rest of the block is skipped::

            async for attempt in db.attempts():
                async with attempt as tx:
                    left = await withdraw(tx, b"ada", 5)
                    await tx.commit()
                    return left

        Args:
            timeout: seconds for all attempts together (None: the client's txn_timeout).
            max_attempts: the highest number of attempts (None: no limit but the time).
            on_retry: called before each retry with the error and the number of the attempt that failed.
            isolation: "serializable" or "snapshot" (None: the client's level).
            lazy: take the snapshot with the first read or write, which saves a round trip. A change before the snapshot
                causes no conflict. So do not base the writes on data that the block has fetched by other means before
                the snapshot.

        Raises:
            UsageError: `max_attempts` is below 1, or the client is closed. A block raises it if it ends with
                writes that are not committed. The block of the last attempt raises the same errors as `run`.
        """
        return AsyncAttempts(
            self._txn_parts,
            self._net,
            self._random,
            deadline=self._txn_deadline(timeout),
            isolation=self._isolation(isolation),
            max_attempts=max_attempts,
            on_retry=on_retry,
            lazy=lazy,
        )

    def _isolation(self, isolation: Isolation | None) -> Isolation:
        return self.config.isolation if isolation is None else checked_isolation(isolation)

    def _txn_deadline(self, timeout: Duration | None) -> float:
        now = self._net.check()
        if timeout is None:
            return now + self.config.txn_timeout
        seconds = checked_seconds("timeout", timeout)
        if not seconds > 0:
            raise UsageError(f"timeout must be above 0 seconds, not {seconds!r}")
        return now + seconds

    def _commit_unknown(self, ctx: CallContext, primary: bytes, start_ts: Ts) -> AsyncCommitUnknownError:
        text = f"transaction {start_ts} may be committed: the commit was sent, but not answered in time"
        if ctx.last is not None and ctx.last.code == "disk_full":
            text += f"; another attempt was refused: {ctx.last}"
        return AsyncCommitUnknownError(text, start_ts=start_ts, primary=primary, client=self)

    # ---- values that expire -----------------------------------------------------------------------------------------

    def expiry_clock(self) -> ExpiryClock:
        """A local clock for estimating when a value expires. It knows the cluster's settings after the first call."""
        return local_clock(self._session.limits.tso_window_ms)

    def renewals(self) -> dict[object, Callable[[], Iterable[Mutation]]]:
        """Where a lease of a recipe declares the writes of its renewals, so that widened reads leave out their keys."""
        return self._txn_parts.renewals

    async def ttl(self, key: BytesLike) -> float | None:
        """Seconds until a key's value expires, by the oracle's clock. Returns None if the value never expires, and 0.0
        if the key has no value.

        Raises:
            NokvError: the request has failed.
        """
        key = checked_key(key)
        async with self._begin("ttl") as ctx:
            ts = await self._oracle.get_timestamp(ctx)
            found = await self._reads.read_version(ctx, key, ts)
        if found.value is None:
            return 0.0
        return (found.expire_ms - physical_ms(ts)) / 1000 if found.expire_ms else None

    async def touch(self, key: BytesLike, ttl: Duration | None) -> bool:
        """Let a key's value expire `ttl` seconds from now (None: never). Returns whether the key has a value.

        Raises:
            NokvError: as for `put`.
        """
        key = checked_key(key)
        ttl_ms = checked_ttl(ttl)
        async with self._begin("touch") as ctx:
            return (await self._writes.atomic(ctx, AtomicOp.TOUCH, key, None, ttl_ms=ttl_ms)).swapped

    # ---- operations evaluated by the store --------------------------------------------------------------------------

    async def cas(
        self, key: BytesLike, expect: BytesLike | None, new: BytesLike | None, *, ttl: Duration | None = None
    ) -> CasResult:
        """Compare and set: set the key to `new` (None: delete it) if its value is `expect` (None: if it has no value).

        Args:
            ttl: seconds until `new` expires. None: never. The value may expire a few seconds early, see `put`. So the
                holder of a lease should renew the lease early and fence its writes, as `nokv.recipes.Lock` does.

        Raises:
            NokvError: as for `put`.
        """
        await self._learn_limits((key,), [value for value in (expect, new) if value is not None])
        limits = self._session.limits
        key = checked_key(key) if new is None else checked_key(key, limits.key_bytes_max)
        expected = None if expect is None else checked_value(expect, limits)
        value = None if new is None else checked_value(new, limits)
        ttl_ms = checked_ttl(ttl)
        async with self._begin("cas") as ctx:
            reply = await self._writes.atomic(ctx, AtomicOp.COMPARE_AND_SET, key, value, expected, ttl_ms=ttl_ms)
        return CasResult(reply.swapped, reply.current)

    async def add(self, key: BytesLike, n: int = 1, *, ttl: Duration | None = None) -> int:
        """Add to a key that holds a decimal integer of 64 bits (no value counts as 0). Returns the sum.

        The store executes `add`, `min`, `max` and `append` atomically. Retries never apply them twice. The key keeps
        its expiry.

        Args:
            ttl: if this call creates the key, the seconds until it expires. A key that has expired is created again.

        Raises:
            WrongTypeError: the value is not such an integer, or the sum does not fit.
            NokvError: as for `put`.
        """
        return await self._integer_operation("add", AtomicOp.ADD, key, n, checked_ttl(ttl))

    async def min(self, key: BytesLike, n: int) -> int:
        """Set an integer key to `n` if `n` is lower than its value, or if it has none. Returns the resulting value.

        Raises:
            WrongTypeError: the value is not an integer.
            NokvError: as for `put`.
        """
        return await self._integer_operation("min", AtomicOp.MIN, key, n)

    async def max(self, key: BytesLike, n: int) -> int:
        """Set an integer key to `n` if `n` is higher than its value, or if it has none. Returns the resulting value.

        Raises:
            WrongTypeError: the value is not an integer.
            NokvError: as for `put`.
        """
        return await self._integer_operation("max", AtomicOp.MAX, key, n)

    async def append(self, key: BytesLike, suffix: BytesLike) -> int:
        """Append bytes to a key's value (no value counts as b""). Returns the new length in bytes.

        Raises:
            LimitError: the value would be too long.
            NokvError: as for `put`.
        """
        await self._learn_limits((key,), (suffix,))
        key, suffix = checked_pair(key, suffix, self._session.limits)
        async with self._begin("append") as ctx:
            reply = await self._writes.atomic(ctx, AtomicOp.APPEND, key, suffix)
        return len(reply.current or b"")

    async def _integer_operation(
        self, name: str, operation: AtomicOp, key: BytesLike, operand: int, ttl_ms: int = 0
    ) -> int:
        await self._learn_limits((key,), ())
        key = checked_key(key, self._session.limits.key_bytes_max)
        operand = checked_integer(operand)
        async with self._begin(name) as ctx:
            reply = await self._writes.atomic(ctx, operation, key, b"%d" % operand, None, ttl_ms)
            if reply.current is None:
                raise ctx.failed(ProtocolError("the node's reply lacks the resulting number"))
            return int(reply.current)

    # ---- writes for recipes -----------------------------------------------------------------------------------------

    async def commit(self, write: Write, *, timeout: Duration | None = None) -> int:
        """Commit mutations if their conditions hold, and return the commit timestamp. Tables and recipes use this.

        Within one region it takes one round trip. If `timeout` is None, the client's timeout applies.

        Raises:
            ConditionError: a condition does not hold, and nothing was written.
            CommitUnknownError: the mutations may be committed.
            NokvError: nothing was written.
        """
        return await self._commits.commit_transaction(self._begin("commit", timeout), write)

    async def write_if(self, write: PendingWrite, *conditions: Condition) -> int | None:
        """Like `commit`, but returns None if a condition does not hold, or if one request cannot check the conditions:
        the keys lie in several regions."""
        whole = Write(write.mutations, conditions)
        write.progress = whole.progress
        with suppress(ConditionError):
            await self._commits.commit_transaction(self._begin("commit"), whole, one_request=True)
        return write.progress.commit_ts or None

    async def settle(self, write: PendingWrite | Write) -> None:
        """Make sure that a `commit` or `write_if` that has failed or was cancelled cannot commit from now on.

        Raises:
            NokvError: the request has failed.
        """
        # No request can commit with a start timestamp that garbage collection has passed.
        with suppress(SnapshotTooOldError), self._begin("settle") as ctx:
            if write.progress.start_ts:
                await self.locks.wait_for_outcome(ctx, write.mutations[0].key, write.progress.start_ts)

    async def enqueue(self, prefix: bytes, items: Sequence[tuple[bytes, bytes]], *, receipt: bytes) -> bool:
        """Put values under the keys `prefix` + a new timestamp in 16 hex digits + a suffix, and return True.

        Args:
            items: pairs of a suffix and a value.
            receipt: a new key beside the prefix. It gets no value, and lets the region recognise a repeated request.
                With a receipt, the region's leader takes the timestamp, which saves a round trip. With b"", the client
                takes the timestamp.

        Raises:
            LimitError: a value is too long.
            NokvError: the request has failed.
        """
        await self._learn_limits((), [value for _suffix, value in items])
        limits = self._session.limits
        puts = [Mutation(MutationOp.PUT, prefix + suffix, checked_value(value, limits)) for suffix, value in items]
        check_size(puts, limits)
        is_small = receipt and len(items) < limits.txn_keys_max and CommitAttempt(puts).fits_entry
        async with self._begin("enqueue") as ctx:
            if is_small and not isinstance(await self._writes.sequence(ctx, receipt, prefix, items, None), Declined):
                return True
            start = prefix + name_at(await self._oracle.get_timestamp(ctx))
            puts = [Mutation(MutationOp.PUT, start + suffix, value) for suffix, value in items]
            if len(puts) == 1:
                await self._writes.write(ctx, *puts)
        if len(puts) > 1:  # several puts get the timeout and the errors of a transaction
            await self.commit(Write(puts), timeout=self.config.txn_timeout)
        return True

    async def claim(
        self, prefix: bytes, claim: Claim, *, receipt: bytes, names: Sequence[bytes] = ()
    ) -> SequenceReply | None:
        """Mark the first free items that `enqueue` has written as claimed, and return them, in one round trip.

        An item can be claimed only when the timestamp in its key has passed.

        Concurrent calls get different keys and do not conflict. This request and a concurrent transaction that locks
        `receipt` cannot both commit. Returns None if the keys span regions.

        `names` lists the candidate items if they lie in another region than their marks. See `needs_listing` and
        `Claim.listed_ts`.

        Raises:
            NokvError: the request has failed.
        """
        with self._begin("claim") as ctx:
            reply = await self._writes.sequence(ctx, receipt, prefix, (), claim, names)
        return None if isinstance(reply, Declined) else reply

    async def await_turn(self, prefix: bytes, turn: Turn, ts: int, seconds: float) -> AwaitChangeReply:
        """Wait at the leader for at most `seconds` until it is the caller's turn to `claim`. `ts` must be a recent
        timestamp.

        Hooks do not see the request. If the leader cannot tell whose turn it is, the reply sets only `changed`, and the
        caller must read the keys itself. Raises as `claim`.
        """
        sender = self._sender
        due = self._net.check() + seconds
        route = sender.cache.lookup(prefix)
        end = prefix_end(prefix)
        if route is None or not are_within([(prefix, end), *turn.spans], route.region.start, route.region.end):
            return AwaitChangeReply(changed=True)
        ctx = sender.context("watch", seconds)
        body = AwaitChangeRequest(route.region.epoch, prefix, end, Ts(ts), math.ceil(seconds * 1000), turn)
        ((_, _, (code, reply)),) = await sender.ask_leaders(
            ctx, [RegionRequest(Kind.KV_AWAIT_CHANGE, route, body)], due
        )
        return ctx.decode(decode_await_reply, reply) if code == Kind.OK else AwaitChangeReply(changed=code != NO_ANSWER)

    async def needs_listing(self, mark: bytes, item: bytes) -> bool:
        """Whether a `claim` needs `names`, because the keys `item` and `mark` lie in different regions.

        Raises the same errors as `claim`.
        """
        with self._begin("claim") as ctx:
            return not (await self._sender.route_of(ctx, mark)).region.covers(item)

    # ---- calls ------------------------------------------------------------------------------------------------------

    async def _learn_limits(self, keys: Iterable[BytesLike], values: Iterable[BytesLike]) -> None:
        """Ask for the limits if a write exceeds the cached limits, because the cluster may allow more."""
        limits = self._session.limits
        sizes = [len(as_bytes("value", value)) for value in values]
        if not self._session.knows_limits:
            if sum(sizes) > limits.value_bytes_max:
                await self.connect()
        elif (
            max(sizes, default=0) > limits.value_bytes_max
            or sum(sizes) > limits.txn_bytes_max
            or (limits.key_bytes_max < KEY_BYTES_MAX and any(len(checked_key(k)) > limits.key_bytes_max for k in keys))
        ):
            await self._sender.refresh_limits()

    def _begin(self, name: str, timeout: Duration | None = None, until: float | None = None) -> CallContext:
        """Begin a call that must end at `until`, or else may take `timeout` seconds (None: the client's timeout).

        Raises:
            UsageError: the client is closed, or used by another event loop.
        """
        now = self._net.check()
        if until is None:
            until = now + (self._timeout_s if timeout is None else checked_seconds("timeout", timeout))
        deadline = until if innermost_block() is None else min(until, block_deadline())
        trace = next(self._trace_ids.ids) | priority_bits()
        return CallContext(name, now, deadline, self._random, self._hooks, self._net, trace, self._admission)

    def _begin_until(self, name: str, until: float) -> CallContext:
        """Begin a call of a transaction that must end at `until`. Raises as `_begin`."""
        ctx = self._begin(name, None, until)
        ctx.is_in_transaction = True
        ctx.weight = TRANSACTION_WEIGHT
        return ctx
