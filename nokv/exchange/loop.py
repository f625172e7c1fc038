"""Writes the rows of a file in batches. A subclass says what a row becomes: a key or a record.

- An import ends at the first row that cannot be written, after it has written all rows before it.
- A batch is idempotent, so the import waits for a cluster that stops answering, for example while a node restarts.
- Rows that have expired are counted, but not written.
"""

import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator
from io import BufferedReader
from itertools import islice, repeat
from typing import Final, Literal, NamedTuple

import nokv
from nokv.client._sync.split_ahead import SplitAhead
from nokv.exchange.csv_rows import Wanted
from nokv.exchange.formats import FileError, RowError
from nokv.exchange.reader import read_sheet
from nokv.exchange.text import Row, Sheet, Source
from nokv.proto.ids import Ts, physical_ms

BATCH_ROWS: Final = 1000
BATCH_CHARS: Final = 512 << 10
PATIENCE_S: Final = 120.0
"""Longest time to wait for an answer: a large node needs about a minute to restart."""
PAUSE_S: Final = 0.5

Result = Literal["created", "replaced", "unchanged", "skipped", "expired"]
Tell = Callable[[str], None]
"""Prints a message for the user."""

_ROW_ERRORS: Final = (nokv.UniqueError, nokv.CodecError, nokv.LimitError, nokv.UsageError, nokv.PermissionDeniedError)
"""The errors of NoKV that a single row can cause."""


class Item[T](NamedTuple):
    """What a row has become, and its stored key."""

    row: Row
    key: bytes
    value: T


class Import[T](ABC):
    """One import. It prepares regions for its keys if it `will_write`."""

    def __init__(self, db: nokv.Client, tell: Tell, *, will_write: bool = True) -> None:
        self._db: Final = db
        self._tell: Final = tell
        self._split_ahead = SplitAhead(db.cluster) if will_write else None
        self._batch_rows = BATCH_ROWS
        self._began_ms = physical_ms(Ts(db.now()))  # fails at once if no cluster answers
        self.tally: Final = Counter[str]()
        """The number of rows with each `Result`."""

    @abstractmethod
    def _wanted(self) -> Wanted:
        """The columns that the file needs."""

    @abstractmethod
    def _items(self, sheet: Sheet) -> Iterator[Item[T]]:
        """Convert the rows. Raises FileError."""

    @abstractmethod
    def _put(self, items: list[Item[T]]) -> list[Result]:
        """Write all items or none. Raises RowError, NokvError, and any error of the program."""

    def run(self, file: BufferedReader, source: Source, on_rows: Callable[[int], None] = lambda _count: None) -> None:
        """Write all rows. Raises FileError, OSError, and the errors of the cluster."""
        chars_max = max(source.row_chars_max, 4 * self._db.limits.value_bytes_max)
        sheet = read_sheet(file, source._replace(row_chars_max=chars_max), self._wanted())
        if sheet.has_title:
            self._tell(f"note: the header is in line {sheet.line}, and the text above it is skipped")
        items = self._items(sheet)
        while True:
            batch: list[Item[T]] = []
            size = 0
            failure = None
            try:
                for item in islice(items, self._batch_rows):
                    batch.append(item)
                    if (size := size + len(item.row.text)) >= BATCH_CHARS:
                        break
            except FileError as error:
                failure = error

            if batch and self._split_ahead is not None:
                self._split_ahead.before_writing([item.key for item in batch], size)
            self._write(batch)
            on_rows(len(batch))
            if failure is not None:
                raise failure
            if not batch:
                return

    def _write(self, batch: list[Item[T]]) -> None:
        """Write a batch. If a row is refused, halve the batch until that row is found."""
        live = [item for item in batch if not self._has_expired(item.row)]
        try:
            with nokv.low_priority():
                results = self._patiently(lambda: self._put(live)) if live else []
            self.tally.update([*results, *repeat("expired", len(batch) - len(live))])
            return
        except Exception as error:  # an index function or a subclass of the program may raise any error
            is_ours = isinstance(error, nokv.NokvError)
            if isinstance(error, nokv.TableError) or (is_ours and not isinstance(error, _ROW_ERRORS)):
                raise
            if len(batch) == 1:
                reason = str(error) if is_ours or isinstance(error, RowError) else f"{type(error).__name__}: {error}"
                raise FileError(batch[0].row.line, reason) from error
            half = len(batch) // 2
            if isinstance(error, nokv.LimitError):
                self._batch_rows = min(self._batch_rows, half)
        self._write(batch[:half])
        self._write(batch[half:])

    def _has_expired(self, row: Row) -> bool:
        return 0 < (row.expire_ms or 0) <= self._began_ms

    def _patiently[R](self, call: Callable[[], R]) -> R:
        """Repeat an idempotent call while the cluster does not answer, for at most PATIENCE_S."""
        give_up_s = time.monotonic() + PATIENCE_S
        is_waiting = False
        while True:
            try:
                return call()
            except nokv.NokvError as error:
                is_passing = (error.retryable or error.outcome == "unknown") and not isinstance(error, _ROW_ERRORS)
                if not is_passing or time.monotonic() >= give_up_s:
                    raise
                if not is_waiting:
                    self._tell(f"waiting for the cluster, at most {PATIENCE_S:.0f} s: {error}")
                is_waiting = True
            time.sleep(PAUSE_S)
