"""Refuses a release that has other validators for an indexed field than the releases that may write beside it.

A trial compares only the present records. If an older release later stores a value that a new validator changes, the
entry has the old value, and lookups of the new release miss the record. So the program must either state that the
results are equal (`Index.revision`), or convert the field with a migration, after which `migrate` corrects the entries.

`History.validators` has the hashes under a *label*: the version of Python, the record version, and the highest revision
of the declared indexes that use the field. A field without an index collects the hashes of all releases, and an
index can be added only if they are equal. `retire_other_releases` removes the hashes of other releases.
"""

from collections.abc import Container
from itertools import count, product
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
        is_new = name in added and not schema.indexes[name].definition.needs_function
        if not is_new and name not in definition.maintained:
            continue

        versions = [newest] if _is_migrated(schema, definition, name) else range(definition.version, newest + 1)
        for field, version in product(fields, versions):
            own = schema.validator_digests[field]
            digests = history.validators.get(_label(version, _revision(schema, field)), {})
            known = digests.get(schema.versions.name_in(version, field), [own])
            if own not in known or (is_new and len(known) > 1):
                errors.append(_refusal(schema, history, name, field))
                break
    return errors


def _refusal[R](schema: Schema[Any, R], history: History, index: str, field: str) -> TableError:
    revisions = count(_revision(schema, field) + 1)
    free = next(
        one for one in revisions if field not in history.validators.get(_label(schema.versions.newest, one), {})
    )
    text = (
        f"depends on the field {field!r}, whose validators differ from those of another release, so lookups could "
        f"miss records. If both give equal values, pass revision={free} to the index. If no other release runs any "
        "more, call retire_other_releases(). Otherwise add a migration whose function converts the field"
    )
    return TableError(text, table=schema.layout.name, index=index)


def recorded_validators[R](
    schema: Schema[Any, R], definition: Definition, history: History
) -> dict[str, dict[str, list[str]]]:
    """`History.validators` after the start of a release that has passed its trial."""
    indexed = set[str]()
    checked = set[str]()
    for name, index in definition.maintained.items():
        indexed.update(schema.named_fields(schema.in_own_names(index, definition)))
        checked.update(schema.index_inputs.get(name, ()))

    stored = {label: digests.copy() for label, digests in history.validators.items()}
    for field, own in schema.validator_digests.items():
        if field in checked or field not in indexed:
            digests = stored.setdefault(_label(schema.versions.newest, _revision(schema, field)), {})
            if own not in (known := digests.get(field, [])):
                digests[field] = [own] if field in checked else [*known, own][-RELEASES_MAX:]
    return dict(list(stored.items())[-RELEASES_MAX:])


def with_validators[R](schema: Schema[Any, R], definition: Definition) -> set[str]:
    """The stored indexes on fields that a validator of this program may change."""
    return {
        name
        for name, index in definition.maintained.items()
        if schema.validators_of(schema.named_fields(schema.in_own_names(index, definition)))
    }


def _is_migrated[R](schema: Schema[Any, R], definition: Definition, name: str) -> bool:
    """Whether lookups in a declared index search the records until `migrate` has stopped the older releases."""
    index = schema.indexes[name].definition
    return not schema.keeps_values(index, definition.version) or schema.has_migrated_input(name, definition)


def _revision[R](schema: Schema[Any, R], field: str) -> int:
    return max((schema.indexes[name].revision for name, one in schema.index_inputs.items() if field in one), default=0)


def _label(version: int, revision: int) -> str:
    return f"{COMPILER}{version}.{revision}"
