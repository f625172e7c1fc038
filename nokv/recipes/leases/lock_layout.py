"""The keys and the value of a lock.

The key of a lock has a value while somebody holds it: a unique number and the name of the owner. The fencing token is
the commit timestamp of this value. Holders of version 0.3 use the start timestamp of their transaction, which fails if
the key was written since. So each token is higher than all earlier ones. Further keys begin with its `lock_prefix`:

    fence         has no value. Every new holder locks it, and so does a guarded transaction that overlaps a renewal
    held          is written and removed with the value, so that the Redis gateway recognises the lock
    marker:NUMBER the marker of a short lease, see `lease`
    wait:...      the line of waiters
"""

from typing import NamedTuple

from nokv.client.key_range import prefix_end
from nokv.client.transactions.write import Write
from nokv.proto.kv import Mutation, MutationOp
from nokv.proto.library_keys import HELD, lock_prefix
from nokv.recipes.leases.lease_terms import Terms, new_token


class LockKeys:
    """The keys of one lock."""

    def __init__(self, key: bytes) -> None:
        self.lock = key
        self.further = lock_prefix(key)
        self.fence = self.further + b"fence"
        self.markers = self.further + b"marker:"
        self.tickets = self.further + b"wait:"
        self.end = prefix_end(self.further)

    def new_terms(self, owner: str, ttl: float, jump_s: float) -> Terms:
        """The lease of a new holder. The oracle's clock may jump by `jump_s`."""
        number = new_token()
        terms = Terms(self.lock, b"%d %s" % (number, owner.encode()), ttl, companion=self.further + HELD)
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
