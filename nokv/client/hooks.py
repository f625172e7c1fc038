"""Hooks: objects that are informed about the calls of a client, for metrics and traces.

Hooks get names, times and errors, but no keys or values. An error may name a key. A client without hooks has no
overhead.

The `trace` of a call also appears in the slow log of every node that it reached, in `NokvError.trace`, and in the
logger `nokv.net` if its level was DEBUG when the client was created. If several calls share a request for a
timestamp, the request has the trace of one of them.
"""

import logging
from collections.abc import Iterable
from typing import Final, Protocol

from nokv.client.errors import NokvError

_log: Final = logging.getLogger("nokv.net")


class Hooks(Protocol):
    """Called in the thread or task of the call. The methods must not block or raise."""

    def start(self, operation: str) -> None:
        """A call begins."""

    def retry(self, operation: str, attempt: int, cause: NokvError, delay_s: float, trace: str) -> None:
        """The attempt with number `attempt` failed. The next one follows after `delay_s` seconds."""

    def end(self, operation: str, elapsed_s: float, error: BaseException | None, trace: str) -> None:
        """The call has ended, with `error` or successfully. On uvloop, `elapsed_s` has a resolution of one
        millisecond."""

    def commit(self, start_ts: int, outcome: str, elapsed_s: float) -> None:
        """A transaction with writes has ended: "committed", "rolled_back" or "unknown", `elapsed_s` after its begin."""


class CallLog:
    """Hooks that log one line for every call."""

    def start(self, operation: str) -> None:
        """Not logged; see `end`."""

    def retry(self, operation: str, attempt: int, cause: NokvError, delay_s: float, trace: str) -> None:
        """Not logged here; see `routing/retry.py`."""

    def end(self, operation: str, elapsed_s: float, error: BaseException | None, trace: str) -> None:
        """Log the call with its trace."""
        how = type(error).__name__ if error is not None else "ok"
        _log.debug("%s: %s after %.1f ms, trace %s", operation, how, elapsed_s * 1000, trace)

    def commit(self, start_ts: int, outcome: str, elapsed_s: float) -> None:
        """Log the transaction."""
        _log.debug("transaction %d: %s after %.1f ms", start_ts, outcome, elapsed_s * 1000)


def with_call_log(hooks: Iterable[Hooks]) -> tuple[Hooks, ...]:
    """The hooks of a client. If the log level is DEBUG when the client is created, they include a call log."""
    return (*hooks, CallLog()) if _log.isEnabledFor(logging.DEBUG) else tuple(hooks)
