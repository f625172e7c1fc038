"""A transaction of Redis commands. Each command sees the changes of earlier commands in the same transaction.

`RedisTransaction` has the methods of a client, so most commands work with either. The client's transaction alone has no
add, cas or ttl, and reads keys one after the other. All reads see the snapshot of the transaction. Changes are written
after the last command, and a refused command changes nothing.
"""

import asyncio
from collections.abc import AsyncIterator, Collection, Iterable
from enum import Enum
from itertools import islice
from typing import Final, NamedTuple

from nokv import AsyncClient, AsyncSnapshot, AsyncTxn
from nokv.access.rights import KeySet
from nokv.client.errors import LimitError
from nokv.client.limits import Limits, checked_key
from nokv.client.lookup import Query
from nokv.client.results import KV, CasResult
from nokv.gateway.arguments import CommandError
from nokv.gateway.fairness.share import COMMAND_REQUESTS_MAX, PAGE_KEYS, Buffer, Share
from nokv.gateway.resp import OBJECT_BYTES
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.kv import INTEGER_MAX, INTEGER_MIN, integer_of

MANY_KEYS: Final = 10_000
"""This many keys are read in larger pages, because all round trips must fit into one deadline."""


class KeyState(NamedTuple):
    """The state of a key that WATCH compares. `expire_ms` is 0 if the value does not expire."""

    value: bytes | None
    expire_ms: int


class _Expiry(Enum):
    """Where the expiry of a changed key comes from."""

    TTL = "a duration, which counts from the commit"
    TIME = "a time since 1970"
    KEPT = "the expiry of the stored value"


class RedisTransaction:
    """The keys that the commands of one transaction see."""

    def __init__(
        self,
        keys: Collection[bytes],
        values: dict[bytes, bytes],
        expiries: dict[bytes, int],
        now_ms: int,
        limits: Limits,
        tx: AsyncTxn | None = None,
    ) -> None:
        """Begin with the stored values of `keys`.

        Args:
            expiries: key -> expiry time of its value, in milliseconds since 1970.
            now_ms: the time of the snapshot, by the oracle's clock.
            tx: reads the keys that a command cannot name before it runs (KEYS, FLUSHDB).
        """
        self.now_ms: Final = now_ms
        self.limits: Final = limits
        self.read_bytes: Final = sum(map(len, values.values()))
        self._keys: Final = keys
        self._values: Final = values
        self._expiries: Final = expiries
        self._tx: Final = tx
        self._changed: Final[dict[bytes, _Expiry]] = {}
        self._changed_bytes = 0
        """Size of the values of the changed keys."""

    async def write(self, tx: AsyncTxn, delay_ms: int, writable: KeySet) -> None:
        """Pass the changes to the NoKV client's transaction.

        `delay_ms`: the expected `expiry_delay_ms`. It is subtracted from expiry times that are kept, so that the delays
        of many transactions on one key do not add up.

        `writable`: the keys that the user may write. Other keys are not locked, because a lock delays their writers.

        Raises:
            LimitError: the transaction is too large.
        """
        for key, origin in self._changed.items():
            value, expire_ms = self._values.get(key), self.expire_ms(key)
            if value is None:
                await tx.delete(key)
            elif not expire_ms:
                await tx.put(key, value)
            elif origin is _Expiry.TTL:
                await tx.put(key, value, ttl=(expire_ms - self.now_ms - 0.5) / 1000)  # put rounds up
            else:
                await tx.put_until(key, value, expire_ms - (delay_ms if origin is _Expiry.KEPT else 0))
        if self._changed:  # also protect keys that were only read, because Redis clients cannot request locks
            await tx.lock(*filter(writable.has, self._keys))
            if read_only := [key for key in self._keys if not writable.has(key)]:
                await tx.get_many(read_only, isolation="serializable")

    def state(self, keys: Iterable[bytes]) -> "dict[bytes, KeyState]":
        """The stored state of keys, for a comparison with their later state."""
        return {key: KeyState(self._values.get(key), self._expiries.get(key, 0)) for key in keys}

    # ---- methods of a client ----------------------------------------------------------------------------------------

    async def get(self, key: bytes) -> bytes | None:
        """The value of a key."""
        return self._values.get(key)

    async def get_many(self, keys: Iterable[bytes]) -> dict[bytes, bytes]:
        """The values of the keys that exist."""
        return {key: self._values[key] for key in keys if key in self._values}

    async def ttl(self, key: bytes) -> float | None:
        """Seconds until the value expires. None: the value does not expire. 0.0: there is no value."""
        if key not in self._values:
            return 0.0
        expire_ms = self.expire_ms(key)
        return (expire_ms - self.now_ms) / 1000 if expire_ms else None

    async def put(self, key: bytes, value: bytes, *, ttl: float | None = None) -> None:
        """Set a key."""
        self._change(key, value, 0 if ttl is None else self.now_ms + round(ttl * 1000), _Expiry.TTL)

    async def put_many(self, pairs: Iterable[tuple[bytes, bytes]]) -> None:
        """Set keys."""
        for key, value in pairs:
            await self.put(key, value)

    async def delete_many(self, keys: Iterable[bytes]) -> None:
        """Delete keys."""
        for key in keys:
            self._change(key, None, 0, _Expiry.TTL)

    async def touch(self, key: bytes, ttl: float | None) -> bool:
        """Change the expiry of a value."""
        if key not in self._values:
            return False
        await self.put(key, self._values[key], ttl=ttl)
        return True

    async def cas(self, key: bytes, expect: bytes | None, new: bytes | None, *, ttl: float | None = None) -> CasResult:
        """Set a key if it has the expected value. `new` None deletes the key."""
        swapped = self._values.get(key) == expect
        if swapped and new is None:
            await self.delete_many([key])
        elif swapped and new is not None:
            await self.put(key, new, ttl=ttl)
        return CasResult(swapped, self._values.get(key))

    async def add(self, key: bytes, n: int) -> int:
        """Add to an integer and keep its expiry.

        Raises:
            CommandError: the value is not an integer, or the sum is out of range.
        """
        number = integer_of(self._values.get(key, b"0"))
        if number is None:
            raise CommandError("ERR value is not an integer or out of range")
        if not INTEGER_MIN <= number + n <= INTEGER_MAX:
            raise CommandError("ERR increment or decrement would overflow")
        self.replace(key, b"%d" % (number + n))
        return number + n

    async def append(self, key: bytes, suffix: bytes) -> int:
        """Append to a value and keep its expiry."""
        value = self._values.get(key, b"") + suffix
        self.replace(key, value)
        return len(value)

    async def scan(self, start: bytes, end: bytes | None, *, limit: int | None = None) -> AsyncIterator[bytes]:
        """The keys of a range in order."""
        assert self._tx is not None, "only commands that run in a NoKV transaction scan"
        changed = sorted(key for key in self._changed if start <= key and (end is None or key < end))
        stored_max = None if limit is None else limit + len(changed)
        found = [pair.key async for pair in self._tx.scan(start, end, limit=stored_max, keys_only=True)]
        present = sorted({*found, *changed} - {key for key in changed if key not in self._values})
        for key in present[:limit]:
            yield key

    # ---- what only a transaction can do -----------------------------------------------------------------------------

    def expire_ms(self, key: bytes) -> int:
        """The time at which the value expires, in milliseconds since 1970. 0: the value does not expire, or there is
        no value."""
        return self._expiries.get(key, 0)

    def set_expiry(self, key: bytes, ttl_ms: int, *, is_time: bool) -> None:
        """Let an existing value expire `ttl_ms` after the snapshot (`is_time`) or the commit. 0 or less deletes it."""
        if ttl_ms <= 0:
            self._change(key, None, 0, _Expiry.TTL)
        else:
            self._change(key, self._values[key], self.now_ms + ttl_ms, _Expiry.TIME if is_time else _Expiry.TTL)

    def replace(self, key: bytes, value: bytes) -> None:
        """Set a key and keep its expiry."""
        self._change(key, value, self.expire_ms(key), self._changed.get(key, _Expiry.KEPT))

    def copy(self, source: bytes, destination: bytes) -> None:
        """Give `destination` the value and the expiry of an existing key."""
        origin = self._changed.get(source, _Expiry.TIME)
        self._change(destination, self._values[source], self.expire_ms(source), origin)

    def check_value_size(self, size_bytes: int) -> None:
        """Check the size of a value before it is built.

        Raises:
            LimitError: the cluster would refuse it.
        """
        if size_bytes > self.limits.value_bytes_max:
            raise LimitError("value_bytes_max", self.limits.value_bytes_max, size_bytes)

    def _change(self, key: bytes, value: bytes | None, expire_ms: int, origin: _Expiry) -> None:
        """Set or delete a key. The limits are checked at once, because short commands can build large values.

        Raises:
            LimitError: the value or the transaction is too large.
        """
        old = self._values.pop(key, b"")
        self._changed_bytes -= len(old) if key in self._changed else 0
        self._changed[key] = origin
        self._expiries[key] = expire_ms
        if value is None:
            return
        self.check_value_size(len(value))
        self._values[key] = value
        self._changed_bytes += len(value)
        if self._changed_bytes > self.limits.txn_bytes_max:
            raise LimitError("txn_bytes_max", self.limits.txn_bytes_max, self._changed_bytes)


async def read_keys(
    db: AsyncClient, share: Share, keys: Collection[bytes], with_expiry: Collection[bytes], tx: AsyncTxn | None = None
) -> RedisTransaction:
    """Read keys at the timestamp of a transaction, or now. For keys in `with_expiry`, read the expiry too.

    Raises:
        NokvError: the cluster does not answer, or the user may not hold that much memory.
    """
    if tx is not None and len(keys) <= 1:  # the usual case, such as a pipeline that increments one key
        pairs = [pair for key in keys if (pair := await _read_pair(tx, key))]
        values = {pair.key: pair.value for pair in pairs}
        expiries = {pair.key: pair.expire_ms for pair in pairs}
        return RedisTransaction(keys, values, expiries, physical_ms(Ts(tx.start_ts)), db.limits, tx)
    values, expiries, size_bytes = {}, {}, 0
    async with db.snapshot(None if tx is None else tx.start_ts) as snapshot:
        unread = iter(keys)
        page_keys = PAGE_KEYS if len(keys) < MANY_KEYS else 4 * PAGE_KEYS
        while page := list(islice(unread, page_keys)):
            found = await snapshot.lookup(Query(list(map(checked_key, page))))
            present = found.present(page)
            size_bytes += sum(map(len, present.values())) + OBJECT_BYTES * len(present)
            share.hold(Buffer.VALUES, size_bytes)
            values |= present
            expiries |= await _expiries(snapshot, {key: at for key, at in found.expiries.items() if key in with_expiry})
            if len(page) == page_keys and len(keys) > page_keys:
                await share.time_slice().pause()
        return RedisTransaction(keys, values, expiries, physical_ms(Ts(snapshot.ts)), db.limits, tx)


async def _expiries(snapshot: AsyncSnapshot, sent: dict[bytes, int | None]) -> dict[bytes, int]:
    """Complete the expiry times of a lookup, in which older nodes send none."""
    expiries = {key: expire_ms for key, expire_ms in sent.items() if expire_ms}
    unknown = (key for key, expire_ms in sent.items() if expire_ms is None)
    while reads := [_read_pair(snapshot, key) for key in islice(unknown, COMMAND_REQUESTS_MAX)]:
        expiries |= {pair.key: pair.expire_ms for pair in await asyncio.gather(*reads) if pair}
    return expiries


async def _read_pair(source: AsyncSnapshot | AsyncTxn, key: bytes) -> KV | None:
    """Read one key with a scan, which returns the expiry of the value on nodes of all versions."""
    async for pair in source.scan(key, key + b"\0", limit=1):
        return pair
    return None
