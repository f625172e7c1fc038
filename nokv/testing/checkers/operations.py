"""The operations in a history, with names and integers instead of keys and bytes.

With such operations, checkers can be tested without a database, and people can read a history. The workloads translate
names to keys and integers to values. An operation is an immutable value: in an invocation its result fields have their
defaults, in the answer they are set. Add new fields at the end with defaults, so that recorded histories stay readable.
"""

from typing import Literal

from msgspec import Struct

# ---- registers: single keys, linearizable ---------------------------------------------------------------------------


class Get(Struct, frozen=True, tag="get", omit_defaults=True):
    """Read a register. `value` is None if the register has no value."""

    key: str
    value: int | None = None


class Put(Struct, frozen=True, tag="put"):
    """Set a register."""

    key: str
    value: int


class Delete(Struct, frozen=True, tag="delete"):
    """Delete the value of a register."""

    key: str


class Cas(Struct, frozen=True, tag="cas", omit_defaults=True):
    """Set a register to `new` if it contains `expect`. Otherwise `found` is the value that it contains. In all three
    fields, None stands for a register without a value."""

    key: str
    expect: int | None
    new: int | None
    swapped: bool = False
    found: int | None = None


class Add(Struct, frozen=True, tag="add", omit_defaults=True):
    """Add to an integer register; a missing value counts as 0. `total` is the sum, None if it is unknown."""

    key: str
    by: int
    total: int | None = None


class Match(Struct, frozen=True, tag="match", omit_defaults=True):
    """Observe that a register has one of the values in `among`, without learning which value. If `deletes` is set, the
    operation then deletes the value."""

    key: str
    among: tuple[int | None, ...]
    deletes: bool = False


RegisterOperation = Get | Put | Delete | Cas | Add | Match

# ---- lists: transactions over several keys --------------------------------------------------------------------------


class ReadList(Struct, frozen=True, tag="r", omit_defaults=True):
    """Read a list.

    Attributes:
        elements: the elements that were read, or None if the answer is unknown.
        total: the value of the list's counter, if the list has a counter.
        extremes: the values of the keys that record the lowest and the highest element, if the list has such keys.
    """

    key: str
    elements: tuple[int, ...] | None = None
    total: int | None = None
    extremes: tuple[int | None, int | None] | None = None


class AppendTo(Struct, frozen=True, tag="append", omit_defaults=True):
    """Append an element to a list, and add `amount` to the list's counter. An element is appended only once to each
    list."""

    key: str
    element: int
    amount: int = 0


Step = ReadList | AppendTo


class ListTransaction(Struct, frozen=True, tag="list-transaction", omit_defaults=True):
    """The steps in the order of the program. All take effect, or none."""

    steps: tuple[Step, ...]
    start_ts: int = 0
    """The timestamp of the transaction's snapshot, for debugging. Checkers use real time and the values read."""
    is_single_write: bool = False
    """Whether the client sends the only step without a transaction. If the outcome of such a write is unknown, the
    client does not try to find it out later."""
    is_single_read: bool = False
    """Whether the only step is a `get` outside a transaction."""


# ---- a bank: transfers between accounts, and looks at all of them ---------------------------------------------------


class Transfer(Struct, frozen=True, tag="transfer"):
    """Move `amount` from one account to another if the balance allows it."""

    source: str
    target: str
    amount: int


class Audit(Struct, frozen=True, tag="audit", omit_defaults=True):
    """All balances in one snapshot, as (account, balance)."""

    balances: tuple[tuple[str, int], ...] = ()
    start_ts: int = 0


# ---- a ring: every node names its successor -------------------------------------------------------------------------


class Rotate(Struct, frozen=True, tag="rotate"):
    """Turn a -> b -> c -> d into a -> c -> b -> d in one transaction, starting at node `start`."""

    start: int


class Walk(Struct, frozen=True, tag="walk", omit_defaults=True):
    """The successor of every node in one snapshot, as (node, successor)."""

    successors: tuple[tuple[int, int], ...] = ()
    start_ts: int = 0


# ---- a set of keys, and scans over it -------------------------------------------------------------------------------


class Include(Struct, frozen=True, tag="include", omit_defaults=True):
    """Write a key. `ttl_ms` is the TTL of its value, or 0 if the value does not expire."""

    key: str
    ttl_ms: int = 0


class Exclude(Struct, frozen=True, tag="exclude"):
    """Delete a key."""

    key: str


class ScanKeys(Struct, frozen=True, tag="scan", omit_defaults=True):
    """Scan the keys with `first <= key < end`. `keys` is the result, in the order of the scan. An empty `end` means no
    upper bound, and a `limit` of 0 means no limit on the number of keys."""

    first: str
    end: str
    reverse: bool = False
    keys: tuple[str, ...] | None = None
    limit: int = 0


RangeStep = Include | Exclude | ScanKeys


class RangeTransaction(Struct, frozen=True, tag="range-transaction", omit_defaults=True):
    """The steps in the order of the program. All take effect, or none. `start_ts` serves only for debugging."""

    steps: tuple[RangeStep, ...]
    start_ts: int = 0


class ExcludeRange(Struct, frozen=True, tag="exclude-range"):
    """Delete the keys with `first <= key < end`, one after the other."""

    first: str
    end: str


# ---- transactions that must not commit ------------------------------------------------------------------------------

ReadCall = Literal["get", "get_many", "scan"]


class OutdatedRead(Struct, frozen=True, tag="outdated-read", omit_defaults=True):
    """A serializable transaction reads a value with `call`. The value then expires or is replaced, and the transaction
    writes. `end` says how the transaction has ended, and is None if that is unknown."""

    call: ReadCall
    expires: bool
    end: Literal["conflict", "commit", "BoundsError"] | None = None


# ---- transactions, and watches that see their changes ---------------------------------------------------------------


class WriteTogether(Struct, frozen=True, tag="write-together", omit_defaults=True):
    """Set keys to `number` and delete others, in one transaction. `ttl_ms` is the TTL of the new values, or 0 if they
    do not expire. Each number is written by one transaction."""

    number: int
    puts: tuple[str, ...]
    deletes: tuple[str, ...] = ()
    ttl_ms: int = 0


class SeenChange(Struct, frozen=True, array_like=True):
    """A change that a watch has returned. For a put, `number` is the new value."""

    kind: str
    key: str
    number: int | None = None


class SeenCommit(Struct, frozen=True, array_like=True):
    """The changes with one commit timestamp."""

    ts: int
    changes: tuple[SeenChange, ...]


class Follow(Struct, frozen=True, tag="follow", omit_defaults=True):
    """Read from a watch until it has returned all changes committed before this operation. `since` and `until` are the
    positions of the watch before and after the operation. The `since` of each operation is the `until` of the watcher's
    previous operation."""

    watcher: int
    since: int = 0
    until: int = 0
    commits: tuple[SeenCommit, ...] = ()


class GetAfterStart(Struct, frozen=True, tag="get-after-start", omit_defaults=True):
    """Take the position at which a watch of a key starts, and then get the key. `source` says whether the position
    comes from a new watch or from the client's `now()`. `number` is the value that was read."""

    key: str
    source: Literal["watch", "now"]
    position: int = 0
    number: int | None = None


# ---- a table with indexes -------------------------------------------------------------------------------------------


class Row(Struct, frozen=True):
    """A record with the primary key `id`. Each `version` is written once, and `email` has a unique index."""

    id: str
    version: int
    email: str
    city: str
    team: str


class WriteRow(Struct, frozen=True, tag="write-row", omit_defaults=True):
    """Write a record.

    Attributes:
        old: for "update", the record that was read and then replaced.
        refused_by: if the write was refused as a duplicate, the primary key of the existing record with the same
            primary key or email.
    """

    call: Literal["insert", "put", "update"]
    row: Row
    old: Row | None = None
    refused_by: str = ""


class DeleteRow(Struct, frozen=True, tag="delete-row", omit_defaults=True):
    """Delete a record."""

    id: str
    existed: bool = False


class FindRows(Struct, frozen=True, tag="find-rows", omit_defaults=True):
    """The records whose `field` begins with `prefix`, ordered by this field and then by the primary key. The lookup
    stops after `limit` records, unless that is 0. If `partitions` is given, the lookup selects only the records whose
    `id` occurs in one of the strings in `partitions`, and orders the records by that string first."""

    field: Literal["id", "email", "city", "team"]
    prefix: str = ""
    reverse: bool = False
    limit: int = 0
    rows: tuple[Row, ...] = ()
    partitions: tuple[str, ...] = ()


class CheckTable(Struct, frozen=True, tag="check-table", omit_defaults=True):
    """Compare the indexes with the records."""

    differences: tuple[str, ...] = ()


# ---- a queue of jobs ------------------------------------------------------------------------------------------------


class PutJob(Struct, frozen=True, tag="put-job"):
    """Add a job. Each number is added once."""

    job: int


class TakeJob(Struct, frozen=True, tag="take-job", omit_defaults=True):
    """Claim a job. `job` is 0 if no job was free."""

    job: int = 0
    attempt: int = 0


class FinishJob(Struct, frozen=True, tag="finish-job", omit_defaults=True):
    """Finish a job. If `is_counted` is set, the same transaction also adds 1 to the job's counter."""

    job: int
    attempt: int = 1
    is_counted: bool = False


class CountJobs(Struct, frozen=True, tag="count-jobs", omit_defaults=True):
    """Read the counters that exist, as (job, count), after the queue was emptied."""

    counts: tuple[tuple[int, int], ...] = ()


# ---- locks with fencing tokens --------------------------------------------------------------------------------------


class UseLock(Struct, frozen=True, tag="use-lock", omit_defaults=True):
    """Acquire a lock, write while holding it, or release it. "write" appends the fencing token to the lock's log, in a
    transaction that the lock guards. `token` is 0 if the lock was not acquired."""

    lock: str
    call: Literal["acquire", "write", "release"]
    token: int = 0


class ReadTokens(Struct, frozen=True, tag="read-tokens", omit_defaults=True):
    """Read the log of a lock."""

    lock: str
    tokens: tuple[int, ...] = ()


Operation = (
    Get
    | Put
    | Delete
    | Cas
    | Add
    | Match
    | ListTransaction
    | Transfer
    | Audit
    | Rotate
    | Walk
    | Include
    | Exclude
    | ScanKeys
    | RangeTransaction
    | ExcludeRange
    | OutdatedRead
    | WriteTogether
    | Follow
    | GetAfterStart
    | WriteRow
    | DeleteRow
    | FindRows
    | CheckTable
    | PutJob
    | TakeJob
    | FinishJob
    | CountJobs
    | UseLock
    | ReadTokens
)
