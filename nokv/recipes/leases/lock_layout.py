"""The keys and the value of a lock.

The key of a lock has a value while somebody holds it: a unique number and the name of the owner. The fencing token is
the commit timestamp of this value. Holders of version 0.3 use the start timestamp of their transaction, which fails if
the key was written since. So each token is higher than all earlier ones. Further keys begin with the key and SUFFIX:

    fence         has no value. Every new holder locks it, and so does a guarded transaction that overlaps a renewal
    marker:NUMBER the marker of a short lease, see `lease`
    wait:...      the line of waiters
"""

import hashlib
from typing import Final, NamedTuple

from nokv.client.key_range import prefix_end
from nokv.client.transactions.write import Write
from nokv.proto.kv import Mutation, MutationOp
from nokv.proto.region import KEY_BYTES_MAX
from nokv.recipes.leases.lease_terms import Terms, new_token

SUFFIX: Final = b"\0nokv:"
PLAIN_KEY_BYTES_MAX: Final = KEY_BYTES_MAX - 32
"""The keys of the fence, the markers and the waiters begin with the lock's key. If that key is longer than this, they
use its beginning and its hash instead, to stay within the limit for keys."""


class LockKeys:
    """The keys of one lock."""

    def __init__(self, key: bytes) -> None:
        self.lock = key
        if len(key) > PLAIN_KEY_BYTES_MAX:
            key = key[: PLAIN_KEY_BYTES_MAX - 32] + hashlib.sha256(key).digest()
        self.further = key + SUFFIX
        self.fence = self.further + b"fence"
        self.markers = self.further + b"marker:"
        self.tickets = self.further + b"wait:"
        self.end = prefix_end(self.further)

    def new_terms(self, owner: str, ttl: float, jump_s: float) -> Terms:
        """The lease of a new holder. The oracle's clock may jump by `jump_s`."""
        number = new_token()
        terms = Terms(self.lock, b"%d %s" % (number, owner.encode()), ttl)
        return terms.exclusive(b"%s%016x" % (self.markers, number), jump_s)

    def acquisition(self, terms: Terms) -> list[Mutation]:
        """The mutations that take the lock."""
        return [*terms.puts(), Mutation(MutationOp.LOCK, self.fence)]


def owner_of(value: bytes | None) -> str | None:
    """The name of the owner in the value of a lock."""
    return None if value is None else value.partition(b" ")[2].decode(errors="replace")


class TriedLease(NamedTuple):
    """A lease that may be stored."""

    terms: Terms
    blind_write: Write | None = None
