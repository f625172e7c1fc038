"""A dict that only its owner changes, while other threads read it.

Reads use the method of `dict` itself. Looking up that method through a subclass adds about 30 ns. Checking in each read
whether the copy may be read would cost more. So while a copy must not be read, its `__class__` is a subclass whose
reads raise an error. While it has undecodable pairs, its `__class__` is a subclass whose reads check for them.
"""

import threading
from collections.abc import ItemsView, Iterator, KeysView, Mapping, ValuesView
from functools import cache
from typing import Any, Final, NoReturn, cast

from nokv.client.errors import CodecError, UsageError

_READS: Final = (
    *("__contains__", "__eq__", "__getitem__", "__iter__", "__len__", "__ne__", "__or__", "__reversed__", "__ror__"),
    *("copy", "get"),
)
_PLACEHOLDER: Final[Any] = "<not readable>"
"""The only key of a copy that must not be read. The dict must not be empty, because C code such as `json` would read an
empty dict without calling the methods that raise the error."""


class Undecodable:
    """Stands for a value that the codec cannot decode. Serializers that bypass the methods of the copy refuse it."""

    def __init__(self, error: CodecError) -> None:
        self.error: Final = error


class Update[K, V]:
    """The changes of one transaction, or all pairs of a snapshot."""

    def __init__(self) -> None:
        self.written: Final[dict[K, V]] = {}
        self.removed: Final[set[K]] = set()
        self.undecodable_values: Final[dict[K, Undecodable]] = {}
        self.undecodable_keys: Final[dict[bytes, CodecError | None]] = {}
        """The error of each stored key that cannot be decoded, or None if the key is removed."""


class LocalCopy[K, V](dict[K, V]):
    """`keys`, `values`, `items` and `copy` show one moment, with complete transactions. A loop over the dict itself may
    end with a RuntimeError, because another thread changes it. It cannot be read before its first `_replace`."""

    def __init__(self) -> None:
        super().__init__()
        self._readable_class = type(self)
        self._undecodable_values: dict[K, Undecodable] = {}
        self._undecodable_keys: dict[bytes, CodecError] = {}
        self._renew_lock()
        self._forbid_reads("this cached space was not started: use a with block, or call start() first")

    def _renew_lock(self) -> None:
        """REQUIRES: no other thread uses the copy, as in the child of a fork."""
        self._changing = threading.RLock()  # a signal handler may read while its thread holds the lock

    def _forbid_reads(self, reason: str) -> None:
        """Drop the content, and let reads raise UsageError until the next `_replace`."""
        with self._changing:
            self._unreadable = reason
            self.__class__ = _unreadable_twin(self._readable_class)
            dict.clear(self)
            dict.__setitem__(self, _PLACEHOLDER, _PLACEHOLDER)

    def _replace(self, content: Update[K, V]) -> None:
        """Replace all pairs, and allow reads. A key that stays is never missing meanwhile."""
        with self._changing:
            content.removed.update(dict.keys(self) - content.written.keys() - content.undecodable_values.keys())
            for raw_key in self._undecodable_keys:
                content.undecodable_keys.setdefault(raw_key, None)
            self._undecodable_values.clear()
            self._change(content)
            self._unreadable = ""
            self._choose_class()

    def copy(self) -> dict[K, V]:
        """All pairs of one moment."""
        with self._changing:
            return dict(self)

    def keys(self) -> KeysView[K]:  # type: ignore[override]  # dict_keys is generic only for type checkers
        """All keys of one moment."""
        with self._changing:
            return dict.fromkeys(self).keys()

    def values(self) -> ValuesView[V]:  # type: ignore[override]
        """All values of one moment."""
        return self.copy().values()

    def items(self) -> ItemsView[K, V]:  # type: ignore[override]
        """All pairs of one moment."""
        return self.copy().items()

    def _change(self, update: Update[K, V]) -> None:
        """Remove and write pairs. They become visible together in `copy`."""
        with self._changing:
            if self._undecodable_values:
                for key in (*update.removed, *update.written):
                    self._undecodable_values.pop(key, None)
            self._undecodable_values.update(update.undecodable_values)
            for raw_key, error in update.undecodable_keys.items():
                if error is None:
                    self._undecodable_keys.pop(raw_key, None)
                else:
                    self._undecodable_keys[raw_key] = error
            if update.undecodable_values:  # reads must check before the dict has such a value
                self._choose_class()

            for key in update.removed:
                dict.pop(self, key, None)
            dict.update(self, update.written)
            dict.update(self, cast("Mapping[K, V]", update.undecodable_values))
            self._choose_class()

    def _choose_class(self) -> None:
        if not self._unreadable:
            must_check = self._undecodable_values or self._undecodable_keys
            self.__class__ = _checking_twin(self._readable_class) if must_check else self._readable_class

    def _refuse(self, *_arguments: object, **_more: object) -> NoReturn:
        raise TypeError("a cached space cannot be changed: write to the underlying space")

    __setitem__ = __delitem__ = __ior__ = clear = pop = popitem = setdefault = update = _refuse


class _CheckingCopy(LocalCopy[Any, Any]):
    """The reads of a copy that has undecodable pairs. Each raises CodecError if its result would include such a pair.

    Python's own consumers of a dict, such as `dict()` and `**`, use these methods because `__iter__` is overridden.
    """

    def __getitem__(self, key: object) -> object:
        return _checked(dict.__getitem__(self, key))

    def get(self, key: object, default: object = None, /) -> object:
        return _checked(dict.get(self, key, default))

    def __len__(self) -> int:
        return dict.__len__(self) + len(self._undecodable_keys)

    def __iter__(self) -> Iterator[object]:
        with self._changing:
            for error in self._undecodable_keys.values():
                raise error.copy()
            return iter(list(dict.keys(self)))

    def __reversed__(self) -> Iterator[object]:
        return iter(list(self)[::-1])

    def __eq__(self, other: object) -> bool:
        return self.copy() == other

    def __ne__(self, other: object) -> bool:
        return self.copy() != other


def _checked(value: object) -> object:
    if isinstance(value, Undecodable):
        raise value.error.copy()
    return value


@cache
def _checking_twin(readable: type[Any]) -> type[Any]:
    return type(readable.__name__, (readable, _CheckingCopy), {"__module__": readable.__module__})


@cache
def _unreadable_twin(readable: type[Any]) -> type[Any]:
    def refuse(self: LocalCopy[Any, Any], *_arguments: object) -> NoReturn:
        raise UsageError(self._unreadable)

    return type(readable.__name__, (readable,), {"__module__": readable.__module__, **dict.fromkeys(_READS, refuse)})
