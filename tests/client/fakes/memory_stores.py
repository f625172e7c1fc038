"""Stores in memory that count requests, or fail as nodes do."""

from collections import Counter
from collections.abc import Sequence

from nokv.proto import kv
from nokv.proto.access import denial
from nokv.proto.errors import SnapshotTooOld, encode_error
from nokv.proto.frame import Kind, encode, split
from nokv.proto.ids import Ts
from nokv.testing import MemoryStore


class CountingStore(MemoryStore):
    """Counts the requests by their kinds."""

    def __init__(self, splits: Sequence[bytes] = ()) -> None:
        super().__init__(splits=splits)
        self.requests: Counter[int] = Counter()

    def receive(self, message: bytes) -> bytes:
        self.requests.update(frame.kind for frame in split(message))
        return super().receive(message)


class CollectingStore(MemoryStore):
    """Refuses reads of changes as after garbage collection up to `safe_point`."""

    safe_point = Ts(0)

    def receive(self, message: bytes) -> bytes:
        answers = []
        for frame in split(message):
            if frame.kind == Kind.KV_CHANGES:
                request = kv.REQUEST_DECODERS[frame.kind].decode(frame.body)
                assert isinstance(request, kv.ChangesRequest)
                if request.after_ts < self.safe_point:
                    refusal = encode_error(SnapshotTooOld(request.after_ts, self.safe_point))
                    answers.append(encode(Kind.ERROR, frame.request_id, frame.region_id, refusal))
                    continue
            answers.append(super().receive(frame.whole))
        return b"".join(answers)


class DenyingStore(MemoryStore):
    """While `denies` is set, refuses all requests for keys as for a user without rights, and counts them. Requests
    that do not contain `denied_text` are allowed."""

    denies = False
    denied_text = b""
    denied = 0

    def receive(self, message: bytes) -> bytes:
        answers = []
        for frame in split(message):
            if self.denies and Kind(frame.kind).name.startswith("KV_") and self.denied_text in bytes(frame.body):
                self.denied += 1
                refusal = encode_error(denial("user shop may not read the key"))
                answers.append(encode(Kind.ERROR, frame.request_id, frame.region_id, refusal))
            else:
                answers.append(super().receive(frame.whole))
        return b"".join(answers)


class RebuiltStore(MemoryStore):
    """A cluster that can be lost and founded again at the same address, with the same id."""

    successor: MemoryStore | None = None
    breaks_connection = False
    """Whether the next message finds its connection lost."""

    def receive(self, message: bytes) -> bytes:
        if self.breaks_connection:
            self.breaks_connection = False
            raise ConnectionResetError("the cluster was lost")
        return super().receive(message) if self.successor is None else self.successor.receive(message)
