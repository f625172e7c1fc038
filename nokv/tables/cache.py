"""What a `Table` object remembers of the stored definition, so that a call need not decode and check it again.

Nothing here expires. `_async/definitions.py` says when a call reads the definition. If the stored definition has
changed, `Schema.accept` creates a new `Accepted`, which discards everything that was derived from the old definition.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from nokv.tables.definition import Definition
from nokv.tables.history import History
from nokv.tables.indexes import Indexer, Order
from nokv.tables.records.codec import NO_HISTORY, Pinned


class Prepared[R](NamedTuple):
    """What a writer derives from a definition, its annex and its history."""

    definition: Definition
    indexers: list[Indexer[R]]
    doubtful: list[Indexer[R]]
    """The indexers that may compute other entries than are stored. `definitions.prepare` checks them on a sample."""
    shared: list[tuple[Indexer[R], Indexer[R]]]
    """Pairs of indexers for one index: this program's indexer, and the indexer of the table's older version.

    `Plan` refuses a record for which the two compute different entries.
    """
    pinned: Pinned
    is_building: bool
    may_assume: bool
    """Whether a write that takes no new unique value may skip reading its entries.

    It is false while a migration is pending, and if a `doubtful` index is unique or has a function. In these cases, the
    stored entries may show that the write must be refused.
    """
    history: History = NO_HISTORY
    """Decides whether a write may erase stored fields that the program's record type lacks.

    It stays empty until a write would erase such a field.
    """


@dataclass
class Accepted[R]:
    """A stored definition that fits the program, and all results that hold only under this definition."""

    raw: bytes
    definition: Definition
    orders: dict[str | None, Order] = field(default_factory=dict)
    """The indexes that lookups have found to be ready. None stands for the primary key."""
    prepared: Prepared[R] | None = None
    verified: Prepared[R] | None = None
    """It is set to `prepared` when the checks of `definitions.prepare` have passed, and is None until then."""


@dataclass
class DefinitionCache[R]:
    """The state that all views of a `Table` object share, in any thread."""

    has_local_entries: bool
    """Whether a scan of the records should expect entries of local indexes between them.

    This only affects the speed of the scan, not its result.
    """
    accepted: Accepted[R] | None = None
    hits: int = 0
    """The number of consecutive reads by primary key that have found all their records."""
    unprepared_writes: int = 0
    """Writes of a client that have begun before `accepted` was verified."""
    requested: set[str] = field(default_factory=set)
    """The indexes that `create` has built, found or failed to build. After a failure, the program corrects records."""
    own_history: History = NO_HISTORY
    """The `pinned` and `searched` indexes that resulted from the check of this program.

    They are kept in memory because the program may lack the permission to store them, and because a restore removes the
    stored copy.
    """

    def keep_findings(self, history: History) -> None:
        """Remember the findings of a trial, and forget what was derived without them."""
        findings = NO_HISTORY.with_findings_of(history)
        if findings != self.own_history:
            self.own_history = findings
            self.forget_derived()

    def forget_derived(self) -> None:
        """Make the next lookup and the next write read the annex and the history again."""
        if self.accepted is not None:
            self.accepted = Accepted(self.accepted.raw, self.accepted.definition)
