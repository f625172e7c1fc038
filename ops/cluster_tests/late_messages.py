"""Chooses the messages that the relays of a cluster deliver late (nokv.testing.slow_network). Such a message arrives
after its client has reconnected, has repeated the call, or has given up.

The relays see chunks of a stream, so this module searches them for the headers of frames. It misses a header that two
chunks share, and needs a cluster without encryption.
"""

import re
import time
from random import Random
from typing import Final

from nokv.proto.frame import HEADER, HEADER_BYTES, MAGIC, VERSION, Kind
from nokv.proto.kv import STAMPED_KINDS, WRITE_KINDS

WRITES: Final = WRITE_KINDS | STAMPED_KINDS
LATE_S: Final = (0.01, 0.1, 0.7, 1.5, 5.0)
"""From a few round trips to more than a client's timeout."""
SILENCE_S: Final = 0.1
"""After a late commit, the messages of coordinators may be late for this long, so that its repetition is handed
back."""
RELAYED_SHARE: Final = 0.1
"""Coordinators share their connections with Raft, so their messages are late less often than writes."""

_HEADER: Final = re.compile(re.escape(MAGIC + bytes([VERSION])) + b".{%d}" % (HEADER_BYTES - len(MAGIC) - 1), re.DOTALL)


class LateMessages:
    """Makes a `share` of the writes late, and counts the coordinated commits that succeed."""

    def __init__(self, random: Random, share: float) -> None:
        self._random: Final = random
        self.share = share
        self._silent_until = 0.0
        self._coordinated: Final[set[tuple[int, int]]] = set()
        """The connections and ids of the coordinated commits without a reply."""
        self.late = 0
        self.commits = 0

    def lateness(self, connection: int, data: bytes) -> float | None:
        """See SlowNetwork."""
        kinds = set()
        for header in _HEADER.findall(data):
            _magic, _version, kind, *_, request_id, _region_id = HEADER.unpack(header)
            kinds.add(kind)
            self._count(kind, (connection, request_id))

        if not self._is_late(kinds):
            return None
        self.late += 1
        if Kind.KV_COORDINATED in kinds and self._random.random() < 0.5:
            self._silent_until = time.monotonic() + SILENCE_S
        return self._random.choice(LATE_S)

    def _is_late(self, kinds: set[int]) -> bool:
        if Kind.PEER_RELAY in kinds:
            return time.monotonic() < self._silent_until or self._random.random() < self.share * RELAYED_SHARE
        # Raft's messages contain the frames of writes, too.
        return Kind.RAFT not in kinds and not kinds.isdisjoint(WRITES) and self._random.random() < self.share

    def _count(self, kind: int, request: tuple[int, int]) -> None:
        if kind == Kind.KV_COORDINATED:
            self._coordinated.add(request)
        elif kind in (Kind.OK, Kind.ERROR) and request in self._coordinated:
            self._coordinated.remove(request)
            self.commits += kind == Kind.OK
