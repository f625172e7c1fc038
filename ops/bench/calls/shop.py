"""The data of the application calls, which are the same for NoKV and PostgreSQL: users, stock, orders and jobs."""

from dataclasses import dataclass
from itertools import count
from random import Random, SystemRandom
from typing import Final
from zlib import crc32

from ops.bench.comparison.cases import Layout

ITEMS: Final = 1000
STOCK: Final = 1_000_000
"""The initial stock of each item."""
PAGE_RECORDS: Final = 20
CITY_USERS: Final = 100
JOB: Final = {"task": "send a mail"}
LEASE_S: Final = 15.0
"""Time after which the lock or the job of a client that has died is free."""


@dataclass
class User:
    """A record with a unique index on `email`, and a second index on `city` and `age`."""

    id: int
    email: str
    city: str
    age: int
    note: str


@dataclass
class Order:
    """A record with an index on `buyer`."""

    id: int
    buyer: int
    item: int


def email_of(number: int) -> str:
    """The address of a user. Addresses are not in the order of the ids, so inserts are spread over the index."""
    return f"{crc32(b'%d' % number):08x}.{number}@example.com"


class Shop:
    """Makes the records, and chooses the arguments of one client process."""

    def __init__(self, layout: Layout, random: Random) -> None:
        self._users = layout.keys
        self._cities = max(1, layout.keys // CITY_USERS)
        self._note = "x" * layout.value_bytes
        self._random = random
        # Not seeded: several measurements write to the same cluster.
        self._new_ids = count(SystemRandom().randrange(layout.keys, 1 << 52))
        self.page_length = min(PAGE_RECORDS, layout.keys)

    def user(self, number: int) -> User:
        """The user with this id."""
        return User(number, email_of(number), self._city(number), 18 + number % 73, self._note)

    def initial_users(self) -> list[User]:
        """The users of a new cluster."""
        return [self.user(number) for number in range(self._users)]

    def any_id(self) -> int:
        """The id of a random initial user."""
        return int(self._random.random() * self._users)

    def any_city(self) -> str:
        """A random city, which has users for at least one page."""
        return self._city(self.any_id())

    def new_id(self) -> int:
        """A number that no record or lock has yet."""
        return next(self._new_ids)

    def new_order(self) -> Order:
        """An order of a random user for a random item."""
        return Order(self.new_id(), self.any_id(), int(self._random.random() * ITEMS))

    def _city(self, number: int) -> str:
        return f"city {number % self._cities}"
