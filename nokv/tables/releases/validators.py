"""Refuses a release that has other validators for an indexed field than the releases that may write beside it.

A trial compares only the present records. If an older release later stores a value that a new validator changes, the
entry has the old value, and lookups of the new release miss the record. So the program must either state that the
results are equal (`Index.revision`), or convert the field with a migration, after which `migrate` corrects the entries.

`History.validators` has the hashes under a *label*: the version of Python, the record version, and the highest revision
of the declared indexes that use the field. It includes the fields without an index, so that a release that adds an
index is compared with the release that has started last.
"""

from collections.abc import Container
from typing import Any

from nokv.tables.definition import Definition
from nokv.tables.errors import TableError
from nokv.tables.history import RELEASES_MAX, History
from nokv.tables.inference import COMPILER
from nokv.tables.schema import Schema


def edited_validators[R](
    schema: Schema[Any, R], definition: Definition, history: History, added: Container[str] = ()
) -> list[TableError]:
    """An error for each declared index, stored or `added`, that uses a field with edited validators."""
    newest = schema.versions.newest
    errors = []
    for name, fields in schema.index_inputs.items():
        # A new index on a function stops the writes of all releases that do not declare it.
        is_shared = name in added and not schema.indexes[name].definition.needs_function
        if not is_shared and name not in definition.maintained:
            continue
        versions = [newest] if _is_migrated(schema, definition, name) else range(definition.version, newest + 1)
        for field in fields:
            own = schema.validator_digests[field]
            revision = _revision(schema, field)
            if any(history.validators.get(_label(one, revision), {}).get(field, own) != own for one in versions):
                text = (
                    f"depends on the field {field!r}, whose validators differ from those of an earlier release, so "
                    f"lookups could miss its writes. If both give equal values, pass revision={revision + 1} to the "
                    "index. Otherwise add a migration whose function converts the field, and name it in `changes`"
                )
                errors.append(TableError(text, table=schema.layout.name, index=name))
                break
    return errors


def recorded_validators[R](
    schema: Schema[Any, R], definition: Definition, history: History
) -> dict[str, dict[str, str]]:
    """`History.validators` after the start of a release that has passed its trial."""
    indexed = set[str]()
    checked = set[str]()
    for name, index in definition.maintained.items():
        indexed.update(schema.in_own_names(index, definition).attributes)
        checked.update(schema.index_inputs.get(name, ()))

    stored = {label: digests.copy() for label, digests in history.validators.items()}
    for field, own in schema.validator_digests.items():
        if field in checked or field not in indexed:
            stored.setdefault(_label(schema.versions.newest, _revision(schema, field)), {})[field] = own
    return dict(list(stored.items())[-RELEASES_MAX:])


def with_validators[R](schema: Schema[Any, R], definition: Definition) -> set[str]:
    """The stored indexes on fields that a validator of this program may change."""
    return {
        name
        for name, index in definition.maintained.items()
        if any(map(schema.validator_digests.get, schema.in_own_names(index, definition).attributes))
    }


def _is_migrated[R](schema: Schema[Any, R], definition: Definition, name: str) -> bool:
    """Whether lookups in a declared index search the records until `migrate` has stopped the older releases."""
    index = schema.indexes[name].definition
    return not schema.keeps_values(index, definition.version) or schema.has_migrated_input(name, definition)


def _revision[R](schema: Schema[Any, R], field: str) -> int:
    return max((schema.indexes[name].revision for name, one in schema.index_inputs.items() if field in one), default=0)


def _label(version: int, revision: int) -> str:
    return f"{COMPILER}{version}.{revision}"
