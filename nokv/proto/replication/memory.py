"""Definitions with which clients, routers and workers keep large requests and replies within `node.buffer_bytes`.

docs/architecture/memory.md describes the mechanism.
"""

from typing import Final

from msgspec import Struct

from nokv.proto.frame import Kind
from nokv.proto.kv import COMMIT_KINDS, PLAIN_KINDS, PREWRITE_KINDS

LARGE_BYTES: Final = 16 << 10
"""Size from which a request or reply counts towards a memory budget. For smaller messages, only their number is
limited."""
VALUE_KINDS: Final = frozenset({*COMMIT_KINDS, *PLAIN_KINDS, *PREWRITE_KINDS, Kind.KV_COORDINATED})
"""The requests that contain values.

Only these writes wait for memory. Other writes end transactions or keep them alive, so they must not be delayed.
"""
NO_MEMORY: Final = "the large writes in progress fill the node's buffer (node.buffer_bytes)"


class UnreadReplies(Struct, array_like=True, frozen=True):
    """The state of a router's replies.

    The router sends this message after each change, and repeats it as long as a client has too many unread replies or
    the budget is full.
    """

    router: int
    behind: frozenset[bytes] = frozenset()
    """The addresses of the clients that must read their replies before they get another large one."""
    is_full: bool = False
    """Whether the replies of all clients together fill the router's budget."""
