"""Page tokens, filters, and the entries of a searched index. `_async/entries.py` sends the requests of a lookup."""

import base64
import hashlib
import inspect
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Sequence
from contextlib import suppress
from typing import Any, Final

from nokv.client.errors import UsageError
from nokv.client.key_range import KeyRange
from nokv.tables.bounds import Selected
from nokv.tables.errors import PageTokenError, RecordError
from nokv.tables.indexers import probable_entries
from nokv.tables.indexes import Indexer
from nokv.tables.schema import Schema

Hit = tuple[bytes, bytes, bytes | None]
"""The key of an entry, its encoded primary key, and its stored record. The record may be missing during a restore."""

type Filter[R] = Callable[[R], bool]

_DIGEST_BYTES: Final = 6


def page_token(selected: Selected, key: bytes, *, reverse: bool) -> str:
    """The token for the page that follows a key."""
    order = selected.order
    # A local index may have the same key prefix as the records. So the checksum includes the index's name, to reject
    # the token of a lookup by primary key or in another index.
    name = str(order.name).encode() if order.index.local else b""
    text = b"%s%d %d %s" % (name, reverse, len(selected.base), key)
    digest = hashlib.sha256(text).digest()[:_DIGEST_BYTES]
    return base64.urlsafe_b64encode(digest + key[len(selected.base) :]).rstrip(b"=").decode()


def key_in_token(selected: Selected, token: str, *, reverse: bool) -> bytes:
    """The inverse of `page_token`. Raises TypeError or PageTokenError."""
    if not isinstance(token, str):
        raise TypeError(f"after must be the next_token of a page, not {type(token).__name__}")
    with suppress(ValueError):
        key = selected.base + base64.urlsafe_b64decode(token + "==")[_DIGEST_BYTES:]
        if page_token(selected, key, reverse=reverse) == token:
            return key
    text = "it belongs to another table, index, value or direction, or it is damaged"
    raise PageTokenError(f"{token!r:.80} is not a token of this lookup: {text}")


def narrowed[R](earlier: Filter[R] | None, function: Callable[[R], object]) -> Filter[R]:
    """The filter for the records that pass an `earlier` filter and a function.

    Raises UsageError if the function is async. The filter raises UsageError if the function returns an awaitable or a
    generator.
    """
    if not callable(function) or inspect.iscoroutinefunction(function):
        raise UsageError(f"filter takes a plain function of the record, not {function!r:.80}")

    def matches(record: R) -> bool:
        if earlier is not None and not earlier(record):
            return False
        result = function(record)
        if isinstance(result, bool):
            return result
        # An awaitable or a generator is always true, so a `delete` with this filter would remove every record.
        if isinstance(result, Awaitable | Generator | AsyncGenerator):
            if inspect.iscoroutine(result):
                result.close()
            raise UsageError(f"the function of filter has returned {result!r:.80}, which is always true: return a bool")
        return bool(result)

    return matches


def computed_entries[R](
    schema: Schema[Any, R], indexer: Indexer[R], ranges: Sequence[KeyRange], primary: bytes, raw: bytes
) -> list[bytes]:
    """The entries that a stored record would have in some ranges of an index.

    Raises:
        RecordError: the record cannot be read, and may belong to the ranges.
    """
    try:
        entries = indexer.entries(schema.records.decoded(primary, raw))
    except RecordError:
        probable = probable_entries(schema, indexer, primary, raw)
        if probable is None or any(one.has(entry) for entry in probable for one in ranges):
            raise
        return []
    return [entry for entry in entries if any(one.has(entry) for one in ranges)]
