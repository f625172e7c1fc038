"""A dict that only its owner changes, while other threads read it.

Reads use the method of `dict` itself. Looking up that method through a subclass adds about 30 ns. Checking in each read
whether the copy was started would cost more. So while a copy must not be read, its `__class__` is a subclass whose
reads raise an error.
"""

import threading
from collections.abc import ItemsView, Iterable, KeysView, Mapping, ValuesView
from functools import cache
from typing import Any, Final, NoReturn

from nokv.client.errors import UsageError

_READS: Final = (
    *("__contains__", "__eq__", "__getitem__", "__iter__", "__len__", "__ne__", "__or__", "__reversed__", "__ror__"),
    *("copy", "get"),
)
_PLACEHOLDER: Final[Any] = "<not started>"
"""The only key of a copy that must not be read. The dict must not be empty, because C code such as `json` would read an
empty dict without calling the methods that raise the error."""


class LocalCopy[K, V](dict[K, V]):
    """`keys`, `values`, `items` and `copy` show one moment, with complete transactions. A loop over the dict itself may
    end with a RuntimeError, because another thread changes it. It cannot be read before its first `_replace`."""

    def __init__(self) -> None:
        super().__init__()
        self._readable_class = type(self)
        self._forbid_reads("this cached space was not started: use a with block, or call start() first")

    def _forbid_reads(self, reason: str) -> None:
        """Drop the content, and let reads raise UsageError. REQUIRES: no other thread uses the copy."""
        self._changing = threading.RLock()  # a signal handler may read while its thread holds the lock
        self._unreadable = reason
        dict.clear(self)
        dict.__setitem__(self, _PLACEHOLDER, _PLACEHOLDER)
        self.__class__ = _unreadable_twin(self._readable_class)

    def _replace(self, content: Mapping[K, V]) -> None:
        """Replace all pairs, and allow reads. A key that stays is never missing meanwhile."""
        with self._changing:
            self._change(content, dict.keys(self) - content.keys())
            self.__class__ = self._readable_class
            self._unreadable = ""

    def copy(self) -> dict[K, V]:
        """All pairs of one moment."""
        with self._changing:
            return dict(self)

    def keys(self) -> KeysView[K]:  # type: ignore[override]  # dict_keys is generic only for type checkers
        """All keys of one moment."""
        return self.copy().keys()

    def values(self) -> ValuesView[V]:  # type: ignore[override]
        """All values of one moment."""
        return self.copy().values()

    def items(self) -> ItemsView[K, V]:  # type: ignore[override]
        """All pairs of one moment."""
        return self.copy().items()

    def _change(self, written: Mapping[K, V], removed: Iterable[K]) -> None:
        """Remove and write pairs. They become visible together in `copy`."""
        with self._changing:
            for key in removed:
                dict.pop(self, key, None)
            dict.update(self, written)

    def _refuse(self, *_arguments: object, **_more: object) -> NoReturn:
        raise TypeError("a cached space cannot be changed: write to the underlying space")

    __setitem__ = __delitem__ = __ior__ = clear = pop = popitem = setdefault = update = _refuse


@cache
def _unreadable_twin(readable: type[Any]) -> type[Any]:
    def refuse(self: LocalCopy[Any, Any], *_arguments: object) -> NoReturn:
        raise UsageError(self._unreadable)

    return type(readable.__name__, (readable,), {"__module__": readable.__module__, **dict.fromkeys(_READS, refuse)})
