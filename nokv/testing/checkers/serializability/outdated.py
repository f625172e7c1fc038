"""Checks that a serializable transaction with an outdated read ends with a conflict. Its commit would ignore the
change, and no serial order has its BoundsError."""

from collections.abc import Iterable

from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call
from nokv.testing.checkers.operations import OutdatedRead


def check_outdated_reads(calls: Iterable[Call]) -> list[Anomaly]:
    """Return the transactions that are known to have ended in another way."""
    return [
        Anomaly(f"{call.operation.end} after an outdated read", call.describe())
        for call in calls
        if isinstance(call.operation, OutdatedRead) and call.operation.end not in (None, "conflict")
    ]
