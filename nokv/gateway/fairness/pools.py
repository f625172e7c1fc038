"""Limited resources that all users share. A user may hold at most four fifths of the amount that the others leave, so a
single user can use most of a gateway, and the next user still finds a part of it free."""

from math import ceil
from typing import Final

SHARE_MAX: Final = 0.8
EVERYBODY: Final = ""
"""The owner of all connections that have not logged in and do not have to. Unlike a user, this owner may hold a whole
pool."""


class Pool:
    """A resource, and the amount that each owner holds."""

    def __init__(self, size: int) -> None:
        self.size = self.free = size
        self.held: Final[dict[str, int]] = {}

    def limit_of(self, owner: str) -> int:
        """The largest amount that an owner may hold now."""
        available = self.free + self.held.get(owner, 0)
        return available if owner == EVERYBODY else ceil(available * SHARE_MAX)

    def take(self, owner: str, amount: int) -> bool:
        """Give an owner more, unless this exceeds its limit."""
        if self.held.get(owner, 0) + amount > self.limit_of(owner):
            return False
        self.add(owner, amount)
        return True

    def add(self, owner: str, amount: int) -> None:
        """Change the amount of an owner without a check. A negative amount is given back."""
        self.free -= amount
        if held := self.held.pop(owner, 0) + amount:
            self.held[owner] = held


class Holding:
    """The part of a pool that one connection holds."""

    __slots__ = ("_owner", "_pool", "amount")

    def __init__(self, pool: Pool) -> None:
        self._pool: Final = pool
        self._owner = EVERYBODY
        self.amount = 0

    def change(self, owner: str, amount: int) -> bool:
        """Hold another amount, or hold it for another owner.

        Returns False, and changes nothing, if this exceeds the owner's limit.
        """
        pool = self._pool
        pool.add(self._owner, -self.amount)
        if not amount or (owner == self._owner and amount <= self.amount):
            pool.add(owner, amount)
        elif not pool.take(owner, amount):
            pool.add(self._owner, self.amount)
            return False
        self._owner = owner
        self.amount = amount
        return True
