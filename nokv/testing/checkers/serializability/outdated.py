"""Checks that a serializable transaction with an outdated read ends with a conflict. A successful commit would ignore
the change of the value that was read. A BoundsError is wrong too, because the transaction would not exceed its bounds
in any serial order."""

from collections.abc import Iterable

from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call
from nokv.testing.checkers.operations import OutdatedRead


def check_outdated_reads(calls: Iterable[Call]) -> list[Anomaly]:
    """Return the transactions that are known to have ended without a conflict."""
    return [
        Anomaly(f"{call.operation.end} after an outdated read", call.describe())
        for call in calls
        if isinstance(call.operation, OutdatedRead) and call.operation.end not in (None, "conflict")
    ]
