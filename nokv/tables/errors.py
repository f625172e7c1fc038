"""The errors of tables. A call that raises one of them has not changed any record."""

from nokv.client.errors import AlreadyExistsError, NokvError


class TableError(NokvError):
    """The table or index does not exist (`code` is "no_table" or "no_index"), or the program does not agree with the
    stored definition ("definition"). `index` is None if the error concerns the whole table."""

    default_code = "definition"

    def __init__(self, message: str, *, table: str = "", index: str | None = None, code: str = "") -> None:
        super().__init__(f"{subject(table, index)} {message}" if table else message, code=code)
        self.table = table
        self.index = index


class IndexNotReadyError(TableError):
    """The index is not complete yet, so a lookup could miss records."""

    default_code = "index_not_ready"
    default_retryable = True


class UniqueError(AlreadyExistsError):
    """Two records would have the same `value` in the unique `index`, or the same primary key (`index` is None).

    `keys` are the primary keys of the record that has the value, and of the record that was refused.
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


def subject(table: str, index: str | None = None) -> str:
    """A table or an index in the text of an error."""
    return f'table "{table}"' if index is None else f'index "{index}" of table "{table}"'
