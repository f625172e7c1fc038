"""Imports and exports keys with their values and expiry times. Both are texts as in `nokv.proto.key_text`."""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final

import msgspec

import nokv
from nokv.client._sync.scan import has_expiring, next_page
from nokv.exchange.csv_rows import Wanted, is_blank
from nokv.exchange.formats import FileError, RowError
from nokv.exchange.live_tables import LiveTables
from nokv.exchange.loop import Import, Item, Result, Tell
from nokv.exchange.text import Row, Sheet
from nokv.exchange.writer import Writer
from nokv.proto.key_text import TextError, coded, decode, encode, text_of
from nokv.tables.definition import TABLES
from nokv.tables.records.versions import Versions

Ranges = Sequence[tuple[bytes, bytes | None]]

_OTHER_NAMES: Final = "name the columns with --key-column and --value-column"
_VERSIONS: Final = Versions({}, "json")


class KeyImport(Import[bytes | None]):
    """Writes the two `columns` of each row but the first `skip` ones. `ttl` applies to rows without an expiry time.

    The value of an item is None if its key need not be written.
    """

    def __init__(self, db: nokv.Client, tell: Tell, columns: Sequence[str], ttl: float | None, skip: int) -> None:
        super().__init__(db, tell)
        self._columns = columns
        self._ttl = ttl
        self.skip = skip
        self.tables: Final = LiveTables(db, has_ttl=ttl is not None)

    def _wanted(self) -> Wanted:
        names = {name.casefold(): name for name in self._columns}
        remedy = f"write the line key,value above the rows, or {_OTHER_NAMES}"
        return Wanted(list(names.values()), lambda text: names.get(text.casefold(), text), False, remedy)

    def _items(self, sheet: Sheet) -> Iterator[Item[bytes | None]]:
        count = 0
        for count, row in enumerate(sheet.rows, 1):
            is_skipped = count <= self.skip
            is_needed = True
            try:
                key, value = self._pair(row, is_json=sheet.names is None)
                if key.startswith(TABLES):
                    is_written = not is_skipped and not self._has_expired(row)
                    admit = partial(self.tables.admit, key, value, expires=bool(row.expire_ms), is_written=is_written)
                    is_needed = self._patiently(admit)
            except (RowError, TextError) as error:
                if not is_skipped:
                    raise FileError(row.line, str(error)) from error
            if not is_skipped:
                yield Item(row, key, value if is_needed else None)
        if count < self.skip:
            self._tell(f"warning: --skip {self.skip} is more than the number of rows, {count}")

    def _pair(self, row: Row, *, is_json: bool) -> tuple[bytes, bytes]:
        if row.fault:
            raise RowError(row.fault)
        if not is_json and "\0" in row.text and any("\0" in cell for cell in row.fields.values() if cell):
            raise RowError("contains a zero byte: remove the byte, or write the text as hex: and digits")
        key, value = (_field(row.fields, name) for name in self._columns)
        if is_json:
            key, value = _json_text(key, self._columns[0]), _json_text(value, self._columns[1])
        if not key:
            raise RowError("the key is empty")
        return decode(key), decode(value or "")

    def _put(self, items: list[Item[bytes | None]]) -> list[Result]:
        last = {item.key: item for item in items if item.value is not None}
        pairs = {key: item.value or b"" for key, item in last.items()}
        expiries = {key: item.row.expire_ms for key, item in last.items() if item.row.expire_ms}
        table_keys = [key for key in pairs if key.startswith(TABLES)]

        def write(tx: nokv.Txn) -> None:
            self.tables.check_definitions(tx, table_keys)
            tx.write_many(pairs, ttl=self._ttl)
            for key, expire_ms in expiries.items():
                tx.put_until(key, pairs[key], expire_ms)

        if expiries or table_keys:
            self._db.run(write)
        elif pairs:
            self._db.put_many(pairs, ttl=self._ttl)
        return ["created"] * len(items)


def _field(fields: Mapping[str, Any], name: str) -> Any:
    """The field with this name, or else the only one whose name differs only in case. Raises RowError."""
    names = [name] if name in fields else [found for found in fields if found.casefold() == name.casefold()]
    if len(names) != 1:
        found = f"the fields are {', '.join(map(repr, fields))}" if fields else "the object is empty"
        raise RowError(f"no field is called {name}: {found}; {_OTHER_NAMES}")
    return fields[names[0]]


def _json_text(raw: msgspec.Raw, name: str) -> str:
    """The text of a string. Any other value gives its JSON text, without white space if that has several lines."""
    text = bytes(raw)
    if text == b"null":  # it could mean an empty text, the text "null" or a missing value
        raise RowError(f'the field {name} is null: write "" for an empty text, or remove the object')
    try:
        if text.startswith(b'"'):
            return msgspec.json.decode(text, type=str)
        return (msgspec.json.format(text, indent=-1) if b"\n" in text or b"\r" in text else text).decode()
    except msgspec.DecodeError as error:
        raise RowError(str(error), name) from error


def any_expires(snapshot: nokv.Snapshot, ranges: Ranges) -> bool:
    """Whether any key in the ranges expires."""
    return any(has_expiring(snapshot.scan(start, end)) for start, end in ranges)


def export_keys(snapshot: nokv.Snapshot, ranges: Ranges, records: bool, writer: Writer) -> Iterator[tuple[str, int]]:
    """The text of a file in parts, each with its number of keys.

    A migrated record of a table begins with a binary header. So NDJSON has its body as text in the further field
    `record`, which imports ignore. With `records`, CSV has such a column.
    """
    if writer.form != "ndjson":
        yield writer.header(["key", "value", "record"] if records else ["key", "value"]), 0
    for start, end in ranges:
        scan = snapshot.scan(start, end)
        while (page := next_page(scan)) is not None:
            if writer.form == "ndjson":
                text = writer.objects([(_json_object(key, value), expire_ms) for key, value, expire_ms in page])
            else:
                text = "".join([writer.row(_cells(key, value, records), expire_ms) for key, value, expire_ms in page])
            yield text, len(page)


def _migrated_text(key: bytes, value: bytes) -> str | None:
    version, body = _VERSIONS.of(value) if key.startswith(TABLES) else (1, value)
    return text_of(body) if version > 1 else None


def _cells(key: bytes, value: bytes, records: bool) -> list[str | None]:
    text = encode(key)
    cells = [coded(key) if is_blank([text]) else text, encode(value) or None]  # an import skips blank rows
    return [*cells, _migrated_text(key, value)] if records else cells


def _json_object(key: bytes, value: bytes) -> bytes:
    record = {"record": text} if (text := _migrated_text(key, value)) else {}
    return msgspec.json.encode({"key": encode(key), "value": encode(value), **record})
