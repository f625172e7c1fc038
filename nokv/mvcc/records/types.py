"""The three kinds of records as objects: locks, commit records and transaction records.

Their encoding is in a separate module, because a module with a Struct cannot be compiled
(docs/contributing/compiled-modules.md).
"""

from enum import IntEnum
from typing import Final

from msgspec import Struct

from nokv.proto.ids import LATEST, Ts, physical_ms

NO_TS: Final = Ts(0)
"""The value for "no timestamp", which is below every timestamp of the oracle."""
SHORT_VALUE_BYTES_MAX: Final = 255
"""Longest value that is stored in the lock and the commit record. For longer values, a second record costs less than
copying the value from the lock into the commit record."""
TTL_MS_MAX: Final = (1 << 32) - 1
"""Highest TTL that a lock record can hold, which is 49 days."""
TXN_SIZE_MAX: Final = (1 << 32) - 1


class WriteKind(IntEnum):
    """The effect of a lock or a commit on its key. The values of this enum are stored on disk, and equal the values of
    proto.kv.MutationOp.
    """

    PUT = 0
    DELETE = 1
    LOCK = 2
    """The key was only locked and not changed. Reads ignore such a commit, but concurrent writes conflict with it."""


class TxnRecordTag(IntEnum):
    """Kinds of transaction records. The values of this enum are stored on disk, so they must not change."""

    VALUE = 1
    ROLLED_BACK = 2
    REFUSED = 3
    RAISED = 4


class LockRecord(Struct, frozen=True, gc=False):
    """A prewritten change whose transaction is undecided. `value` is None for a PUT of a long value, which is in the
    transaction record. `value_ttl_ms` of a PUT is the time to live of the value after its commit. It is 0 if the value
    does not expire.

    Three fields need data format 2. `value_expire_ms` is a fixed expiry that replaces the time to live: an update keeps
    the expiry of the old value, and a put may name an expiry. `raised` says that the key of an update has a commit
    above start_ts. `is_update` says that the value is the result of an update.

    `is_closed` needs format 6. It says that the lock's owner is fetching its commit timestamp, so readers may no longer
    raise min_commit_ts.

    `is_pinned` needs format 8. It says that the lock is a lease that only the region's leader may end
    (two_phase/lease.py).
    """

    kind: WriteKind
    primary: bytes
    start_ts: Ts
    ttl_ms: int
    min_commit_ts: Ts
    txn_size: int
    value: bytes | None = None
    value_ttl_ms: int = 0
    value_expire_ms: int = 0
    raised: bool = False
    is_update: bool = False
    is_closed: bool = False
    is_pinned: bool = False

    @property
    def may_be_pushed(self) -> bool:
        """Whether a reader may raise min_commit_ts.

        A reader must not give a min_commit_ts to a lock that has none, because its owner does not expect
        CommitTsTooLow. A `raised` lock is not pushed either: it always has a min_commit_ts, to stay above the key's
        newer commits, even if its owner has not asked for one.
        """
        return bool(self.min_commit_ts) and not (self.raised or self.is_closed)


class CommitRecord(Struct, frozen=True, gc=False):
    """A committed change.

    - Only a PUT has a `value`. If a PUT has no `value`, its value is in the transaction record.
    - Only a LOCK has `last_change`: the commit timestamp of the newest PUT or DELETE beneath it, 0 for none.
    - `raised`: the key already had a commit above start_ts, so a RAISED record points to this commit record.
    - Only a PUT has `expire_ms`, the physical time of the oracle at which the value expires, or 0 for never.
    """

    kind: WriteKind
    start_ts: Ts
    value: bytes | None = None
    last_change: Ts = NO_TS
    raised: bool = False
    expire_ms: int = 0

    def check(self) -> None:
        """Assert the rules above."""
        assert self.expire_ms == 0 or self.kind is WriteKind.PUT
        assert self.value is None or self.kind is WriteKind.PUT
        assert self.last_change == 0 or self.kind is WriteKind.LOCK
        assert self.value is None or len(self.value) <= SHORT_VALUE_BYTES_MAX

    @property
    def has_txn_record(self) -> bool:
        """Whether there is a transaction record at (key, start_ts), which must be removed with this record."""
        return self.raised or (self.kind is WriteKind.PUT and self.value is None)

    def has_value_at(self, ts: Ts) -> bool:
        """Whether a read at `ts` finds a value, given that this record is the newest version at `ts`.

        A read at LATEST has no timestamp. So a read at LATEST returns even an expired value, together with the expiry
        (see reader.py).
        """
        if self.kind is not WriteKind.PUT:
            return False
        return not self.expire_ms or ts == LATEST or physical_ms(ts) < self.expire_ms


class TxnRecord(Struct, frozen=True, gc=False):
    """A transaction record. `ts` is the seen_ts of a REFUSED record, the commit_ts of a RAISED record, and 0 in all
    other records."""

    tag: TxnRecordTag
    ts: Ts = NO_TS
    value: bytes | None = None
