"""Writes a record that a person has edited as JSON, through the table object of a program. So the program's
migrations, validators and index functions run, as for its own writes."""

from typing import Any

import msgspec

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import CodecError, UsageError
from nokv.tables._async import definitions
from nokv.tables._async.table import AsyncTable
from nokv.tables.definition import DECODE_ERRORS, Definition
from nokv.tables.records.printed import (
    Correction,
    Edited,
    Printed,
    ignored_fields,
    is_unedited,
    lost_time_zones,
    overwritten_fields,
    printed,
    stored_form,
)
from nokv.tables.schema import Schema


async def put_printed(table: AsyncTable[Any, Any], db: AsyncClient, edited: Edited) -> Correction:
    """Put a record in one transaction. A record that exists keeps its expiry, and is not written if it is unedited.

    Raises:
        CodecError: the text cannot be decoded exactly. UsageError: the version is missing.
        NokvError: as for `put`. Any error of an index function.
    """
    schema = table._schema
    text, version, omitted = edited

    async def put(tx: AsyncTxn) -> Correction:
        definition = (await definitions.read(tx, schema)).definition
        given = Printed(_only_version(schema, definition) if version is None else version, text)
        key = schema.records.key_of(_record_for_key(schema, definition, given))
        stored_key = schema.layout.records + schema.key.encode(key)
        old = await tx.get(stored_key)
        if old is not None and is_unedited(given, old, definition.codec):
            return Correction(key, "unchanged")
        if old is None and omitted:
            lacks = f"{key!r} does not exist, and the JSON lacks the {' and the '.join(omitted)} of the original record"
            raise CodecError(f'{lacks}: put it in a program, or remove "omitted" to put it as it is shown')

        raw = stored_form(given, definition.codec, old)
        if old is not None and given.version < schema.versions.newest:
            for name in overwritten_fields(schema.records, given, raw, printed(old, definition.codec)):
                fault = f"a migration overwrites the field {name!r} of a record of version {given.version}"
                raise CodecError(f"{fault}: edit the fields of that version, or raise the version too")
        await table.on(tx).put(schema.records.decode(raw), keep_ttl=True)

        # The write keeps the stored fields that the type lacks, so it would silently ignore a change of such a field.
        written = ignored_fields(schema.records, await tx.get(stored_key))
        wanted = ignored_fields(schema.records, raw)
        if changed := (wanted - written - ignored_fields(schema.records, old)) | (written - wanted):
            path, _value = min(changed)
            raise CodecError(f"the record type has no field {path!r}, so it cannot be added, changed or removed")
        if old is None:
            return Correction(key, "created")
        return Correction(key, "updated", tuple(lost_time_zones(given, printed(old, definition.codec))))

    return await db.run(put)


def _only_version(schema: Schema[Any, Any], definition: Definition) -> int:
    newest = max(definition.version, schema.versions.newest)
    if definition.oldest < newest:
        text = f"the record has no version, but the table has the versions {definition.oldest} to {newest}"
        raise UsageError(f"{text}: edit the output of nokv table get --json")
    return newest


def _record_for_key(schema: Schema[Any, Any], definition: Definition, given: Printed) -> object:
    """Decode a record before the stored record is known. In MessagePack, its bytes are still texts then."""
    try:
        return schema.records.decode(stored_form(given, definition.codec))
    except CodecError:
        if definition.codec != "msgpack" or given.version != schema.versions.newest:
            raise
        try:
            return msgspec.json.decode(given.text, type=schema.records.record_type)
        except DECODE_ERRORS as error:
            raise CodecError(str(error)) from error
        except TypeError:  # msgspec does not support the type
            pass
        raise
