"""Spaces: typed views of the keys with one prefix. This is the part that both clients have in common.

A space declares a prefix and the types of its keys and values in one place. It never touches a key without its prefix.
Arguments are checked before anything is sent.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from copy import copy
from datetime import datetime
from typing import Any, Final, Literal, Protocol, Self, cast, overload

from msgspec import UNSET, UnsetType

from nokv.client._async.loader import AsyncLoader
from nokv.client._async.scan import COUNT_PAGE, count_pairs
from nokv.client._async.snapshot import AsyncSnapshot
from nokv.client._async.transactions.attempts import AsyncAttempts
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client._async.twins.watch import AsyncWatch
from nokv.client.connections.async_net import current_owner
from nokv.client.errors import CodecError, UsageError
from nokv.client.key_range import KeyRange
from nokv.client.limits import BytesLike, Duration, Isolation, ReadModeName, checked_integer
from nokv.client.results import KV, CasResult, Change, SpaceCas
from nokv.client.spaces.bounds import Bounds
from nokv.client.spaces.codecs import Codec, OnCodecError, check_reads_sums, codec_error_handler, keeps_order
from nokv.client.spaces.encoding import SpaceEncoding
from nokv.client.spaces.round_trip import difference
from nokv.proto.region import printable

BATCH_KEYS: Final = 256
"""Keys per commit of `delete_range`, and per page of a scan with a small limit. This size applies only if the client
has to filter the keys itself (see `Bounds`)."""


class AsyncReadable(Protocol):
    """What a space can read from: a client, a transaction or a snapshot."""

    async def get(self, key: bytes) -> bytes | None: ...
    async def get_many(self, keys: Iterable[bytes]) -> dict[bytes, bytes]: ...
    def scan(
        self,
        start: bytes,
        end: bytes | None,
        *,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        page: int = 1000,
    ) -> AsyncIterator[KV]: ...


class AsyncWritable(AsyncReadable, Protocol):
    """What a space can write to: a client or a transaction."""

    async def put(self, key: bytes, value: bytes, *, ttl: Duration | None = None) -> None: ...
    async def put_many(self, pairs: Mapping[bytes, BytesLike], *, ttl: Duration | None = None) -> None: ...
    async def delete(self, key: bytes) -> None: ...
    async def delete_many(self, keys: Iterable[bytes]) -> None: ...


class AsyncStore(AsyncWritable, Protocol):
    """The further operations of a client."""

    async def get(
        self, key: bytes, *, read_mode: ReadModeName | None = None, max_staleness: Duration | None = None
    ) -> bytes | None: ...
    def attempts(self, *, isolation: Isolation | None = None, lazy: bool = False) -> AsyncAttempts: ...
    async def delete_range(self, start: bytes, end: bytes | None) -> int: ...
    async def cas(
        self, key: bytes, expect: bytes | None, new: bytes | None, *, ttl: Duration | None = None
    ) -> CasResult: ...
    async def add(self, key: bytes, n: int = 1, *, ttl: Duration | None = None) -> int: ...
    async def ttl(self, key: bytes) -> float | None: ...
    async def touch(self, key: bytes, ttl: Duration | None) -> bool: ...
    def loader(self, pairs: Iterable[tuple[BytesLike, BytesLike]], *, ttl: Duration | None = None) -> AsyncLoader: ...
    def watch(
        self,
        start: bytes | None,
        end: bytes | None,
        *,
        prefix: bytes | None,
        since: int | datetime | None,
        previous: bool,
        progress: bool,
        batches: Literal[False],
    ) -> AsyncWatch[Change[bytes, bytes]]: ...


class _BoundedScan(AsyncIterator[KV]):
    """The pairs of several ranges that are within bounds, from one snapshot. It can continue after an error."""

    def __init__(self, target: Any, bounds: Bounds, ranges: list[KeyRange], options: Mapping[str, Any]) -> None:
        self._target = target
        self._bounds = bounds
        self._options = options
        self._ranges = ranges if options["reverse"] else ranges[::-1]
        self._snapshot: AsyncSnapshot | None = None
        self._pairs: AsyncIterator[KV] | None = None

    async def __anext__(self) -> KV:
        if len(self._ranges) > 1 and hasattr(self._target, "snapshot"):
            self._target = self._snapshot = await self._target.snapshot().__aenter__()
        while self._ranges:
            if self._pairs is None:
                self._pairs = self._target.scan(self._ranges[-1].start, self._ranges[-1].end or None, **self._options)
            async for pair in self._pairs:
                if self._bounds.has(pair.key):
                    return pair
            self._pairs = None
            self._ranges = self._ranges[:-1]
        if self._snapshot is not None:
            await self._snapshot.__aexit__(None, None, None)
        raise StopAsyncIteration


class _DecodedScan[T](AsyncIterator[T]):
    """The decoded results of a scan."""

    def __init__(
        self, pairs: AsyncIterator[KV], decode: Callable[[KV], T], errors: OnCodecError, limit: int | None
    ) -> None:
        """The scan ends after `limit` results."""
        self._pairs = pairs
        self._decode = decode
        self._on_error = codec_error_handler(errors)
        self._left = limit

    async def __anext__(self) -> T:
        while self._left != 0:
            pair = await anext(self._pairs)
            try:
                found = self._decode(pair)
            except CodecError as error:
                self._on_error(error)
                continue
            if self._left is not None:
                self._left -= 1
            if self._left == 0:
                # Drop the unfinished scan, because it holds back the cluster's garbage collection while it exists.
                del self._pairs
            return found
        raise StopAsyncIteration


class AsyncSpaceScan[K, V](_DecodedScan[tuple[K, V]]):
    """Decoded pairs of a space."""


class AsyncKeyScan[K](_DecodedScan[K]):
    """Decoded keys of a space."""


class AsyncView:
    """The base of spaces and tables, which `on` and the decorators for transactions bind to a transaction."""

    _is_separate = False
    """Whether the program has asked with `on(db)` for writes outside its transaction."""

    def __init__(self, target: AsyncReadable) -> None:
        self._target = target

    def on(self, target: AsyncReadable) -> Self:
        """The same space or table on a transaction, a snapshot or another client.

        With its own client, the result may also write while a transaction is open. Such a write is committed at once.
        """
        twin = copy(self)  # the constructor of a subclass may take other arguments, so it is not called
        twin._target = target
        twin._is_separate = target is self._target or type(target) is not type(self._target)
        return twin

    def _check_write(self, kind: str) -> None:
        """Raise UsageError if a write would bypass the caller's transaction by mistake. See open_blocks.py."""
        if not self._is_separate and (blocks := getattr(self._target, "open_blocks", None)):
            blocks.refuse_write(current_owner(), kind)

    @property
    def target(self) -> AsyncReadable:
        """The client, transaction or snapshot that executes the calls."""
        return self._target


class AsyncSpaceCalls[K, V](AsyncView, SpaceEncoding[K, V]):
    """The keys that begin with `prefix`, with typed keys and values."""

    def __init__(self, target: AsyncReadable, prefix: BytesLike, key: Codec[K], value: Codec[V]) -> None:
        """`target` is the client, transaction or snapshot that executes the calls.

        Raises:
            UsageError: the prefix is empty, so the space would contain all keys.
        """
        SpaceEncoding.__init__(self, prefix, key, value)
        AsyncView.__init__(self, target)

    def __repr__(self) -> str:
        codecs = f"key={type(self._key).__name__}, value={type(self._value).__name__}"
        return f"<{type(self).__name__} {printable(self.prefix)} {codecs} of {self._target!r}>"

    # ---- reads ------------------------------------------------------------------------------------------------------

    @overload
    async def get(
        self,
        key: K,
        *,
        read_mode: ReadModeName | None = None,
        max_staleness: Duration | None = None,
        for_update: bool = False,
        isolation: Isolation | None = None,
    ) -> V | None: ...
    @overload
    async def get[D](
        self,
        key: K,
        default: V | D,
        *,
        read_mode: ReadModeName | None = None,
        max_staleness: Duration | None = None,
        for_update: bool = False,
        isolation: Isolation | None = None,
    ) -> V | D: ...
    async def get[D](
        self,
        key: K,
        default: V | D | None = None,
        *,
        read_mode: ReadModeName | None = None,
        max_staleness: Duration | None = None,
        for_update: bool = False,
        isolation: Isolation | None = None,
    ) -> V | D | None:
        """The value of a key, or `default`. `read_mode` and `max_staleness` are those of the client's `get`.
        `for_update` and `isolation` are those of a transaction's `get`.

        Raises:
            UsageError: the client, transaction or snapshot of this space does not have the option.
            CodecError: the stored bytes cannot be decoded.
            NokvError: as the client's `get`.
        """
        raw = self.raw_key(key)
        store = None if read_mode is None and max_staleness is None else self._store("read_mode and max_staleness")
        if for_update or isolation is not None:
            found = await self._txn("for_update or isolation").get(raw, for_update=for_update, isolation=isolation)
        elif store is not None:
            found = await store.get(raw, read_mode=read_mode, max_staleness=max_staleness)
        else:
            found = await self._target.get(raw)
        return default if found is None else self.decoded_value(raw, found)

    async def exists(self, key: K) -> bool:
        """Whether a key has a value.

        Raises:
            NokvError: as the client's `get`.
        """
        return await self._target.get(self.raw_key(key)) is not None

    async def get_many(
        self,
        keys: Iterable[K],
        *,
        errors: OnCodecError = "strict",
        for_update: bool = False,
        isolation: Isolation | None = None,
    ) -> dict[K, V]:
        """Values by key from one snapshot. Keys without a value are missing.

        Args:
            errors: as for `scan`.
            for_update, isolation: as for `get`.

        Raises:
            NokvError: as for `get`.
        """
        on_error = codec_error_handler(errors)
        raw = {self.raw_key(key): key for key in keys}
        found: dict[K, V] = {}
        if for_update or isolation is not None:
            stored = await self._txn("for_update or isolation").get_many(
                raw, for_update=for_update, isolation=isolation
            )
        else:
            stored = await self._target.get_many(raw)
        for key, value in stored.items():
            try:
                found[raw[key]] = self.decoded_value(key, value)
            except CodecError as error:
                on_error(error)
        return found

    def scan(
        self,
        start: K | None = None,
        end: K | None = None,
        *,
        prefix: bytes = b"",
        after: K | None = None,
        limit: int | None = None,
        reverse: bool = False,
        page: int = 1000,
        errors: OnCodecError = "strict",
        isolation: Isolation | None = None,
        any_order: bool = False,
    ) -> AsyncSpaceScan[K, V]:
        """Pairs of `start <= key < end` in the order of the encoded keys.

        Args:
            prefix: only keys whose encoding begins with these bytes (see `Tuple.prefix`).
            after: continue after this key, e.g. the last one of the previous page.
            errors: what to do with a pair that cannot be decoded. "strict": raise CodecError, which names the key.
                "ignore": leave it out. A function: call it with the error, and leave the pair out.
            isolation: as for `get`.
            any_order: allow `after` and `reverse` although the codec does not keep the order of the keys, as `Json`.
                They then follow the order of the bytes, which suffices to read all keys page by page.

        Raises:
            UsageError: an argument is invalid. While iterating: CodecError, NokvError.
        """
        if (reverse or after is not None) and not any_order:
            self._require_order()
        pairs = self._stored_pairs(
            start, end, prefix, after, errors, limit, reverse=reverse, page=page, isolation=isolation
        )
        return AsyncSpaceScan(pairs, self._decoded_pair, errors, limit)

    def scan_keys(
        self,
        start: K | None = None,
        end: K | None = None,
        *,
        prefix: bytes = b"",
        after: K | None = None,
        limit: int | None = None,
        reverse: bool = False,
        page: int = 1000,
        errors: OnCodecError = "strict",
        isolation: Isolation | None = None,
        any_order: bool = False,
    ) -> AsyncKeyScan[K]:
        """The keys of `scan`. The values are not fetched."""
        if (reverse or after is not None) and not any_order:
            self._require_order()
        pairs = self._stored_pairs(
            start, end, prefix, after, errors, limit, reverse=reverse, page=page, isolation=isolation, keys_only=True
        )
        return AsyncKeyScan(pairs, lambda pair: self.decoded_key(pair.key), errors, limit)

    @overload
    def watch(
        self,
        start: K | None = None,
        end: K | None = None,
        *,
        prefix: bytes = b"",
        since: int | datetime | None = None,
        previous: bool = False,
        progress: bool = False,
        batches: Literal[False] = False,
        errors: OnCodecError = "strict",
    ) -> AsyncWatch[Change[K, V]]: ...
    @overload
    def watch(
        self,
        start: K | None = None,
        end: K | None = None,
        *,
        prefix: bytes = b"",
        since: int | datetime | None = None,
        previous: bool = False,
        progress: bool = False,
        batches: Literal[True],
        errors: OnCodecError = "strict",
    ) -> AsyncWatch[tuple[Change[K, V], ...]]: ...
    def watch(
        self,
        start: K | None = None,
        end: K | None = None,
        *,
        prefix: bytes = b"",
        since: int | datetime | None = None,
        previous: bool = False,
        progress: bool = False,
        batches: bool = False,
        errors: OnCodecError = "strict",
    ) -> AsyncWatch[Change[K, V]] | AsyncWatch[tuple[Change[K, V], ...]]:
        """The changes of the key `start`, of `start <= key < end`, or of the whole space, as they happen.

        See the client's `watch`. A change of the kind "progress" has the key None.

        Args:
            prefix, errors: as for `scan`. After a CodecError, the next call continues with the next change.
            batches: a CodecError replaces the whole batch, and its `changes` has the other changes of the batch.

        Raises:
            UsageError: this is a space on a transaction or a snapshot, or an argument is invalid. While iterating:
                CodecError, WatchCompactedError, NokvError.
        """
        is_key = start is not None and end is None and not prefix
        bounds = None if is_key else self._bounds(start, end)
        changes = self._store().watch(
            None if start is None or bounds else self.raw_key(start),
            None if end is None or bounds else self.raw_key(end),
            prefix=None if is_key else self.prefix + prefix,
            since=since,
            previous=previous,
            progress=progress,
            batches=cast("Literal[False]", batches),
        )
        return changes.decoded(self._change_decoder(errors, bounds))

    async def count(self, start: K | None = None, end: K | None = None, *, prefix: bytes = b"") -> int:
        """The number of keys with values. The time grows with this number, because the workers visit each key.

        Raises:
            NokvError: as the client's `scan`.
        """
        return await count_pairs(self._stored_pairs(start, end, prefix, page=COUNT_PAGE, keys_only=True))

    # ---- writes -----------------------------------------------------------------------------------------------------

    async def put(self, key: K, value: V, *, ttl: Duration | UnsetType | None = UNSET, keep_ttl: bool = False) -> None:
        """Set a key; see the client's `put`, and a transaction's `put` for `ttl` and `keep_ttl`.

        Raises:
            UsageError: this is a space on a snapshot. Or a transaction is open, and the space was not bound with `on`.
            TypeError: an argument has a type that the codec does not support.
            CodecError: an argument has a value that the codec does not support.
            NokvError: the request has failed.
        """
        raw = self.raw_key(key)
        if keep_ttl or isinstance(self._target, AsyncTxn):
            encoded = self.encoded_value(raw, value)
            await self._transact(lambda tx: tx.put(raw, encoded, ttl=ttl, keep_ttl=keep_ttl))
        else:
            await self._writable().put(raw, self.encoded_value(raw, value), ttl=None if ttl is UNSET else ttl)

    async def put_many(
        self,
        pairs: Mapping[K, V] | Iterable[tuple[K, V]],
        *,
        ttl: Duration | UnsetType | None = UNSET,
        keep_ttl: bool = False,
    ) -> None:
        """Set keys together; see the client's `put_many`.

        Raises:
            As for `put`.
        """
        given = cast("Iterable[tuple[K, V]]", pairs.items() if isinstance(pairs, Mapping) else pairs)
        raw = {(stored := self.raw_key(key)): self.encoded_value(stored, value) for key, value in given}
        if keep_ttl or isinstance(self._target, AsyncTxn):
            await self._transact(lambda tx: tx.put_many(raw, ttl=ttl, keep_ttl=keep_ttl))
        else:
            await self._writable().put_many(raw, ttl=None if ttl is UNSET else ttl)

    def loader(self, pairs: Mapping[K, V] | Iterable[tuple[K, V]], *, ttl: Duration | None = None) -> AsyncLoader:
        """A bulk load of any number of pairs; see the client's `loader`.

        Raises:
            UsageError: this is a space on a transaction or a snapshot.
        """
        given = cast("Iterable[tuple[K, V]]", pairs.items() if isinstance(pairs, Mapping) else pairs)
        raw = ((stored := self.raw_key(key), self.encoded_value(stored, value)) for key, value in given)
        return self._store().loader(raw, ttl=ttl)

    async def delete(self, key: K) -> None:
        """Remove a key's value. A key without a value is not an error.

        Raises:
            As for `put`.
        """
        await self._writable().delete(self.raw_key(key))

    async def delete_many(self, keys: Iterable[K]) -> None:
        """Remove the values of keys together; see the client's `delete_many`.

        Raises:
            As for `put`.
        """
        await self._writable().delete_many([self.raw_key(key) for key in keys])

    async def delete_range(self, start: K | None = None, end: K | None = None, *, prefix: bytes = b"") -> int:
        """Remove all keys of the range, or of the space. Returns their number. See the client's `delete_range`.

        Raises:
            UsageError: this is a space on a transaction or a snapshot.
            NokvError: the request has failed.
        """
        self._check_write("space")
        store = self._store()
        removed = 0
        if self._bounds(start, end) is None:
            return await store.delete_range(*self._range(start, end, prefix))
        pairs = self._stored_pairs(start, end, prefix, keys_only=True)
        while keys := [key async for key in AsyncKeyScan(pairs, lambda pair: pair.key, "strict", BATCH_KEYS)]:
            await store.delete_many(keys)
            removed += len(keys)
        return removed

    async def cas(self, key: K, expect: V | None, new: V | None, *, ttl: Duration | None = None) -> SpaceCas[V]:
        """Set the key to `new` (None: delete it) if its value is `expect` (None: if it has no value).

        Decoded values are compared. If the stored value is equal but has other bytes, such as a dict in another order,
        the call takes a second request.

        Raises:
            UsageError: this is a space on a transaction or a snapshot.
            NokvError: the request has failed.
        """
        self._check_write("space")
        raw = self.raw_key(key)
        expected = None if expect is None else self.encoded_value(raw, expect)
        value = None if new is None else self.encoded_value(raw, new)
        while True:
            done = await self._store().cas(raw, expected, value, ttl=ttl)
            current = None if done.current is None else self.decoded_value(raw, done.current)
            if done.swapped or expected is None or done.current in (None, expected):
                return SpaceCas(done.swapped, current)
            if difference(self.decoded_value(raw, expected), current) is not None:
                return SpaceCas(False, current)
            expected = done.current

    async def lock(self, *keys: K) -> None:
        """Make the commit fail if another transaction commits one of the keys meanwhile; see a transaction's `lock`.

        Raises:
            UsageError: this is not a space on a transaction.
        """
        await self._txn("lock").lock(*map(self.raw_key, keys))

    async def add(
        self, key: K, n: int = 1, *, min: int | None = None, max: int | None = None, ttl: Duration | None = None
    ) -> int | Any:
        """Add to a key that holds a number as decimal text, as `Counter` and `Json(int)` write it.

        On a client, returns the sum; see the client's `add`. On a transaction, returns None, because the sum is not
        known before the commit; see a transaction's `add`, also for the bounds `min` and `max`. `ttl` applies only if
        the call creates the key.

        Raises:
            UsageError: this is a space on a snapshot, bounds are given outside a transaction, or the codec of the
                values could not read the sum.
            WrongTypeError: the value is not a number.
            NokvError: the request has failed.
        """
        low, high = (None if bound is None else checked_integer(bound) for bound in (min, max))
        check_reads_sums(self._value, checked_integer(n), low, high)
        if min is None and max is None and not isinstance(self._target, AsyncTxn):
            self._check_write("space")
            return await self._store().add(self.raw_key(key), n, ttl=ttl)
        await self._txn("an add with bounds").add(self.raw_key(key), n, min=min, max=max, ttl=ttl)
        return None

    async def ttl(self, key: K) -> float | None:
        """Seconds until a key's value expires. Returns None if the value never expires, and 0.0 if the key has no
        value.

        Raises:
            UsageError: this is a space on a transaction or a snapshot.
            NokvError: the request has failed.
        """
        return await self._store().ttl(self.raw_key(key))

    async def touch(self, key: K, ttl: Duration | None) -> bool:
        """Let a key's value expire `ttl` seconds from now (None: never). Returns whether the key has a value.

        Raises:
            UsageError: this is a space on a transaction or a snapshot.
            NokvError: the request has failed.
        """
        self._check_write("space")
        return await self._store().touch(self.raw_key(key), ttl)

    # ---- internals --------------------------------------------------------------------------------------------------

    def _stored_pairs(
        self,
        start: K | None,
        end: K | None,
        prefix: bytes,
        after: K | None = None,
        errors: OnCodecError = "strict",
        limit: int | None = None,
        *,
        reverse: bool = False,
        page: int = 1000,
        isolation: Isolation | None = None,
        keys_only: bool = False,
    ) -> AsyncIterator[KV]:
        """Scan the stored pairs without decoding them.

        Pairs that lie outside the bounds or cannot be decoded must not count towards `limit`. If such pairs may be
        skipped, this scan has no limit, and `_DecodedScan` applies the limit.
        """
        target: AsyncReadable = self._target
        options: dict[str, Any] = {"limit": limit, "reverse": reverse, "keys_only": keys_only, "page": page}
        if isolation is not None:
            target = self._txn("isolation")
            options["isolation"] = isolation
        bounds = self._bounds(start, end)
        if limit is not None and limit > 0 and (bounds or errors != "strict"):
            options.update(limit=None, page=min(page, max(limit, BATCH_KEYS) if bounds else limit))
        if bounds is None:
            return target.scan(*self._range(start, end, prefix, after, reverse=reverse), **options)
        ranges = bounds.ranges(*self._range(None, None, prefix, after, reverse=reverse))
        return _BoundedScan(target, bounds, ranges, options)

    def _require_order(self) -> None:
        if not keeps_order(self._key):
            raise UsageError(
                f"the codec {type(self._key).__name__} does not store the keys of this space in their order, which "
                "after and reverse need: use Raw, Utf8, Int or a Tuple of these, or pass any_order=True to read pages"
            )

    def _writable(self) -> AsyncWritable:
        if not hasattr(self._target, "put"):
            raise UsageError("a snapshot is read-only: write through a client or a transaction")
        self._check_write("space")
        return cast("AsyncWritable", self._target)

    async def _transact[R](self, function: Callable[[AsyncTxn], Awaitable[R]]) -> R:
        """Call a function with the transaction of this space, or else with a new one."""
        if isinstance(self._target, AsyncTxn):
            return await function(self._target)
        return await cast("AsyncStore", self._writable()).attempts(isolation="snapshot", lazy=True).run(function)

    def _txn(self, wanted: str) -> AsyncTxn:
        if not isinstance(self._target, AsyncTxn):
            raise UsageError(f"{wanted} needs a transaction: use space.on(tx)")
        return self._target

    def _store(self, wanted: str = "this operation") -> AsyncStore:
        if not hasattr(self._target, "delete_range"):
            raise UsageError(f"transactions and snapshots do not support {wanted}: use the client's space")
        return cast("AsyncStore", self._target)
