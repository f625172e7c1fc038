"""`nokv table get` and `nokv table find`: records as they are stored, without defaults and migrations."""

import click

import nokv
from nokv.cli.common.entry import CommandError
from nokv.cli.common.output import write_line
from nokv.cli.records.lookups import Lookup, Wanted
from nokv.exchange.writer import Writer
from nokv.runtime.exit_codes import EXIT_DEGRADED
from nokv.tables.records.envelopes import wrapped
from nokv.tables.records.printed import printed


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
            click.echo(Writer("ndjson", has_expiry=True).objects(wrapped(name, codec, chunk, for_edit=True)), nl=False)
            continue
        for _primary, raw, _expires in chunk:
            write_line((printed(raw, codec).text,), as_hex=False)

    if not count:
        index = lookup.order.index
        has_other_fields = wanted.texts and not index.has_function and len(index.fields) != len(wanted.texts)
        hint = f": the fields are {list(index.fields)}" if has_other_fields else ""
        raise CommandError(f"not found{hint}", EXIT_DEGRADED)
