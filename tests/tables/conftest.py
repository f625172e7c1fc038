"""A store in memory whose clock the test moves, and a table in it."""

from collections.abc import Iterator

import pytest

from nokv.testing import ManualClock, MemoryClient
from tests.tables.support import EMAIL, PLACE, Users, users_with


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture(params=["one region", "four regions"])
def db(clock: ManualClock, request: pytest.FixtureRequest) -> Iterator[MemoryClient]:
    """With four regions, the definition, the two indexes and the records are apart."""
    with MemoryClient(regions=1, clock=clock) as db:
        if request.param == "four regions":
            for boundary in (b"i/", b"i/p", b"r/"):
                db.store.split(b"_table/users/" + boundary)
        yield db


@pytest.fixture
def users(db: MemoryClient) -> Users:
    table = users_with(db, email=EMAIL, place=PLACE)
    table.create()
    return table
