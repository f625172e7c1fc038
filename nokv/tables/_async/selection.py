"""The result of `find` and `scan`. entries.py reads its records, and selection_jobs.py changes them."""

from collections.abc import AsyncIterator, Iterator
from contextlib import nullcontext
from typing import Any, Final, Generic, NoReturn, TypeVar, cast

from nokv.client._async.client import AsyncClient
from nokv.client._async.space_calls import AsyncReadable
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.connections.async_net import across_loops
from nokv.client.errors import UsageError
from nokv.client.hooks import observed
from nokv.client.priority import draining
from nokv.client.spaces.codecs import OnCodecError, codec_error_handler
from nokv.tables._async import definitions
from nokv.tables._async.entries import EntryReader
from nokv.tables._async.selection_jobs import change_selection
from nokv.tables._async.walks import Target, one_snapshot
from nokv.tables.bounds import Bounds
from nokv.tables.errors import RecordError, subject
from nokv.tables.indexes import UNSEEN
from nokv.tables.lookups import Hit, key_in_token, page_token
from nokv.tables.results import OnProgress, Page
from nokv.tables.schema import Schema
from nokv.tables.visits import Iteration, PageSeries, Update, checked_function

R = TypeVar("R")

FIRST_CHUNK: Final = 32
CHUNK_MAX: Final = 512
"""Records that an iteration fetches at once. It begins with few, because many loops end early."""


@observed("_target", lambda self, call: ("table", self._schema.layout.name, call, self._index), _read="iterate")
class AsyncSelection(Generic[R]):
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
    ) -> None:
        """`index` None: the primary key. Raises UsageError, TypeError or CodecError if an argument is invalid."""
        self._target = cast("Target", target)
        self._schema = schema
        self._index = index
        self._reverse = reverse
        self._entries = EntryReader(schema, index, bounds, codec_error_handler(errors))

    def __repr__(self) -> str:
        return f"<{type(self).__name__} in {subject(self._schema.layout.name, self._index)}>"

    def __bool__(self) -> NoReturn:
        raise TypeError("a selection has not read anything yet, so it has no truth value: use first() or count()")

    @across_loops
    async def __aiter__(self) -> AsyncIterator[R]:
        """The records, from one snapshot, however long the iteration takes. A transaction's writes add none to them."""
        after = None
        size = FIRST_CHUNK
        loop: Iteration | None = None
        if isinstance(self._target, AsyncClient):  # a short selection needs no snapshot that lasts
            hits = await self._read(self._target, after, size)
            if len(hits) < size:
                for record in self._records(hits):
                    yield record
                return
        async with one_snapshot(self._target) as view:
            while True:
                with loop.tx.reading_with(loop.earlier) if loop else nullcontext():
                    hits = await self._read(view, after, size)
                if loop is None and hits and isinstance(view, AsyncTxn):
                    loop = Iteration(view, self._schema, self._entries.selected)
                for record in self._records(hits, loop):
                    yield record
                if len(hits) < size:
                    return
                after = hits[-1][0]
                size = min(2 * size, CHUNK_MAX)

    async def all(self) -> list[R]:
        """The records as a list."""
        return [record async for record in self]

    async def first(self) -> R | None:
        """The first record, or None."""
        after = None
        while True:
            hits = await self._entries.read(self._target, after, 1, reverse=self._reverse)
            for record in self._records(hits):
                return record
            if not hits:
                return None
            after = hits[0][0]

    async def count(self) -> int:
        """The number of records. This reads all their keys, because a stored counter could not follow their expiry."""
        return await self._entries.visit(self._target, None)

    async def page(self, size: int, *, after: str | None = None) -> Page[R]:
        """The first `size` records, or those after the page whose `next_token` is `after`.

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
            if entries.selected.order.index is UNSEEN:  # a token depends on the form of the index
                await entries.follow(target, await definitions.read(target, self._schema))
            key = key_in_token(entries.selected, after, reverse=self._reverse)
        hits = await entries.read(target, key, size + 1, reverse=self._reverse)
        last = hits[size - 1][0] if len(hits) > size else None
        series = None
        if isinstance(target, AsyncTxn):
            series = PageSeries.of_page(target, entries.selected, key, last, reverse=self._reverse)
        token = None if last is None else page_token(entries.selected, last, reverse=self._reverse)
        return Page(list(self._records(hits[:size], series)), token)

    async def update(self, function: Update[R], *, job: str | None = None, on_progress: OnProgress = None) -> int:
        """Change each record once, in the order of the primary key, and return their number. See the table's `update`.

        A transaction changes all records or none. A client commits batches, which stay after an error, and skips a
        record that is no longer selected when its batch runs.

        Args:
            job: a name under which a client stores its position. A call with the same name continues there, and
                returns the number of all records that the job has changed.
            on_progress: called after each batch. A transaction is one batch.

        Raises:
            UsageError: as for the table's `update`; this is a snapshot, or a transaction with a `job`; or the job was
                begun by the other method, or with another index, value or `prefix`, or with a separate range.
        """
        return await change_selection(self._target, self._entries, checked_function(function), job, on_progress)

    async def delete(self, *, job: str | None = None, on_progress: OnProgress = None) -> int:
        """Remove the records, and return their number. See `update`. A `job` with a wider range begins again."""
        with draining():  # a full disk would refuse the position
            return await change_selection(self._target, self._entries, None, job, on_progress)

    async def _read(self, view: Target, after: bytes | None, limit: int) -> list[Hit]:
        """Observers see each chunk of an iteration as a call of this method."""
        return await self._entries.read(view, after, limit, reverse=self._reverse)

    def _records(self, hits: list[Hit], loop: Iteration | PageSeries | None = None) -> Iterator[R]:
        if loop is not None:  # all at once, because the caller's writes must not change records that were fetched
            hits = [(entry, primary, loop.current(entry, primary, raw)) for entry, primary, raw in hits]
        for _entry, primary, raw in hits:
            if raw is not None:
                try:
                    record = self._schema.records.typed(primary, raw)
                except RecordError as error:
                    self._entries.on_error(error)
                else:
                    yield record
