"""The space of a blocking client: a MutableMapping with ranges. The twin for asynchronous clients is `AsyncSpace`.

Every operation is a call to the store. `len` and `in` cost as much as `count` and `exists`. An iteration sees one
snapshot. `pop`, `popitem`, `setdefault` and `del` are atomic, as those of a dict.
"""

from collections.abc import Callable, ItemsView, Iterator, KeysView, MappingView, MutableMapping, ValuesView
from itertools import chain
from typing import TYPE_CHECKING, Any, Self, cast

from msgspec import UNSET

from nokv.client._sync.space_calls import SpaceCalls
from nokv.client.compound import CompoundCall
from nokv.client.errors import CodecError
from nokv.client.spaces.codecs import OnCodecError


class Space[K, V](SpaceCalls[K, V], MutableMapping[K, V]):
    """The keys below a `prefix`, as a mutable mapping with typed keys and values. Get one from `client.space`.

    For example: `users["ada"] = user`, `users.get("ada")`, `for name, user in users.items("a", "n")`.
    """

    def __getitem__(self, key: K) -> V:
        raw = self.raw_key(key)
        found = self._target.get(raw)
        if found is None:
            raise KeyError(key)
        return self.decoded_value(raw, found)

    def __setitem__(self, key: K, value: V) -> None:
        self.put(key, value)

    def __delitem__(self, key: K) -> None:
        """Raises KeyError if the key has no value, like every mapping. `delete` does not check that."""

        def remove(space: Self) -> bool:
            if had_value := space.exists(key):
                space.delete(key)
            return had_value

        if not self._atomically(remove):
            raise KeyError(key)

    def __contains__(self, key: object) -> bool:
        try:
            return self.exists(key)  # type: ignore[arg-type]  # the codec says what it takes
        except TypeError, CodecError:
            return False

    def __iter__(self) -> Iterator[K]:
        return self.scan_keys()

    def __len__(self) -> int:
        return self.count()

    def __eq__(self, other: object) -> bool:
        """Two spaces are equal only if they are the same object. Comparing the contents would fetch all of them."""
        return self is other

    def __hash__(self) -> int:
        return id(self)

    if not TYPE_CHECKING:  # type checkers keep the overloads of MutableMapping

        def pop(self, key: K, default: Any = UNSET) -> Any:
            """Remove a key and return its value. Of concurrent calls, only one gets the value."""

            def take(space: Self) -> Any:
                try:
                    value = space[key]
                except KeyError:
                    return default
                del space[key]
                return value

            if (taken := self._atomically(take)) is UNSET:
                raise KeyError(key)
            return taken

        def setdefault(self, key: K, default: Any = None) -> Any:
            """Return the value of a key. If it has none, put `default` first. Concurrent calls get the same value."""
            return self._atomically(lambda space: MutableMapping.setdefault(space, key, default))

        def update(self, other: Any = (), /, **kwds: V) -> None:
            """Put the pairs one after another, so an error may leave some of them written. `put_many` is atomic."""
            pairs = ((key, other[key]) for key in other.keys()) if hasattr(other, "keys") else other  # noqa: SIM118
            with CompoundCall(is_resumable=True) as call:
                for key, value in chain(pairs, kwds.items()):
                    self[key] = value
                    call.note_applied()

    def popitem(self) -> tuple[K, V]:
        """Remove the first pair and return it. Raises KeyError if the space is empty."""

        def take(space: Self) -> tuple[K, V] | None:
            if (pair := next(space.scan(limit=1), None)) is not None:
                del space[pair[0]]
            return pair

        if (taken := self._atomically(take)) is None:
            raise KeyError("the space is empty")
        return taken

    def clear(self) -> None:
        """Remove everything in the space."""
        self.delete_range()

    def _atomically[R](self, function: Callable[[Self], R]) -> R:
        """Call a function with this space on a transaction. So the methods that a subclass overrides take part."""
        return self._transact(lambda tx: function(self if tx is self._target else self.on(tx)))

    def has_between(self, key: object, start: K | None, end: K | None, prefix: bytes) -> bool:
        """Whether a key lies in a range, with or without a value."""
        try:
            raw = self.raw_key(key)  # type: ignore[arg-type]  # the codec says what it takes
        except TypeError, CodecError:
            return False
        if (bounds := self._bounds(start, end)) is not None:
            return raw.startswith(self.prefix + prefix) and bounds.has(raw)
        low, high = self._range(start, end, prefix)
        return low <= raw and (high is None or raw < high)

    def items(
        self, start: K | None = None, end: K | None = None, *, prefix: bytes = b"", errors: OnCodecError = "strict"
    ) -> SpaceItems[K, V]:
        """A view of the pairs of `start <= key < end`. Each iteration is a new scan; see there for `errors`."""
        return SpaceItems(self, start, end, prefix, errors)

    def keys(
        self, start: K | None = None, end: K | None = None, *, prefix: bytes = b"", errors: OnCodecError = "strict"
    ) -> SpaceKeys[K]:
        """A view of the keys of `start <= key < end`. Each iteration is a new scan; see there for `errors`."""
        return SpaceKeys(self, start, end, prefix, errors)

    def values(
        self, start: K | None = None, end: K | None = None, *, prefix: bytes = b"", errors: OnCodecError = "strict"
    ) -> SpaceValues[V]:
        """A view of the values of `start <= key < end`. Each iteration is a new scan; see there for `errors`."""
        return SpaceValues(self, start, end, prefix, errors)


class SpaceView(MappingView):
    """The base of the views of a range."""

    def __init__(self, space: Space[Any, Any], start: object, end: object, prefix: bytes, errors: OnCodecError) -> None:
        super().__init__(space)
        self._space = space
        self._range = (start, end)
        self._prefix = prefix
        self._errors = errors

    def __len__(self) -> int:
        return self._space.count(*self._range, prefix=self._prefix)

    def _covers(self, key: object) -> bool:
        return self._space.has_between(key, *self._range, self._prefix)


class SpaceItems[K, V](SpaceView, ItemsView[K, V]):
    """The pairs of a range."""

    def __iter__(self) -> Iterator[tuple[K, V]]:
        return self._space.scan(*self._range, prefix=self._prefix, errors=self._errors)

    def __contains__(self, item: object) -> bool:
        pair = cast("tuple[K, V]", item)
        return self._covers(pair[0]) and super().__contains__(pair)


class SpaceKeys[K](SpaceView, KeysView[K]):
    """The keys of a range."""

    def __iter__(self) -> Iterator[K]:
        return self._space.scan_keys(*self._range, prefix=self._prefix, errors=self._errors)

    def __contains__(self, key: object) -> bool:
        return self._covers(key) and super().__contains__(key)


class SpaceValues[V](SpaceView, ValuesView[V]):
    """The values of a range."""

    def __iter__(self) -> Iterator[V]:
        return (value for _, value in self._space.scan(*self._range, prefix=self._prefix, errors=self._errors))

    def __contains__(self, value: object) -> bool:
        return any(found == value for found in self)
