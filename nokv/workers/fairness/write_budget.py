"""Limits the bytes of the large writes that a worker has received and not answered, in all its queues and regions.

As in a FairQueue, a user's write is accepted only while the user occupies less of the budget than is still free. The
last accepted write may exceed the budget, so even the largest request can be accepted.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from nokv.proto.frame import HEADER, Frame
from nokv.proto.replication.memory import VALUE_KINDS
from nokv.workers.fairness.fair_queue import UserOf


class _Write(NamedTuple):
    user: bytes
    size_bytes: int
    deadline_ms: int


class WriteBudget:
    """The large writes of one worker. Times are monotonic milliseconds."""

    def __init__(self, bytes_max: int, user_of: UserOf) -> None:
        self._user_of: Final = user_of
        self._free_bytes = bytes_max
        self._user_bytes: Final = Counter[bytes]()
        self.writes: Final[dict[bytes, dict[int, _Write]]] = {}
        """Client address -> request id -> unanswered large write."""

    def admits(self, address: bytes, frame: Frame, now_ms: int) -> bool:
        """Whether a large request may continue. An accepted write occupies the budget until its reply or its
        deadline."""
        if frame.kind not in VALUE_KINDS or frame.request_id in self.writes.get(address, ()):
            return True
        write = _Write(self._user_of(address), frame.end - frame.start, now_ms + frame.deadline_ms)
        if self._user_bytes[write.user] >= self._free_bytes:
            return False
        self.writes.setdefault(address, {})[frame.request_id] = write
        self._user_bytes[write.user] += write.size_bytes
        self._free_bytes -= write.size_bytes
        return True

    def answered(self, replies: Mapping[bytes, Sequence[bytes]]) -> None:
        """Release the writes among these reply frames, which are listed by client address."""
        for address in self.writes.keys() & replies.keys():
            for reply in replies[address]:
                *_fields, request_id, _region_id = HEADER.unpack_from(reply)
                if request_id in self.writes.get(address, ()):
                    self._release(address, request_id)

    def expire(self, now_ms: int) -> None:
        """Release the writes whose clients no longer wait."""
        for address, writes in list(self.writes.items()):
            for request_id, write in list(writes.items()):
                if write.deadline_ms < now_ms:
                    self._release(address, request_id)

    def _release(self, address: bytes, request_id: int) -> None:
        write = self.writes[address].pop(request_id)
        self._free_bytes += write.size_bytes
        self._user_bytes[write.user] -= write.size_bytes
        if not self.writes[address]:
            del self.writes[address]
        if not self._user_bytes[write.user]:
            del self._user_bytes[write.user]
