"""Chooses the address at which this node connects to each other store.

A store can come back at another address while the registry, a topology file and other nodes still have the old one. The
registry is updated only while group 0 has a leader, and the election may need the vote of the moved store. So a node
uses all addresses that it knows, the most reliable first:

1. the address that the store announces in its own heartbeats,
2. an address that another store or a node of `--join` has reported (a *hint*),
3. the address in the topology file of this start,
4. the address in group 0's registry.

- A newly learned address is used at once. At startup the node uses the address in the topology file, or else the one in
  the registry.
- An address stays in use while the heartbeats of the store show that the store receives this node's heartbeats. After
  TRY_MS without such a heartbeat, the node tries the next known address, round-robin.
- Each announced address belongs to a *run* of the store, which lasts from one start of its node to the end (runs.py).
  Runs are numbered, so a delayed announcement is recognised.
- This module only chooses addresses. An address never decides which stores belong to the cluster.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from nokv.proto.control import StoreInfo
from nokv.proto.ids import StoreId
from nokv.proto.stores import StoreLocation, StoreStart

TRY_MS: Final = 3000
"""How long an address is tried. This is enough for a connection and a heartbeat in each direction, even if each is
delayed once."""


class _Entry:
    """The addresses of one store. Times are monotonic milliseconds."""

    __slots__ = ("announced", "confirmed_ms", "hinted", "info", "since_ms", "start")

    def __init__(self, info: StoreInfo, now_ms: int) -> None:
        self.info = info
        """The address in use."""
        self.since_ms = now_ms
        self.confirmed_ms = 0
        self.announced: StoreInfo | None = None
        """The last address that the store itself has announced."""
        self.hinted: StoreInfo | None = None
        """The last address that another node has reported for the store."""
        self.start = StoreStart()
        """The newest known run of the store."""

    def use(self, info: StoreInfo, now_ms: int) -> None:
        """Use another address from now on."""
        if info != self.info:
            self.info = info
            self.since_ms = now_ms
            self.confirmed_ms = 0

    def is_tried(self, now_ms: int) -> bool:
        """Whether the address in use has been tried long enough without success."""
        return now_ms - max(self.since_ms, self.confirmed_ms) >= TRY_MS


class Addresses:
    """The addresses of all other stores. Times are monotonic milliseconds."""

    def __init__(
        self,
        own: StoreId,
        listed: Iterable[StoreInfo],
        members: Iterable[StoreInfo],
        *,
        bound: StoreLocation | None = None,
        found: Callable[[], Sequence[StoreInfo]] = tuple,
    ) -> None:
        """Begin with the addresses that are known at the start.

        Args:
            listed: the stores in the settings and the topology file of this start.
            members: the stores in the registry.
            bound: where this store listens, if the topology lists other addresses for it.
            found: returns the stores that have replied at the addresses of `--join`.
        """
        self._bound: Final = () if bound is None else (bound,)
        self._found: Final = found
        self._own: Final = own
        self._listed: Final = {store.id: store for store in listed}
        self._members = {store.id: store for store in members}
        self._entries: Final[dict[StoreId, _Entry]] = {}

    def announced(self, store: StoreInfo, start: StoreStart, now_ms: int, *, receives_ours: bool) -> bool:
        """Record the address that a store announces. Returns False if the announcement comes from an earlier run and
        was delayed.

        `receives_ours` is True if the store has lately received a heartbeat that was sent to the address in use.
        """
        entry = self._entry(store, now_ms)
        if 0 < start.count < entry.start.count:
            return False
        is_news = store != (entry.announced or self._members.get(store.id))
        entry.announced = store
        entry.start = start
        if receives_ours:
            entry.confirmed_ms = now_ms
        if is_news:
            entry.use(store, now_ms)
        return True

    def add_hints(self, others: Iterable[StoreLocation], now_ms: int) -> None:
        """Add addresses that others have reported. An address that the store itself has announced in the same run takes
        precedence."""
        for at in others:
            entry = self._entry(at.store, now_ms)
            if at.start.count < entry.start.count:
                continue
            is_newer = at.start.count > entry.start.count
            is_first = entry.hinted is None and entry.announced is None
            entry.hinted = at.store
            entry.start = at.start
            if is_newer or (is_first and not entry.confirmed_ms):
                entry.use(at.store, now_ms)

    def add_found(self, now_ms: int) -> None:
        """Add the addresses of the stores that have replied at the addresses of `--join`."""
        self.add_hints(map(StoreLocation, self._found()), now_ms)

    def choose(self, members: Sequence[StoreInfo], now_ms: int) -> tuple[StoreInfo, ...]:
        """The members with the addresses to use now."""
        before = self._members
        self._members = {store.id: store for store in members}
        return tuple(self._choose(store, before.get(store.id), now_ms) for store in members)

    def _choose(self, member: StoreInfo, before: StoreInfo | None, now_ms: int) -> StoreInfo:
        listed = self._listed.get(member.id)
        if member.id == self._own:
            return listed or member
        entry = self._entry(member, now_ms)
        known = [info for info in (entry.announced, entry.hinted, listed, member) if info is not None]
        if member != before and entry.announced is None and listed is None:
            entry.use(member, now_ms)
        elif entry.info not in known:
            entry.use(known[0], now_ms)
        elif entry.is_tried(now_ms):
            others = list(dict.fromkeys(known))
            entry.use(others[(others.index(entry.info) + 1) % len(others)], now_ms)
        return entry.info

    def unregistered(self) -> tuple[StoreLocation, ...]:
        """Announced addresses that the registry does not have. Other stores may need them as hints."""
        return tuple(
            StoreLocation(entry.announced, entry.start)
            for store_id, entry in sorted(self._entries.items())
            if entry.announced is not None and entry.announced != self._members.get(store_id, entry.announced)
        )

    def for_heartbeat(self) -> tuple[StoreLocation, ...]:
        """The addresses that this store's heartbeats carry."""
        return (*self._bound, *self.unregistered())

    def _entry(self, store: StoreInfo, now_ms: int) -> _Entry:
        """The known addresses of a store. A new entry begins with the most reliable address, or with `store`."""
        entry = self._entries.get(store.id)
        if entry is None:
            first = self._listed.get(store.id) or self._members.get(store.id) or store
            entry = self._entries[store.id] = _Entry(first, now_ms)
        return entry


def authenticated(store: StoreInfo, key: str, members: Iterable[StoreInfo]) -> StoreInfo:
    """The announced addresses if the sender has proved that it is the store, else the registered ones.

    `key` is the public key of the sender, or "" without CURVE. A key that belongs to no other store is accepted,
    because the store may have changed its key.
    """
    known = {member.id: member for member in members}
    registered = known.get(store.id)
    if not key or registered is None or key == registered.server_key == store.server_key:
        return store
    is_anothers = any(other.server_key == key for other in known.values() if other.id != store.id)
    return store if store.server_key == key and not is_anothers else registered
