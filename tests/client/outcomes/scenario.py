"""How the modules in `scenarios` describe a call."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from tests.client.outcomes.contracts import Contract

DAY_S = 86_400
"""For lifetimes and delays that outlast every fault."""


class Subject:
    """Stored data, and the objects through which a program uses the data.

    A subclass has two coroutines. `arrange()` stores the data. `read()` returns all that a user can read of the data,
    without times and random ids.
    """

    splits: Sequence[bytes] = ()
    """Keys that spread the data over several regions."""

    def __init__(self, db: Any, other: Any) -> None:
        self.db = db
        """The client that makes the call."""
        self.other = other
        """The client of another program."""


class Scenario(NamedTuple):
    """One call. Its `name` begins with the public calls that it covers, and a variant may follow after a colon."""

    name: str
    subject: type[Subject]
    contract: Contract
    call: Callable[[Any], Any]
    only: str | None
    """The kind of client, if the other kind cannot run this scenario. A watch needs "asyncio", because a blocking
    client watches through an asyncio client whose loop has the real time."""

    @property
    def covered(self) -> list[str]:
        return self.name.partition(":")[0].split()


def scenarios(
    subject: type[Subject], contract: Contract, calls: Mapping[str, Callable[[Any], Any]], only: str | None = None
) -> list[Scenario]:
    return [Scenario(name, subject, contract, call, only) for name, call in calls.items()]
