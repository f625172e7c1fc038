"""Keeps the latest replies to claims, so that a repeated request gets its items again.

A claim takes free items of a sequence, such as the jobs of a queue, by writing *marks* for them. Clients repeat
requests when the leader is overloaded. Without the first reply, a client must search for its marks and undo them, which
adds to the overload.

The replies exist only in the leader's memory, and no stored data depends on them.
"""

from collections import OrderedDict
from typing import Final, NamedTuple

from nokv.proto.ids import Ts, physical_ms
from nokv.proto.kv import SequenceReply, SequenceRequest

BYTES_MAX: Final = 2 << 20
"""Memory for the kept replies of one region. It is enough for a thousand concurrent claims of small items."""
OVERHEAD_BYTES: Final = 1024
"""Memory that is counted for each request and each item, besides their values.

A request needs about this much, and an item at most this much.
"""


class _Kept(NamedTuple):
    request: SequenceRequest
    reply: SequenceReply
    until_ms: int
    """Time at which the reply expires, after half the lifetime of the marks.

    A later reply would leave the client little time to renew the marks.
    """
    size_bytes: int


class ClaimReplies:
    """The kept replies of one region, by the `receipt` that identifies their request."""

    def __init__(self) -> None:
        self._kept: Final = OrderedDict[bytes, _Kept]()
        self._size_bytes = 0

    def has(self, request: SequenceRequest) -> bool:
        """Whether the request is known to be applied, so that it will claim nothing."""
        return request.receipt in self._kept

    def reply_to(self, request: SequenceRequest, reply: SequenceReply, ts: Ts) -> SequenceReply:
        """Choose the reply to send. `reply` is the result of applying the request at `ts`.

        A repeated request claims nothing, so it gets the kept reply of the first request unless that has expired.
        """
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
        size_bytes = OVERHEAD_BYTES
        for mark in marks:
            size_bytes += len(mark.value)
        for item in reply.claimed or ():
            size_bytes += OVERHEAD_BYTES + len(item.value)
        self._kept[request.receipt] = _Kept(request, reply, now_ms + ttl_ms // 2, size_bytes)
        self._size_bytes += size_bytes
        while self._kept:
            oldest = next(iter(self._kept.values()))
            if self._size_bytes <= BYTES_MAX and now_ms < oldest.until_ms:
                break
            self._kept.popitem(last=False)
            self._size_bytes -= oldest.size_bytes
