"""The results of the calls of tables, which are the same for threads and asyncio."""

from collections.abc import Callable
from enum import Enum
from typing import Final, Literal, NamedTuple

from msgspec import Struct


class Unchanged(Enum):
    """The type of `nokv.UNCHANGED`, for the annotation of a function that returns it."""

    UNCHANGED = object()  # no codec can store it by mistake
    """The only value."""

    def __repr__(self) -> str:
        return "nokv.UNCHANGED"


UNCHANGED: Final = Unchanged.UNCHANGED
"""The function of an `update` returns this to leave its record as it is stored."""


class Page[R](NamedTuple):
    """One page of `records`.

    Pass the URL-safe `next_token` as `after` for the next page. `next_token` is None on the last page.
    """

    records: list[R]
    next_token: str | None


class BuildProgress(Struct, frozen=True):
    """The progress of a build, a migration, or an `update` or `delete` of a selection.

    `done` is the number of records that were indexed, migrated or changed so far. `index` is "" for a migration.
    `total` is an estimate, because records come and go.
    """

    index: str
    done: int
    total: int


class TableJob(Struct, frozen=True):
    """A named `update` or `delete` of a selection, as `method` says.

    `index` is the index of the selection, or None for the primary key. `records` is the number of records that the job
    has changed. `is_complete` is true if the job has handled its whole range.
    """

    method: Literal["update", "delete"]
    index: str | None
    records: int
    is_complete: bool


OnProgress = Callable[[BuildProgress], object] | None

DifferenceKind = Literal["missing", "stale", "expiry", "unreadable", "key"]

_TEXTS: dict[DifferenceKind, str] = {
    "missing": "the record has no entry for its value",
    "stale": "an entry has no record with its value",
    "expiry": "record and entry do not expire at the same time",
    "unreadable": "the record cannot be read",
    "key": "the record is stored under another primary key than it has",
}


class Difference(Struct, frozen=True):
    """A fault that `Table.check` has found for the record with the primary key `key`.

    `index` names the index whose entry is wrong, or is "" if the record itself is damaged. `kind` names the fault, and
    `detail` is the indexed value or an error.
    """

    index: str
    key: object
    kind: DifferenceKind
    detail: str = ""

    def __str__(self) -> str:
        detail = f": {self.detail}" if self.detail else ""
        index = f'index "{self.index}", ' if self.index else ""
        return f"{index}record {self.key!r}: {_TEXTS[self.kind]}{detail}"


class CheckReport(Struct, frozen=True):
    """The result of `Table.check`: at the timestamp `ts`, `table` had this number of `records`."""

    table: str
    ts: int
    records: int
    entries: dict[str, int]
    """The number of entries of each index that was checked."""
    differences: tuple[Difference, ...]
    """Up to 100 of the differences that were found."""
    unchecked: dict[str, str]
    """For each index, what was not checked, and why. The key "" stands for the records."""

    @property
    def ok(self) -> bool:
        """Whether no difference was found."""
        return not self.differences


class TablePlan(Struct, frozen=True):
    """What `create` and `migrate` of a release would do with `table`, which has this number of `records`."""

    table: str
    records: int = 0
    to_convert: int = 0
    """Records of older versions."""
    builds: tuple[str, ...] = ()
    """The indexes that `create` builds."""
    waiting: tuple[str, ...] = ()
    """The indexes that wait for `migrate`."""
    failed: int = 0
    """The number of records that cannot be read, converted or indexed."""
    failures: dict[object, str] = {}
    """The errors of up to 100 of these records, by primary key."""
    refusals: tuple[str, ...] = ()
    """Errors that `create` or `migrate` would raise."""
    obstacles: tuple[str, ...] = ()
    """Why the stored releases that are not retired cannot run beside this release."""

    @property
    def ok(self) -> bool:
        """Whether the release works with all records."""
        return not self.failed and not self.refusals

    @property
    def older_can_continue(self) -> bool:
        """Whether all releases that are not retired can run until `migrate`."""
        return not self.obstacles
