"""The formats of files, the limits of their rows, and the errors of imports and exports."""

import re
from pathlib import Path
from typing import Final, Literal

Form = Literal["ndjson", "csv", "postgres"]
"""The format postgres is CSV with commas and without marks, in which only an empty cell without quotes is None."""

NULL_WORDS: Final = frozenset({"NULL", "\\N", "NA"})
"""What databases and R write for a missing value."""

ROW_CHARS_MAX: Final = 16 << 20
"""The longest row or cell, unless the cluster allows longer values. Reading takes up to 30 bytes for each character."""
ROW_VALUES_MAX: Final = 1_000_000
"""The most cells or JSON values in a row. Each becomes an object of up to 200 bytes."""
NUMBER_DIGITS_MAX: Final = 4300
"""The most digits of a number, and its largest exponent. Python converts longer integers only on request."""
DEPTH_MAX: Final = 100
"""The deepest nesting of JSON. The decoders are recursive."""
REASON_CHARS_MAX: Final = 600

TEXT_MARK: Final = "'\N{NO-BREAK SPACE}"
"""The prefix that keeps a spreadsheet from evaluating a cell. The usual apostrophe alone would be ambiguous, because
existing exports contain real values such as '=1, which an import must not change. No export contains an apostrophe and
a no-break space before a formula, except as this mark."""
NEEDS_MARK: Final = re.compile(rf"(?:{TEXT_MARK})*+(?:[\t\r\n]|\s*+[=+\-@\uff1d\uff0b\uff0d\uff20])")
"""Matches a formula, which is evaluated even in quotes. Japanese versions of Excel also accept full-width signs."""

SEPARATOR_OF: Final = {".csv": ",", ".tsv": "\t", ".tab": "\t", ".txt": "\t"}
"""The endings of tables, and the separator that an export uses for each. .txt is Excel's "Unicode text"."""
JSON_ENDINGS: Final = frozenset({".ndjson", ".jsonl", ".json"})
OTHER_ENDINGS: Final = frozenset({".xlsx", ".xls", ".ods", ".parquet", ".zip", ".bz2", ".xz", ".zst", ".tar", ".tgz"})


class RowError(ValueError):
    """A row is refused. The message begins with the column, if that is known."""

    def __init__(self, reason: str, column: str | None = None) -> None:
        super().__init__(reason if column is None else f"column {column!r:.80}: {reason}")
        self.column = column


class FileError(ValueError):
    """An import ends at a line. The rows before it are written."""

    def __init__(self, line: int, reason: str) -> None:
        if len(reason) > REASON_CHARS_MAX:  # the remedy is at the end
            reason = f"{reason[: REASON_CHARS_MAX // 2]} ... {reason[-REASON_CHARS_MAX // 2 :]}"
        super().__init__(f"line {line}: {reason}")
        self.line = line


class ExportError(ValueError):
    """The format cannot hold the selected data."""


def ending_of(path: Path | None) -> str:
    """The ending of a name in lower case, without .gz."""
    return "" if path is None else Path(path.name.lower().removesuffix(".gz")).suffix
