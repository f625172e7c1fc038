"""Derives the next definition and annex of a table from what a program declares. `create` and `migrate` store them."""

from collections.abc import Container, Iterable, Mapping
from functools import partial
from typing import Any

from msgspec import structs

from nokv.client.errors import UsageError
from nokv.tables import values
from nokv.tables.definition import Annex, Definition, IndexDefinition, IndexState
from nokv.tables.errors import IndexNotReadyError, TableError, log, subject
from nokv.tables.history import History
from nokv.tables.indexers import Indexers
from nokv.tables.records.field_types import field_types, lacks, literal_values, unsupported_type
from nokv.tables.schema import Schema


def stored_or_new[R](schema: Schema[Any, R], found: Mapping[bytes, bytes]) -> tuple[Definition, Annex, History]:
    """Decode a table's definition, annex and history from the keys in `found`.

    If the table does not exist, this describes a new table whose `created_ts` is 0. Raises TableError or UsageError.
    """
    layout = schema.layout
    newest = schema.versions.newest
    if (raw := found.get(layout.definition)) is None or layout.decoded(raw).state == "dropping":
        _check_declaration(schema, None, schema.key.index)
        annex = Annex({field: schema.stored_field(field) for field in schema.key.fields})
        return Definition(schema.key.fields, schema.codec_name, {}, "ready", 0, newest, newest), annex, History()
    definition = schema.accept(raw).definition
    annex = layout.decoded_annex(found.get(layout.annex)).for_fields_of(definition)
    Indexers(schema, definition, annex).check_types()
    return definition, annex, layout.decoded_history(found.get(layout.history))


def with_indexes[R](
    schema: Schema[Any, R],
    definition: Definition,
    annex: Annex,
    added: Mapping[str, IndexDefinition],
    state: IndexState,
) -> tuple[Definition, Annex]:
    """Add the indexes in `added`, which come from `missing_indexes`, to copies of the definition and the annex."""
    for name, index in added.items():
        definition = definition.with_index(name, index.in_state(state))
        own = schema.indexes[name].definition.used_fields.items()
        fields = {field: schema.stored_field(*one) for field, one in zip(index.used_fields, own, strict=True)}
        dropped = annex.dropped | {name: [other for other in annex.dropped.get(name, ()) if other != index]}
        annex = Annex(fields | annex.fields, {key: one for key, one in dropped.items() if one})
    return definition, annex


def raised[R](schema: Schema[Any, R], definition: Definition, annex: Annex) -> tuple[Definition, Annex]:
    """The definition and the annex after `migrate` has raised the table to the program's version and field names."""
    names = dict(zip(definition.key, schema.key.fields, strict=True))
    indexes = definition.indexes.copy()
    for name, stored in definition.maintained.items():
        indexes[name] = schema.index(definition, name, may_differ=True)
        names.update(zip(stored.used_fields, indexes[name].used_fields, strict=True))
    fields = {names[field]: stored for field, stored in annex.fields.items() if field in names}
    for field, one in fields.items():
        if one.path:  # a function may have changed the alias
            path = schema.versions.name_now(definition.version, one.path)
            is_known = schema.versions.only_rename(definition.version)
            fields[field] = structs.replace(one, path=path) if is_known else schema.stored_field(field)
    indexes |= {name: indexes[name].in_state("dropping") for name in schema.replaced(definition)}
    dropped = {name: [schema.in_own_names(one, definition) for one in all_] for name, all_ in annex.dropped.items()}
    after = structs.replace(definition, key=schema.key.fields, indexes=indexes, version=schema.versions.newest)
    return after, Annex(fields, dropped).for_fields_of(after)


def check_enforced[R](schema: Schema[Any, R], definition: Definition, names: Iterable[str]) -> None:
    """Raises TableError unless the unique indexes among these are ready, and have the values that the program reads."""
    for name in names:
        if not schema.indexes[name].definition.unique:
            continue
        try:
            schema.ready_index(definition, name)
            if name in schema.searched(definition, History()) or schema.has_migrated_input(name, definition):
                text = "has a field that a migration changes, so it can miss duplicates until migrate() has completed"
                raise IndexNotReadyError(text, table=schema.layout.name, index=name)
        except TableError as error:
            error.args = (f"{error}. This unique index is not enforced: to start anyway, pass require_unique=False",)
            raise


def missing_indexes[R](
    schema: Schema[Any, R], definition: Definition, annex: Annex, restored: Container[str], *, warns: bool = False
) -> dict[str, IndexDefinition]:
    """The declared indexes to add now, with the names that their fields have in the version of the table."""
    missing = {}
    for name, index in schema.indexes.items():
        declared = index.definition
        was_dropped = any(schema.is_same(declared, other, definition) for other in annex.dropped.get(name, ()))
        if name in definition.indexes and not is_dropping(definition, name):
            schema.index(definition, name, may_differ=was_dropped)
        elif was_dropped and name not in restored:
            text = "%s was dropped, so it is not created: remove it from the program, or pass restore_dropped=True"
            if warns:
                log.warning(text, subject(schema.layout.name, name))
        else:
            _check_declaration(schema, name, declared)
            if not schema.waits_for_migration(declared, definition):
                missing[name] = declared.renamed(partial(schema.versions.name_in, definition.version))
    return missing


def _check_declaration[R](schema: Schema[Any, R], name: str | None, index: IndexDefinition) -> None:
    """Raises UsageError if the record type shows that no record can have an entry."""
    owner = subject(schema.layout.name, name)
    record_type = schema.record_type
    for field, each in index.used_fields.items():
        if lacks(record_type, field, each):
            hint = f", or {each!r} is not a list" if isinstance(each, str) else ""
            raise UsageError(f"{owner}: the record type has no field {field!r}{hint}")
        if (kind := unsupported_type(record_type, field, each)) is not None:
            hint = f"pass each={field!r} for its elements" if kind in ("list", "set") else "name one of its fields"
            raise UsageError(f"{owner}: the field {field!r} is a {kind}, which has no order: {hint}")
    for field, value in index.constants.items():
        if value is None:
            continue
        types = field_types(record_type, schema.codec_name, field)
        names = types.expected(index.constants) or types.names
        if values.type_name(value) not in names:
            raise UsageError(f"{owner}: where has {value!r} for {field!r}, whose type is {' or '.join(sorted(names))}")
        if (literals := literal_values(record_type, field)) and value not in literals:
            allowed = " or ".join(dict.fromkeys(map(repr, literals)))
            raise UsageError(f"{owner}: where has {value!r:.80} for {field!r}, which is always {allowed}")


def unfinished_drops[R](schema: Schema[Any, R], definition: Definition) -> list[str | None]:
    """The declared indexes that are being dropped. None stands for the table."""
    if definition.state == "dropping":
        return [None]
    return [name for name in schema.indexes if is_dropping(definition, name)]


def is_dropping(definition: Definition, index: str | None) -> bool:
    dropped = definition if index is None else definition.indexes.get(index)
    return dropped is not None and dropped.state == "dropping"
