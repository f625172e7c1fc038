# Generated from _async/transactions/txn_view.py by `python ops/unasync.py`. Do not edit.
# fmt: off
# ruff: noqa
"""The stored data as one transaction sees it: its snapshot, the values that it has read, and those that it has guessed.

- The snapshot is taken by `start`, or by the leader that answers the first read.
- A key is read only once, as long as the values fit into KNOWN_BYTES_MAX.
- A *guess* replaces a read in the first attempt of `speculate`, if the caller expects a result. The commit
  checks the guess: as a condition of its only request, by a lease, or else by reading the key after all.
"""

from collections.abc import Callable, Collection, Container, Iterable, Mapping
from functools import partial
from typing import Final, NamedTuple

from nokv.client._sync.lookups import Lookups
from nokv.client._sync.protected_timestamps import ProtectedTimestamps
from nokv.client._sync.reads import Reads
from nokv.client._sync.request_sender import RequestSender
from nokv.client._sync.transactions.commits import Commits
from nokv.client._sync.transactions.reservations import Reservations
from nokv.client._sync.transactions.value_leases import ValueLeases
from nokv.client.batching.blocking_oracle import BlockingOracle
from nokv.client.call_context import CallContext
from nokv.client.errors import ConflictError
from nokv.client.hooks import Hooks
from nokv.client.lookup import Found, Query
from nokv.client.transactions.commit_machine import NO_TERMS, CommitTerms
from nokv.client.transactions.read_set import ReadSet, ScannedRange
from nokv.proto.frame import Kind
from nokv.proto.ids import Ts
from nokv.proto.kv import Condition, Span, are_within
from nokv.proto.region import printable

KNOWN_BYTES_MAX: Final = 1 << 20
GUESSES_MAX: Final = 256
"""A larger transaction reads instead, because a wrong guess would repeat much work."""


class TxnParts(NamedTuple):
    """What a transaction needs from its client."""

    begin: Callable[[str, float], CallContext]
    """Begins a call that must end by the given time."""
    sender: RequestSender
    oracle: BlockingOracle
    reads: Reads
    commits: Commits
    reservations: Reservations
    protected: ProtectedTimestamps
    hooks: tuple[Hooks, ...]
    lookups: Lookups
    leases: ValueLeases


class _Guess(NamedTuple):
    condition: Condition
    reads: ReadSet | None
    """The set to which the read would have been added."""
    is_stable: bool


class TxnView:
    """The snapshot of one attempt."""

    def __init__(self, parts: TxnParts, deadline: float) -> None:
        self._parts = parts
        self._net = parts.sender.net
        self._deadline = deadline
        self.ts = Ts(0)
        """0: no snapshot was taken yet."""
        self.begun_s = 0.0
        """When `ts` was issued."""
        self.may_guess = False
        self.guesses: dict[bytes, _Guess] = {}
        self._stable_reads: dict[tuple[bytes, ReadSet], bytes | None] = {}
        """Stable keys that were read, until `add_stable_reads` decides how the commit checks them."""
        self.wrong_guess: ConflictError | None = None
        """Why the attempt must be repeated without guesses."""
        self._known: dict[bytes, tuple[bytes | None, int | None]] = {}
        """Key -> its value and expiry."""
        self._known_bytes = 0

    def begin_call(self, name: str) -> CallContext:
        """Begin one call of the transaction."""
        return self._parts.begin(name, min(self._deadline, self._net.now() + self._parts.sender.config.timeout))

    def start(self, *, prefetched: bool = False) -> None:
        """Take the snapshot now, unless there is one. `prefetched`: the timestamp only identifies a blind commit.

        Raises:
            NokvError: the oracle does not answer.
        """
        if prefetched and (ts := self._parts.oracle.write_ids.take()):
            self.adopt(ts)
        if not self.ts:
            with self._parts.begin("begin", self._deadline) as ctx:
                self.adopt(self._parts.oracle.get_timestamp(ctx, refill=prefetched))

    def adopt(self, ts: Ts) -> None:
        """Use a new timestamp as that of the snapshot, unless there is one."""
        if not self.ts:
            self.ts, self.begun_s = ts, self._net.now()
            if self._deadline - self.begun_s > self._parts.protected.grace_s:
                self._parts.protected.protect(self, ts)

    # ---- reads ------------------------------------------------------------------------------------------------------

    def read(self, name: str, query: Query, reads: ReadSet | None) -> Found:
        """Read from the snapshot, and add what was read to `reads`. `name`: the name of the call for hooks.

        Raises:
            NokvError: a request has failed.
        """
        known = {key: self._known[key] for key in query.keys if key in self._known}
        found, stable = Found(self.ts, [], {}, {}), query.stable
        if query.limit or len(known) < len(query.keys):
            if known:
                query = query.without(known)
            begin = partial(self.begin_call, name)
            found = self._parts.lookups.read(begin, query, self.ts)
            self.adopt(found.ts)
            if found.ts != self.ts:  # another task of the function has taken the snapshot meanwhile
                found = self._parts.lookups.read(begin, query, self.ts)
            self._remember(found)
        for key, (value, expire_ms) in known.items():
            found.values[key] = value
            if expire_ms != 0:
                found.expiries[key] = expire_ms
        if reads is not None:
            for key, value in found.values.items():
                if key == stable and key not in found.expiries:
                    self._stable_reads[key, reads] = value
                else:
                    reads.add_key(key, found.expiries.get(key, 0))
            if query.limit:
                reads.add_scan(scanned := ScannedRange(query.range, reverse=query.reverse))
                scanned.pairs = len(found.pairs)
                scanned.reached = found.pairs[-1].key if scanned.pairs == query.limit else None
        return found

    def add_stable_reads(self, guessed: Container[ReadSet]) -> None:
        """Add the stable keys that were read to their sets. For the sets in `guessed`, they become guesses instead, for
        which a lease is enough."""
        for (key, reads), value in self._stable_reads.items():
            if reads not in guessed:
                reads.add_key(key, 0)
            elif self.guesses.setdefault(key, _Guess(Condition(key, value), reads, True)).condition.value != value:
                raise self.refute(key)

    def _remember(self, found: Found) -> None:
        size_bytes = sum([100 + len(key) + len(value or b"") for key, value in found.values.items()])
        if self._known_bytes + size_bytes > KNOWN_BYTES_MAX:
            self._known, self._known_bytes = {}, 0
        if size_bytes <= KNOWN_BYTES_MAX:
            self._known_bytes += size_bytes
            for key, value in found.values.items():
                self._known[key] = value, found.expiries.get(key, 0)

    # ---- guesses ----------------------------------------------------------------------------------------------------

    def guess(
        self, query: Query, expected: Mapping[bytes, bytes | None], reads: ReadSet | None
    ) -> tuple[Query, dict[bytes, bytes | None]]:
        """Guess that keys of the query have the `expected` values, as far as that is allowed.
        Returns the rest of the query, and the guessed values."""
        if not self.may_guess or not self._parts.sender.older_nodes.allows(Kind.KV_CONDITIONAL_WRITE):
            return query, {}
        guesses, values = self.guesses, {}
        fits = len(guesses) + len(expected) <= GUESSES_MAX
        for key in query.keys:
            if key in expected and key not in self._known and (fits or key == query.stable):
                guess = guesses.setdefault(key, _Guess(Condition(key, expected[key]), reads, key == query.stable))
                assert isinstance(guess.condition.value, bytes | None)
                values[key] = guess.condition.value
        return query.without(values), values

    def terms(
        self, written: Collection[bytes], spans: Collection[Span], *, fits_entry: bool, updates: list[bytes]
    ) -> CommitTerms:
        """The terms on which the guesses hold for a commit. Guesses that no term can cover are checked now.

        A commit with updates waits between two leases. Without a lease it would lock the keys of its updates, and
        all other commits of these keys would queue behind it.

        Raises:
            ConflictError: a guess is wrong.
            NokvError: a request has failed.
        """
        sender, guesses = self._parts.sender, self.guesses
        route = sender.cache.lookup(next(iter(written)))
        if route is None or not sender.older_nodes.allows(Kind.KV_CONDITIONAL_WRITE):
            self.check_guesses()
            return NO_TERMS
        start, end = route.region.start, route.region.end
        changing = (guess.condition.span for guess in guesses.values() if not guess.is_stable)
        is_local = fits_entry and route.region.covers_all(written) and are_within((*spans, *changing), start, end)
        leased: dict[bytes, Ts] = {}
        for key, (condition, _reads, is_stable) in guesses.items():
            if is_stable and not (is_local and route.region.covers(key)):
                lease = self._parts.leases.use(key)
                if lease is None and updates and self._are_together(updates, spans):
                    lease = self._parts.leases.wait_for(key, self._deadline)
                if lease is not None and lease.value == condition.value:
                    leased[key] = lease.until
                else:
                    is_local = False
        others = [key for key in guesses if key not in leased]
        if not is_local:
            self.check_guesses(others)
        conditions = tuple([guesses[key].condition for key in others]) if is_local else ()
        return CommitTerms(conditions, min(leased.values(), default=Ts(0)), is_local and not self.ts, tuple(leased))

    def _are_together(self, keys: list[bytes], spans: Iterable[Span]) -> bool:
        route = self._parts.sender.cache.lookup(keys[0])
        return (
            route is not None
            and route.region.covers_all(keys)
            and are_within(spans, route.region.start, route.region.end)
        )

    def check_guesses(self, keys: Iterable[bytes] | None = None) -> None:
        """Read what was guessed, by default all of it.

        Raises:
            ConflictError: a guess is wrong.
            NokvError: a request has failed.
        """
        keys = list(self.guesses if keys is None else keys)
        found = self.read("get_many", Query(keys), None)
        for key in keys:
            condition, reads, _is_stable = self.guesses.pop(key)
            if found.values[key] != condition.value:
                raise self.refute(key)
            if reads is not None:
                reads.add_key(key, found.expiries.get(key, 0))

    def refute(self, key: bytes) -> ConflictError:
        """Record that a guess was wrong or could not be confirmed."""
        self.wrong_guess = ConflictError(f"{printable(key)} may not have the value that was expected", key=key)
        return self.wrong_guess
