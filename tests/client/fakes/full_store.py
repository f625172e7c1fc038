"""An in-memory store that can refuse writes as a full quota or disk does."""

from nokv.access.draining import Purpose, purpose_of
from nokv.proto import kv
from nokv.proto.access import over_quota
from nokv.proto.errors import DiskFull, ErrorDetail
from nokv.proto.frame import Frame, Kind, encode, encode_body, split
from nokv.proto.ids import StoreId
from nokv.testing import MemoryStore

FULL_QUOTA = over_quota("the role is full")
FULL_DISK = DiskFull(StoreId(1), 1, 2)


class FullStore(MemoryStore):
    """While `refusal` is set, it is the reply to writes beyond the purpose `accepted`."""

    refusal: ErrorDetail | None = None
    accepted = Purpose.DRAINS

    def receive(self, message: bytes) -> bytes:
        if self.refusal is None:
            return super().receive(message)
        return b"".join(map(self._reply_to, split(message)))

    def _reply_to(self, frame: Frame) -> bytes:
        decoder = kv.WRITE_DECODERS.get(kv.PLAIN_KINDS.get(frame.kind, frame.kind))
        if decoder and purpose_of(decoder.decode(frame.body), drains=frame.drains) > self.accepted:
            return encode(Kind.ERROR, frame.request_id, frame.region_id, encode_body(self.refusal))
        return super().receive(frame.whole)
