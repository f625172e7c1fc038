"""Reads the records and the entries of a table for a check, in one snapshot. comparison.py compares them."""

from collections.abc import Callable, Container, Mapping
from functools import partial
from typing import Any, Final

from nokv.client._async.snapshot import AsyncSnapshot
from nokv.client._async.space_calls import AsyncReadable
from nokv.client.results import KV
from nokv.tables._async.walks import Walk
from nokv.tables.comparison import Findings, untyped_schema
from nokv.tables.definition import Layout, primary_in
from nokv.tables.placement import Place
from nokv.tables.results import CheckReport
from nokv.tables.schema import Schema

PAGE: Final = 4000
"""Pairs in one request of a scan."""
FIRST_CHUNK: Final = 4
CHUNK_RECORDS: Final = 1000
CHUNK_BYTES: Final = 4 << 20
"""Limits for the records that one request fetches to verify their entries.

The size of the previous chunk is used to estimate how many records fit into CHUNK_BYTES.
"""

OnRead = Callable[[int], object] | None
"""Gets the number of records and entries that were read since its last call."""


async def check[R](
    snapshot: AsyncSnapshot, layout: Layout, schema: Schema[Any, R] | None = None, on_read: OnRead = None
) -> CheckReport:
    """Read all records, and compare all indexes that are ready. Raises TableError if there is no such table."""
    found = await snapshot.get_many([layout.definition, layout.annex])
    raw = found.get(layout.definition)
    annex = layout.decoded_annex(found.get(layout.annex))
    definition = layout.usable(raw) if schema is None else schema.accept(raw).definition
    declared = schema or untyped_schema(layout, definition)
    findings = Findings(declared, definition, annex, has_type=schema is not None)
    await compare(snapshot, findings, definition.indexes, on_read)
    return findings.report(snapshot.ts)


async def compare[R](
    snapshot: AsyncReadable, findings: Findings[R], names: Container[str], on_read: OnRead = None
) -> None:
    """Check the records, and the indexes with these names."""
    for name in findings.places:
        if name in names and findings.add_index(name):
            await _follow_entries(snapshot, findings, name, on_read)
    while True:
        findings.begin_pass()
        await _read_all(snapshot, findings.layout.record_place, findings.add_record, on_read)
        for name in findings.passes:
            await _read_all(snapshot, findings.places[name], partial(findings.add_entry, name), on_read)
        findings.end_pass()
        if not findings.passes:
            return


async def _read_all(snapshot: AsyncReadable, place: Place, add: Callable[[KV], None], on_read: OnRead) -> None:
    count = 0
    async for pair in Walk(snapshot, place, page=PAGE):
        add(pair)
        count += 1
        if on_read is not None and not count % PAGE:
            on_read(PAGE)
    if on_read is not None:
        on_read(count % PAGE)


async def _follow_entries[R](snapshot: AsyncReadable, findings: Findings[R], name: str, on_read: OnRead) -> None:
    """Read the record of each entry of an index."""
    place = findings.places[name]
    records = findings.layout.records
    rest = place.range
    size = FIRST_CHUNK
    while not rest.is_empty:
        walk = Walk(snapshot, place, rest, limit=size)
        pairs = [pair async for pair in walk]
        found = await snapshot.get_many([records + primary_in(value) for _, value in pairs])
        rest = walk.rest
        size = next_chunk_size(size, found)
        findings.add_followed(name, pairs, found)
        if on_read is not None:
            on_read(len(pairs))


def next_chunk_size(size: int, found: Mapping[bytes, bytes]) -> int:
    """How many records to fetch next, after a request for `size` records has returned `found`."""
    found_bytes = sum(map(len, found.values()))
    return max(1, min(2 * size, CHUNK_RECORDS, size * CHUNK_BYTES // (1 + found_bytes)))
