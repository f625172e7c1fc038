"""`nokv import` and `nokv export`: keys and values as NDJSON or CSV.

NDJSON has one object per line, {"key": text, "value": text}. A table has the columns key and value. Both are read as
programs save them (see `nokv.cli.tables`). Text is plain, or has the prefix hex: or b64: (see
`nokv.cli.common.output`). Expiry times are not exported; `nokv-node backup` keeps them.

- An export is one snapshot.
- A migrated table record begins with a binary header, so its value is not exported as plain text. Its readable body is
  exported in a further field, `record`, which all imports ignore.
- An import writes in batches. It ends at the first row that cannot be written, after it has written all rows before it,
  and tells how to continue from there. Writing rows again is safe.
- An import waits for a cluster that stops answering, for example while a node restarts.
"""

import gzip
import io
import os
import re
import stat
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import chain, islice
from pathlib import Path
from typing import IO, BinaryIO, Final, NamedTuple

import click
import msgspec

import nokv
from nokv.backup.selection import Selection, SelectionError
from nokv.cli.common.entry import CommandError, client_failure, exit_on, standard_input, standard_output, unread
from nokv.cli.common.output import one_line
from nokv.cli.common.questions import warn
from nokv.cli.tables.cells import line_of, unmarked
from nokv.cli.tables.json_rows import read_json_rows
from nokv.cli.tables.rows import HeaderError, is_blank, read_table
from nokv.cli.tables.text import TextError, read_lines
from nokv.client._sync.split_ahead import SplitAhead
from nokv.client.key_range import KeyRange
from nokv.proto.key_text import TextError as CodedTextError
from nokv.proto.key_text import coded, decode, encode, text_of
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_UNEXPECTED
from nokv.runtime.files import Owner, copy_owner, exclusive_file
from nokv.system.paths import exists, is_file
from nokv.tables.definition import TABLES
from nokv.tables.records.versions import Versions
lazy from nokv import Client

HEADER = ["key", "value"]
BATCH_KEYS = 500
BATCH_BYTES = 512 << 10
PROGRESS_S: Final = 2.0
"""Time between two lines about the progress."""
PATIENCE_S: Final = 120.0
"""Longest time to wait for an answer: a large node needs about a minute to restart."""
PAUSE_S: Final = 0.5
Pair = tuple[bytes, bytes]

_TABLES: Final = {".csv": ",", ".tsv": "\t", ".tab": "\t", ".txt": "\t"}
"""File extensions of tables, and the separator that an export uses for each. .txt is Excel's "Unicode text"."""
_JSON: Final = frozenset({".ndjson", ".jsonl", ".json"})
_JSON_START: Final = re.compile(r"\s*(\{|\[\s*(\{|\]?\s*$))")
_STDIN: Final = frozenset({"-", "/dev/stdin", "/dev/fd/0", "/proc/self/fd/0"})
_STDOUT: Final = frozenset({"-", "/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"})
_DESCRIPTORS: Final = ("/dev/fd/", "/proc/self/fd/", "/dev/stderr")
"""Paths of files that are open already, and so cannot be replaced."""
_OTHER_FORMATS: Final = frozenset({".xlsx", ".xls", ".ods", ".parquet", ".zip", ".bz2", ".xz", ".zst", ".tar", ".tgz"})
_ROW_ERRORS: Final = (nokv.LimitError, nokv.UsageError, nokv.PermissionDeniedError)
"""Errors that a single row can cause."""


class Source(NamedTuple):
    """The options for reading a file. If `form` or `encoding` is None, it is detected from the file."""

    path: Path | None
    form: str | None = None
    columns: tuple[str, str] = ("key", "value")
    encoding: str | None = None


class Entry(NamedTuple):
    """A row of a file: its first line number, and either its key and value or the reason why the row is invalid."""

    line: int
    pair: Pair | None
    fault: str = ""


class ImportStopped(CommandError):
    """The import has ended early. `written` is the number of rows that it has written."""

    def __init__(self, message: str, exit_code: int, written: int) -> None:
        super().__init__(message, exit_code)
        self.written = written


# ---- export ---------------------------------------------------------------------------------------------------------


def check_export(db: Client, selection: Selection, path: Path | None, form: str) -> None:
    """Warn about implausible options before the file is replaced.

    Raises:
        CommandError: a prefix is misspelt.
    """

    async def first_key(keys: KeyRange) -> bytes | None:
        return next((key for key, _value in db.scan(keys.start, keys.end or None, limit=1, keys_only=True)), None)

    warn_of_ending(path, form)
    # `first_key` never suspends, so one `send` runs the whole coroutine, and no event loop is needed.
    with exit_on(SelectionError, code=EXIT_DEGRADED), suppress(StopIteration):
        selection.check("the cluster", first_key, warn).send(None)


def warn_of_ending(path: Path | None, form: str) -> None:
    """Warn if the name of a file promises another format."""
    ending = _ending(path)
    if ending in (_OTHER_FORMATS | (_TABLES.keys() if form == "ndjson" else _JSON)):
        warn(f"the name ends in {ending}, but the file gets the format {form}")


def export_pairs(
    db: Client, selection: Selection, form: str, target: IO[str], *, separator: str = ",", records: bool = False
) -> int:
    """Write one snapshot of the selected keys, and return their number. With `records`, CSV also gets the column
    `record`."""
    count = 0
    with nokv.low_priority(), db.snapshot(purpose="export") as snapshot:
        header = [*HEADER, "record"] if records else HEADER
        if form == "csv":
            target.write(line_of(header, separator))
        scans = (snapshot.scan(start, end) for start, end in selection.keys.parts_of(b"", None))
        for key, value in chain.from_iterable(scans):
            if unread():
                break
            target.write(_table_line(key, value, separator, records) if form == "csv" else _json_line(key, value))
            count += 1
    return count


def _migrated_text(key: bytes, value: bytes) -> str | None:
    """The body of a table record as text, if the record has a schema version above 1. Otherwise None."""
    version, body = Versions({}, "json").of(value) if key.startswith(TABLES) else (1, value)
    return text_of(body) if version > 1 else None


def _table_line(key: bytes, value: bytes, separator: str, records: bool) -> str:
    fields = [encode(key), encode(value)]
    if records:
        fields.append(_migrated_text(key, value) or "")
    if is_blank(fields):  # an import skips blank rows, so write the key in an encoded form
        fields[0] = coded(key)
    return line_of(fields, separator)


def _json_line(key: bytes, value: bytes) -> str:
    record = {"record": text} if (text := _migrated_text(key, value)) else {}
    return one_line(msgspec.json.encode({"key": encode(key), "value": encode(value), **record}).decode()) + "\n"


def form_of(path: Path | None, form: str | None) -> str:
    """The format of an export: `form` if it is given, CSV if the file has the extension of a table, and otherwise
    NDJSON."""
    return form or ("csv" if _ending(path) in _TABLES else "ndjson")


def separator_of(path: Path | None) -> str:
    """The separator of an exported table."""
    return _TABLES.get(_ending(path), ",")


def _ending(path: Path | None) -> str:
    """The ending of a name in lower case, without .gz."""
    if path is None:
        return ""
    name = Path(path.name.lower().removesuffix(".gz"))
    return name.suffix


@contextmanager
def opened(path: Path | None) -> Iterator[IO[str]]:
    """Open a file for writing, or stdout. An existing file is replaced once the new one is complete, and keeps its
    owner and mode.

    Raises:
        CommandError: the file cannot be written.
    """
    try:
        if path is None or str(path) in _STDOUT:
            target = io.TextIOWrapper(standard_output(), "utf-8", newline="", write_through=True)
            try:
                yield target
                target.flush()
            finally:
                target.detach()
            return
        # A descriptor, a pipe or a device such as /dev/null cannot be replaced, so write to it directly.
        if str(path).startswith(_DESCRIPTORS) or (exists(path) and not is_file(path)):
            with open(path, "w", encoding="utf-8", newline="") as file:
                yield file
            return
        whole = path.resolve()
        with _replacement(whole) as part:
            if exists(whole):
                copy_owner(Owner.of(whole), part.fileno())
            sink = gzip.GzipFile(whole.name, "wb", fileobj=part) if path.name.lower().endswith(".gz") else part
            with io.TextIOWrapper(sink, "utf-8", newline="") as text:
                yield text
    except nokv.NokvError:  # some client errors are also OSErrors, and must not be reported as errors of the file
        raise
    except OSError as error:
        raise CommandError(f"{path or '-'}: {error.strerror}", EXIT_UNEXPECTED) from error


@contextmanager
def _replacement(whole: Path) -> Iterator[BinaryIO]:
    """A new file that replaces `whole` after the block, unless the block fails.

    It has the same name in each export, so that the next export removes the file of a killed export. Only while another
    export holds that name, the name also has the process id.
    """
    part = whole.with_name(f"{whole.name}.part")
    with exclusive_file(part) as handle:
        if handle is None:
            part = whole.with_name(f"{whole.name}.{os.getpid()}.part")
        try:
            with open(part if handle is None else os.dup(handle), "wb") as file:
                yield file
            os.replace(part, whole)
        except BaseException:
            part.unlink(missing_ok=True)
            raise


# ---- reading files --------------------------------------------------------------------------------------------------


@contextmanager
def opened_source(path: Path | None) -> Iterator[BinaryIO]:
    """Open a file, a pipe or stdin for reading.

    Raises:
        CommandError: the file cannot be read.
    """
    try:
        if path is None or str(path) in _STDIN:
            yield standard_input()
            return
        with open(path, "rb") as file:
            yield file
    except nokv.NokvError:
        raise
    except OSError as error:
        raise CommandError(f"{path or '-'}: {error.strerror}", EXIT_UNEXPECTED) from error


def read_entries(file: BinaryIO, source: Source, notice: Callable[[str], None] = lambda _text: None) -> Iterator[Entry]:
    """The rows of a file.

    Raises:
        CommandError: the file is not text, or has no header. The message has the line.
    """
    try:
        lines, form = with_form(read_lines(file, source.encoding, notice=notice), source)
        yield from _json_entries(lines, source) if form == "ndjson" else _table_entries(lines, source)
    except TextError as error:
        raise _bad(error.line, str(error)) from error
    except OSError as error:
        raise CommandError(f"{source.path or '-'}: {error.strerror}", EXIT_UNEXPECTED) from error
    except HeaderError as error:
        remedy = "write the line key,value above the rows, or name the columns with --key-column and --value-column"
        raise _bad(error.line, f"{error}: {remedy}") from error


def with_form(lines: Iterator[str], source: Source) -> tuple[Iterator[str], str]:
    """The lines and their format. Unless a format is given, a file is JSON if it has a JSON extension, or begins with
    an object or an array of objects. Any other file is CSV."""
    if source.form is not None:
        return lines, source.form
    seen = []
    for line in lines:
        seen.append(line)
        if line.strip():
            break
    as_json = bool(seen) and _JSON_START.match(seen[-1]) is not None
    return chain(seen, lines), "ndjson" if as_json or _ending(source.path) in _JSON else "csv"


def _json_entries(lines: Iterator[str], source: Source) -> Iterator[Entry]:
    for line, fields, fault in read_json_rows(lines, source.columns):
        yield Entry(line, None, fault) if fault else _entry(line, *fields)


def _table_entries(lines: Iterator[str], source: Source) -> Iterator[Entry]:
    table = read_table(lines, source.columns)
    if not table.places:
        return  # an empty file
    key_at, value_at = table.places
    for line, fields, fault in table.rows:
        if fault:
            yield Entry(line, None, fault)
            continue
        key = fields[key_at]
        value = fields[value_at]
        if "\0" in key or "\0" in value:
            yield Entry(line, None, "contains a zero byte: remove the byte, or write the text as hex: and digits")
        else:
            yield _entry(line, unmarked(key), unmarked(value))


def _entry(line: int, key: str, value: str) -> Entry:
    try:
        pair = decode(key), decode(value)
    except CodedTextError as error:
        return Entry(line, None, str(error))
    return Entry(line, pair) if key else Entry(line, None, "the key is empty")


def _bad(line: int, why: str) -> CommandError:
    return CommandError(f"line {line}: {why}", EXIT_DEGRADED)


# ---- import ---------------------------------------------------------------------------------------------------------


def count_rows(file: BinaryIO, source: Source) -> int | None:
    """The number of rows of a file, for progress messages. Returns None if the file is a pipe or cannot be read to its
    end.

    The function restores the read position of `file` afterwards. It cannot count in a second file object instead,
    because on macOS, opening /dev/stdin or /dev/fd/N again gives a file that shares this position.
    """
    try:
        # `seekable` is not used, because on Windows pipes claim to be seekable.
        if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            return None
        position = file.tell()
    except OSError:
        return None
    try:
        return sum(1 for _ in read_entries(file, source))
    except CommandError:
        return None
    finally:
        file.seek(position)


def import_pairs(
    db: Client, entries: Iterable[Entry], *, ttl: float | None = None, skip: int = 0, total: int | None = None
) -> int:
    """Write the rows of a file, except the first `skip` ones. Returns how many were written.

    Args:
        total: number of all rows, for the progress.

    Raises:
        ImportStopped: a row cannot be written, or the cluster does not answer. All rows before it are written.
    """
    return _Import(db, ttl, skip, total).run(entries)


def patiently[T](write: Callable[[], T]) -> T:
    """Repeat an idempotent write while the cluster does not answer, for at most PATIENCE_S."""
    give_up_s = time.monotonic() + PATIENCE_S
    waiting = False
    while True:
        try:
            return write()
        except _ROW_ERRORS:
            raise
        except nokv.NokvError as error:
            passing = error.retryable or error.outcome == "unknown"
            if not passing or time.monotonic() >= give_up_s:
                raise
            if not waiting:
                click.echo(f"waiting for the cluster, at most {PATIENCE_S:.0f} s: {error}", err=True)
            waiting = True
        time.sleep(PAUSE_S)


class _Import:
    """The state of one import."""

    def __init__(self, db: Client, ttl: float | None, skip: int, total: int | None) -> None:
        self._db = db
        self._ttl = ttl
        self._skip = skip
        self._total = total
        self._split_ahead = SplitAhead(db.cluster)
        self._written = 0
        self._batch: list[tuple[int, Pair]] = []
        """Rows that are not written yet, with their lines."""
        self._told_s = time.monotonic()

    def run(self, entries: Iterable[Entry]) -> int:
        """Write all rows."""
        batch_bytes = 0
        rows = iter(entries)
        try:
            if (skipped := sum(1 for _row in islice(rows, self._skip))) < self._skip:
                warn(f"--skip {self._skip} is more than the number of rows, {skipped}")
            for line, pair, fault in rows:
                if pair is None:
                    raise _bad(line, fault)
                self._batch.append((line, pair))
                batch_bytes += len(pair[0]) + len(pair[1])
                if len(self._batch) >= BATCH_KEYS or batch_bytes >= BATCH_BYTES:
                    self._split_ahead.before_writing([key for _, (key, _value) in self._batch], batch_bytes)
                    self._write_batch()
                    batch_bytes = 0
            self._write_batch()
        except CommandError as error:  # an error of the file, not of the cluster
            if not isinstance(error, ImportStopped):
                self._write_batch()
                raise self._stopped(error.message, error.ending) from error
            raise
        except KeyboardInterrupt:
            click.echo(f"stopped: {self._how_to_go_on()}", err=True)
            raise
        return self._written

    def _write_batch(self) -> None:
        if not self._batch:
            return
        try:
            self._put([pair for _, pair in self._batch])
            self._written += len(self._batch)
        except _ROW_ERRORS:  # nothing of the batch was written, so write its rows singly to find the refused row
            for line, pair in self._batch:
                try:
                    self._put([pair])
                except _ROW_ERRORS as error:
                    raise self._stopped(f"line {line}: {error}", EXIT_DEGRADED) from error
                self._written += 1
        self._batch.clear()
        now_s = time.monotonic()
        if now_s - self._told_s >= PROGRESS_S:
            self._told_s = now_s
            done = self._skip + self._written
            share = f" ({done / self._total:.0%})" if self._total else ""
            click.echo(f"{done:,}{self._of_all()} rows{share}", err=True)

    def _put(self, pairs: list[Pair]) -> None:
        """Write pairs, and retry while the cluster does not answer."""
        try:
            with nokv.low_priority():
                patiently(lambda: self._db.put_many(pairs, ttl=self._ttl))
        except _ROW_ERRORS:
            raise
        except nokv.NokvError as error:
            failure = client_failure(error)
            raise self._stopped(failure.message, failure.ending) from error

    def _stopped(self, reason: str, exit_code: int) -> ImportStopped:
        return ImportStopped(f"{reason}\n{self._how_to_go_on()}", exit_code, self._written)

    def _how_to_go_on(self) -> str:
        done = self._skip + self._written
        how = f": to continue after them, repeat the command with --skip {done}" if done else ""
        return f"{self._written:,}{self._of_all()} rows were written{how}"

    def _of_all(self) -> str:
        return f" of {self._total:,}" if self._total else ""
