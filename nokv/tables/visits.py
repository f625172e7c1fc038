"""Lets a loop over a selection visit each record once, although its own writes move records within the index."""

from typing import Any, Final
from weakref import WeakKeyDictionary, proxy

from nokv.client.routing.key_range import KeyRange
from nokv.client.transactions.txn_content import TxnContent
from nokv.client.transactions.write_buffer import value_of
from nokv.tables.bounds import Selected
from nokv.tables.definition import Annex
from nokv.tables.schema import Schema

PAGED: Final[WeakKeyDictionary[TxnContent, dict[str, dict[bytes | None, "Loop | None"]]]] = WeakKeyDictionary()
"""For each transaction and selection, the loops that further pages continue, by the last key of the previous page."""


class Loop:
    """A loop in a transaction. It follows the entries that existed at its beginning, and returns current records."""

    def __init__(self, tx: TxnContent, schema: Schema[Any, Any], selected: Selected) -> None:
        self.tx: Final[TxnContent] = proxy(tx)  # PAGED must not keep it alive
        self._schema, self._selected = schema, selected
        ranges = [schema.layout.record_place.range] if selected.order.fallback_indexer else selected.ranges
        self.earlier: Final = tx.writes.copy(KeyRange(ranges[0].start, ranges[-1].end))
        self._met: dict[bytes, object] = {}
        """In an index with `each`: the transaction's write of each record when the loop first met the record."""

    def current(self, entry: bytes, primary: bytes, raw: bytes | None) -> bytes | None:
        """The record of an entry after the writes of the transaction. None: the loop leaves it out."""
        order, written = self._selected.order, self.tx.writes.written
        own = written(key := self._schema.layout.records + primary)
        if order.index.each and self._met.setdefault(primary, own) is not own:
            return None
        if own is None or (raw := value_of(own)) is None:
            return raw
        probe = key if order.fallback_indexer else entry
        has_stayed = written(probe) is self.earlier.written(probe)
        return raw if has_stayed or is_selected(self._schema, self._selected, primary, raw) else None


def is_selected(schema: Schema[Any, Any], selected: Selected, primary: bytes, raw: bytes) -> bool:
    """Whether a record that was selected still is. Raises BAD_RECORD."""
    if (name := selected.order.name) is None:
        return True
    prepared = {one.name: one for one in schema.prepared.indexers} if schema.prepared else {}
    indexer = selected.order.fallback_indexer or prepared.get(name)
    indexer = indexer or schema.indexer(schema.definition(schema.last_stored), Annex(), name)
    entries = indexer.entries(schema.decoded(primary, raw))
    return any(one.has(entry) for entry in entries for one in selected.ranges)
