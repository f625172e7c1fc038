"""The strings and collections that the commands of one transaction see. All reads are of one snapshot, and changes are
written after the last command.

The transaction is serializable, although its commit checks only the names that it has read and not written. Written
names need no such check, because two writers of a name always conflict, even if they write different types: a new
collection locks the key of the string, and a string that replaces a collection deletes its metadata.

A transaction may begin with guesses instead of reads. Its first read, or else its commit, raises ConditionError if a
guess is wrong.
"""

import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import Enum
from typing import Final, NamedTuple

from nokv import AsyncClient, AsyncTxn
from nokv.client._async.interface import may_have_changed
from nokv.client.errors import LimitError, UsageError
from nokv.client.key_range import KeyRange
from nokv.client.limits import VALUE_TTL_MS_MAX, Limits, checked_key
from nokv.client.lookup import Found, Query
from nokv.client.results import KV
from nokv.client.transactions.write import ConditionError
from nokv.gateway.arguments import CommandError
from nokv.gateway.data import chunks, layout, reserved
from nokv.gateway.data.collection import Collection
from nokv.gateway.data.guesses import Guesses
from nokv.gateway.data.layout import BOXED, END, MARK, Kind, Metadata, Sweep, stored_keys
from nokv.gateway.fairness.share import PAGE_KEYS, Buffer, Share
from nokv.gateway.resp import OBJECT_BYTES
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.kv import Condition, WithExpiry
from nokv.proto.library_keys import may_be_lock_value

WRONG_TYPE: Final = "WRONGTYPE Operation against a key holding the wrong kind of value"
MANY_KEYS: Final = 2000
"""A read of at least this many keys uses larger pages, because all round trips must fit into one deadline."""
ASSUMED_KEYS_MAX: Final = 256
GUESSED_KEYS_MAX: Final = 64
"""Maximum number of keys whose values a transaction assumes or guesses.

A larger transaction reads its keys, because a wrong assumption would repeat much work.
"""
SMALL_LENGTH_MAX: Final = 32
SMALL_DROPS_MAX: Final = 4
"""A transaction itself deletes the elements of up to SMALL_DROPS_MAX collections that have at most SMALL_LENGTH_MAX
elements, with one read for each collection.

Leaving such a collection to a sweep would involve a second region and three more requests.
"""
PROGRESS_STEPS: Final = 4096
"""A transaction counts as large, and reports its progress, after this many steps.

A step is a key, a changed KiB, or a command of a script.
"""
COMMIT_KEY_S: Final = 0.0005
"""Time that a commit may take for each key or KiB: about ten times what an idle cluster needs."""
KEY_MEMORY_BYTES: Final = 400
"""Memory for a key that was read or changed, without its value."""


class Watched(NamedTuple):
    """The snapshot in which WATCH has read a name, and whether the name had a value."""

    ts: Ts
    exists: bool


class _Expiry(Enum):
    """Where the expiry of a changed string comes from."""

    TTL = "a duration, which counts from the commit"
    TIME = "a time since 1970"


class _Slot:
    """All that is known about one name."""

    __slots__ = ("change", "expire_ms", "had_string", "may_be_lock", "metadata", "value")

    def __init__(self, string: bytes | None, expire_ms: int, record: bytes | None) -> None:
        self.had_string: Final = string is not None
        self.may_be_lock = bool(expire_ms and string and may_be_lock_value(string))
        self.metadata: Final = None if record is None else layout.decode_metadata(record)
        """The stored metadata of the name's collection, even if a string hides the collection or it has expired."""
        self.value: bytes | Collection | None = string
        self.expire_ms = expire_ms
        self.change: _Expiry | None = None
        """The origin of the new expiry if the value was set or deleted as a whole, and otherwise None."""

    @property
    def live(self) -> bytes | Collection | None:
        """The value, unless it is a collection that has become empty."""
        value = self.value
        if isinstance(value, Collection) and not value.length and not (value.kind is Kind.STREAM and value.state):
            return None
        return value

    @property
    def is_changed(self) -> bool:
        """Whether a command has changed the value."""
        return self.change is not None or (isinstance(self.value, Collection) and self.value.is_changed)


class Keyspace:
    """One attempt of a transaction. A name must be loaded before it is used. A change that exceeds a limit raises
    LimitError at once and not at the commit, because short commands can build large values.

    Args:
        now_ms: the current time. The first read replaces it by the time of the snapshot, on the oracle's clock.
        share: holds the memory for all that is read and changed.
        guesses: values to use instead of reads, until a key has no guess. The commands must then not depend on
            `now_ms`.
        progress: is called while a large transaction advances, with the further time that its next step needs.
        lacks_space: a full quota or disk has refused an earlier attempt.
    """

    def __init__(
        self,
        tx: AsyncTxn,
        limits: Limits,
        now_ms: int,
        share: Share,
        guesses: Guesses | None,
        progress: Callable[[float], None],
        *,
        lacks_space: bool = False,
    ) -> None:
        self.lacks_space: Final = lacks_space
        self._progress: Final = progress
        self.tx: Final = tx
        self.limits: Final = limits
        self.now_ms = now_ms
        self._share: Final = share
        self.read_bytes = self.read_keys = self._steps = 0
        self.after_commit: Final[list[Callable[[], object]]] = []
        """Functions that are called if this attempt succeeds."""
        self._slots: Final[dict[bytes, _Slot]] = {}
        self._unused: Final[set[bytes]] = set()
        """Names that `load_ahead` has read, but that no command has used. The commit does not depend on them."""
        self._guesses = guesses
        self.first_reads: Final = Found(Ts(0), [], {}, {})
        self._assumed: Final[dict[bytes, bytes | WithExpiry | None]] = {}
        """The guessed value of each stored key whose guess is not verified yet. The next read from the cluster verifies
        these guesses, or else the commit does."""
        self._records: Final[dict[bytes, tuple[bytes | None, float | None]]] = {}
        self._written_bytes = self._written_keys = self._small_drops = 0
        self._chunks: chunks.Chunks | None = None
        """Joins the chunks of large elements (chunks.py).

        It is None while no loaded collection has chunks, which spares most transactions the search for pointers to
        chunks.
        """
        self.has_met_limit = False
        """Whether a higher limit in `limits` would have changed a result or its stored form."""
        self._is_blind = False
        """Whether names are overwritten without any read."""

    # ---- reading from the store -------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Take the snapshot, unless a read has taken it. Raises ConditionError."""
        self._guesses = None
        if self._assumed:
            await self._lookup(Query())
        await self.tx.start()
        self.now_ms = physical_ms(Ts(self.tx.start_ts))

    async def load(self, names: Iterable[bytes]) -> None:
        """Read the strings and the metadata of names, unless they are loaded.

        Raises:
            NokvError: a name is invalid, the cluster does not answer, or the user may not hold that much memory.
        """
        self._unused.difference_update(names := dict.fromkeys(names))
        if missing := [_checked_name(name) for name in names if name not in self._slots]:
            pairs = list(map(stored_keys, missing))
            found = await self._read([key for pair in pairs for key in pair])
            for at, (name, (string_key, key)) in enumerate(zip(missing, pairs, strict=True), 1):
                if not at % MANY_KEYS:
                    await self._share.time_slice().pause()
                self._add(name, found.values[string_key], found.expiries.get(name, 0), found.values[key])

    async def load_ahead(self, names: Iterable[bytes]) -> None:
        """Like `load`, for predicted names. A command must still call `load` before it uses one."""
        await self.load(missing := [name for name in names if name not in self._slots])
        self._unused.update(missing)

    async def load_to_overwrite(self, names: Sequence[bytes], *, assumes: bool) -> None:
        """Like `load`, for a transaction that only calls `put`.

        With `assumes`, a small transaction reads nothing, and its commit checks that no name is a collection or lock.
        """
        keys = [stored_keys(_checked_name(name))[1] for name in names]
        held = reserved.held_keys(names)
        if assumes and len(keys) <= ASSUMED_KEYS_MAX:
            self.tx.expect(records := dict.fromkeys((*keys, *held.values())), isolation="snapshot")
            self._is_blind = True
        else:
            records = (await self._read(list(dict.fromkeys((*keys, *held.values()))))).values
        for name, key in zip(names, keys, strict=True):
            self._add(name, None, 0, records[key])
            self._slots[name].may_be_lock = name in held and records[held[name]] is not None

    def _add(self, name: bytes, string: bytes | None, expire_ms: int, record: bytes | None) -> None:
        slot = self._slots[name] = _Slot(string, expire_ms, record)
        if (metadata := slot.metadata) is not None and string == metadata.placeholder:
            slot.value = None if metadata.has_expired(self.now_ms) else Collection(self, name, metadata)
            if metadata.has_chunks and self._chunks is None:
                self._chunks = chunks.Chunks(self._read_values)

    async def prefetch(self, wanted: Iterable[tuple[Collection, Iterable[bytes]]]) -> None:
        """Read elements of several collections together."""
        unread = [(collection, collection.unread(subkeys)) for collection, subkeys in wanted]
        if keys := list({key: None for _collection, keys in unread for key in keys}):
            values = await self.read_elements(keys)
            for collection, own in unread:
                collection.learn(own, values)

    async def read_elements(self, keys: Sequence[bytes]) -> dict[bytes, bytes | None]:
        """The elements with these distinct keys."""
        values = (await self._read(keys)).values
        return await self._chunks.join_values(values) if self._chunks else values

    async def _read_values(self, keys: Sequence[bytes]) -> dict[bytes, bytes | None]:
        return (await self._read(keys)).values

    async def read_page(self, start: bytes, end: bytes, limit: int, *, reverse: bool = False) -> list[KV]:
        """The first elements of a range."""
        end = chunks.before_chunks(end) if self._chunks else end
        found = await self._lookup(Query((), KeyRange(start, end), limit, reverse))
        await self._count_read([pair.value for pair in found.pairs])
        return await self._chunks.join_pairs(found.pairs) if self._chunks else found.pairs

    async def _read(self, keys: Sequence[bytes]) -> Found:
        page_keys = PAGE_KEYS if len(keys) < MANY_KEYS else 4 * PAGE_KEYS
        found = await self._lookup(Query(keys[:page_keys]))
        await self._count_read(list(found.values.values()))
        for at in range(page_keys, len(keys), page_keys):
            page = await self._lookup(Query(keys[at : at + page_keys]))
            await self._count_read(list(page.values.values()))
            found.values.update(page.values)
            found.expiries.update(page.expiries)
        return found

    async def _lookup(self, query: Query) -> Found:
        """Answer a query from the guesses if possible.

        Otherwise read from the snapshot, and check the earlier guesses in the same request.
        """
        assumed = self._assumed
        is_small = len(self.first_reads.values) + len(query.keys) <= GUESSED_KEYS_MAX
        if self._guesses and is_small and not query.limit and (values := self._guesses.of(query.keys)):
            found = Found(Ts(0), [], values, {})
            assumed |= {key: one if one is None or MARK in key else WithExpiry(one, 0) for key, one in values.items()}
        else:
            if assumed:
                query = query._replace(keys=list(dict.fromkeys((*query.keys, *assumed))))
            found = await self.tx.lookup(query, isolation="snapshot")
            self.now_ms = physical_ms(found.ts) or self.now_ms
            self._guesses = None
            for key in list(assumed):
                if not Condition(key, assumed.pop(key)).holds_for(found.values[key], found.expiries.get(key, 0)):
                    raise ConditionError(key)
        if is_small:
            self.first_reads.values.update(found.values)
            self.first_reads.expiries.update(found.expiries)
        return found

    async def _count_read(self, values: list[bytes | None]) -> None:
        self.read_bytes += (size_bytes := sum([len(value) + 2 * OBJECT_BYTES for value in values if value is not None]))
        self._share.hold(Buffer.VALUES, self.read_bytes)
        self.read_keys += (count := len(values))
        self.advance(max(count, size_bytes >> 12))
        if count >= PAGE_KEYS:
            await self._share.time_slice().pause()

    # ---- values of all types ----------------------------------------------------------------------------------------

    def value(self, name: bytes) -> bytes | Collection | None:
        """The value of a name, of whatever type. A boxed string (see `_box`) is returned as a Collection, until a
        command of this transaction sets a new value."""
        return self._slots[name].live

    def kind(self, name: bytes) -> Kind | None:
        """The type of a name's value, or None if it has no value."""
        value = self._slots[name].live
        return None if value is None else Kind.STRING if isinstance(value, bytes) else value.kind

    def loaded(self) -> Iterable[bytes]:
        """The names that commands have used."""
        return self._slots

    def is_changed(self, name: bytes) -> bool:
        """Whether a command of this transaction has changed the value of a name."""
        return self._slots[name].is_changed

    async def watch(self, names: Iterable[bytes]) -> dict[bytes, Watched]:
        """The argument for `has_changed` in a later transaction."""
        await self.start()
        return {name: Watched(Ts(self.tx.start_ts), self.kind(name) is not None) for name in names}

    async def has_changed(self, watched: Mapping[bytes, Watched]) -> bool:
        """Whether one of the names was written or has expired since `watch`, even if it has its former value again.

        The commit checks the time after this transaction's snapshot, as it does for all loaded names.
        """
        keys = defaultdict[Ts, list[bytes]](list)
        for name, (ts, existed) in watched.items():
            # The expiry of a collection writes nothing, so only the comparison shows it.
            if self.is_changed(name) or existed != (self.kind(name) is not None):
                return True
            keys[ts] += stored_keys(name)

        if keys:
            await self.start()
        for ts, together in keys.items():
            if await may_have_changed(self.tx, together, ts):
                return True
        return False

    def expire_ms(self, name: bytes) -> int:
        """When the value expires, on the clock of `now_ms`. Returns 0 if it never expires, or if there is no value."""
        slot = self._slots[name]
        value = slot.live
        return 0 if value is None else slot.expire_ms if isinstance(value, bytes) else value.expire_ms

    def set_expiry(self, name: bytes, ttl_ms: int | None, *, is_time: bool = False) -> None:
        """Let an existing value expire after `ttl_ms`.

        A `ttl_ms` of None removes the expiry, and 0 or less deletes the value. A plain string counts the time from the
        commit, unless `is_time` is set. In all other cases, the time counts from `now_ms`.
        """
        value = self._slots[name].live
        expire_ms = 0 if ttl_ms is None else self.now_ms + ttl_ms
        if ttl_ms is not None and ttl_ms <= 0:
            self.delete(name)
        elif isinstance(value, Collection):
            value.set_expiry(expire_ms)
        else:
            self._set(name, value, expire_ms, _Expiry.TIME if is_time else _Expiry.TTL)

    def delete(self, name: bytes) -> bool:
        """Delete a value. Returns whether there was one."""
        if reserved.has_reserved_form(name):
            raise reserved.refusal(name)
        slot = self._slots[name]
        exists = slot.live is not None
        if exists or (slot.metadata is not None and slot.value is None):
            self._set(name, None, 0, _Expiry.TTL)
        return exists

    async def copy(self, source: bytes, destination: bytes, ranges: Iterable[tuple[bytes, bytes]]) -> None:
        """Give `destination` the value and the expiry of another name that exists. Of a collection, only the elements
        in these ranges of subkeys are copied."""
        slot = self._slots[source]
        if not isinstance(value := slot.live, Collection) or value.kind is Kind.STRING:
            self._set(destination, await self.get(source), self.expire_ms(source), slot.change or _Expiry.TIME)
            return
        self.limits.check_commit(value.length * (2 if value.kind in (Kind.SET, Kind.ZSET) else 1), 0)
        copy = self.create(destination, value.kind)
        copy.length, copy.state, copy.expire_ms = value.length, value.state, value.expire_ms
        for start, end in ranges:
            async for page in value.pages(start, end):
                for subkey, element in page:
                    copy.put(subkey, element)

    # ---- strings ----------------------------------------------------------------------------------------------------

    async def get(self, name: bytes) -> bytes | None:
        """The value of a string. Raises CommandError if the name has another type."""
        value = self._slots[name].live
        if not isinstance(value, Collection):
            return value
        if value.kind is not Kind.STRING:
            raise CommandError(WRONG_TYPE)
        return await value.get(BOXED)

    def put(self, name: bytes, value: bytes, ttl_ms: int | None = None) -> None:
        """Replace a value of any type by a string."""
        self._set(name, value, 0 if ttl_ms is None else self.now_ms + ttl_ms, _Expiry.TTL)

    def replace(self, name: bytes, value: bytes) -> None:
        """Set a string and keep its expiry."""
        self._set(name, value, self.expire_ms(name), self._slots[name].change or _Expiry.TIME)

    def _set(self, name: bytes, value: bytes | None, expire_ms: int, origin: _Expiry) -> None:
        slot = self._slots[name]
        size_bytes = len(value or b"")
        old = slot.value
        if isinstance(old, Collection):
            self.count_write(0, -sum(len(one or b"") for one in old.changes.values()), -len(old.changes))
        old_bytes = len(old) if slot.change is not None and isinstance(old, bytes) else 0
        self.count_write(size_bytes, size_bytes - old_bytes, slot.change is None)
        slot.value = value
        slot.expire_ms = expire_ms
        slot.change = origin

    # ---- collections ------------------------------------------------------------------------------------------------

    def find(self, name: bytes, kind: Kind) -> Collection | None:
        """An existing collection. Raises CommandError if the name has another type."""
        value = self._slots[name].live
        if isinstance(value, bytes) or (value is not None and value.kind is not kind):
            raise CommandError(WRONG_TYPE)
        return value

    def open(self, name: bytes, kind: Kind) -> Collection:
        """An existing collection, or an empty one that exists as soon as it has a length. Raises as `find`."""
        if (found := self.find(name, kind)) is not None:
            return found
        slot = self._slots[name]
        if isinstance(slot.value, Collection) and slot.value.kind is kind and not slot.value.discarded:
            # Reuse the emptied collection, because a busy queue often becomes empty within a batch.
            slot.value.state, slot.value.expire_ms = b"", 0
        else:
            if slot.value is not None and slot.metadata is not None:
                self._set(name, None, 0, _Expiry.TTL)
            slot.value = Collection(self, name, self._new_metadata(name, kind))
        return slot.value

    def _new_metadata(self, name: bytes, kind: Kind) -> Metadata:
        rest = name[layout.HEAD_BYTES :] if len(name) > layout.NAME_BYTES_MAX else b""
        has_key = len(name) <= layout.KEY_BYTES_MAX
        first = layout.PLACEHOLDER_TAG if kind is Kind.STRING and has_key else b"\1"
        return Metadata(kind, first + os.urandom(layout.GENERATION_BYTES - 1), rest=rest)

    def create(self, name: bytes, kind: Kind) -> Collection:
        """Replace a value of any type and size by an empty collection. The former collection can still be read."""
        if not self.delete(name) and self._slots[name].value is not None:
            # Drop the emptied collection, so that `open` creates a new generation (layout.py). A pending sweep may
            # still refer to the old generation.
            self._set(name, None, 0, _Expiry.TTL)
        return self.open(name, kind)

    # ---- the commit -------------------------------------------------------------------------------------------------

    def count_write(self, value_bytes: int, added_bytes: int = 0, added_keys: int = 0) -> None:
        """Check the size of a value, and that of the transaction after a change. Raises LimitError."""
        limits = self.limits
        if value_bytes > limits.value_bytes_max:
            self.has_met_limit = True
            if value_bytes > (bytes_max := max(limits.value_bytes_max, layout.LARGE_VALUE_BYTES_MAX)):
                raise LimitError("redis_value_bytes_max", bytes_max, value_bytes)
        self._written_bytes += added_bytes
        self._written_keys += added_keys
        limits.check_commit(self._written_keys, self._written_bytes)
        self.advance(1 + (value_bytes >> 10))

    def used_keys(self) -> int:
        """The number of stored keys that were read, and of those that are changed."""
        return self.read_keys + self._written_keys

    def advance(self, steps: int) -> None:
        """Count work. Raises LimitError if the user may not hold the memory of the transaction."""
        self._steps += steps
        if self._steps >= PROGRESS_STEPS:
            self._steps = 0
            self._share.hold(Buffer.CHANGES, self._written_bytes + KEY_MEMORY_BYTES * self.used_keys())
            self._progress(0.0)

    def write_record(self, key: bytes, value: bytes | None, ttl_s: float | None = None) -> None:
        """Set or delete a record under layout.RECORDS with the commit."""
        self.count_write(len(value or b""), len(value or b""), 1)
        self._records[key] = value, ttl_s

    async def write(self, *, locks_reads: bool = False) -> None:
        """Pass the changes to the client's transaction.

        With `locks_reads`, the names that were only read are locked, instead of being checked at the commit.
        """
        tx = self.tx
        time_slice = self._share.time_slice()
        steps = self.read_keys + self._written_keys + (self._written_bytes >> 10)
        if steps >= PROGRESS_STEPS:
            self._progress(steps * COMMIT_KEY_S)

        while self._unused:
            del self._slots[self._unused.pop()]
        protected = self._expect_assumed() if self._assumed else ()
        self._guesses = None

        only_read = list[bytes]()
        for at, (name, slot) in enumerate(self._slots.items()):
            if at > PAGE_KEYS and time_slice.is_over:
                await time_slice.pause()
            size_before = tx.size_bytes
            await self._write_slot(name, slot)
            if tx.size_bytes == size_before and name not in protected:
                only_read += (name,) if slot.had_string and slot.metadata is None else stored_keys(name)

        for key, (record, ttl_s) in self._records.items():
            await (tx.delete(key) if record is None else tx.put(key, record, ttl=ttl_s))
            if steps > PAGE_KEYS and time_slice.is_over:
                await time_slice.pause()

        if only_read and tx.size_bytes:
            await (tx.lock(*only_read) if locks_reads else tx.expect_unchanged(only_read))

    async def _write_slot(self, name: bytes, slot: _Slot) -> None:
        """Write the string or collection of a name, if it has changed. Raises UsageError for a reserved name."""
        if slot.is_changed and (
            reserved.has_reserved_form(name) or (slot.may_be_lock and await reserved.is_lock(self.tx.lookup, name))
        ):
            raise reserved.refusal(name)

        value = slot.live
        if isinstance(value, bytes):
            if slot.change and not self._fits(name, len(value), slot.expire_ms):
                value = await self._box(name, slot, value)
        elif value is not None and value.kind is Kind.STRING and value.is_changed:
            value = await self._unbox(value)

        if isinstance(value, Collection):
            is_new = not value.stored.version
            if is_new:
                await self._drop_stored(name, slot)
                await (self.tx.delete(name) if slot.had_string else self.tx.lock(stored_keys(name)[0]))
            await self._write_collection(value)
        elif slot.is_changed:
            await self._drop_stored(name, slot)
            await self._write_string(name, slot, value)

    def _expect_assumed(self) -> list[bytes]:
        """Let the commit check the assumptions. Returns the unchanged names, on which the commit now depends."""
        unchanged = [name for name, slot in self._slots.items() if not slot.is_changed]
        keys = [key for name in unchanged for key in stored_keys(name)]
        self.tx.expect({key: self._assumed.pop(key) for key in keys}, isolation="serializable")
        self.tx.expect(self._assumed, isolation="snapshot")
        self._assumed.clear()
        return unchanged

    def _fits(self, name: bytes, size_bytes: int, expire_ms: int) -> bool:
        """Whether a string can be stored directly under its name. Otherwise the string needs a box (see `_box`)."""
        is_near = expire_ms - self.now_ms <= VALUE_TTL_MS_MAX
        return is_near and len(name) <= layout.KEY_BYTES_MAX and chunks.fits(size_bytes, self.limits)

    async def _box(self, name: bytes, slot: _Slot, value: bytes) -> Collection:
        """Turn a string into a *box*, which is a collection with one element (layout.py).

        If the string was boxed before, the box keeps its generation, so unchanged chunks need not be written again.
        """
        # If the transaction has read nothing, ConditionError makes the caller repeat it with reads. The expiry of a box
        # needs the oracle's time, which comes with a read. Also, a wrong assumption about the old value would waste a
        # large commit.
        if self._is_blind:
            raise ConditionError(name)
        metadata = self._new_metadata(name, Kind.STRING)
        old = slot.metadata
        if old and old.kind is Kind.STRING and not old.has_expired(self.now_ms):
            metadata = old if old.placeholder or not metadata.placeholder else metadata
        slot.value = box = Collection(self, name, metadata)
        box.length, box.state, box.expire_ms = 1, len(value).to_bytes(4), slot.expire_ms
        self.count_write(0, -len(value))
        box.put(BOXED, value)
        # Delete any plain string of this name, because it would hide the box. `slot.had_string` cannot tell whether
        # such a string exists, because `load_to_overwrite` reads only the metadata.
        await self.tx.delete(stored_keys(name)[0])
        return box

    async def _unbox(self, box: Collection) -> bytes | Collection | None:
        """Store a boxed string under its name again, if it was boxed only because of its former expiry time."""
        if self._fits(box.name, int.from_bytes(box.state), box.expire_ms):
            self._set(box.name, await box.get(BOXED), box.expire_ms, _Expiry.TIME)
        return self.value(box.name)

    async def _write_string(self, name: bytes, slot: _Slot, value: bytes | None) -> None:
        if value is None:
            # A value that this transaction has created and removed leaves a deletion too, which WATCH must notice.
            if slot.had_string or slot.metadata is None:
                await self.tx.delete(stored_keys(name)[0])
        elif not slot.expire_ms:
            await self.tx.put(name, value, ttl=None)
        elif slot.change is _Expiry.TTL:
            # Subtract half a millisecond, because `put` rounds the TTL up.
            await self.tx.put(name, value, ttl=(slot.expire_ms - self.now_ms - 0.5) / 1000)
        else:
            await self.tx.put_until(name, value, slot.expire_ms)

    async def _write_collection(self, collection: Collection) -> None:
        stored = collection.stored
        expire_ms = collection.expire_ms
        sweep_ms = collection.stored.sweep_ms
        if not collection.is_changed:
            return
        sweep = Sweep(stored.stem(name := collection.name), stored.generation)
        # A sweep that is due before the new expiry can stay. It finds the collection alive, and postpones itself
        # (`_spared` in sweeping/sweeper.py).
        if expire_ms and not 0 < sweep_ms <= expire_ms:
            if sweep_ms:
                self.write_record(sweep.key(sweep_ms), None)
            self._plan(sweep, sweep_ms := expire_ms)
        largest_bytes = max(map(len, filter(None, collection.changes.values())), default=0)
        has_chunks = stored.has_chunks or not chunks.fits(largest_bytes, self.limits)
        metadata = Metadata(
            kind=stored.kind,
            generation=stored.generation,
            version=stored.version + 1,
            length=collection.length,
            state=collection.state,
            expire_ms=expire_ms,
            sweep_ms=sweep_ms,
            rest=stored.rest,
            has_chunks=has_chunks,
        )
        await self.tx.put(sweep.name + MARK, metadata.record(), ttl=None)
        if (placeholder := metadata.placeholder) is not None:
            is_near = expire_ms and expire_ms - self.now_ms <= VALUE_TTL_MS_MAX
            await (
                self.tx.put_until(name, placeholder, expire_ms) if is_near else self.tx.put(name, placeholder, ttl=None)
            )
        await self._write_elements(collection, metadata)

    async def _write_elements(self, collection: Collection, metadata: Metadata) -> None:
        changes = list(collection.changes.items())
        for at in range(0, len(changes), PAGE_KEYS):
            if at:
                await self._share.time_slice().pause()
            page = {collection.prefix + key: value for key, value in changes[at : at + PAGE_KEYS]}
            if metadata.has_chunks:
                splitter = self._chunks or chunks.Chunks(self._read_values)
                await splitter.split(page, self.limits, had_chunks=collection.stored.has_chunks)
            await self.tx.write_many(page)
        discarded = chunks.with_chunks(collection.discarded) if metadata.has_chunks else collection.discarded
        for start, end in discarded:
            self._plan(Sweep(metadata.stem(collection.name), metadata.generation, start, end), self.now_ms)

    async def _drop_stored(self, name: bytes, slot: _Slot) -> None:
        """Delete the collection that the name has in the store, if any."""
        if (metadata := slot.metadata) is None:
            return
        sweep = Sweep(metadata.stem(name), metadata.generation)
        await self.tx.delete(sweep.name + MARK)
        if metadata.sweep_ms:
            self.write_record(sweep.key(metadata.sweep_ms), None)
        if isinstance(slot.value, Collection) and slot.value.stored is metadata:  # commands have removed all elements
            await self._write_elements(slot.value, metadata)
            return
        if metadata.length <= SMALL_LENGTH_MAX and self._small_drops < SMALL_DROPS_MAX:
            self._small_drops += 1
            prefix = sweep.name + MARK + metadata.generation
            limit = 4 * SMALL_LENGTH_MAX
            elements = self.tx.scan(prefix, prefix + END, limit=limit, keys_only=True, isolation="snapshot")
            if len(keys := [pair.key async for pair in elements]) < limit:
                await self.tx.delete_many(keys)
                return
        self._plan(sweep, self.now_ms)

    def _plan(self, sweep: Sweep, due_ms: int) -> None:
        self.write_record(sweep.key(due_ms), layout.encode(sweep))


async def read_strings(db: AsyncClient, names: Iterable[bytes], share: Share) -> dict[bytes, bytes | None] | None:
    """Read strings without a transaction, and usually without a timestamp (ops/bench/gateway/compare_redis.py, GET).

    Returns None if one of the names may be a collection. Long names without a value are left out. Raises as
    `Keyspace.load`.
    """
    values = (await db.lookup(Query([key for name in names for key in stored_keys(_checked_name(name))]))).values
    share.hold(Buffer.VALUES, sum([len(value) for value in values.values() if value]))
    return None if any(value and key.endswith(MARK) for key, value in values.items()) else values


def _checked_name(name: bytes) -> bytes:
    if MARK in name or name.startswith(layout.RECORDS):
        raise UsageError(f"the key contains {MARK!r} or begins with {layout.RECORDS!r}, which the gateway reserves")
    if len(name) > layout.LONG_NAME_BYTES_MAX:
        raise LimitError("redis_key_bytes_max", layout.LONG_NAME_BYTES_MAX, len(name))
    return name or checked_key(name)
