"""The errors of calls, as one tree of exceptions with fields.

A program decides by class and field what to do next; the text is for people. Every error says in `outcome` whether a
write may have been applied, because the caller cannot find that out alone.

- Every refusal of `proto.errors` has exactly one exception here.
- Exceptions can be pickled with all their fields.
"""

import builtins
from collections.abc import Callable, Coroutine, Mapping
from datetime import timedelta
from enum import IntEnum
from typing import TYPE_CHECKING, Any, ClassVar, Final, Literal, NamedTuple, Protocol, Self, assert_never

from nokv.client.base.forks import is_forked
from nokv.proto import errors as wire
from nokv.proto.access import is_denial, is_throttling
from nokv.proto.fixed_texts import QUOTA
from nokv.proto.formats import RAISE_COMMAND
from nokv.proto.region import printable
from nokv.proto.replication.region_changes import ChangeRefusalReason
from nokv.proto.stores import StoreRefusalReason
from nokv.proto.waiting.reservations import reserved_key

Outcome = Literal["not_applied", "unknown"]
"""Whether the call may have changed anything."""

READ_HINT: Final = 'if the commit need not depend on what it has read, use isolation="snapshot"'
RESERVE_HINT: Final = (
    'to limit the wait for a long transaction, run it with isolation="snapshot", or give its client reserve_timeout=3'
)

KEY_DESCRIPTIONS: Final[dict[bytes, Callable[[bytes], str | None]]] = {}
"""Maps a key prefix to a function that describes the keys with this prefix in error messages. Higher layers that encode
their own keys register their prefixes here."""


class Part(NamedTuple):
    """What one commit means for a call with several commits (compound.py)."""

    has_effect: bool = True
    """False if the commit writes nothing but the call's own bookkeeping."""
    is_last: bool = False
    """Whether the commit completes the call."""


UnknownParts = dict[tuple[bytes, int], Part]
"""Commits without an answer, by their primaries and start timestamps."""


class Parts(NamedTuple):
    """What `client.resolve` needs to know about a failed call with several commits."""

    is_partly_applied: bool
    """Whether a part has had an effect, or may have had an effect that nobody can look up."""
    unknown: UnknownParts
    remedy: str


class NokvError(Exception):
    """The base class of all errors of this package.

    Fields:
        code: stable text, e.g. "busy".
        retryable: whether the same call may succeed later.
        outcome: "not_applied" if nothing was written, else "unknown".
        region: id of the region, 0 if there was none.
        attempts: requests sent.
        elapsed: seconds since the call began.
        trace: the id of the call in the nodes' slow logs, "" if it sent nothing.
        start_ts: the start timestamp of a write whose outcome is "unknown", or 0.
        primary: the primary key of that write, or b"".

    Check `outcome` before you repeat a write. If it is "unknown", the write may be applied twice, e.g. `add` adds
    twice.
    """

    default_code: ClassVar[str] = "error"
    default_retryable: ClassVar[bool] = False
    start_ts: int = 0
    primary: bytes = b""
    _plain_parts: tuple[bool, list[tuple[bytes, int, bool, bool]], str] | None = None
    """`_parts` in built-in types, so that a JSON log can show its fields."""

    def __init__(self, message: str, *, code: str = "", outcome: Outcome = "not_applied", region: int = 0) -> None:
        super().__init__(message)
        self.code = code or self.default_code
        self.retryable = self.default_retryable
        self.outcome: Outcome = outcome
        self.region = region
        self.attempts = 0
        self.elapsed = 0.0
        self.trace = ""

    @property
    def _parts(self) -> Parts | None:
        """Set if the error ends a call with several commits."""
        if self._plain_parts is None:
            return None
        is_partly_applied, rows, remedy = self._plain_parts
        unknown = {(primary, start_ts): Part(has_effect, is_last) for primary, start_ts, has_effect, is_last in rows}
        return Parts(is_partly_applied, unknown, remedy)

    @_parts.setter
    def _parts(self, parts: Parts) -> None:
        rows = [(*commit, *part) for commit, part in parts.unknown.items()]
        self._plain_parts = parts.is_partly_applied, rows, parts.remedy

    def gave_up(self, attempts: int, elapsed_s: float) -> None:
        """Complete the error of the last attempt of a transaction: all attempts, and the time that they took."""
        self.attempts = attempts
        self.elapsed = elapsed_s
        plural = "s" if attempts != 1 else ""
        self.args = (f"{self}; gave up after {attempts} attempt{plural} in {elapsed_s:.3g} s", *self.args[1:])

    def _describe_write_of(self, other: NokvError) -> None:
        """Take the outcome of another error, and what `resolve` needs to know about its write."""
        self.outcome = other.outcome
        self.primary, self.start_ts = other.primary, other.start_ts
        self._plain_parts = other._plain_parts

    def copy(self) -> Self:
        """An equal error with the same cause, for another caller. It does not share the traceback."""
        twin = _rebuild(type(self), self.args, dict(self.__dict__))
        twin.__cause__ = self.__cause__
        return twin

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuild, (type(self), self.args, dict(self.__dict__))


def is_disk_full(error: NokvError) -> bool:
    """Whether a call has failed because the disks are full."""
    return getattr(error.__cause__ or error, "code", "") == "disk_full"


def no_job_error() -> TimeoutError:
    """The usual result of polling an empty queue. Programs see a plain TimeoutError, with its usual code."""
    error = TimeoutError("the queue had no free job within the timeout")
    error._is_no_job = True
    return error


def is_no_job(error: BaseException | None) -> bool:
    """Whether an error comes from `no_job_error`."""
    return isinstance(error, TimeoutError) and error._is_no_job


def _rebuild[E: "NokvError"](kind: type[E], args: tuple[object, ...], fields: Mapping[str, object]) -> E:
    error = kind.__new__(kind, *args)
    error.args = args
    error.__dict__.update(fields)
    return error


# ---- invalid calls --------------------------------------------------------------------------------------------------


class UsageError(NokvError, ValueError):
    """The call is invalid, e.g. it has an empty key, a limit of zero or an unknown setting."""

    default_code = "usage"


class ClientClosedError(UsageError):
    """The client was closed."""

    default_code = "client_closed"


class ClientForkedError(UsageError):
    """A signal handler forked the process during this call. Only the parent continues the call. The child can use the
    client for other calls."""

    default_code = "client_forked"


class TxnClosedError(UsageError):
    """The transaction has ended."""

    default_code = "txn_closed"


class WrongThreadError(UsageError):
    """Two threads or tasks use a transaction or an iterator at the same time, or two event loops use a client. The
    child of a fork cannot use the transactions and iterators of its parent either."""

    default_code = "wrong_thread"

    def __init__(self, message: str, *, code: str = "", outcome: Outcome = "not_applied", region: int = 0) -> None:
        if is_forked():
            message += "; objects from before the fork belong to the parent process"
        super().__init__(message, code=code, outcome=outcome, region=region)


class WrongTypeError(UsageError):
    """An atomic operation does not support the value of `key`, e.g. `add` on a value that is not an integer."""

    default_code = "wrong_type"

    def __init__(self, message: str, *, key: bytes = b"") -> None:
        super().__init__(message)
        self.key = key


class CodecError(NokvError, ValueError):
    """A codec cannot encode a value, or cannot decode stored bytes. `key` is the key of these bytes, or b"" if
    there is none. For a batch of a watch, `changes` has the changes of the batch that could be decoded."""

    default_code = "codec"
    changes: tuple[Any, ...] = ()

    def __init__(self, message: str, *, key: bytes = b"") -> None:
        super().__init__(f"{describe_key(key)}: {message}" if key else message)
        self.key = key


class LimitError(NokvError):
    """The value `actual` exceeds the `limit` with the name `what`. See docs/reference/limits.md."""

    default_code = "limit"

    def __init__(self, what: str, limit: int, actual: int) -> None:
        super().__init__(f"the limit {what} is {limit}, the actual value is {actual}")
        self.what = what
        self.limit = limit
        self.actual = actual


# ---- temporary failures ---------------------------------------------------------------------------------------------


class UnreachableError(NokvError):
    """The cluster, or a part of it, could not serve the call in time. The same call may succeed later.

    It is the base class of ConnectError, UnavailableError, TimeoutError and BusyError, so that a program can catch one
    class, wait, and repeat the call. Whether a repetition is safe:

    - reads: always.
    - writes: if `outcome` is "not_applied".
    - If `outcome` is "unknown", the first call may still be applied. Then repeat only calls that are safe to apply
      twice: a `put` or `delete` of a key that nobody else writes, but not `add` or `append`.

    Two errors need more than a repetition. AuthError is a ConnectError, but is permanent: its `retryable` is
    False. CommitUnknownError is not an UnreachableError, because its `resolve` has to find out the outcome first.
    """

    default_code = "unreachable"
    default_retryable = True


class TransientError(NokvError):
    """Nothing was written, and the same call may succeed later."""

    default_code = "transient"
    default_retryable = True


class ConflictError(TransientError):
    """Another transaction has committed `key` first, or has reserved it. `other_ts` is the timestamp of that commit,
    0 if it is not known.

    A serializable transaction also conflicts if a key that it has read has changed or expired. If the key is part of a
    scan, `range` is the (start, end) that the transaction has read, with None for no end.
    """

    default_code = "conflict"
    range: tuple[bytes, bytes | None] | None = None

    def __init__(self, message: str, *, key: bytes = b"", other_ts: int = 0) -> None:
        super().__init__(message)
        self.key = key
        self.other_ts = other_ts

    def in_range(self, start: bytes, end: bytes) -> None:
        """Complete the error with the scanned range that contains the key. An empty `end` means no bound."""
        self.range = start, end or None
        bounds = f"[{printable(start)}, {printable(end) if end else 'the end'})"
        self.args = (f"{self}; the transaction has scanned the range {bounds}", *self.args[1:])


class LockedError(TransientError):
    """`key` is locked by a transaction that is still alive. The lock expires in `ttl_left` seconds."""

    default_code = "locked"

    def __init__(self, message: str, *, key: bytes = b"", ttl_left: float = 0.0) -> None:
        super().__init__(message)
        self.key = key
        self.ttl_left = ttl_left


class BusyError(TransientError, UnreachableError):
    """A node is overloaded and has refused the request. It asks to wait `retry_after` seconds."""

    default_code = "busy"

    def __init__(self, message: str, *, code: str = "", retry_after: float = 0.0, region: int = 0) -> None:
        super().__init__(message, code=code, region=region)
        self.retry_after = retry_after


class TimeoutError(UnreachableError, builtins.TimeoutError):
    """The deadline of the call has passed. `__cause__` is the last failure, if there was one."""

    default_code = "timeout"
    _is_no_job = False


class UnavailableError(UnreachableError):
    """No leader of the region was found before the deadline. `nodes_seen` has the ids of the stores that were asked."""

    default_code = "unavailable"

    def __init__(self, message: str, *, region: int = 0, nodes_seen: tuple[int, ...] = ()) -> None:
        super().__init__(message, region=region)
        self.nodes_seen = nodes_seen


# ---- commits with an unknown outcome --------------------------------------------------------------------------------


class _Locks[T](Protocol):
    def outcome(self, primary: bytes, start_ts: int, *, timeout: float | timedelta | None = None) -> T: ...


class _Client[T](Protocol):
    """A Client or an AsyncClient. Both import this module, so it cannot name them."""

    @property
    def locks(self) -> _Locks[T]: ...

    def resolve(self, error: NokvError, *, timeout: float | timedelta | None = None) -> T: ...


class CommitUnknownError(NokvError):
    """The transaction may be committed: a deciding request was sent, but not answered before the deadline.

    `start_ts` and `primary` identify the transaction. Do not repeat it before `resolve` has returned its outcome.
    """

    default_code: ClassVar[str] = "commit_unknown"

    def __init__(
        self, message: str, *, start_ts: int = 0, primary: bytes = b"", client: _Client[Any] | None = None
    ) -> None:
        super().__init__(message, outcome="unknown")
        self.start_ts = start_ts
        self.primary = primary
        self._client = client

    def resolve(self, db: _Client[int | None] | None = None, *, timeout: float | timedelta | None = None) -> int | None:
        """The commit timestamp of the transaction, or None if it is rolled back. Both are final.

        While the transaction's locks are alive, this method waits. If they expire, it rolls the transaction back.

        Args:
            db: the client to use. By default the one that raised the error, while it is open.

        Raises:
            UsageError: there is no client, or a call with several commits is only partly applied.
            NokvError: not known within `timeout` seconds (None: the client's timeout).
        """
        client = db if db is not None else self._client
        if client is None:
            raise UsageError("the error has no client, e.g. because it was pickled: pass one to resolve()")
        return client.resolve(self, timeout=timeout)

    def __reduce__(self) -> tuple[Any, ...]:
        build, (kind, args, fields) = super().__reduce__()
        return build, (kind, args, {**fields, "_client": None})


class AsyncCommitUnknownError(CommitUnknownError):
    """The `CommitUnknownError` of an AsyncClient, whose method `resolve` is awaited. `except CommitUnknownError`
    catches it, too."""

    if TYPE_CHECKING:

        def resolve(  # type: ignore[override]  # an AsyncClient returns a coroutine
            self,
            db: _Client[Coroutine[Any, Any, int | None]] | None = None,
            *,
            timeout: float | timedelta | None = None,
        ) -> Coroutine[Any, Any, int | None]: ...


# ---- connections ----------------------------------------------------------------------------------------------------


class ConnectError(UnreachableError, builtins.ConnectionError):
    """There is no connection to a node, or it was lost. `address` is "host:port"."""

    default_code = "connect"

    def __init__(self, message: str, *, address: str = "", outcome: Outcome = "not_applied") -> None:
        super().__init__(message, outcome=outcome)
        self.address = address


class AuthError(ConnectError):
    """The node does not accept the client's key, or has another key than expected."""

    default_code = "auth"
    default_retryable = False


class ProtocolError(NokvError):
    """The node has another protocol version or belongs to another cluster: `ours` and `theirs`."""

    default_code = "protocol"

    def __init__(self, message: str, *, code: str = "", ours: int = 0, theirs: int = 0) -> None:
        super().__init__(message, code=code)
        self.ours = ours
        self.theirs = theirs


# ---- other refusals -------------------------------------------------------------------------------------------------


class PermissionDeniedError(NokvError):
    """The roles of the client's user do not allow the call, or its key has been withdrawn."""

    default_code = "permission_denied"


class QuotaExceededError(NokvError):
    """A role of the client's user stores more bytes than its limit allows, or the old versions of the key would fill
    the disk. Reads and deletes still work."""

    default_code = "quota_exceeded"


ACCESS_ERRORS: Final = (AuthError, PermissionDeniedError, QuotaExceededError)
"""A call with such an error is not repeated. Work in the background continues, because the right or the quota may be
restored later."""


class SnapshotTooOldError(NokvError):
    """Garbage collection has removed the versions for a read at `ts`. Reads must not be older than `safepoint`."""

    default_code = "snapshot_too_old"

    def __init__(self, message: str, *, ts: int = 0, safepoint: int = 0) -> None:
        super().__init__(message)
        self.ts = ts
        self.safepoint = safepoint


class NotATimestampError(SnapshotTooOldError, UsageError):
    """The number is too small for a timestamp of the store. It may be a Unix time."""

    default_code = "snapshot_too_old"


class WatchCompactedError(NokvError):
    """Garbage collection has removed changes that a watch has not read yet, because the watch fell behind by
    `gc.lifetime_ms` (10 minutes) or starts too far in the past.

    The watch has read every change up to the timestamp `position`. `earliest` is the earliest timestamp at which a
    watch can begin now. To continue without a gap, read a new snapshot, and watch from its `ts`.
    """

    default_code = "watch_compacted"

    def __init__(self, message: str, *, position: int = 0, earliest: int = 0) -> None:
        super().__init__(message)
        self.position = position
        self.earliest = earliest


class HistoryChangedError(WatchCompactedError):
    """The position of a watch is not from the history of this cluster, e.g. because the cluster was rebuilt and
    filled from a backup. The store may differ from what the program has seen, so read a new snapshot.

    `earliest` is the store's current timestamp.
    """

    default_code = "history_changed"


class InvalidPositionError(HistoryChangedError, UsageError):
    """The position of a watch is in the future or too small: it is from another history, or it is no timestamp."""

    default_code = "invalid_position"


class AlreadyExistsError(NokvError):
    """An insert found that `key` has a value already."""

    default_code = "already_exists"

    def __init__(self, message: str, *, key: bytes = b"") -> None:
        super().__init__(message)
        self.key = key


class BoundsError(NokvError):
    """The sum of a transaction's `add` would pass its `min` or `max`, so the transaction has written nothing. `value`
    is the number in `key` before that `add`."""

    default_code = "bounds"

    def __init__(self, message: str, *, key: bytes = b"", value: int = 0) -> None:
        super().__init__(message)
        self.key = key
        self.value = value


class UpgradeRequiredError(NokvError):
    """The call needs a feature that the cluster can use only when all its nodes are upgraded and running.

    `data_format` is the format that the feature needs. As far as they are known, `outdated` has the ids of the stores
    that run an older version, and `silent` lists the stores that do not answer. `holding` is empty, because
    `node.hold_data_format` does not prevent `raise_data_format`.
    """

    default_code = "upgrade_required"

    def __init__(
        self,
        message: str,
        *,
        data_format: int = 0,
        outdated: tuple[int, ...] = (),
        silent: tuple[int, ...] = (),
        holding: tuple[int, ...] = (),
    ) -> None:
        super().__init__(message)
        self.data_format = data_format
        self.outdated = outdated
        self.silent = silent
        self.holding = holding


class MembershipError(NokvError):
    """The region's leader refuses a change of its replicas. `code` is the reason. If the reason is temporary,
    `retryable` is true."""

    default_code = "impossible"

    def __init__(self, message: str, *, code: str = "", region: int = 0) -> None:
        super().__init__(message, code=code, region=region)
        self.retryable = self.code != self.default_code


class StoreRefusedError(NokvError):
    """The cluster refuses to add a store, decommission it, or cancel its decommission. `code` is the reason."""

    default_code = "wrong_state"


class ServerError(NokvError):
    """The node reports an internal error, or that it received requests in the wrong order. `code` is the reason."""

    default_code = "server"


# ---- from refusals to exceptions ------------------------------------------------------------------------------------

_DEADLINE_TEXTS: Final = {
    "arrival": "before the request was processed",
    "propose": "before the write was proposed",
    "read": "before the read was executed",
    "ids": "while a split waited for ids from the control plane",
}
"""Texts for DeadlineExceeded.where. Other values name what the request waited for."""


def error_of(detail: wire.ErrorDetail) -> NokvError:
    """The exception for a refusal. If the call is retried, it may become the cause of a later error."""
    match detail:
        case wire.NotLeader() | wire.EpochNotMatch() | wire.StaleCommand():
            return TransientError(_routing_text(detail), code="routing", region=detail.region_id)
        case wire.ServerIsBusy() if reserved_key(detail):
            text = f"{describe_key(detail.key)} is reserved by an older transaction ({RESERVE_HINT})"
            return ConflictError(text, key=detail.key)
        case wire.ServerIsBusy() if is_throttling(detail):
            return BusyError(detail.reason, code="throttled", retry_after=detail.retry_after_ms / 1000)
        case wire.ServerIsBusy():
            return BusyError(f"the node is busy: {detail.reason}", retry_after=detail.retry_after_ms / 1000)
        case wire.DiskFull():
            text = f"store {detail.store_id} has {detail.free_bytes} bytes free and needs {detail.needed_bytes}"
            text = f"the disk is full: {text}"
            return BusyError(
                f"{text}; deleted data frees space after garbage collection", code="disk_full", retry_after=1.0
            )
        case wire.ShuttingDown():
            return BusyError(f"store {detail.store_id} is shutting down", code="shutting_down")
        case wire.DeadlineExceeded():
            when = _DEADLINE_TEXTS.get(detail.where, f"while the request waited: {detail.where}")
            return TimeoutError(f"the deadline passed at the node {when}")
        case wire.OutcomeUnknown():
            text = "the write was proposed, but its replica does not know the outcome"
            return TransientError(text, code="unknown", outcome="unknown", region=detail.region_id)
        case wire.InvalidArgument() if detail.field == QUOTA:
            return QuotaExceededError(f"{QUOTA}: {detail.reason}")
        case wire.InvalidArgument():
            return (PermissionDeniedError if is_denial(detail) else UsageError)(f"{detail.field}: {detail.reason}")
        case wire.MalformedFrame():
            return ProtocolError(f"the node cannot read the frame: {detail.reason}", code="malformed")
        case wire.UnknownKind():
            return ProtocolError(f"the node does not serve requests of kind {detail.kind}", code="unknown_kind")
        case wire.ProtocolMismatch():
            # The node has written the detail, so its "ours" is our "theirs".
            text = f"the node speaks protocol {detail.ours}, we speak {detail.theirs}"
            return ProtocolError(text, ours=detail.theirs, theirs=detail.ours)
        case wire.ClusterMismatch():
            text = f"the node belongs to cluster {detail.ours}, not to {detail.theirs}"
            return ProtocolError(text, code="cluster_mismatch", ours=detail.theirs, theirs=detail.ours)
        case wire.DuplicateRequest():
            return ProtocolError(f"request id {detail.request_id} is still pending", code="duplicate_request")
        case wire.LimitExceeded():
            return LimitError(detail.what, detail.limit, detail.actual)
        case wire.EntryTooLarge():
            return LimitError("entry_bytes_max", detail.limit_bytes, detail.actual_bytes)
        case wire.ChangeRefused():
            text = f"region {detail.region_id}: {detail.reason}"
            return MembershipError(text, code=_reason_name(ChangeRefusalReason, detail.code), region=detail.region_id)
        case wire.StoreRefused():
            return StoreRefusedError(detail.reason, code=_reason_name(StoreRefusalReason, detail.code))
        case wire.ServerFault():
            return ServerError(detail.message, code=detail.code)
        case wire.FormatTooLow():
            return _upgrade_error(detail)
        case wire.SnapshotTooOld():
            text = f"timestamp {detail.ts} is below the safe point {detail.safe_point}"
            return SnapshotTooOldError(text, ts=detail.ts, safepoint=detail.safe_point)
        case wire.KeyIsLocked():
            text = f"{describe_key(detail.key)} is locked by transaction {detail.start_ts}"
            return LockedError(text, key=detail.key, ttl_left=detail.ttl_ms / 1000)
        case wire.WriteConflict():
            text = f"{describe_key(detail.key)} has a commit newer than {detail.start_ts}"
            return ConflictError(text, key=detail.key, other_ts=detail.conflict_commit_ts)
        case wire.ReadConflict():
            change = "has changed" if detail.conflict_commit_ts else "has expired"
            text = f"{describe_key(detail.key)} {change} since transaction {detail.start_ts} has read it ({READ_HINT})"
            return ConflictError(text, key=detail.key, other_ts=detail.conflict_commit_ts)
        case wire.OutOfBounds():
            side = "below the minimum" if detail.value + detail.n < detail.bound else "above the maximum"
            text = f"{describe_key(detail.key)}: {detail.value} {detail.n:+} is {side} {detail.bound}"
            return BoundsError(text, key=detail.key, value=detail.value)
        case wire.RolledBack():
            return ConflictError(f"transaction {detail.start_ts} was rolled back", key=detail.key)
        case wire.AlreadyExists():
            return AlreadyExistsError(f"{describe_key(detail.key)} already has a value", key=detail.key)
        case wire.TypeMismatch():
            return WrongTypeError(f"{describe_key(detail.key)}: {detail.reason}", key=detail.key)
        case wire.LockNotFound():
            return ServerError(f"transaction {detail.start_ts} has no lock here", code="lock_not_found")
        case wire.AlreadyCommitted():
            return ServerError(f"the transaction is committed at {detail.commit_ts}", code="already_committed")
        case wire.CommitTsTooLow():
            text = f"commit timestamp {detail.commit_ts} is too low, the minimum is {detail.min_commit_ts}"
            return ServerError(text, code="commit_ts_too_low")
        case wire.TxnNotFound():
            return ServerError(f"transaction {detail.start_ts} is not known", code="txn_not_found")
        case _:
            assert_never(detail)


def _upgrade_error(detail: wire.FormatTooLow) -> UpgradeRequiredError:
    text = f"this call needs data format {detail.needed}"
    if detail.outdated or detail.silent:
        text += ", so all nodes must be upgraded first"
    else:
        text += f": run `{RAISE_COMMAND}`"
    if detail.outdated:
        text += f"; an older version runs on {_stores_text(detail.outdated)}"
    if detail.silent:
        text += f"; no heartbeats come from {_stores_text(detail.silent)}: start or decommission nodes that are down"
    return UpgradeRequiredError(
        text, data_format=detail.needed, outdated=detail.outdated, silent=detail.silent, holding=detail.holding
    )


def _routing_text(detail: wire.NotLeader | wire.EpochNotMatch | wire.StaleCommand) -> str:
    match detail:
        case wire.NotLeader():
            leader = f"store {detail.leader_store} does" if detail.leader_store else "its leader is not known"
            return f"this replica does not lead region {detail.region_id}; {leader}"
        case wire.EpochNotMatch():
            return f"region {detail.region_id} has changed, or has no replica on this node"
        case wire.StaleCommand():
            return f"region {detail.region_id} changed while the write was in flight"
        case _:
            assert_never(detail)


def _reason_name(reasons: type[IntEnum], number: int) -> str:
    """The name of a reason. A newer node may send a number that is not known here."""
    return reasons(number).name.lower() if number in set(reasons) else f"reason_{number}"


def _stores_text(stores: tuple[int, ...]) -> str:
    return f"store{'s' if len(stores) > 1 else ''} {', '.join(map(str, stores))}"


def describe_key(key: bytes) -> str:
    """A key as a message names it. For a key of a table, this is the record or the index value."""
    for prefix, describe in tuple(KEY_DESCRIPTIONS.items()):
        if key.startswith(prefix) and (text := describe(key)) is not None:
            return text
    return f"key {printable(key)}" if key else "a key"
