"""The permissions of a user, in a form that is quick to check. Routers check every request against them."""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import zip_longest
from typing import Final, NamedTuple

from nokv.proto.access import AccessPolicy, AccessReply, Role, User
from nokv.proto.gateway_keys import RECORDS


class KeySet:
    """The keys that begin with one of several prefixes."""

    __slots__ = ("_bounds", "is_empty", "is_everything")

    def __init__(self, prefixes: Iterable[bytes] = ()) -> None:
        bounds: list[bytes] = []
        for prefix in sorted(prefixes):
            if bisect_right(bounds, prefix) % 2:
                continue  # a shorter prefix already covers this prefix
            if bounds and bounds[-1] == prefix:
                bounds.pop()  # the range continues the previous one
            else:
                bounds.append(prefix)
            if kept := prefix.rstrip(b"\xff"):
                bounds.append(kept[:-1] + bytes((kept[-1] + 1,)))
        self._bounds: Final = bounds
        """Start and end of each range, ascending. The last range may have no end. So a key is in the set if an odd
        number of bounds is at or below it."""
        self.is_empty: Final = not bounds
        self.is_everything: Final = bounds == [b""]

    def has(self, key: bytes) -> bool:
        """Whether the key is in the set."""
        return bisect_right(self._bounds, key) % 2 == 1

    def has_range(self, start: bytes, end: bytes) -> bool:
        """Whether all of `start <= key < end` is in the set. An empty `end` means no upper bound."""
        bounds = self._bounds
        at = bisect_right(bounds, start)
        return at % 2 == 1 and (at == len(bounds) or b"" < end <= bounds[at])

    def first_missing(self, keys: Iterable[bytes]) -> bytes | None:
        """The first of the keys that is not in the set, or None."""
        bounds = self._bounds
        for key in keys:
            if not bisect_right(bounds, key) % 2:
                return key
        return None

    def parts_of(self, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes | None]]:
        """The parts (start, end) of a range that are in the set, ascending. An `end` of None means no upper bound."""
        for low, high in zip_longest(self._bounds[::2], self._bounds[1::2]):
            first = max(start, low)
            last = min((bound for bound in (end, high) if bound is not None), default=None)
            if last is None or first < last:
                yield first, last

    def gap_around(self, key: bytes) -> tuple[bytes, bytes]:
        """(start, end) of the widest range that contains `key` but no key of the set. An empty end means no upper
        bound.

        REQUIRES: the key is not in the set.
        """
        bounds = self._bounds
        at = bisect_right(bounds, key)
        return bounds[at - 1] if at else b"", bounds[at] if at < len(bounds) else b""


class Rights:
    """What the holder of several roles may do. Administration includes all other permissions, and writing includes
    reading. The right `gateway` includes writing the gateways' own records."""

    __slots__ = ("admin", "gateway", "is_empty", "monitor", "read", "write")

    def __init__(self, roles: Sequence[Role] = ()) -> None:
        admin = any(role.admin for role in roles)
        written = [b""] if admin else [prefix for role in roles for prefix in role.write]
        self.admin: Final = admin
        self.monitor: Final = admin or any(role.monitor for role in roles)
        self.gateway: Final = admin or any(role.gateway for role in roles)
        if self.gateway:
            written.append(RECORDS)
        self.write: Final = KeySet(written)
        self.read: Final = KeySet([*written, *(prefix for role in roles for prefix in role.read)])
        self.is_empty: Final = self.read.is_empty and not self.monitor


NO_RIGHTS: Final = Rights()
MONITORING: Final = Rights((Role("", monitor=True),))
ALL_RIGHTS: Final = Rights((Role("", admin=True),))


def rights_of(policy: AccessPolicy, user: User) -> Rights:
    """The permissions that the policy gives to a user."""
    return Rights([role for role in policy.roles if role.name in user.roles])


class Caller(NamedTuple):
    """The sender of a request. `title` names the sender in errors and logs. `user` is the user's name, or "" if the
    sender is not a user."""

    title: str
    rights: Rights
    user: str = ""


class Callers:
    """Finds the permissions of public keys under one policy."""

    def __init__(self, policy: AccessPolicy) -> None:
        self.policy: Final = policy
        self._owners: Final = {key: user for user in policy.users for key in user.keys}
        self._rights: Final[dict[tuple[str, ...], Rights]] = {}
        """A cache of the permissions for each combination of role names."""

    def of(self, key: str, *, is_node: bool = False) -> Caller:
        """The caller with an accepted key. `key` is "" if the node has no CURVE and so cannot identify its clients."""
        enabled = self.policy.enabled
        if is_node:
            return Caller(f"node key {key}", ALL_RIGHTS)
        if not key:
            return Caller("a client of a node without CURVE", MONITORING if enabled else ALL_RIGHTS)
        user = self._owners.get(key)
        if user is None:
            return Caller(f"key {key} (no user)", NO_RIGHTS if enabled else ALL_RIGHTS)
        if user.roles not in self._rights:
            self._rights[user.roles] = rights_of(self.policy, user) if enabled else ALL_RIGHTS
        return Caller(f"user {user.name}", self._rights[user.roles], user.name)


def own_rights(reply: AccessReply) -> Rights:
    """The permissions of the client that has received `reply`. If access control is enabled and the client's key was
    accepted without a user, the key belongs to a node and has all permissions."""
    user = reply.policy.user(reply.user)
    return rights_of(reply.policy, user) if reply.policy.enabled and user is not None else ALL_RIGHTS
