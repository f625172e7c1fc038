"""Writes a record that a person has edited as JSON, through the table object of a program. So the program's
migrations, validators and index functions run, as for its own writes."""

import math
from contextlib import suppress
from typing import Any

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import CodecError, NokvError, UsageError
from nokv.client.key_range import prefix_end
from nokv.tables import values
from nokv.tables._async import definitions
from nokv.tables._async.table import AsyncTable
from nokv.tables.definition import CodecName, Definition
from nokv.tables.records.printed import (
    Correction,
    Edited,
    Origin,
    Printed,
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


async def put_printed(table: AsyncTable[Any, Any], db: AsyncClient, edited: Edited, if_unchanged: bool) -> Correction:
    """Put a record in one transaction. A record that exists keeps its expiry, and is not written if it is unedited.

    With `if_unchanged`, the record must have an origin. It is skipped if nobody has edited it, and refused if the write
    would overrule another state than the printed one.

    Raises:
        CodecError: the text cannot be decoded exactly. UsageError: the version is missing, or `if_unchanged` refuses.
        NokvError: as for `put`. Any error of an index function.
    """
    schema = table._schema
    origin = edited.origin

    async def put(tx: AsyncTxn) -> Correction:
        definition = (await definitions.read(tx, schema)).definition
        codec = definition.codec
        given = Printed(_only_version(schema, definition) if edited.version is None else edited.version, edited.text)
        if if_unchanged and origin is not None and origin.is_shown(given):
            return Correction(values.shown(origin.primary), "skipped")

        record, is_exact = decoded(schema.records, given, codec, schema.versions.newest)
        key = schema.records.key_of(record)
        primary = schema.key.encode(key)
        old = await tx.get(schema.layout.records + primary)
        if if_unchanged and origin is not None:
            _check_key(origin, key, primary)
        if old is not None and is_unedited(given, old, codec):
            return Correction(key, "unchanged")
        correction = _correction(key, primary, given, origin, old, codec)
        if if_unchanged:
            _check_unchanged(correction)
        if old is None and edited.omitted:
            lacks = f"{key!r} does not exist, and the JSON lacks the {' and the '.join(edited.omitted)}"
            remedy = 'put it in a program, or remove "omitted" to put it as it is shown'
            raise CodecError(f"{lacks} of the original record: {remedy}")

        raw = stored_form(given, codec, old)
        # Decoding the same bytes again would generate new defaults, and so perhaps another key.
        if not is_exact or raw != stored_form(given, codec):
            record = schema.records.decode(raw)
        await _write(table, tx, record, given, raw, old)
        return correction

    correction = await db.run(put, isolation="snapshot")
    is_written = correction.result in ("created", "updated")
    if (
        is_written
        and not correction.exact_key
        and (origin is None or origin.primary != schema.key.encode(correction.key))
    ):
        with suppress(NokvError):  # the record is written, and this read only serves a warning
            exact = await _exact_key(db, schema.layout.records, (), values.columns_of(correction.key))
            return correction._replace(exact_key=exact)
    return correction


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


def _correction(
    key: object, primary: bytes, given: Printed, origin: Origin | None, old: bytes | None, codec: CodecName
) -> Correction:
    """What a write of `given` over `old` does, and why it may be a mistake."""
    exact_key = None
    is_outdated = False
    if origin is not None and origin.primary == primary:
        is_outdated = not origin.is_stored(old)
    elif origin is not None:
        is_outdated = old is not None
        exact_key = listed if _is_rounded_key(key, listed := values.shown(origin.primary)) else None
    if old is None:
        return Correction(key, "created", exact_key=exact_key, is_outdated=is_outdated)
    before = printed(old, codec)
    rounded = tuple(rounded_values(given.text, before.text))
    return Correction(
        key, "updated", tuple(lost_time_zones(given, before)), rounded, exact_key, is_outdated, before.text
    )


def _check_key(origin: Origin, key: object, primary: bytes) -> None:
    if primary == origin.primary:
        return
    listed = values.shown(origin.primary)
    if _is_rounded_key(key, listed):
        raise UsageError(f"the key {key!r} is the rounded form of the key {listed!r}: {ROUNDING_REMEDY}")
    raise UsageError(f"the key {listed!r} was edited to {key!r}: put the new record without --if-unchanged")


def _check_unchanged(correction: Correction) -> None:
    if correction.is_outdated and correction.replaced is None:
        raise UsageError(f"the record {correction.key!r} is gone since it was listed: remove its line")
    if correction.is_outdated:
        raise UsageError(f"the record {correction.key!r} has changed since it was listed: get it again, and edit that")
    for path, given, stored in correction.rounded:
        raise UsageError(f"{given} at `{path}` is the rounded form of the stored {stored}: {ROUNDING_REMEDY}")


def _is_rounded_key(key: object, exact: object) -> bool:
    given, stored = values.columns_of(key), values.columns_of(exact)
    pairs = zip(given, stored, strict=False)
    return len(given) == len(stored) and given != stored and all(a == b or is_rounded_form(a, b) for a, b in pairs)


async def _exact_key(
    db: AsyncClient, prefix: bytes, known: tuple[object, ...], given: tuple[object, ...]
) -> object | None:
    """Search a stored primary key that begins with the columns `known`, and whose rounded form is `given`."""
    rest = given[len(known) :]
    base = prefix + values.encode(known)
    if not any(map(may_be_rounded, rest)):
        is_found = known + rest != given and await db.exists(base + values.encode(rest))
        return values.value_of(known + rest) if is_found else None
    if not may_be_rounded(number := rest[0]):
        return await _exact_key(db, prefix, (*known, number), given)

    # Visit each stored value near the number once, because a whole partition may begin with it.
    distance = int(math.ulp(number))
    start, end = (base + values.encode([bound]) for bound in (number - distance, number + distance + 1))
    while keys := [pair.key async for pair in db.scan(start, end, limit=1, keys_only=True)]:
        column = values.decode(keys[0][len(base) :])[0]
        is_candidate = column == number or is_rounded_form(number, column)
        if is_candidate and (exact := await _exact_key(db, prefix, (*known, column), given)) is not None:
            return exact
        start = prefix_end(base + values.encode([column]))
    return None
