"""Keeps LMDB away from the damaged pages of a file that must stay in use. On such a page LMDB either crashes or makes
its transaction unusable, and all regions of a worker share this transaction.

The classes here stand in for LMDB's transaction and cursors. Before each call, they check the pages that the call may
touch, and raise CorruptionError instead of calling LMDB. So a refused call changes nothing.

- A search may end in the next leaf, and a step back in the preceding leaf.
- If a deletion leaves less than a quarter of a leaf, LMDB takes records from a neighbour or merges the two. So on each
  side of a damaged page, records of half a page cannot be deleted. However the leaves are merged, the neighbour of that
  page then has either all these records, or no record that can be deleted.
- The main database and the list of free pages are not guarded, because no region can do without them.
"""

from collections.abc import Iterable, Iterator
from typing import Any, Final

from nokv.storage.keys import ABOVE_ALL_KEYS
from nokv.storage.lmdb_engine.file_format.checked_tree import CheckedTree
from nokv.storage.lmdb_engine.file_format.pages import Pages, Tree, parse_tree

KEPT_PAGES_MAX: Final = 512
"""Number of checked pages of each kind that a tree remembers. A page takes up to 20 kB."""


class GuardedTransaction:
    """An LMDB transaction. `names` has the name of each database."""

    def __init__(self, txn: Any, pages: Pages, names: dict[Any, bytes]) -> None:
        self.unguarded: Final = txn
        self._guards: Final = {db: _Guard(pages, parse_tree(txn.get(name))) for db, name in names.items()}

    def id(self) -> int:
        """The number of the transaction."""
        return int(self.unguarded.id())

    def stat(self, db: Any) -> Any:
        """The sizes of a database."""
        return self.unguarded.stat(db)

    def cursor(self, db: Any) -> GuardedCursor:
        """A new cursor."""
        return GuardedCursor(self.unguarded.cursor(db), self._guards[db])

    def get(self, key: bytes, default: bytes | None = None, db: Any = None) -> Any:
        """The value of a key. Without `db`, the key is the name of a database."""
        if db is not None:
            self._guards[db].before_search(key)
        return self.unguarded.get(key, default, db)

    def put(self, key: bytes, value: bytes, dupdata: bool, overwrite: bool, append: bool, db: Any) -> Any:
        """Store a record."""
        self._guards[db].before_write(key)
        return self.unguarded.put(key, value, dupdata, overwrite, append, db)

    def delete(self, key: bytes, value: bytes, db: Any) -> Any:
        """Delete a record."""
        self._guards[db].before_deletion(key)
        return self.unguarded.delete(key, value, db)


class GuardedCursor:
    """An LMDB cursor, with the methods that the engine uses."""

    def __init__(self, cursor: Any, guard: _Guard) -> None:
        self._cursor: Final = cursor
        self._guard: Final = guard
        self.key: Final = cursor.key
        self.value: Final = cursor.value
        self.item: Final = cursor.item

    def set_range(self, key: bytes) -> Any:
        """Go to the first record at or above a key."""
        self._guard.before_search(key)
        return self._cursor.set_range(key)

    def set_key(self, key: bytes) -> Any:
        """Go to the record of a key."""
        self._guard.before_search(key)
        return self._cursor.set_key(key)

    def last(self) -> Any:
        """Go to the last record."""
        self._guard.before_step_back(ABOVE_ALL_KEYS)
        return self._cursor.last()

    def next(self) -> Any:
        """Go to the following record."""
        self._guard.before_search(self.key() + b"\0")
        return self._cursor.next()

    def prev(self) -> Any:
        """Go to the preceding record."""
        self._guard.before_step_back(self.key())
        return self._cursor.prev()

    def iternext(self, values: bool = True) -> Iterator[Any]:
        """The records from the present one on, or only their keys."""
        yield self.item() if values else self.key()
        while self.next():
            yield self.item() if values else self.key()

    def iterprev(self) -> Iterator[Any]:
        """The records from the present one back."""
        yield self.item()
        while self.prev():
            yield self.item()

    def put(self, key: bytes, value: bytes, dupdata: bool, overwrite: bool) -> Any:
        """Store a record."""
        self._guard.before_write(key)
        return self._cursor.put(key, value, dupdata, overwrite)

    def putmulti(self, pairs: Iterable[tuple[bytes, bytes]]) -> None:
        """Store records."""
        for key, value in pairs:
            self.put(key, value, True, True)

    def delete(self) -> Any:
        """Delete the present record, and go to the following one."""
        self._guard.before_deletion(self.key())
        return self._cursor.delete()


class _Guard:
    """The checks for one tree. They raise CorruptionError."""

    def __init__(self, pages: Pages, tree: Tree) -> None:
        self._tree: Final = CheckedTree(pages, tree, KEPT_PAGES_MAX)

    def before_search(self, key: bytes) -> None:
        self._tree.check_search(key)

    def before_step_back(self, key: bytes) -> None:
        self._tree.check_step_back(key)

    def before_write(self, key: bytes) -> None:
        self.before_search(key)
        # LMDB frees as many pages of a replaced long value as the header of the value says.
        long_value = self._tree.leaf_of(key).long_values.get(key)
        if long_value is not None:
            self._tree.pages.overflow_pages(*long_value)

    def before_deletion(self, key: bytes) -> None:
        self.before_write(key)
        self._tree.check_neighbours(key)
