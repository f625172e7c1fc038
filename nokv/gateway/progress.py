"""Tells whether the cluster makes progress while commands wait.

The gateway sends *signs of life* to keep waiting clients from timing out (clients/signs.py). With `--fail-fast`, it
stops sending them when the cluster makes no progress.
"""

import asyncio
from collections.abc import Iterable
from contextvars import Context
from typing import Final

import nokv
from nokv.proto.region import KEY_BYTES_MAX

PROBED_KEYS_MAX: Final = 64
"""A probe takes no further keys once it has this many. All waiting commands share one probe, so that probes add little
load to a slow cluster."""
KEYS_PER_COMMAND: Final = 8


class ClusterProgress:
    """Probes the oracle and the regions of waiting commands, with one probe at a time."""

    def __init__(self, db: nokv.AsyncClient) -> None:
        self._db: Final = db
        self._keys: Final[set[bytes]] = set()
        self._probe: asyncio.Task[bool] | None = None

    def probe(self, keys: Iterable[bytes]) -> asyncio.Task[bool]:
        """The running probe or a new probe. Its result says whether the cluster has answered."""
        if len(self._keys) < PROBED_KEYS_MAX:
            # Probe the successor of each key. It lies in the same region, but the command's own commit does not lock
            # it.
            self._keys.update(key[: KEY_BYTES_MAX - 1] + b"\0" for key in keys)
        if self._probe is None or self._probe.done():
            self._probe = asyncio.create_task(self._ask(), context=Context())
        return self._probe

    async def _ask(self) -> bool:
        keys = list(self._keys)
        self._keys.clear()
        try:
            async with self._db.begin(isolation="snapshot") as tx:
                await tx.get_many(keys)
        except nokv.NokvError as error:
            return not error.retryable  # a permanent error also shows that the cluster answers
        return True
