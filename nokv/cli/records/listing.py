"""`nokv table get` and `nokv table find`: records as they are stored, without defaults and migrations."""

from collections.abc import Iterable

import click
import msgspec

import nokv
from nokv.cli.common.entry import CommandError
from nokv.cli.common.output import json_lines, write_line
from nokv.cli.records.lookups import Lookup, Stored, Wanted
from nokv.cli.table_reports import RECORD_SCHEMA
from nokv.runtime.exit_codes import EXIT_DEGRADED
from nokv.tables.definition import CodecName
from nokv.tables.records.printed import Origin, printed, shows_types


def print_records(
    snapshot: nokv.Snapshot, name: str, wanted: Wanted, *, as_json: bool, is_whole_key: bool = False
) -> None:
    """Print the selected records. Raises CommandError if no record matches."""
    lookup = Lookup(snapshot, name, wanted)
    codec = lookup.definition.codec
    count = 0
    for chunk in [lookup.by_whole_key()] if is_whole_key else lookup.chunks():
        count += len(chunk)
        if as_json:
            click.echo(record_lines(name, codec, chunk, for_edit=True), nl=False)
            continue
        for _primary, raw, _expires in chunk:
            write_line((printed(raw, codec).text,), as_hex=False)

    if not count:
        index = lookup.order.index
        has_other_fields = wanted.texts and not index.has_function and len(index.fields) != len(wanted.texts)
        hint = f": the fields are {list(index.fields)}" if has_other_fields else ""
        raise CommandError(f"not found{hint}", EXIT_DEGRADED)


def record_lines(table: str, codec: CodecName, records: Iterable[Stored], *, for_edit: bool = False) -> str:
    """One JSON object for each record, with its table, its version and what the JSON omits."""
    objects = []
    for primary, raw, expires in records:
        version, text = printed(raw, codec)
        fields: dict[str, object] = {"table": table, "version": version, "record": msgspec.Raw(text)}
        if omitted := ["expiry"] * expires + ["types"] * (not shows_types(raw, codec)):
            fields["omitted"] = omitted
        if for_edit:
            fields["edit"] = Origin.of(primary, raw, codec).text()
        objects.append(fields)
    return json_lines(RECORD_SCHEMA, objects)
