"""Cluster records: a small map that group 0 replicates to every node, for what operators manage once for the whole
cluster. Each subject has its own prefix of names, such as "settings/", and its own encoding of the values.

- Clients do not send ChangeRecords. Each subject has a request that group 0's leader checks and turns into the command.
- Records need data format RECORDS_FORMAT.
- Each manifest sends all records to its routers and workers, so they must stay small.
"""

from collections.abc import Mapping
from typing import Final

from msgspec import Struct

RECORDS_FORMAT: Final = 3
RECORDS_BYTES_MAX: Final = 1 << 20
"""Maximum size of the names and values of all records together.

Every process of a node gets all records once a second. Replicas check this limit when they apply a change, so it can be
changed only together with the data format.
"""


class ClusterRecords(Struct, array_like=True, frozen=True):
    """All records. `revision` counts their changes. `values` is ordered by name, and is never changed in place."""

    revision: int = 0
    values: dict[str, bytes] = {}

    def under(self, prefix: str) -> dict[str, bytes]:
        """The records whose names begin with `prefix`, by the rest of their names."""
        return {name[len(prefix) :]: value for name, value in self.values.items() if name.startswith(prefix)}

    def changed(self, changes: Mapping[str, bytes | None]) -> ClusterRecords:
        """Return the next revision, with `changes` applied. A value of None deletes a record."""
        values = {name: value for name, value in sorted({**self.values, **changes}.items()) if value is not None}
        return ClusterRecords(self.revision + 1, values)

    @property
    def size_bytes(self) -> int:
        """The size that RECORDS_BYTES_MAX limits."""
        return sum(len(name.encode()) + len(value) for name, value in self.values.items())


class ChangeRecords(Struct, array_like=True, frozen=True, tag=19):
    """A command in group 0's log that changes several records atomically. A value of None deletes a record.

    `revision` is the revision of the records against which the change was checked. If the records have changed since,
    the command is refused with ServerIsBusy, so that the client repeats its request and the leader checks it again.
    """

    revision: int
    changes: dict[str, bytes | None]


class RecordsChanged(Struct, array_like=True, frozen=True):
    """The reply to a request that has caused ChangeRecords: the revision that contains the change."""

    revision: int
