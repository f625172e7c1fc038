"""A dict that only its owner changes, while other threads read it.

Reads use the method of `dict` itself. Looking up that method through a subclass adds about 30 ns.
"""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, NoReturn, TypeVar

from nokv.client.connections.guard import Guard

if TYPE_CHECKING:
    from _collections_abc import dict_items, dict_keys, dict_values

K = TypeVar("K")
V = TypeVar("V")


class LocalCopy(dict[K, V]):
    """`keys`, `values`, `items` and `copy` show one moment, with complete transactions. A loop over the dict itself may
    end with a RuntimeError, because another thread changes it."""

    def __init__(self) -> None:
        super().__init__()
        self._changing = Guard()  # a signal handler may read during a read

    def copy(self) -> dict[K, V]:
        """All pairs of one moment."""
        with self._changing:
            return dict(self)

    def keys(self) -> "dict_keys[K, V]":
        """All keys of one moment."""
        return self.copy().keys()

    def values(self) -> "dict_values[K, V]":
        """All values of one moment."""
        return self.copy().values()

    def items(self) -> "dict_items[K, V]":
        """All pairs of one moment."""
        return self.copy().items()

    def _change(self, written: Mapping[K, V], removed: Iterable[K]) -> None:
        """Remove and write pairs. They become visible together in `copy`."""
        with self._changing:
            for key in removed:
                dict.pop(self, key, None)
            dict.update(self, written)

    def _refuse(self, *_arguments: object, **_more: object) -> NoReturn:
        raise TypeError("a local copy cannot be changed: write to the space, and the copy follows")

    __setitem__ = __delitem__ = __ior__ = clear = pop = popitem = setdefault = update = _refuse
