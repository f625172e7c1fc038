"""Addresses on the links between the processes of a node. A message on a link consists of (address, frames) pairs.

In messages from a process to the router, an address names the receiver. In messages from the router to a process, it
names the sender.

| first byte | as the receiver | as the sender |
|---|---|---|
| C | a client, followed by its router's index (one byte), `caller_tag` and identity | the same client |
| T | a router's combined timestamp request, followed by the router's index | the same router |
| P | the replicas of this store, by region | a store of this cluster, or this one |
| F | | a former store |
| A | | a misdirected store |
| M | the manifest | the manifest |
| W | a worker, followed by its number | the same worker |
| R | all routers | a router |
| O | the oracle, followed by the asking worker's number; from the manifest: that worker | the other side |

Frames with the address O use the link between the worker and the manifest. They are requests for timestamps and their
replies, which are matched by number, so they may overtake other messages. The first router passes on all other messages
between the processes of the node. So these messages keep their order, even across different senders.

A router ends each message to a worker with one further part, its *stamp*: the time of sending in milliseconds of the
monotonic clock, as STAMP_BYTES big-endian bytes.
"""

from collections.abc import Sequence
from typing import Final

TO_CLIENT: Final = b"C"
TO_COMBINER: Final = b"T"
TO_OWN_STORE: Final = b"P"
"""The address of all replicas of this store. The router delivers frames with this address by region, like frames of
other stores."""
FORMER_STORE: Final = b"F"
MISDIRECTED: Final = b"A"
TO_MANIFEST: Final = b"M"
TO_WORKER: Final = b"W"
TO_ROUTER: Final = b"R"
TO_ORACLE: Final = b"O"

FROM_CLIENT: Final = ord(TO_CLIENT)
FROM_COMBINER: Final = ord(TO_COMBINER)
FROM_STORE: Final = ord(TO_OWN_STORE)
FROM_FORMER_STORE: Final = ord(FORMER_STORE)
"""First byte of the address of a store that was removed from the cluster, or whose disk has lost votes that it had
cast. Only the heartbeats of such a store are delivered."""
FROM_MISDIRECTED: Final = ord(MISDIRECTED)
"""First byte of the address of a misdirected sender. Such a sender expects a different store at this node's network
address, or uses the id of another store."""
FROM_MANIFEST: Final = ord(TO_MANIFEST)
FROM_WORKER: Final = ord(TO_WORKER)
FROM_ROUTER: Final = ord(TO_ROUTER)
FROM_ORACLE_LINK: Final = ord(TO_ORACLE)
_ROUTER_BOUND: Final = (FROM_CLIENT, FROM_COMBINER)

STAMP_BYTES: Final = 8

MANIFEST: Final = b"m"
"""The name of the manifest for the router."""


def worker_identity(worker_id: int) -> bytes:
    """The name of a worker for the router."""
    return b"w%d" % worker_id


def worker_address(worker_id: int) -> bytes:
    """The address of a worker."""
    return TO_WORKER + b"%d" % worker_id


def oracle_address(worker_id: int) -> bytes:
    """The address of a worker's timestamp requests and of their grants. It is also the name of their link."""
    return TO_ORACLE + b"%d" % worker_id


CLIENT_PREFIX_BYTES: Final = 2
"""Length of a client's address without its identity. Clients of different routers can have the same identity."""


def client_prefix(router: int) -> bytes:
    """The beginning of the addresses of a router's clients."""
    return TO_CLIENT + bytes((router,))


CALLER_TAG_BYTES: Final = 41


def caller_tag(key: str, *, is_node: bool) -> bytes:
    """The part of a client's address that has its public key (Z85), and says whether that is the key of a node of this
    cluster. Empty without CURVE."""
    return (b"N" if is_node else b"K") + key.encode() if key else b""


def parse_caller_tag(tag: bytes) -> tuple[str, bool]:
    """Decode the result of `caller_tag` into (key, is_node).

    Bytes in any other form give an empty key.
    """
    if len(tag) != CALLER_TAG_BYTES or tag[:1] not in (b"N", b"K"):
        return "", False
    return tag[1:].decode("latin-1"), tag[:1] == b"N"


def caller_key(address: bytes) -> str:
    """The public key in the address of a client; "" without CURVE."""
    return parse_caller_tag(address[CLIENT_PREFIX_BYTES:][:CALLER_TAG_BYTES])[0]


def combiner_address(router: int) -> bytes:
    """The address from which a router sends its combined timestamp requests."""
    return TO_COMBINER + bytes((router,))


def router_link(router: int) -> bytes:
    """The name of the link to a router: its index, as in the addresses of its clients."""
    return bytes((router,))


_FIRST_ROUTER: Final = router_link(0)


def by_link(parts: Sequence[bytes], routers: int) -> dict[bytes, list[bytes]]:
    """Divide the (address, frames) pairs of a message among the links. The pairs for each link keep their order."""
    shares: dict[bytes, list[bytes]] = {}
    for at in range(0, len(parts), 2):
        address = parts[at]
        frames = parts[at + 1]
        tag = address[0]
        if tag in _ROUTER_BOUND:
            name = address[1:2]
        elif tag == FROM_ROUTER:
            for router in range(routers):
                shares.setdefault(router_link(router), []).extend((address, frames))
            continue
        else:
            name = address if tag == FROM_ORACLE_LINK else _FIRST_ROUTER
        if name in shares:
            shares[name] += (address, frames)
        else:
            shares[name] = [address, frames]
    return shares
