"""Lets the client do without the requests that a cluster cannot serve, because of older nodes or a silent oracle.

An older node refuses a newer request with UnknownKind. A newer node refuses it with FormatTooLow until the operator has
raised the data format. The client then does without that kind of request for a while, and asks the oracle itself. The
client also uses these fallbacks while a leader gets no timestamps from the oracle. All results stay the same, but calls
need more round trips.

| Instead of                | the client sends                                                     |
|---------------------------|----------------------------------------------------------------------|
| a stamped write           | a request to the oracle, and the write with that timestamp           |
| a lookup                  | a request to the oracle, and gets and scans at that timestamp        |
| a write with conditions   | reads of the keys, and a commit that depends on these reads          |
| a write with a lease      | a commit in two phases, which checks the table's definition          |
| a request for a sequence  | a write of the appended keys; for a claim, a transaction             |
| a reservation             | nothing: it repeats its attempts after delays                        |
"""

from collections.abc import Callable
from typing import Final

from nokv.proto.errors import ErrorDetail, FormatTooLow, ServerIsBusy, UnknownKind
from nokv.proto.fixed_texts import ORACLE_IS_SILENT
from nokv.proto.frame import Kind
from nokv.proto.kv import STAMPED_KINDS

OLD_NODE_S: Final = 60.0
"""How long the client does without a kind after UnknownKind."""
LOW_FORMAT_S: Final = 5.0
"""How long the client avoids a kind after FormatTooLow. This time is shorter than OLD_NODE_S, because a leader may
learn a new format a moment after the others."""
SILENT_ORACLE_S: Final = 2.0
"""How long the client avoids stamped requests and lookups after a leader has got no timestamp: about the time that
group 0 needs for an election."""


class UnsupportedError(Exception):
    """A leader has refused a request only because of its kind. The attempt has had no effect."""


class OlderNodes:
    """The kinds of requests that one client avoids. Any thread may use it."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock: Final = clock
        self._avoided_until: Final[dict[int, float]] = {}

    def allows(self, kind: int) -> bool:
        """Whether no leader has refused this kind recently."""
        return kind not in self._avoided_until or self._clock() >= self._avoided_until[kind]

    def learn(self, kind: int, detail: ErrorDetail) -> bool:
        """Whether a request was refused only because of its kind, which the client then avoids."""
        if isinstance(detail, UnknownKind | FormatTooLow):
            kinds = {kind}
            pause_s = OLD_NODE_S if isinstance(detail, UnknownKind) else LOW_FORMAT_S
        elif isinstance(detail, ServerIsBusy) and detail.reason == ORACLE_IS_SILENT:
            kinds = {*STAMPED_KINDS, Kind.KV_LOOKUP}
            pause_s = SILENT_ORACLE_S
        else:
            return False
        self._avoided_until.update(dict.fromkeys(kinds, self._clock() + pause_s))
        return True

    def check(self, kind: int, detail: ErrorDetail) -> None:
        """As `learn`, for the `on_refusal` of a call.

        Raises:
            UnsupportedError: the call must continue with other requests.
        """
        if self.learn(kind, detail):
            raise UnsupportedError
