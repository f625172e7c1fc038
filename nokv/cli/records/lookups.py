"""Selects stored records by the arguments of a command.

The commands need not know the Python type of the records. So an argument matches all values that can be written that
way: 42 finds both the number 42 and the text "42".
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import chain, islice
from typing import Any, Final
from uuid import UUID

import msgspec

import nokv
from nokv.cli.common.entry import CommandError, unread
from nokv.cli.table_reports import stored_definition
from nokv.client.key_range import KeyRange, prefix_end
from nokv.client.lookup import Query
from nokv.client.results import KV
from nokv.exchange.keys import any_expires
from nokv.proto import key_text
from nokv.proto.region import KEY_BYTES_MAX
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_USAGE
from nokv.tables import values
from nokv.tables._sync import definitions
from nokv.tables._sync.samples import check_types
from nokv.tables._sync.walks import Walk
from nokv.tables.bounds import Bounds, selected
from nokv.tables.definition import DECODE_ERRORS, IndexDefinition, Layout, checked_name, primary_in
from nokv.tables.errors import subject
from nokv.tables.indexes import Order, SearchedOrder
from nokv.tables.records.envelopes import Stored
from nokv.tables.records.field_types import UNKNOWN
from nokv.tables.schema import Schema

CHUNK: Final = 256
"""Maximum number of records that one request reads by their keys."""
PART_BYTES: Final = 1 << 20
_decode_json: Final = msgspec.json.Decoder(float_hook=Decimal).decode


class Wanted(msgspec.Struct, frozen=True):
    """The arguments that select records."""

    index: str | None = None
    """None stands for the primary key."""
    texts: Sequence[str] = ()
    """The values of the first fields."""
    start: str | None = None
    end: str | None = None
    """The bounds of the next field: `start <= value < end`."""
    reverse: bool = False
    limit: int | None = None


class Lookup:
    """The records that some arguments select in a snapshot. Raises CommandError unless the index is ready."""

    def __init__(self, snapshot: nokv.Snapshot, name: str, wanted: Wanted) -> None:
        self.layout: Final = Layout(name)
        self.definition: Final = stored_definition(snapshot, self.layout)
        index = self._ready_index(wanted.index)
        self.order: Final = Order(self.layout, wanted.index, index, [UNKNOWN] * len(index.fields))
        self._snapshot = snapshot
        self._wanted = wanted

    def chunks(self) -> Iterator[list[Stored]]:
        """The records in the order of the index, until the output is no longer read. Raises CommandError."""
        wanted = self._wanted
        ranges = sorted(self._ranges(), key=lambda keys: keys.start, reverse=wanted.reverse)
        walks = (
            Walk(self._snapshot, self.order.place, keys, limit=wanted.limit, reverse=wanted.reverse) for keys in ranges
        )
        pairs = islice(chain.from_iterable(walks), wanted.limit)
        while not unread() and (chunk := list(islice(pairs, CHUNK))):
            yield from _in_parts(self._records_of(chunk))

    def any_expires(self) -> bool:
        """Whether a selected record expires. The range of a local index also has other keys, so the records decide."""
        ranges = [(keys.start, keys.end) for keys in self._ranges()]
        return any_expires(self._snapshot, ranges) and any(one[2] for chunk in self.chunks() for one in chunk)

    def check_order(self, schema: Schema[Any, Any]) -> None:
        """Raises TableError if a program cannot read the table, and CommandError if it would select other records."""
        index = self._wanted.index
        order = definitions.order_of(self._snapshot, schema, definitions.read(self._snapshot, schema), index)
        if isinstance(order, SearchedOrder) or order.name != index:
            fault = f'a pending migration may change the values of the index "{index}"'
            raise CommandError(
                f"{fault}: call migrate() in the program first, or export without --index", EXIT_DEGRADED
            )

    def by_whole_key(self) -> list[Stored]:
        """The records whose primary keys are exactly the values."""
        return self._read(self._rows())

    def _ready_index(self, name: str | None) -> IndexDefinition:
        definition = self.definition
        index: IndexDefinition | None
        if name is None:
            index = IndexDefinition(definition.key, True, 0, "ready")
        else:
            index = definition.indexes.get(checked_name("an index", name))

        if index is None or index.state != "ready" or definition.state != "ready":
            table = self.layout.name
            fault = "does not exist" if index is None else "is not ready"
            raise CommandError(f"{subject(table, name)} {fault}: see nokv table show {table}", EXIT_DEGRADED)
        return index

    def _records_of(self, pairs: list[KV]) -> list[Stored]:
        if self.order.name is not None:
            return self._read([primary_in(pair.value) for pair in pairs])
        begin = len(self.layout.records)
        return [(pair.key[begin:], pair.value, pair.expire_ms) for pair in pairs]

    def _read(self, primaries: list[bytes]) -> list[Stored]:
        keys = [self.layout.records + primary for primary in primaries]
        if not keys:
            return []
        found = self._snapshot.lookup(Query(list(dict.fromkeys(keys))))
        return [
            (primary, raw, found.expiries.get(key, 0))
            for primary, key in zip(primaries, keys, strict=True)
            if (raw := found.values[key]) is not None
        ]

    def _rows(self) -> list[bytes]:
        """The encoded values that the texts can stand for, and with which a stored key begins."""
        key_of = self.order.place.key
        rows = [b""]
        for at, text in enumerate(self._wanted.texts):
            descending = [0] if at in self.order.index.descending else []
            columns = sorted({values.encode([value], descending) for value in _spelled_by(text)})
            longer = [row + column for row in rows for column in columns if len(key_of(row + column)) <= KEY_BYTES_MAX]
            rows = [row for row in longer if list(self._snapshot.scan(prefix=key_of(row), limit=1, keys_only=True))]
        return rows

    def _ranges(self) -> Iterator[KeyRange]:
        wanted = self._wanted
        if wanted.start is None and wanted.end is None:
            yield from (KeyRange(key, prefix_end(key)) for key in map(self.order.place.key, self._rows()))
            return
        index = self.order.index
        if len(wanted.texts) >= len(index.fields) and not index.has_function:
            fault = f"all of the fields {list(index.fields)} have values, so none is left for --start and --end"
            raise CommandError(fault, EXIT_USAGE)
        for row in self._rows():
            yield from self._between(values.decode(row))

    def _between(self, columns: tuple[object, ...]) -> list[KeyRange]:
        """The ranges between the bounds, in each stored type that both bounds can spell."""
        starts, ends = (_by_type(text) for text in (self._wanted.start, self._wanted.end))
        ranges: list[KeyRange] = []
        faults: list[TypeError] = []
        kinds = [kind for kind in starts or ends if not ends or kind in ends]
        for kind in kinds:
            try:
                found = selected(self.order, Bounds((columns,), None, starts.get(kind), ends.get(kind)))
                check_types(self._snapshot, self.order, found.rows, is_empty=False)
            except TypeError as error:
                faults.append(error)
            else:
                ranges += found.ranges
        if len(faults) == len(kinds):
            remedy = "write --start and --end as values of that type, such as 42 or 2030-01-31T08:00:00Z"
            raise CommandError(f"{faults[-1]}: {remedy}", EXIT_USAGE)
        return ranges


def _in_parts(records: list[Stored]) -> Iterator[list[Stored]]:
    """Divide large records, because a command formats a whole part at once."""
    size = max((len(raw) for _primary, raw, _expires in records), default=0)
    count = max(1, PART_BYTES // (size + 1))
    return (records[at : at + count] for at in range(0, len(records), count))


def _by_type(text: str | None) -> dict[str, object]:
    """One value for each type that a bound can have, the most specific last. A JSON string stands for its content."""
    spelled = [] if text is None else _spelled_by(text)
    return {name: value for value in spelled if (name := values.type_name(value))}


def _spelled_by(text: str) -> list[object]:
    """Parse an argument as each type that accepts it, and that a key can have."""
    found: list[object] = []
    with suppress(ValueError):
        found.append(key_text.decode(text))
    for kind in (str, date, datetime, time, timedelta, UUID):
        with suppress(*DECODE_ERRORS):
            found.append(msgspec.convert(text, kind))
    with suppress(*DECODE_ERRORS, ArithmeticError):
        value = _decode_json(os.fsencode(text))
        found.append(tuple(value) if isinstance(value, list) else value)
    return list(filter(_can_be_in_key, found))


def _can_be_in_key(value: object) -> bool:
    try:
        values.encode([value])
    except (*DECODE_ERRORS, TypeError, ArithmeticError):
        return False
    return True
