"""Checks that the writes and lookups of a table agree with each other and with real time.

Each record is a register whose value is its version, and each call says something about some of the registers at one
moment of the call. `linearizability` then judges each record. So a lookup that mixes two snapshots is found only if its
result is wrong for one record, or has an email twice.

| call | says about the records |
|---|---|
| lookup | Each record of the result has this version. No other one belongs into the result. |
| write | The record gets this version, and no other record has its email. An insert or update knows the old version. |
| refused write | The record that the error names exists, and has the same primary key or email. |
| delete | Whether the record existed. |
"""

from collections.abc import Callable, Iterable, Iterator, Sequence

from msgspec.structs import replace

from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call, Outcome
from nokv.testing.checkers.linearizability import check_registers
from nokv.testing.checkers.operations import (
    Cas,
    CheckTable,
    Delete,
    DeleteRow,
    FindRows,
    Get,
    Match,
    Put,
    RegisterOperation,
    Row,
    WriteRow,
)


def check_table(calls: Iterable[Call]) -> list[Anomaly]:
    """Return every violation."""
    possible = [call for call in calls if call.outcome is not Outcome.FAIL]
    versions = _Versions(possible)
    found = [anomaly for call in possible if call.told for anomaly in _wrong_results(call, versions)]
    return found or check_registers(replace(call, operation=one) for call in possible for one in versions.effects(call))


class _Versions:
    """The versions that each record may have had."""

    def __init__(self, calls: Sequence[Call]) -> None:
        self._rows: dict[str, list[Row]] = {}
        for call in calls:
            if isinstance(call.operation, WriteRow) and not call.operation.refused_by:
                self._rows.setdefault(call.operation.row.id, []).append(call.operation.row)

    def __contains__(self, row: Row) -> bool:
        return row in self._rows.get(row.id, ())

    def effects(self, call: Call) -> Iterator[RegisterOperation]:
        """A call as operations on registers."""
        match call.operation:
            case WriteRow() as write if call.told:
                yield from self._write(write)
            case WriteRow(call="insert", row=row):
                yield Cas(row.id, None, row.version)
            case WriteRow(row=row):
                yield Put(row.id, row.version)
            case DeleteRow(id=key, existed=existed) if call.told:
                yield Match(key, self._where(key, lambda _row: True), deletes=True) if existed else Get(key)
            case DeleteRow(id=key):
                yield Delete(key)
            case FindRows() as lookup if call.told:
                yield from (Get(row.id, row.version) for row in lookup.rows)
                yield from self._none_but(lookup.rows, lambda row: _belongs(row, lookup))
            case _:
                pass

    def _write(self, write: WriteRow) -> Iterator[RegisterOperation]:
        row, holder = write.row, write.refused_by
        if holder:
            is_key_taken = holder == row.id and write.call == "insert"
            yield Match(holder, self._where(holder, lambda old: is_key_taken or _collide(old, row)))
            return
        yield from self._none_but([row], lambda other: _collide(other, row))
        if write.call == "put":
            yield Put(row.id, row.version)
        else:
            yield Cas(row.id, None if write.old is None else write.old.version, row.version, swapped=True)

    def _none_but(self, rows: Sequence[Row], condition: Callable[[Row], bool]) -> Iterator[Match]:
        """All records except `rows` are absent, or do not meet the condition."""
        for key, versions in self._rows.items():
            if all(row.id != key for row in rows) and any(map(condition, versions)):
                yield Match(key, (None, *self._where(key, lambda row: not condition(row))))

    def _where(self, key: str, condition: Callable[[Row], bool]) -> tuple[int, ...]:
        return tuple(row.version for row in self._rows.get(key, ()) if condition(row))


def _collide(one: Row, other: Row) -> bool:
    return one.id != other.id and one.email == other.email


def _place(row: Row, lookup: FindRows) -> tuple[str, str, str]:
    return next((one for one in lookup.partitions if row.id in one), ""), getattr(row, lookup.field), row.id


def _belongs(row: Row, lookup: FindRows) -> bool:
    """Whether the lookup has read the place of a record. A lookup that reaches its limit ends at its last record."""
    place = _place(row, lookup)
    if not place[1].startswith(lookup.prefix) or (lookup.partitions and not place[0]):
        return False
    if not lookup.limit or len(lookup.rows) < lookup.limit:
        return True
    last = _place(lookup.rows[-1], lookup)
    return place >= last if lookup.reverse else place <= last


def _wrong_results(call: Call, versions: _Versions) -> Iterator[Anomaly]:
    """The faults that are visible in the result of one call."""
    operation = call.operation
    if isinstance(operation, CheckTable) and operation.differences:
        yield Anomaly("index differs", call.describe())
    if not isinstance(operation, FindRows):
        return
    rows = operation.rows
    selected = [row for row in rows if _belongs(row, operation)]
    selected.sort(key=lambda row: _place(row, operation), reverse=operation.reverse)
    if any(row not in versions for row in rows):
        yield Anomaly("unknown record", call.describe())
    elif list(rows) != selected[: operation.limit or None] or len({row.id for row in rows}) < len(rows):
        yield Anomaly("wrong selection", call.describe())
    elif len({row.email for row in rows}) < len(rows):
        yield Anomaly("not unique", call.describe())
