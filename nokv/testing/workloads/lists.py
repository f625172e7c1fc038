"""A workload of transactions that read lists and append to them, mostly on a few lists. Clients only append, so each
read shows all earlier writes to the list, and the checker can name the transactions that saw too little.

Each element is appended only once. When a list has about `length` elements, the clients continue with a new list, so
values stay small and transactions cheap in long runs.
"""

from collections.abc import Sequence
from functools import partial
from typing import ClassVar, Final

import nokv
from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call
from nokv.testing.checkers.list_append import check_lists
from nokv.testing.checkers.operations import AppendTo, ListTransaction, ReadList, Step
from nokv.testing.workloads.naming import key_of
from nokv.testing.workloads.site import Actor, Site, until_answered

STEPS_MAX: Final = 5
SKEW: Final = 2.0
"""Skew of the keys: key number = keys * (random number ** SKEW), so the first tenth of the keys gets a third of the
steps."""


class Lists:
    """A workload with `keys` lists at a time, each with up to about `length` elements."""

    name: ClassVar[str] = "lists"

    def __init__(self, keys: int = 20, length: int = 40) -> None:
        self._keys = keys
        self._length = length
        self._generations = [0] * keys
        """For each key number, how often its list was replaced, as far as the clients of this process know."""

    async def prepare(self, site: Site) -> None:
        """Do nothing: lists start empty."""

    async def work(self, site: Site, operations: int) -> None:
        """Run transactions of 1 to STEPS_MAX steps, with one attempt each."""
        actor = Actor(site)
        for _ in site.turns(operations):
            planned = ListTransaction(tuple(self._step(site, actor) for _ in range(site.random.randint(1, STEPS_MAX))))
            done = await actor.perform(planned, partial(transact, site.db))
            if done is not None:
                self._move_on(done)
        await actor.settle()

    async def conclude(self, site: Site) -> None:
        """Read every list once, including the full ones that were replaced."""
        actor = Actor(site)
        for at in range(self._keys):
            generation = 0
            while await self._has_elements(site, actor, f"l{at}.{generation}"):
                generation += 1

    def check(self, calls: Sequence[Call]) -> list[Anomaly]:
        """Return violations of snapshot isolation."""
        return check_lists(calls)

    def _step(self, site: Site, actor: Actor) -> Step:
        at = int(self._keys * site.random.random() ** SKEW)
        key = f"l{at}.{self._generations[at]}"
        return ReadList(key) if site.random.random() < 0.5 else AppendTo(key, actor.new_value())

    def _move_on(self, done: ListTransaction) -> None:
        """Replace lists that are long enough by new ones."""
        for step in done.steps:
            if isinstance(step, ReadList) and len(step.elements or ()) >= self._length:
                at, generation = (int(part) for part in step.key[1:].split("."))
                self._generations[at] = max(self._generations[at], generation + 1)

    async def _has_elements(self, site: Site, actor: Actor, key: str) -> bool:
        read = ListTransaction((ReadList(key),))
        done = await until_answered(actor, read, partial(transact, site.db))
        (step,) = done.steps
        return isinstance(step, ReadList) and bool(step.elements)


async def transact(db: nokv.AsyncClient, planned: ListTransaction) -> ListTransaction:
    """Try the transaction once. Returns the transaction with the results of its reads."""
    steps: list[Step] = []
    async with db.begin(isolation="snapshot") as tx:
        start_ts = tx.start_ts
        for step in planned.steps:
            elements = decode_list(await tx.get(key_of(step.key)))
            if isinstance(step, AppendTo):
                await tx.put(key_of(step.key), encode_list((*elements, step.element)))
                steps.append(step)
            else:
                steps.append(ReadList(step.key, elements))
    return ListTransaction(tuple(steps), start_ts)


def encode_list(elements: Sequence[int]) -> bytes:
    """Encode a list."""
    return b" ".join(b"%d" % element for element in elements)


def decode_list(value: bytes | None) -> tuple[int, ...]:
    """Decode a list. A missing value is an empty list.

    Raises:
        ValueError: the value was not written by a workload.
    """
    return tuple(int(word) for word in value.split()) if value else ()
