"""An index as a program declares it, and the entries that a stored index has for a record."""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import Enum
from typing import Any, Final, cast, overload

from nokv.client.errors import CodecError, LimitError, UsageError
from nokv.proto.kv import Follow
from nokv.proto.region import KEY_BYTES_MAX
from nokv.tables import values
from nokv.tables.definition import (
    DECODE_ERRORS,
    PRIMARY_OFFSET,
    Annex,
    Constant,
    Definition,
    IndexDefinition,
    Layout,
    StoredField,
)
from nokv.tables.errors import RecordError, TableError, UniqueError, call_program, subject
from nokv.tables.records.codec import NewRecord, Record, RecordCodec, not_kept
from nokv.tables.records.field_types import UNKNOWN, FieldTypes
from nokv.tables.records.fields import Fields, MissingFieldError, Rows, elements_of
from nokv.tables.values import shown

BAD_RECORD: Final = (CodecError, LimitError, TableError)
"""The errors of a record whose entries cannot be computed."""
UNSEEN: Final = IndexDefinition((), False, 0, "ready")
"""Stands for an index that the program does not declare, until it has read the definition."""


class Index[R]:
    """An index on fields, on the result of a function of the record, or on fields and then a function.

        Index("email", unique=True)
        Index("address.city", "age", descending="age")
        Index("tags", each="tags", where={"state": "open"})
        Index(lambda user: user.email.lower(), unique=True)
        Index("shop", "state", local=True)
        Index("shop", lambda user: user.email.lower(), local=True)

    A function must return the same result for the same record in all programs. A tuple counts as several fields.

    Args:
        unique: no two records may have the same value, unless the value is or contains None.
        version: raise it when the results of a function change, so that programs with the old function cannot write.
        revision: raise it to state that an edited function, or an edited validator of an indexed field, gives the same
            results as before for every record.
        descending: the fields that are in descending order; for a function, positions in its result from 0.
        each: a list field. A record gets one entry for each element of the list, and a field such as "lines.price" is
            read from that element. For an index on a function that returns a list, pass True.
        where: only records with these values of fields, or for which this function is true, have entries.
        local: store the entries beside the records that have the same first field of the primary key, which must also
            be the first field of the index. A call for one value of this field then needs only one region. The
            results are the same as without this option. `Table` raises UsageError if the index cannot be local.

    Raises:
        TypeError: an argument is neither the name of a field nor a final function, or an option has the wrong type.
        UsageError: an option names a field that the index does not have.
    """

    @overload
    def __init__(
        self: Index[object],
        field: str,
        /,
        *fields: str,
        unique: bool = False,
        version: int = 0,
        revision: int = 0,
        descending: bool | str | Sequence[str] = (),
        each: str | None = None,
        where: Mapping[str, object] | Callable[[Any], object] | None = None,
        local: bool = False,
    ) -> None: ...
    @overload
    def __init__(
        self,
        function: Callable[[R], object],
        /,
        *,
        unique: bool = False,
        version: int = 0,
        revision: int = 0,
        descending: Sequence[int] = (),
        each: bool = False,
        where: Mapping[str, object] | Callable[[R], object] | None = None,
    ) -> None: ...
    @overload
    def __init__(
        self,
        field: str,
        /,
        *sources: str | Callable[[R], object],
        unique: bool = False,
        version: int = 0,
        revision: int = 0,
        descending: str | Sequence[str | int] = (),
        each: bool = False,
        where: Mapping[str, object] | Callable[[R], object] | None = None,
        local: bool = False,
    ) -> None: ...
    def __init__(
        self,
        *sources: str | Callable[[Any], object],
        unique: bool = False,
        version: int = 0,
        revision: int = 0,
        descending: bool | str | Sequence[str | int] = (),
        each: str | bool | None = None,
        where: Mapping[str, object] | Callable[[Any], object] | None = None,
        local: bool = False,
    ) -> None:
        self.function: Final[Callable[[R], object] | None] = sources[-1] if sources and callable(sources[-1]) else None
        self.condition: Final[Callable[[R], object] | None] = where if callable(where) else None
        has_function = self.function is not None
        names = sources[:-1] if has_function else sources
        fields = checked_fields("an index", names) if names or not has_function else ()
        if type(version) is not int:
            raise TypeError(f"the version of an index must be an int, not {type(version).__name__}")
        if type(revision) is not int:
            raise TypeError(f"the revision of an index must be an int, not {type(revision).__name__}")
        self.revision: Final = revision
        if type(local) is not bool:
            raise UsageError(f"local is {local!r}: pass True or False")
        self.definition: Final = IndexDefinition(
            fields,
            bool(unique),
            version,
            "ready",
            descending=_positions(descending, fields, has_function=has_function),
            each=_checked_each(each, () if has_function else fields),
            where=callable(where) or _constants(where),
            local=local,
            then_function=has_function and bool(fields),
        )

    def __repr__(self) -> str:
        return f"<Index {self.definition.describe()}>"

    def rows(self, record: R) -> Rows:
        """The results of the function."""
        assert self.function is not None
        result = call_program(self.function, record)
        results: Iterable[object] = call_program(tuple, elements_of(result)) if self.definition.each else (result,)
        return list(map(values.columns_of, results))

    def matches(self, record: R) -> bool:
        """The result of the function `where`."""
        assert self.condition is not None
        return bool(call_program(self.condition, record))


class Order:
    """Describes the keys of an index, and what a program knows about their types.

    If `name` is None, it describes the keys of the records.
    """

    def __init__(self, layout: Layout, name: str | None, index: IndexDefinition, types: Sequence[FieldTypes]) -> None:
        self.layout: Final = layout
        self.name: Final = name
        self.index: Final = index
        self.is_flat: Final = index.is_flat
        self.place: Final = layout.place(name, index)
        self.prefix: Final = self.place.prefix
        self.follow: Final = None if name is None else Follow(layout.records, PRIMARY_OFFSET)
        self.declared: Final = {
            (position, kind)
            for position, field in enumerate(types)
            for type_name in field.names.intersection(*field.by_kind.values())
            for kind in values.CLASSES.get(type_name, ())
            if field.is_declared
        }
        """The pairs (position of a column, class) that all kinds allow. Such values need no type check."""
        self.types_found: Final[set[tuple[int, str]]] = set()
        """The position and name of each type that a lookup has found in stored keys."""
        self.is_compared = False
        """Whether the stored keys were compared with the declared types."""
        self._types = types

    def types_of(self, position: int) -> FieldTypes:
        """The types of a column."""
        return self._types[position] if position < len(self._types) else UNKNOWN

    def checked_types(self, position: int, column: object) -> FieldTypes:
        """The types of a column of a lookup. Raises TypeError if `column` has another type."""
        types = self.types_of(position)
        given = values.type_name(column)
        if given is not None and given not in types.names:
            raise self.wrong_type(position, column, types.names)
        return types

    def check_kinds(self, columns: Sequence[object], position: int) -> None:
        """Raises TypeError if no kind that a lookup selects has the type of the column at `position`."""
        column = columns[position]
        given = values.type_name(column)
        conditions = {**self.index.constants, **dict(zip(self.index.fields, columns, strict=False))}
        expected = self.types_of(position).expected(conditions)
        if given not in expected:
            raise self.wrong_type(position, column, expected)

    def check_width(self, columns: Sequence[object]) -> None:
        """Raises TypeError for an exact lookup with more columns than fields, unless the keys can have more columns."""
        index = self.index
        if index.has_function or (self.is_flat and "tuple" in self.types_of(0).expected({})):
            return
        text = f"is ordered by ({', '.join(index.fields)}), but {columns!r:.80} stands for {len(columns)} fields"
        remedy = "for several values of one field, write AnyOf(*values)"
        raise TypeError(f"{subject(self.layout.name, self.name)} {text}: {remedy}")

    def wrong_type(self, position: int, column: object, expected: Iterable[str]) -> TypeError:
        """The error for a lookup whose `column` has none of the `expected` types."""
        field = f"the field {self.index.fields[position]!r}" if position < len(self._types) else "the value"
        return TypeError(
            f"{subject(self.layout.name, self.name)}: {field} has the type {' or '.join(sorted(expected))}, "
            f"but {column!r:.80} has the type {values.type_name(column)}"
        )

    @property
    def has_declared_types(self) -> bool:
        """Whether the record type restricts any of the fields."""
        return any(types.is_declared for types in self._types)

    def compare_key(self, key: bytes) -> None:
        """Raises TableError if the record type excludes the type of a column in a stored key."""
        for position, column in enumerate(values.columns_of(shown(self.place.value(key)))):
            self._compare_types(position, filter(None, [values.type_name(column)]))

    def compare_annex(self, definition: Definition, annex: Annex) -> None:
        """Raises TableError if the record type excludes the types for which the keys were created."""
        index = definition.indexes.get(self.name or "", UNSEEN)
        for position, field in enumerate(definition.key if self.name is None else index.fields):
            self._compare_types(position, annex.fields.get(field, StoredField()).types)

    def _compare_types(self, position: int, stored: Iterable[str]) -> None:
        """Raises TableError if the record type excludes all `stored` types of a column.

        Lookups with the declared types would miss the stored keys.
        """
        types = self.types_of(position)
        stored = sorted(stored)
        if types.is_declared and types.names and stored and types.names.isdisjoint(stored):
            remedy = "copy the records to a new table" if self.name is None else "replace the index"
            text = (
                f"has the field {self.index.fields[position]!r} as {' or '.join(stored)}, but the record type of this "
                f"program declares {' or '.join(sorted(types.names))}: keep the type, or {remedy}"
            )
            raise TableError(text, table=self.layout.name, index=self.name)


class Indexer[R]:
    """Computes the entries of one stored index."""

    def __init__(
        self,
        order: Order,
        rows: Callable[[Any], Rows],
        document: Callable[[bytes], object] | None,
        check: Callable[[Record[R]], None] | None = None,
    ) -> None:
        """Make the indexer of the index that `order` describes.

        Args:
            rows: extracts the values of the index from a record.
            document: decodes the stored bytes for `rows`. If it is None, `rows` gets the typed record.
            check: raises MissingFieldError for a record whose rows would be wrong.
        """
        assert order.name is not None
        self.name: Final[str] = order.name
        self.index: Final = order.index
        self.place: Final = order.place
        self.is_building: Final = order.index.state == "building"
        self._layout = order.layout
        self._rows = rows
        self._document = document
        self._check = check
        self._reads_fields = document is None and not order.index.needs_function
        self._flat_types = order.types_of(0) if order.is_flat else UNKNOWN

    def entries(self, record: Record[R]) -> list[bytes]:
        """The distinct keys of the entries of a record.

        Raises:
            RecordError: the index does not support a value, or its function has raised an error.
            LimitError: a key would be too long.
            TableError: the record lacks a field.
        """
        return self._rows_and_entries(record)[1]

    def new_entries(self, record: NewRecord[R], codec: RecordCodec[Any, R]) -> list[bytes]:
        """Like `entries`, but raises RecordError unless lookups and later writers will find these entries.

        If the indexed fields are equal in the program's object and in the decoded record, the codec preserves them, and
        every read gives the same values. Otherwise the record is decoded a second time to check that its entries are
        stable.
        """
        rows, entries = self._rows_and_entries(record)
        try:
            given = self._rows(record.given) if self._reads_fields else rows
        except MissingFieldError, TypeError:
            if not codec.was_reused(record):
                raise
            given = []
        is_kept = values.are_same(given, rows)
        if not (is_kept and self._reads_fields) or record.is_converted or record.given is record.typed:
            self.check_stable(entries, codec.decoded(record.primary, record.raw))
        if not is_kept and not codec.was_reused(record):
            before, after = (values.value_of(tuple(map(values.value_of, one))) for one in (given, rows))
            raise self._fault(record, not_kept(before, after))
        if self._flat_types.tuple_depth:
            self._check_distinct(record)
        return entries

    def check_stable(self, entries: list[bytes], again: Record[R]) -> None:
        """Raises RecordError unless a record that is decoded `again` has the same entries."""
        if entries != self.entries(again):
            raise self._fault(
                again,
                "the value is different each time that the record is read: if a default_factory fills a field, store "
                "the field by writing the record again, and do not exclude it from the codec; a function must depend "
                "only on the record",
            )

    def duplicate(self, entry: bytes, holder: bytes, primary: bytes) -> UniqueError:
        """The error for a record whose entry belongs to the record `holder`."""
        value = shown(self.place.value(entry))
        keys = (shown(holder), shown(primary))
        return UniqueError(table=self._layout.name, index=self.name, value=value, keys=keys, key=entry)

    def mismatch(self, entry: bytes, primary: bytes) -> TableError:
        """The error for a stored record that lacks an entry which this program computes."""
        text = (
            f"does not have the record {shown(primary)!r} under the value {shown(self.place.value(entry))!r} that "
            "this program computes. If a function, a migration, or the type or default of a field has changed the "
            "values, replace the index. If check() shows that only this record is damaged, delete it and write it again"
        )
        return TableError(text, table=self._layout.name, index=self.name)

    def _rows_and_entries(self, record: Record[R]) -> tuple[Rows, list[bytes]]:
        index = self.index
        place = self.place
        keys = []
        try:
            if self._check is not None:
                self._check(record)
            rows = self._rows(record.typed if self._document is None else self._document(record.raw))
            for row in rows:
                value = values.encode(row, index.descending) + values.END
                key = place.key(value) if index.local else place.prefix + value
                # As in SQL, a value with None may repeat in a unique index, so its entry needs the primary key.
                keys.append(key if index.unique and None not in row else key + record.primary)
        except MissingFieldError as error:
            text = f"needs the field {error.args[0]!r}, which the record {shown(record.primary)!r} does not have"
            raise TableError(text, table=self._layout.name, index=self.name) from error
        except (TypeError, *DECODE_ERRORS) as error:
            raise self._fault(record, str(error)) from error
        for key in keys:
            if len(key) > KEY_BYTES_MAX:
                limit = LimitError("key_bytes_max", KEY_BYTES_MAX, len(key))
                owner = f"{subject(self._layout.name, self.name)}, record {shown(record.primary)!r}"
                limit.args = (f"{owner}: the value is too long ({limit}): index a prefix or a hash",)
                raise limit
        return rows, keys if len(keys) < 2 else sorted(set(keys))

    def _check_distinct(self, record: Record[R]) -> None:
        """Raises RecordError if the indexed value is a tuple `(x,)` where `x` is None or could be the value itself.

        A flat index (`IndexDefinition.is_flat`) would store both values under the same key.
        """
        try:
            (value,) = Fields(self.index.fields).read(record.typed)
        except MissingFieldError:  # only other Structs of the tagged union have the field
            return
        if isinstance(value, tuple) and len(value) == 1 and (value[0] is None or not self._flat_types.is_always_tuple):
            text = f"{value!r:.80} would have the entry of {value[0]!r:.80}: add a second field to the index"
            raise self._fault(record, text)

    def _fault(self, record: Record[R], text: str) -> RecordError:
        return self._layout.record_error(record.primary, text, self.name)


class SearchedOrder(Order):
    """An index whose values a pending migration may change, so that its stored entries cannot be used.

    Lookups compute the entries from the records instead.
    """

    def __init__(self, order: Order, indexer: Indexer[Any], key_fields: tuple[str, ...]) -> None:
        super().__init__(order.layout, order.name, order.index, order._types)
        self.indexer: Final = indexer
        self.key_fields: Final = key_fields
        """The fields of the primary key. A lookup with a value for the first field searches only one partition."""


def checked_fields(owner: str, fields: Sequence[object]) -> tuple[str, ...]:
    """Check the names of fields. Raises TypeError."""
    if not fields or not all(isinstance(field, str) and all(field.split(".")) for field in fields):
        raise TypeError(f"{owner} takes the names of fields, not {fields!r:.80}")
    return cast("tuple[str, ...]", tuple(fields))


def why_not_local(index: IndexDefinition, key: Sequence[str]) -> str | None:
    """Why an index cannot be local in a table with these fields of the primary key, and the correction."""
    if not index.fields:
        return f"it is only on a function: declare Index({key[0]!r}, function, ...), store the result in a field"
    first = index.fields[0]
    if len(key) < 2:
        remedy = "add a second field to the key" if first == key[0] else f"declare the table with key={(first, *key)!r}"
        return f"the primary key has only the field {key[0]!r}: {remedy}"
    if first != key[0]:
        wanted = ", ".join(map(repr, dict.fromkeys((key[0], *index.fields))))
        return f"it does not begin with the first field of the primary key: declare Index({wanted}, ...)"
    if 0 in index.descending:
        return f"its first field {first!r} is descending: name only later fields in descending"
    if isinstance(index.each, str) and f"{first}.".startswith(f"{index.each}."):
        return f"each applies to its first field {first!r}: name a later field in each"
    return f"its only field is {first!r}: add a second field or a where, use scan()" if index.is_flat else None


def _positions(
    descending: bool | str | Sequence[str | int], fields: tuple[str, ...], *, has_function: bool
) -> tuple[int, ...]:
    """The positions of the descending columns. The columns that a function returns are numbered after the fields."""
    if descending is False or (descending is True and not has_function):
        return tuple(range(len(fields) * descending))
    wanted: dict[type, str] = {}
    if fields:
        wanted[str] = "names of fields"
    if has_function:
        wanted[int] = "a list of positions in the result of the function, such as [0]"
    given = [descending] if isinstance(descending, str) else descending
    if not isinstance(given, list | tuple) or not all(type(one) in wanted for one in given):
        raise TypeError(f"descending takes {' or '.join(wanted.values())}, not {descending!r:.80}")
    positions = set()
    for one in given:
        if one in fields:
            positions.add(fields.index(one))
        elif one in range(KEY_BYTES_MAX):
            positions.add(len(fields) + one)
        else:
            raise UsageError(f"descending has {one!r:.80}, which is not a field of the index")
    return tuple(sorted(positions))


def _checked_each(each: str | bool | None, fields: tuple[str, ...]) -> str | bool:
    if each is None or each is False or (each is True and not fields):
        return bool(each)
    if not fields or not isinstance(each, str):
        raise TypeError(f"each takes {'the name of a list field' if fields else 'True'}, not {each!r:.80}")
    if not any(f"{field}.".startswith(f"{each}.") for field in fields):
        raise UsageError(f"each is {each!r:.80}, but the index has neither this field nor a field of its elements")
    return each


def _constants(where: object) -> dict[str, Constant] | bool:
    if where is None:
        return False
    if not isinstance(where, Mapping):
        raise TypeError(f'where takes values of fields, such as {{"state": "open"}}, or a function, not {where!r:.80}')
    found: dict[str, Constant] = {}
    for field in checked_fields("where", list(where)):
        value = where[field].value if isinstance(where[field], Enum) else where[field]
        if not isinstance(value, Constant) or (isinstance(value, float) and not math.isfinite(value)):
            raise TypeError(f"where compares with str, numbers, Enum and None, not {value!r:.80}: use a function")
        found[field] = value
    return found
