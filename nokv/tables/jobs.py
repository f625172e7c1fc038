"""The position of an `update` or `delete` of a selection, and the primary keys that it handles next.

A job works in the order of the primary keys, because a write can move a record within an index, but cannot change its
primary key. So the last primary key that was handled is enough to resume the job, without an old snapshot. The calls of
one job may have different ranges, because programs often compute a range from the current time:

- The range of a job includes the ranges of all its calls.
- A call with a narrower range than the job still visits the whole range of the job. It notes the records that it does
  not select as *skipped*, and a later call that selects them changes them. The job is complete when no skipped record
  is left.
- A `delete` with a wider range than the job begins again at the first key. A wider `update` cannot begin again: the
  job's own change may have moved a record into the added range, and the record would be changed twice. So it is
  refused, unless `once=True` says that it continues at the position.
- A `delete` that has reached the last key cannot know whether further records are new work, or must stay. So it needs
  `once` if its range has grown, or if it selects records again.
"""

from hashlib import blake2b
from typing import Final, cast

from msgspec import structs
from sortedcontainers import SortedList

from nokv.client.errors import UsageError
from nokv.client.key_range import KeyRange
from nokv.tables import values
from nokv.tables.any_of import AnyOf
from nokv.tables.bounds import Bounds
from nokv.tables.definition import BuildPosition, JobSelection
from nokv.tables.results import TableJob

END: Final = b"\xff"
"""The position after all encoded primary keys."""
WINDOW_BYTES_MAX: Final = 24 << 20
"""Memory for the primary keys of a job: about 400,000 integers. A larger job fills one `Window` after another."""
KEY_OVERHEAD_BYTES: Final = 56


class JobCall:
    """The arguments of one call of a job. `label` names the job in messages. `Selection` explains `once`."""

    def __init__(
        self, label: str, index: str | None, bounds: Bounds, *, deletes: bool, has_filter: bool, once: bool | None
    ) -> None:
        self.label: Final = label
        conditions = [("AnyOf", *value.values) if isinstance(value, AnyOf) else value for value in bounds.equal]
        if has_filter:
            conditions.append(("filter",))
        call = values.encode((deletes, index, bounds.prefix, *conditions))
        self.selection: Final = JobSelection(call, _encoded(bounds.start), _encoded(bounds.end))
        self._bounds = bounds
        self._deletes = deletes
        self.once: Final = once
        self.has_progressed = False
        """Whether this call has committed a batch, so that a job at its end may be the work of this call."""

    def position(self, raw: bytes | None) -> BuildPosition:
        """The position at which this call continues, given the job's stored position `raw`.

        Raises UsageError if the stored job has another method or selection, or if the call needs `once`.
        """
        own = self.selection
        if raw is None:
            return BuildPosition(selection=own)
        stored = BuildPosition.decode(raw)
        job = stored.selection
        if job == own and stored.last != END:
            return stored
        is_apart = job and job != own and KeyRange(own.start, own.end).within(job.start, job.end).is_empty
        if not job or job.call != own.call or is_apart:
            text = "was begun with another method or selection: use a new name, or call forget_job()"
            raise UsageError(f"{self.label} {text}")

        end = max(job.end, own.end) if job.end and own.end else b""
        widened = structs.replace(stored, selection=JobSelection(own.call, min(job.start, own.start), end))
        if stored.last == END and (self.once or self.has_progressed):
            return stored
        if not self._deletes:
            if widened != stored and not self.once:
                raise UsageError(
                    f"{self.label} was begun with a narrower range, and would skip records of the added range: use a "
                    "new name for new work, repeat the first range, or pass once=True to continue anyway"
                )
            return widened
        if stored.last == END and self.once is None and widened != stored:
            raise self.undecided("its range has grown")
        begins_again = widened != stored or (stored.last == END and self.once is False)
        return structs.replace(widened, last=b"") if begins_again else stored

    def undecided(self, change: str) -> UsageError:
        """The error for a complete `delete` without `once`, after a `change`."""
        return UsageError(
            f"{self.label} is complete, but {change}: pass once=True to keep the selected records, "
            "or once=False to delete them"
        )

    def covers(self, position: BuildPosition) -> bool:
        """Whether this call selects the whole range of the job."""
        assert position.selection
        whole = KeyRange(position.selection.start, position.selection.end)
        return whole.within(self.selection.start, self.selection.end) == whole

    def whole_bounds(self, position: BuildPosition) -> Bounds:
        """The bounds of a lookup for the whole range of the job."""
        assert position.selection
        start = values.decode(position.selection.start)
        end = values.decode(position.selection.end)
        return structs.replace(self._bounds, start=start or None, end=end or None)


class Window:
    """The primary keys that a job handles next.

    Keys are added in any order. The window keeps the lowest distinct keys above the job's position that fit into
    WINDOW_BYTES_MAX.
    """

    def __init__(self, begin: BuildPosition) -> None:
        self.last = END
        """The job's position after it has handled this window. It is END if all remaining keys fit into the window."""
        self.total = begin.records
        """An estimate of the records that the job will have changed at its end."""
        self.skipped: Final[set[bytes]] = set()
        """The keys that belong to the job, but not to the selection of this call."""
        self._begin = begin
        self._keys: SortedList[bytes] = SortedList()
        self._bytes = 0

    def add(self, primary: bytes) -> bool:
        """Add a key that the call selects. Returns whether a higher key may still fit."""
        if primary > self._begin.last and primary not in self._keys:
            self.total += 1
            self._keep(primary)
        return primary < self.last

    def add_skipped(self, primary: bytes) -> bool:
        """Like `add`, for any key in the range of the job. REQUIRES: all selected keys were added."""
        if self._begin.last < primary < self.last and primary not in self._keys:
            self.skipped.add(primary)
            self._keep(primary)
        return primary < self.last

    def has(self, position: BuildPosition) -> bool:
        """Whether the window has the keys that follow a position. Another program may have moved the position."""
        return position.selection == self._begin.selection and self._begin.last <= position.last < self.last

    def batch_after(self, position: bytes, size: int) -> tuple[list[bytes], bytes]:
        """The next keys, and the position after them."""
        start = self._keys.bisect_right(position)
        batch = self._keys[start : start + size]
        return batch, batch[-1] if start + size < len(self._keys) else self.last

    def _keep(self, primary: bytes) -> None:
        if primary < self.last:
            self._keys.add(primary)
            self._bytes += len(primary) + KEY_OVERHEAD_BYTES
        while self._bytes > WINDOW_BYTES_MAX:
            highest = self._keys.pop()
            self.skipped.discard(highest)
            self._bytes -= len(highest) + KEY_OVERHEAD_BYTES
            self.last = self._keys[-1]


def skipped_key(prefix: bytes, primary: bytes) -> bytes:
    """The key that marks a record as skipped. It uses a hash, because `prefix + primary` could be too long."""
    return prefix + blake2b(primary, digest_size=16).digest()


def job_state(position: BuildPosition, *, has_skipped: bool) -> TableJob:
    """Describe a stored job for `Table.jobs`."""
    assert position.selection
    deletes, index, *_values = values.decode(position.selection.call)
    is_complete = position.last == END and not has_skipped
    return TableJob("delete" if deletes else "update", cast("str | None", index), position.records, is_complete)


def _encoded(bound: object) -> bytes:
    return b"" if bound is None else values.encode(values.columns_of(bound))
