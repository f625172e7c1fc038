"""The stored data as one transaction sees it: its snapshot, and the values that it has read.

- The snapshot is taken by `start`, or by the leader that answers the first read.
- A key is read only once, as long as the values fit into KNOWN_BYTES_MAX.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Final, NamedTuple

from nokv.client._async.admin.access import AsyncAccess
from nokv.client._async.lookups import Lookups
from nokv.client._async.protected_timestamps import ProtectedTimestamps
from nokv.client._async.reads import Reads
from nokv.client._async.request_sender import RequestSender
from nokv.client._async.transactions.commits import Commits
from nokv.client._async.transactions.reservations import Reservations
from nokv.client._async.twins.oracle import AsyncOracle
from nokv.client.calls.call_context import TRANSACTION_WEIGHT, Admission, CallContext
from nokv.client.deadline import block_deadline
from nokv.client.hooks import Hooks
from nokv.client.lookup import Found, Query
from nokv.client.results import ExpiringKV
from nokv.client.transactions.expiring_reads import ExpiringReads
from nokv.client.transactions.open_blocks import OpenBlocks
from nokv.client.transactions.read_set import ReadSet, ScannedRange
from nokv.commits.content import WINDOW_KEYS_MAX
from nokv.proto.ids import Ts
from nokv.proto.kv import Mutation

KNOWN_BYTES_MAX: Final = 1 << 20
"""Memory for the values that a transaction has read."""


class TxnParts(NamedTuple):
    """What a transaction needs from its client."""

    begin: Callable[[str, float], CallContext]
    """Begins a call that must end by the given time."""
    sender: RequestSender
    oracle: AsyncOracle
    reads: Reads
    commits: Commits
    reservations: Reservations
    protected: ProtectedTimestamps
    hooks: tuple[Hooks, ...]
    lookups: Lookups
    admission: Admission | None
    access: AsyncAccess
    open_blocks: OpenBlocks
    renewals: dict[object, Callable[[], Iterable[Mutation]]]
    """For each lock, claim or registration of the client, a function that returns the writes of its renewal."""


async def admit(admission: Admission, now: float, deadline: float) -> None:
    """Wait for the turn of a new transaction. Raises TimeoutError."""
    if not admission.is_open(now, TRANSACTION_WEIGHT):
        await admission.wait(min(deadline, block_deadline()), TRANSACTION_WEIGHT)


class TxnView:
    """The snapshot of one attempt."""

    def __init__(self, parts: TxnParts, deadline: float) -> None:
        # Constant
        self._parts = parts
        self._net = parts.sender.net
        self._deadline = deadline

        # Volatile
        self.ts = Ts(0)
        """The timestamp of the snapshot, or 0 before the snapshot is taken."""
        self.begun_s = 0.0
        """When `ts` was issued."""
        self.is_large = False
        """Whether the transaction is large. Each call may then use all the remaining time of the transaction, because a
        timeout would waste much work."""
        self.stable_reads: dict[tuple[bytes, ReadSet], bytes | None] = {}
        """The values of the stable keys that were read, by key and by the `ReadSet` to which the read belongs."""
        self.expiring: ExpiringReads | None = None
        self._known: dict[bytes, tuple[bytes | None, int]] = {}
        """The value and the expiry time of each key that was read, so that a second read needs no request."""
        self._known_bytes = 0
        self._last_call: CallContext | None = None

    @property
    def is_reading(self) -> bool:
        """Whether a call waits for an answer."""
        return self._last_call in self._net.calls

    def begin_call(self, name: str) -> CallContext:
        """Begin one call of the transaction."""
        until = self._deadline if self.is_large else self._net.now() + self._parts.sender.config.timeout
        self._last_call = self._parts.begin(name, min(self._deadline, until))
        return self._last_call

    async def start(self) -> None:
        """Take the snapshot now, unless there is one.

        Raises:
            NokvError: the oracle does not answer.
        """
        if not self.ts:
            self._last_call = self._parts.begin("begin", self._deadline)
            with self._last_call as ctx:
                self.adopt(await self._parts.oracle.get_timestamp(ctx))

    def adopt(self, ts: Ts) -> None:
        """Make a newly issued timestamp the snapshot's timestamp, unless the transaction already has a snapshot."""
        if not self.ts:
            self.begun_s = self._net.now()
            self.ts = ts
            if self._deadline - self.begun_s > self._parts.protected.grace_s:
                self._parts.protected.protect(self, ts, "transaction")

    # ---- reads ------------------------------------------------------------------------------------------------------

    async def read(self, name: str, query: Query, reads: ReadSet | None) -> Found:
        """Read from the snapshot, and add what was read to `reads`. Hooks see the call under `name`.

        Raises:
            NokvError: a request has failed.
        """
        known = {key: self._known[key] for key in query.keys if key in self._known}
        self.is_large |= len(query.keys) > WINDOW_KEYS_MAX
        if query.limit or len(known) < len(query.keys):
            begin = partial(self.begin_call, name)
            found = await self._parts.lookups.read(begin, query.without(known) if known else query, self.ts)
            self.adopt(found.ts)
        else:
            found = Found(self.ts, [], {}, {})
        self._record(query, found, known, reads)
        return found

    def note_expiring(self, key: bytes) -> None:
        """Record the read of a value that expires."""
        if self.expiring is None:
            self.expiring = ExpiringReads()
        self.expiring.add(key)

    def _record(
        self, query: Query, found: Found, known: Mapping[bytes, tuple[bytes | None, int]], reads: ReadSet | None
    ) -> None:
        """Cache the values in `found`, add the `known` values to `found`, and record all its keys in `reads`."""
        size_bytes = 0
        for key, value in found.values.items():
            size_bytes += 100 + len(key) + len(value or b"")
        if self._known_bytes + size_bytes > KNOWN_BYTES_MAX:
            self._known = {}
            self._known_bytes = 0
        if size_bytes <= KNOWN_BYTES_MAX:
            self._known_bytes += size_bytes
            for key, value in found.values.items():
                self._known[key] = value, found.expiries.get(key, 0)
        for key, (value, expire_ms) in known.items():
            found.values[key] = value
            if expire_ms != 0:
                found.expiries[key] = expire_ms
        for key in found.expiries:
            self.note_expiring(key)
        for pair in found.pairs:
            if type(pair) is ExpiringKV:
                self.note_expiring(pair.key)
        if reads is not None:
            for key, value in found.values.items():
                if key == query.stable and key not in found.expiries:
                    self.stable_reads[key, reads] = value
                else:
                    reads.add_key(key, found.expiries.get(key, 0))
            if query.limit:
                reads.add_scan(scanned := ScannedRange(query.range, reverse=query.reverse))
                scanned.pairs = len(found.pairs)
                scanned.reached = found.pairs[-1].key if scanned.pairs == query.limit else None
