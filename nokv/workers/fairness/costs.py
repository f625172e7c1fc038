"""Estimates the work of a request, in keys. The estimate decides which requests are large, and whose turn it is.

The work of a range request is known only from its reply: most scans ask for a full page and find a few pairs.
"""

from typing import Final

from nokv.proto.frame import DECODE_ERRORS, HEADER_BYTES
from nokv.proto.kv import (
    REPLY_DECODERS,
    BatchGetRequest,
    BatchRollbackRequest,
    ChangesReply,
    ChangesRequest,
    CommitRequest,
    DeleteRangeReply,
    DeleteRangeRequest,
    GetRequest,
    KvRequest,
    LookupReply,
    LookupRequest,
    OnePhaseRequest,
    PrewriteRequest,
    RefreshRequest,
    ResolveLockRequest,
    ScanReply,
    ScanRequest,
    SequenceRequest,
)

REQUEST_KEYS: Final = 4
"""Receiving and answering any request takes as long as writing this many keys."""
BYTES_PER_KEY: Final = 2048
"""Copying and logging this many bytes takes as long as writing one key."""
SMALL_COST_MAX: Final = 256
"""Cost of the largest small request. Clients combine up to this many calls of concurrent tasks."""
SHORT_PAGE_KEYS: Final = 32
"""Assumed cost of a page with a higher limit, until its connection turns out to read long pages."""


def known_cost(request: KvRequest, size_bytes: int) -> int:
    """The cost of a request by its keys, its bytes or its page, whichever is highest."""
    if isinstance(request, GetRequest):
        return 1
    if isinstance(request, (OnePhaseRequest, PrewriteRequest)):
        keys = len(request.mutations)
    elif isinstance(request, (LookupRequest, BatchGetRequest, CommitRequest, BatchRollbackRequest, ResolveLockRequest)):
        keys = len(request.keys)
    elif isinstance(request, SequenceRequest):
        keys = len(request.appended) if request.claim is None else request.claim.limit * len(request.claim.marks)
    else:
        keys = len(request.reads) if isinstance(request, RefreshRequest) else 1
    limit = page_limit(request)
    return max(keys, size_bytes // BYTES_PER_KEY, limit if limit <= SMALL_COST_MAX else SHORT_PAGE_KEYS)


def page_limit(request: KvRequest) -> int:
    """The number of keys that a range request may find; 0 for other requests."""
    if isinstance(request, (LookupRequest, ScanRequest, ChangesRequest, DeleteRangeRequest)):
        return max(0, request.limit)
    return 0


def page_cost(kind: int, reply_frame: bytes, limit: int) -> int:
    """The cost of a successful range request. A page that ends before its range counts as full, because it may have
    passed many deleted keys."""
    try:
        reply = REPLY_DECODERS[kind].decode(memoryview(reply_frame)[HEADER_BYTES:])
    except DECODE_ERRORS:
        return limit  # the client has used the id of the request twice, so this is another reply
    page = reply.page if isinstance(reply, LookupReply) else reply
    if isinstance(page, ScanReply):
        keys = len(page.pairs)
    elif isinstance(page, ChangesReply):
        keys = len(page.changes)
    else:
        assert isinstance(page, DeleteRangeReply)
        keys = page.deleted
    return max(limit if page.more else keys, len(reply_frame) // BYTES_PER_KEY)
