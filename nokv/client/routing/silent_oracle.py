"""Lets the client avoid the requests for which a leader takes the timestamp, while a leader gets none from the oracle.

The client may still reach the oracle, so it asks the oracle itself for a while. All results stay the same, but calls
need more round trips.

| Instead of                | the client sends                                                     |
|---------------------------|----------------------------------------------------------------------|
| a stamped write           | a request to the oracle, and the write with that timestamp           |
| a lookup                  | a request to the oracle, and gets and scans at that timestamp        |
| a write with conditions   | reads of the keys, and a commit that depends on these reads          |
| a write with a lease      | a commit in two phases, which checks the table's definition          |
| a coordinated commit      | the requests that the coordinator would send                         |
| a request for a sequence  | a write of the appended keys; for a claim, a transaction             |
"""

from collections.abc import Callable
from typing import Final

from nokv.proto.errors import ErrorDetail, ServerIsBusy
from nokv.proto.fixed_texts import ORACLE_IS_SILENT
from nokv.proto.frame import Kind
from nokv.proto.kv import STAMPED_KINDS

SILENT_ORACLE_S: Final = 2.0
"""How long the client avoids stamped requests and lookups after a leader has got no timestamp: about the time that
group 0 needs for an election."""


class NoTimestampError(Exception):
    """A leader has refused a request because it gets no timestamp. The attempt has had no effect."""


class LeaderTimestamps:
    """The kinds of requests for which one client lets leaders take the timestamp. Any thread may use it."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock: Final = clock
        self._avoided_until: Final[dict[int, float]] = {}

    def allows(self, kind: int) -> bool:
        """Whether the client may send this kind, because it needs no timestamp that a leader has lacked recently."""
        return kind not in self._avoided_until or self._clock() >= self._avoided_until[kind]

    def avoid(self, kind: int, until: float) -> None:
        """Do without this kind at least until a time."""
        self._avoided_until[kind] = max(until, self._avoided_until.get(kind, until))

    def learn(self, detail: ErrorDetail) -> bool:
        """Whether a request was refused because its leader gets no timestamp. The client then avoids such requests."""
        if not isinstance(detail, ServerIsBusy) or detail.reason != ORACLE_IS_SILENT:
            return False
        for kind in (*STAMPED_KINDS, Kind.KV_LOOKUP):
            self.avoid(kind, self._clock() + SILENT_ORACLE_S)
        return True

    def check(self, detail: ErrorDetail) -> None:
        """As `learn`, for the `on_refusal` of a call.

        Raises:
            NoTimestampError: the call must continue with other requests.
        """
        if self.learn(detail):
            raise NoTimestampError
