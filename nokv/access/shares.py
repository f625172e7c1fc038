"""Divides the places of a bounded table, such as waiting requests, between users, so that no user takes all of them.

A user gets another place only while the table has more free places than this user holds. So one user can take at most
half of the table, and a second user half of the rest. A user without a place is refused only if the table is full. The
user "" stands for administrators and for clusters without users, and may fill the table.
"""

from typing import Final

from nokv.access.policy import policy_of
from nokv.access.rights import rights_of
from nokv.proto.access import AccessPolicy
from nokv.proto.replication.cluster_records import ClusterRecords
from nokv.proto.replication.link import CALLER_TAG_BYTES, CLIENT_PREFIX_BYTES, caller_key, caller_tag


class Shares:
    """The places that each user has in one table."""

    __slots__ = ("_places", "_taken", "_total")

    def __init__(self, places: int) -> None:
        self._places: Final = places
        self._taken: Final[dict[str, int]] = {}
        self._total = 0

    def allows(self, user: str) -> bool:
        """Whether the user may take further places."""
        return (self._taken.get(user, 0) if user else 0) < self._places - self._total

    def add(self, user: str, count: int) -> None:
        """Record that the user has taken places, or has returned them if `count` is negative."""
        self._total += count
        if taken := self._taken.pop(user, 0) + count:
            self._taken[user] = taken


class LimitedUsers:
    """Finds the user of a client's address in a worker."""

    def __init__(self) -> None:
        self.policy = AccessPolicy()
        self._by_tag: dict[bytes, str] = {}
        self._by_key: dict[str, bytes] = {}

    def follow(self, records: ClusterRecords) -> None:
        """Use the users in these records."""
        policy = self.policy = policy_of(records)
        limited = (user for user in policy.users if policy.enabled and not rights_of(policy, user).admin)
        self._by_tag = {caller_tag(key, is_node=False): user.name for user in limited for key in user.keys}
        self._by_key = {key: b"user " + user.name.encode() for user in policy.users for key in user.keys}

    def queue_of(self, address: bytes) -> bytes:
        """The name of a client's fair queue. All clients of a user share one queue, whether limits apply or not. For
        any other client, the name is its address."""
        return self._by_key.get(caller_key(address), address)

    def at(self, address: bytes) -> str:
        """The name of the user, or "" if no limits apply to the client."""
        return self._by_tag.get(address[CLIENT_PREFIX_BYTES : CLIENT_PREFIX_BYTES + CALLER_TAG_BYTES], "")
