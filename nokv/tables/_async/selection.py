"""The result of `find` and `scan`. entries.py reads its records, and selection_jobs.py changes them."""

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import nullcontext
from copy import copy
from typing import Any, Final, Literal, NoReturn, cast, overload

from nokv.client._async.client import AsyncClient
from nokv.client._async.interface import across_loops
from nokv.client._async.space_calls import AsyncReadable
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import UsageError
from nokv.client.hooks import observed
from nokv.client.priority import draining
from nokv.client.spaces.codecs import OnCodecError, codec_error_handler
from nokv.tables._async import definitions
from nokv.tables._async.entries import EntryCursor, EntryReader
from nokv.tables._async.merges import MergedCursor, reader_of
from nokv.tables._async.selection_jobs import Change, change_selection
from nokv.tables._async.walks import Target, one_snapshot
from nokv.tables.bounds import Bounds
from nokv.tables.errors import RecordError, subject
from nokv.tables.indexes import UNSEEN
from nokv.tables.lookups import Filter, Hit, key_in_token, narrowed, page_token
from nokv.tables.results import OnProgress, Page, Unchanged
from nokv.tables.schema import Schema
from nokv.tables.visits import Iteration, PageSeries, check_function

FIRST_CHUNK: Final = 32
CHUNK_MAX: Final = 512
"""How many records the first read of an iteration fetches, and the limit for later reads.

The first read is small, because many loops end early.
"""
REJECTED_MIN: Final = 1000
REJECTED_PER_RECORD: Final = 10
"""After its first record, a page ends early at `max(REJECTED_MIN, REJECTED_PER_RECORD * size)` rejected records.

Without this limit, one page with a rarely matching filter could scan the whole table. A page without a record must
continue, because its token would reveal the key of a rejected record.
"""


@observed(
    "_target", lambda self, call: ("table", self._schema.layout.name, call, self._index), _read="iterate", filter=None
)
class AsyncSelection[R]:
    """The result of `find` and `scan`. It reads when it is iterated with `async for`, or when a method is called.

    Raises:
        IndexNotReadyError: the index is being built.
        TableError: the table or the index does not exist, or this program declares it differently.
        TypeError: a value or bound has a type that its field does not have.
        RecordError: a record cannot be decoded, and `errors` is "strict".
        NokvError: a request has failed.
    """

    def __init__(
        self,
        target: AsyncReadable,
        schema: Schema[Any, R],
        index: str | None,
        bounds: Bounds,
        *,
        reverse: bool,
        errors: OnCodecError = "strict",
        check_write: Callable[[str], None],
    ) -> None:
        """If `index` is None, the selection uses the primary key.

        Raises UsageError, TypeError or CodecError if an argument is invalid.
        """
        self._target = cast("Target", target)
        self._schema = schema
        self._index = index
        self._reverse = reverse
        self._check_write = check_write
        self._entries = reader_of(schema, index, bounds, codec_error_handler(errors))
        self._is_strict = errors == "strict"
        self._filter: Filter[R] | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} in {subject(self._schema.layout.name, self._index)}>"

    def __bool__(self) -> NoReturn:
        raise TypeError("a selection has not read anything yet, so it has no truth value: use first() or count()")

    @across_loops
    async def __aiter__(self) -> AsyncIterator[R]:
        """The records, from one snapshot, however long the iteration takes.

        Records that a transaction adds during the iteration are not returned.
        """
        entries = self._entries
        size = FIRST_CHUNK
        loop: Iteration | None = None
        if isinstance(self._target, AsyncClient) and isinstance(entries, EntryReader):
            hits = await self._read(entries.cursor(self._target, None, reverse=self._reverse), size)
            if len(hits) < size:  # one read has returned everything, so no lasting snapshot is needed
                for record in self._records(hits, self._filter):
                    yield record
                return
        async with one_snapshot(self._target) as view:
            cursor = entries.cursor(view, None, reverse=self._reverse)
            while True:
                with loop.tx.reading_with(loop.earlier) if loop else nullcontext():
                    hits = await self._read(cursor, size)
                if loop is None and hits and isinstance(view, AsyncTxn):
                    loop = Iteration(view, self._schema, entries.selected)
                for record in self._records(hits, self._filter, loop):
                    yield record
                if len(hits) < size:
                    return
                size = min(2 * size, CHUNK_MAX)

    def filter(self, function: Callable[[R], object]) -> AsyncSelection[R]:
        """A new selection of those records for which `function` is true.

        The function runs in this program, so the records that it rejects are fetched too. It may be called several
        times for a record, and must not change the record.

        Raises:
            UsageError: the function is async.
        """
        selection = copy(self)
        selection._filter = narrowed(self._filter, function)
        return selection

    async def all(self) -> list[R]:
        """The records as a list."""
        return [record async for record in self]

    async def first(self) -> R | None:
        """The first record, or None."""
        if self._filter is not None:
            return await self._first_match()
        after = None
        while True:
            hits = await self._entries.read(self._target, after, 1, reverse=self._reverse)
            for record in self._records(hits):
                return record
            if not hits:
                return None
            after = self._entries.key_of(hits[0])

    async def count(self) -> int:
        """The number of records.

        The workers visit all their keys. A table stores no counter, because records expire without a write that could
        update it.

        With a filter, the call reads the records too.
        """
        if self._filter is None:
            return await self._entries.visit(self._target, None)
        count = 0
        async for _record in self:
            count += 1
        return count

    async def page(self, size: int, *, after: str | None = None) -> Page[R]:
        """The first `size` records, or those after the page whose `next_token` is `after`.

        The token names only the last record of the page. After its first record, the filter may reject 1,000
        records, or ten times `size` if that is more. Then the page ends early, so only a page without a `next_token` is
        the last.

        Raises:
            UsageError: `size` is below 1.
            PageTokenError: the token belongs to another index, other values or the other direction.
        """
        if not isinstance(size, int) or size < 1:
            raise UsageError(f"the size of a page must be an int above 0, not {size!r:.80}")
        target = self._target
        entries = self._entries
        key = None
        if after is not None:
            # Decoding the token needs the definition of the index, which this program has not read yet.
            if entries.selected.order.index is UNSEEN:
                await entries.follow(target, await definitions.read(target, self._schema))
            key = key_in_token(entries.selected, after, reverse=self._reverse)
        hits, last = await (self._plain_page if self._filter is None else self._searched_page)(key, size)
        series = None
        if isinstance(target, AsyncTxn):
            series = PageSeries.of_page(target, entries.selected, key, last, reverse=self._reverse)
        token = None if last is None else page_token(entries.selected, last, reverse=self._reverse)
        return Page(list(self._records(hits, None, series)), token)

    @overload
    async def update(
        self,
        function: Callable[[R], R | Unchanged | Awaitable[R | Unchanged | None] | None],
        *,
        with_tx: Literal[False] = False,
        job: str | None = None,
        once: bool = False,
        on_progress: OnProgress = None,
    ) -> int: ...
    @overload
    async def update(
        self,
        function: Callable[[R, AsyncTxn], R | Unchanged | Awaitable[R | Unchanged | None] | None],
        *,
        with_tx: Literal[True],
        job: str | None = None,
        once: bool = False,
        on_progress: OnProgress = None,
    ) -> int: ...
    async def update(
        self,
        function: Callable[..., object],
        *,
        with_tx: bool = False,
        job: str | None = None,
        once: bool = False,
        on_progress: OnProgress = None,
    ) -> int:
        """Change each record once, in the order of the primary key, and return their number. See the table's `update`.

        In a transaction, the call changes all records or none. On a client, it commits the records in batches, and an
        error does not undo earlier batches. A record that no longer matches when its batch runs is skipped.

        If the function returns `nokv.UNCHANGED`, its record is neither written nor counted. With asyncio, the function
        may be async.

        Args:
            with_tx: call `function(record, tx)`. Its writes in this transaction commit together with the record.
            job: a name under which the call stores its progress. A later call with the same name resumes the work, and
                returns the number of all records that the job has changed.
            once: continue the `job` even if the range has grown, as with `end=datetime.now()`. The job then leaves out
                the added records whose primary keys it has passed, and a complete job stays complete.
            on_progress: called after each batch. A transaction is one batch.

        Raises:
            UsageError: the function has changed the primary key, or has itself written a record that the call would
                overwrite; this is a snapshot, or a transaction with a `job`; or the job was begun by the other
                method, with another selection, or with a narrower range; or `once` has no `job`.
        """
        self._check_write("table")
        uses_asyncio = inspect.iscoroutinefunction(change_selection)
        check_function(function, may_be_async=uses_asyncio)
        change = Change(self._entries, self._filter, function, with_tx=with_tx)
        return await change_selection(self._target, change, job, on_progress, once=once or None)

    async def delete(self, *, job: str | None = None, once: bool | None = None, on_progress: OnProgress = None) -> int:
        """Remove the records, and return their number.

        See `update`. A `job` starts over from the first record if it is called with a wider range than before.

        Args:
            once: whether a complete `job` stays complete. With False, it begins again.

        Raises:
            UsageError: `once` is missing for a complete `job` whose range has grown, or that selects records again; or
                as in `update`.
        """
        self._check_write("table")
        change = Change(self._entries, self._filter, None)
        # Mark the requests as freeing space; otherwise a full disk would refuse to store the job's position.
        with draining():
            return await change_selection(self._target, change, job, on_progress, once=once)

    async def _read(self, cursor: EntryCursor | MergedCursor, limit: int) -> list[Hit]:
        """Read one chunk of an iteration. This is a separate method so that `observed` reports each chunk."""
        return await cursor.take(limit)

    async def _first_match(self) -> R | None:
        size = FIRST_CHUNK
        async with one_snapshot(self._target) as view:
            cursor = self._entries.cursor(view, None, reverse=self._reverse)
            while True:
                hits = await cursor.take(size)
                for record in self._records(hits, self._filter):
                    return record
                if len(hits) < size:
                    return None
                size = min(2 * size, CHUNK_MAX)

    async def _plain_page(self, after: bytes | None, size: int) -> tuple[list[Hit], bytes | None]:
        """Like `_searched_page`, but with a single read. REQUIRES: there is no filter."""
        hits = await self._entries.read(self._target, after, size + 1, reverse=self._reverse)
        if len(hits) <= size:
            return hits, None
        last = hits[size - 1]
        if last[2] is not None and (self._is_strict or self._verdict(last) == "returned"):
            return hits[:size], self._entries.key_of(last)
        return await self._searched_page(after, size)

    async def _searched_page(self, after: bytes | None, size: int) -> tuple[list[Hit], bytes | None]:
        """The entries of a page, and the key after which the next page begins. The key is None for the last page.

        The key always belongs to a returned record. Unreadable records behind it are left to the next page, so that
        exactly one page reports each error.
        """
        entries = self._entries
        kept: list[Hit] = []
        returned = 0
        end = 0  # the number of kept entries up to the last returned record
        rejections_left = max(REJECTED_MIN, REJECTED_PER_RECORD * size)
        chunk = max(FIRST_CHUNK, min(2 * size, CHUNK_MAX))
        async with one_snapshot(self._target) as view:
            cursor = entries.cursor(view, after, reverse=self._reverse)
            while True:
                hits = await cursor.take(chunk)
                for hit in hits:
                    verdict = self._verdict(hit)
                    if (returned == size and verdict != "rejected") or not rejections_left:
                        return kept[:end], entries.key_of(kept[end - 1])
                    if verdict != "rejected":
                        kept.append(hit)
                    if verdict == "returned":
                        returned += 1
                        end = len(kept)
                    elif returned:
                        rejections_left -= 1
                if len(hits) < chunk:
                    return kept, None
                chunk = min(2 * chunk, CHUNK_MAX)

    def _verdict(self, hit: Hit) -> Literal["returned", "rejected", "unreadable"]:
        _entry, primary, raw = hit
        if raw is None:
            return "rejected"
        try:
            record = self._schema.records.typed(primary, raw)
        except RecordError:
            return "unreadable"
        return "returned" if self._filter is None or self._filter(record) else "rejected"

    def _records(
        self, hits: list[Hit], matches: Filter[R] | None = None, loop: Iteration | PageSeries | None = None
    ) -> Iterator[R]:
        # Resolve all hits before the first yield, so that the caller's writes do not change the records of this chunk.
        if loop is not None:
            hits = [(entry, primary, loop.current(entry, primary, raw)) for entry, primary, raw in hits]
        for _entry, primary, raw in hits:
            if raw is not None:
                try:
                    record = self._schema.records.typed(primary, raw)
                except RecordError as error:
                    self._entries.on_error(error)
                else:
                    if matches is None or matches(record):
                        yield record
