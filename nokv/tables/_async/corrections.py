"""Writes a record that a person has edited as JSON, through the table object of a program. So the program's
migrations, validators and index functions run, as for its own writes."""

import math
from typing import Any, Final

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import CodecError, UsageError
from nokv.client.key_range import prefix_end
from nokv.tables import values
from nokv.tables._async import definitions
from nokv.tables._async.table import AsyncTable
from nokv.tables.definition import Definition
from nokv.tables.records.printed import (
    Correction,
    Edited,
    LossError,
    Origin,
    Printed,
    PutMode,
    decoded,
    ignored_fields,
    is_unedited,
    lost_time_zones,
    overwritten_fields,
    printed,
    stored_form,
)
from nokv.tables.records.rounding import ROUNDING_REMEDY, is_rounded_form, may_be_rounded, rounded_values
from nokv.tables.schema import Schema

_ROUNDING_REMEDIES: Final = f"{ROUNDING_REMEDY}, or give --replace if you mean this number"


async def put_printed(table: AsyncTable[Any, Any], db: AsyncClient, edited: Edited, mode: PutMode) -> Correction:
    """Put a record in one transaction. A record that exists keeps its expiry, and is not written if it is unedited.

    Unless the mode is "replace", a record with an origin is skipped if nobody has edited it.

    Raises:
        LossError: the write would overrule another state than the printed one, or store a value that an editor has
            damaged.
        CodecError: the text cannot be decoded exactly. UsageError: the version is missing.
        NokvError: as for `put`. Any error of an index function.
    """
    schema = table._schema
    records = schema.layout.records
    origin = edited.origin

    async def put(tx: AsyncTxn) -> Correction:
        definition = (await definitions.read(tx, schema)).definition
        codec = definition.codec
        given = Printed(_only_version(schema, definition) if edited.version is None else edited.version, edited.text)
        if mode != "replace" and origin is not None and origin.is_shown(given):
            old = await tx.get(records + origin.primary)
            differs = old is None or not origin.is_shown(printed(old, codec))
            return Correction(values.shown(origin.primary), "skipped", differs)

        record, is_exact = decoded(schema.records, given, codec, schema.versions.newest)
        key = schema.records.key_of(record)
        primary = schema.key.encode(key)
        old = await tx.get(records + primary)
        if origin is not None and primary != origin.primary:
            _check_edited_key(key, values.shown(origin.primary), mode)
        if old is not None and is_unedited(given, old, codec):
            return Correction(key, "unchanged")

        if mode != "replace":
            await _check_origin(tx, records, key, origin, old)
            if old is not None:
                _check_values(given, printed(old, codec))
        if old is None and edited.omitted:
            lacks = f"{key!r} does not exist, and the JSON lacks the {' and the '.join(edited.omitted)}"
            remedy = 'put it in a program, or remove "omitted" to put it as it is shown'
            raise CodecError(f"{lacks} of the original record: {remedy}")

        if mode != "check":
            raw = stored_form(given, codec, old)
            # Decoding the same bytes again would generate new defaults, and so perhaps another key.
            if not is_exact or raw != stored_form(given, codec):
                record = schema.records.decode(raw)
            await _write(table, tx, record, given, raw, old)
        return Correction(key, "created" if old is None else "updated")

    return await db.run(put, isolation="snapshot")


async def _write(
    table: AsyncTable[Any, Any], tx: AsyncTxn, record: object, given: Printed, raw: bytes, old: bytes | None
) -> None:
    """Put the record whose stored form is `raw`. Raises CodecError if a part of the edit would have no effect."""
    schema = table._schema
    if old is not None and given.version < schema.versions.newest:
        for name in overwritten_fields(schema.records, given, raw, printed(old, schema.codec_name)):
            fault = f"a migration overwrites the field {name!r} of a record of version {given.version}"
            raise CodecError(f"{fault}: edit the fields of that version, or raise the version too")
    stored_key = schema.layout.records + schema.key.encode(schema.records.key_of(record))
    await table.on(tx).put(record, keep_ttl=True)
    await tx.confirm()  # repairs the entries that the record keeps, as a put on a client does

    # The write keeps the stored fields that the type lacks, so it would silently ignore a change of such a field.
    written = ignored_fields(schema.records, await tx.get(stored_key))
    wanted = ignored_fields(schema.records, raw)
    before = ignored_fields(schema.records, old)
    if changed := (wanted - written - before) | ((written & before) - wanted):
        path, _value = min(changed)
        raise CodecError(f"the record type has no field {path!r}, so it cannot be added, changed or removed")


def _only_version(schema: Schema[Any, Any], definition: Definition) -> int:
    newest = max(definition.version, schema.versions.newest)
    if definition.oldest < newest:
        text = f"the record has no version, but the table has the versions {definition.oldest} to {newest}"
        raise UsageError(f"{text}: edit the output of nokv table get --json")
    return newest


def _check_edited_key(key: object, listed: object, mode: PutMode) -> None:
    """Check a key that differs from the listed one. No mode accepts its rounded form, which is never meant."""
    if _is_rounded_key(key, listed):
        raise LossError(f"the key {key!r} is the rounded form of the key {listed!r}: {ROUNDING_REMEDY}")
    if mode != "replace":
        remedy = 'to put a record with that key, remove "edit" or give --replace'
        raise LossError(f"the key {listed!r} was edited to {key!r}: {remedy}")


async def _check_origin(tx: AsyncTxn, records: bytes, key: object, origin: Origin | None, old: bytes | None) -> None:
    """Check that `old` is the record that the person has meant to replace."""
    if origin is None:
        if (exact := await _exact_key(tx, records, (), values.columns_of(key))) is not None:
            raise LossError(f"the key {key!r} is the rounded form of the stored key {exact!r}: {_ROUNDING_REMEDIES}")
    elif old is None:
        raise LossError(f"the record {key!r} is gone since it was listed: remove its line, or create it with --replace")
    elif not origin.is_stored(old):
        remedy = "get it again and edit that, or overwrite the change with --replace"
        raise LossError(f"the record {key!r} has changed since it was listed: {remedy}")


def _check_values(given: Printed, old: Printed) -> None:
    """Check that the editor has not damaged a value."""
    for path, number, stored in rounded_values(given.text, old.text):
        raise LossError(f"{number} at `{path}` is the rounded form of the stored {stored}: {_ROUNDING_REMEDIES}")
    for path in lost_time_zones(given, old):
        fault = f"the time at `{path}` has lost its zone, so lookups by times with a zone would miss it"
        raise LossError(f"{fault}: add Z or an offset, or give --replace if you mean it")


def _is_rounded_key(key: object, exact: object) -> bool:
    given, stored = values.columns_of(key), values.columns_of(exact)
    pairs = zip(given, stored, strict=False)
    return len(given) == len(stored) and given != stored and all(a == b or is_rounded_form(a, b) for a, b in pairs)


async def _exact_key(
    tx: AsyncTxn, prefix: bytes, known: tuple[object, ...], given: tuple[object, ...]
) -> object | None:
    """Search a stored primary key that begins with the columns `known`, and whose rounded form is `given`."""
    rest = given[len(known) :]
    base = prefix + values.encode(known)
    if not any(map(may_be_rounded, rest)):
        is_found = known + rest != given and await tx.exists(base + values.encode(rest))
        return values.value_of(known + rest) if is_found else None
    if not may_be_rounded(number := rest[0]):
        return await _exact_key(tx, prefix, (*known, number), given)

    # Visit each stored value near the number once, because a whole partition may begin with it.
    distance = int(math.ulp(number))
    start, end = (base + values.encode([bound]) for bound in (number - distance, number + distance + 1))
    while keys := [pair.key async for pair in tx.scan(start, end, limit=1, keys_only=True)]:
        column = values.decode(keys[0][len(base) :])[0]
        is_candidate = column == number or is_rounded_form(number, column)
        if is_candidate and (exact := await _exact_key(tx, prefix, (*known, column), given)) is not None:
            return exact
        start = prefix_end(base + values.encode([column]))
    return None
