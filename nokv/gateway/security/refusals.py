"""Logs what the gateway refuses. A client can be refused thousands of times a second, so repetitions are counted."""

import logging
import time
from typing import Final

from nokv.events.serving import GATEWAY_REFUSAL
from nokv.events.writer import log_event
from nokv.router.refusals import RefusalLog

log = logging.getLogger("nokv.gateway")

INTERVAL_MS: Final = 10_000
"""The same message is logged at most once in this time for each client host."""


class Refusals:
    """The log of refusals."""

    def __init__(self) -> None:
        self._limit: Final = RefusalLog(INTERVAL_MS)

    def add(self, message: str, client: str, **fields: str) -> None:
        """Log a refusal of the client with this address. Text that clients choose belongs into `fields`, escaped."""
        omitted = self._limit.note(f"{client.rpartition(':')[0]} {message}", int(time.monotonic() * 1000))
        if omitted is not None:
            repeated = {"not_logged_before": omitted} if omitted else {}
            log_event(log, GATEWAY_REFUSAL, cause=message, client=client, **fields, **repeated)
