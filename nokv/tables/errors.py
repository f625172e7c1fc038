"""The errors of tables. A call that raises one of them has not changed any record."""

import logging
from collections.abc import Callable
from typing import Final

from nokv.client.errors import AlreadyExistsError, CodecError, NokvError, UsageError

log: Final = logging.getLogger("nokv.tables")


class TableError(NokvError):
    """The `table` or index does not exist (`code` is "no_table" or "no_index"), the program does not agree with the
    stored definition ("definition"), or its version does not fit the table or record ("version"). `index` is None if
    the error concerns the whole table."""

    default_code = "definition"

    def __init__(self, message: str, *, table: str = "", index: str | None = None, code: str = "") -> None:
        super().__init__(f"{subject(table, index)} {message}" if table else message, code=code)
        self.table = table
        self.index = index


class IndexNotReadyError(TableError):
    """The index is not complete yet, so a lookup could miss records."""

    default_code = "index_not_ready"
    default_retryable = True


class RecordError(CodecError):
    """The record of `table` with this `primary_key` cannot be decoded or converted, or cannot have an entry in
    `index`."""

    def __init__(
        self, message: str, *, table: str = "", index: str | None = None, primary_key: object = None, key: bytes = b""
    ) -> None:
        super().__init__(f"{subject(table, index)}, record {primary_key!r}: {message}" if table else message)
        self.table = table
        self.index = index
        self.primary_key = primary_key
        self.key = key


class ProgramError(CodecError):
    """A function of the program has raised the error in `__cause__`."""


def call_program[A, R](function: Callable[[A], R], argument: A) -> R:
    """Call a codec, migration or index function. Raises CodecError, so that the caller can name the record."""
    try:
        return function(argument)
    except Exception as error:
        if isinstance(error, CodecError):
            raise
        raise ProgramError(f"{type(error).__name__}: {error}") from error


class PageTokenError(UsageError):
    """The token of a page is damaged, or belongs to another lookup."""


class UniqueError(AlreadyExistsError):
    """Two records of `table` would have the same `value` in the unique `index`, or the same primary key (`index` is
    None).

    `keys` are the primary keys of the record that has the value, and of the record that was refused. After the
    build of an index, `duplicates` has up to 100 values that occur several times, each with the keys of its records.
    """

    default_code = "unique"

    def __init__(
        self,
        *,
        table: str = "",
        index: str | None = None,
        value: object = None,
        keys: tuple[object, object] = (None, None),
        key: bytes = b"",
    ) -> None:
        if index is None:
            fault = f"already has a record with the primary key {value!r}"
        else:
            fault = f"is unique, so the records {keys[0]!r} and {keys[1]!r} cannot both have the value {value!r}"
        super().__init__(f"{subject(table, index)} {fault}", key=key)
        self.table = table
        self.index = index
        self.value = value
        self.keys = keys
        self.duplicates: dict[object, list[object]] = {}


def subject(table: str, index: str | None = None) -> str:
    """A table or an index in the text of an error."""
    return f'table "{table}"' if index is None else f'index "{index}" of table "{table}"'
