"""Addresses on the links between the processes of a node. A message on a link consists of (address, frames) pairs.

In messages from a process to the router, an address names the receiver. In messages from the router to a process, it
names the sender.

| first byte | as the receiver | as the sender |
|---|---|---|
| C | a client, followed by its identity | the same client |
| T | the router, for a reply to its combined timestamp request | the router, for its clients |
| P | the replicas of this store, by region | a store of this cluster, or this one |
| F | | a former store |
| A | | a misdirected store |
| M | the manifest | the manifest |
| W | a worker, followed by its number | the same worker |
| R | the router | the router |
"""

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

FROM_CLIENT: Final = ord(TO_CLIENT)
FROM_COMBINER: Final = ord(TO_COMBINER)
FROM_STORE: Final = ord(TO_OWN_STORE)
FROM_FORMER_STORE: Final = ord(FORMER_STORE)
"""First byte of the address of a store that was removed from the cluster, or that has lost its votes. Only the
heartbeats of a removed store are delivered."""
FROM_MISDIRECTED: Final = ord(MISDIRECTED)
"""First byte of the address of a misdirected sender. Such a sender expects a different store at this node's network
address, or uses the id of another store."""
FROM_MANIFEST: Final = ord(TO_MANIFEST)
FROM_WORKER: Final = ord(TO_WORKER)
FROM_ROUTER: Final = ord(TO_ROUTER)


def worker_address(worker_id: int) -> bytes:
    """The address of a worker."""
    return TO_WORKER + b"%d" % worker_id
