"""Keeps the latest replies to claims, so that a repeated request gets its items again. Clients repeat requests when the
leader is overloaded. Without the reply, they must search for their marks and undo them, which adds to the overload.

The replies exist only in the leader's memory, and no stored data depends on them.
"""

from collections import OrderedDict
from typing import Final, NamedTuple

from nokv.proto.ids import Ts, physical_ms
from nokv.proto.kv import SequenceReply, SequenceRequest

BYTES_MAX: Final = 2 << 20
"""For one region. This suffices for a thousand concurrent claims of small items."""
OVERHEAD_BYTES: Final = 1024
"""About the memory of a request, and at least that of an item without its value."""


class _Kept(NamedTuple):
    request: SequenceRequest
    reply: SequenceReply
    until_ms: int
    """Half the lifetime of the marks has passed then. A later reply would leave little time to renew them."""
    size_bytes: int


class ClaimReplies:
    """The replies of one region, by their receipts."""

    def __init__(self) -> None:
        self._kept: Final = OrderedDict[bytes, _Kept]()
        self._size_bytes = 0

    def has(self, request: SequenceRequest) -> bool:
        """Whether the request is known to be applied, so that it will claim nothing."""
        return request.receipt in self._kept

    def reply_to(self, request: SequenceRequest, reply: SequenceReply, ts: Ts) -> SequenceReply:
        """What the client gets for a request whose log entry has resulted in `reply` at `ts`."""
        now_ms = physical_ms(ts)
        if reply.claimed is not None:
            self._keep(request, reply, now_ms)
            return reply
        kept = self._kept.get(request.receipt)
        if kept is None or now_ms >= kept.until_ms:
            return reply
        first = kept.request
        is_same = first.start_ts == request.start_ts and first.prefix == request.prefix and first.claim == request.claim
        return kept.reply if is_same else reply

    def _keep(self, request: SequenceRequest, reply: SequenceReply, now_ms: int) -> None:
        if request.claim is None or self.has(request):
            return
        marks = request.claim.marks
        ttl_ms = min([mark.ttl_ms for mark in marks if mark.ttl_ms], default=0)
        size_bytes = OVERHEAD_BYTES + sum([len(mark.value) for mark in marks])
        size_bytes += sum([OVERHEAD_BYTES + len(item.value) for item in reply.claimed or ()])
        self._kept[request.receipt] = _Kept(request, reply, now_ms + ttl_ms // 2, size_bytes)
        self._size_bytes += size_bytes
        while self._kept:
            oldest = next(iter(self._kept.values()))
            if self._size_bytes <= BYTES_MAX and now_ms < oldest.until_ms:
                break
            self._kept.popitem(last=False)
            self._size_bytes -= oldest.size_bytes
