"""What the answers of a primary's region say about the transaction of a lock."""

from typing import NamedTuple

from nokv.client.errors import LockedError, NokvError, PermissionDeniedError, error_of
from nokv.proto.errors import ErrorDetail, KeyIsLocked, TxnNotFound


class LiveLock(NamedTuple):
    """A lock of a transaction that is not over. It expires in `left_s` seconds unless its owner sends a heartbeat."""

    lock: KeyIsLocked
    left_s: float

    def error(self) -> LockedError:
        """The error for a call that waits for this lock."""
        error = error_of(self.lock)
        assert isinstance(error, LockedError)
        error.ttl_left = self.left_s
        return error


class TxnNotFoundError(NokvError):
    """The primary's region has no record of the transaction."""


class StatusWithheldError(PermissionDeniedError):
    """The user may read the primary, but may not decide its transaction."""


def raise_if_not_found(detail: ErrorDetail) -> None:
    """Raise an error if a refusal means that the transaction is unknown, or that its status is withheld.

    If another transaction has locked the primary, the transaction that was asked for has no lock there, so it counts as
    unknown.
    """
    if isinstance(detail, TxnNotFound) and detail.withheld:
        raise StatusWithheldError(
            "permission denied: the status of a transaction needs the permission to write its primary"
        )
    if isinstance(detail, TxnNotFound | KeyIsLocked):
        raise TxnNotFoundError("the transaction is not known")
