"""Estimates the work of a request, in keys. The estimate decides which requests are large, and whose turn it is.

The work of a range request is known only from its reply: most scans ask for a full page and find a few pairs.
"""

from typing import Final

from msgspec import Raw, Struct, msgpack

from nokv.mvcc.footprint import Footprint
from nokv.proto.frame import DECODE_ERRORS, HEADER_BYTES, Kind
from nokv.proto.kv import REPLY_DECODERS, ChangesReply, DeleteRangeReply, LookupReply, ScanReply

REQUEST_KEYS: Final = 4
"""Receiving and answering any request takes as long as writing this many keys."""
BYTES_PER_KEY: Final = 2048
"""Copying and logging this many bytes takes as long as writing one key."""
SMALL_COST_MAX: Final = 256
"""Cost of the largest small request. Clients combine up to this many calls of concurrent tasks."""
SHORT_PAGE_KEYS: Final = 32
"""Assumed cost of a range request whose limit exceeds SMALL_COST_MAX, until replies show that its connection reads long
pages.
"""


class _ScanSize(Struct, array_like=True, gc=False):
    """A ScanReply or CountReply whose pairs are not decoded."""

    pairs: tuple[Raw, ...]
    more: bool = False
    resume: Raw = Raw()
    expiries: Raw = Raw()
    count: int = 0


_SCAN: Final = int(Kind.KV_SCAN)
_SCAN_SIZE: Final = msgpack.Decoder(_ScanSize)


def known_cost(footprint: Footprint, size_bytes: int) -> int:
    """The cost of a request by its keys, its bytes or its page, whichever is highest."""
    page = footprint.page if footprint.page <= SMALL_COST_MAX else SHORT_PAGE_KEYS
    return max(footprint.size, size_bytes // BYTES_PER_KEY, page)


def page_cost(kind: int, reply_frame: bytes, limit: int) -> int:
    """The cost of a successful range request. If more pages follow, the page costs at least `limit` even if it has
    fewer keys, because the request may have skipped many deleted keys."""
    try:
        reply = (_SCAN_SIZE if kind == _SCAN else REPLY_DECODERS[kind]).decode(memoryview(reply_frame)[HEADER_BYTES:])
    except DECODE_ERRORS:
        return limit  # the client has used the id of the request twice, so this is another reply
    page = reply.page if isinstance(reply, LookupReply) else reply
    if isinstance(page, _ScanSize):
        keys = len(page.pairs) + page.count
    elif isinstance(page, ScanReply):
        keys = len(page.pairs)
    elif isinstance(page, ChangesReply):
        keys = len(page.changes)
    else:
        assert isinstance(page, DeleteRangeReply), f"page_cost in {__name__} must count the keys of a {type(page)}"
        keys = page.deleted
    return max(limit if page.more else keys, len(reply_frame) // BYTES_PER_KEY)
