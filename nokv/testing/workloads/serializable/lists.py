"""A workload of serializable transactions that read lists and append to them, mostly with atomic operations. Some lists
have a counter, to which each append adds an amount within bounds, and two keys that record the lowest and the highest
element with `min` and `max`.

The lists of a group have adjacent keys. So a transaction within one group usually commits in one log entry, and a
transaction over several groups uses a two-phase commit, which checks its reads again and locks the keys that it
updates.
"""

from collections.abc import Sequence
from functools import partial
from typing import ClassVar, Final, NamedTuple

import nokv
from nokv.client.limits import Isolation
from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call, Phase
from nokv.testing.checkers.operations import AppendTo, ListTransaction, ReadList, Step
from nokv.testing.checkers.serializability.lists import check_serial_lists
from nokv.testing.checkers.serializability.outdated import check_outdated_reads
from nokv.testing.workloads.lists import decode_list
from nokv.testing.workloads.naming import key_of, of_value
from nokv.testing.workloads.serializable.outdated import OUTDATING, outdate, pad_perhaps, prepare_padding
from nokv.testing.workloads.serializable.running import (
    AUDITING,
    READ_SHARES,
    READING_LATE,
    Source,
    audit,
    pause_perhaps,
    read_late,
    run_client,
    strict,
    transact,
    use_once,
)
from nokv.testing.workloads.site import Actor, Declined, Site, until_answered

NEAR: Final = key_of("group0") + b"/other/"
"""The prefix of the keys that the module `outdated` uses."""
LENGTHS: Final = (1, 40, 20)
"""Length at which each list of a group is replaced by a new one. With these lengths, reads often find no value for the
first list, and the second list becomes too large to be stored inside a commit record."""
COUNTED: Final = 2
"""The index, within each group, of the list that has a counter."""
TOTAL_MAX: Final = 5
AMOUNTS: Final = (1, 1, 2, -1, -1, -2)
STEPS_MAX: Final = 4
READ_AHEAD: Final = 16
"""Number of generations of each list that `conclude` reads in one request. A full list is replaced by its next
generation."""
GETTING: Final = 0.15
SWAPPING: Final = 0.05
"""Shares of the operations of `StrictLists` that read a list with `get`, and that append to a list with `cas`."""


class Name(NamedTuple):
    """The name of a list."""

    group: int
    place: int
    generation: int

    @classmethod
    def parse(cls, text: str) -> Name:
        """The inverse of `str`."""
        return cls(*map(int, text[1:].split(".")))

    def __str__(self) -> str:
        return f"s{self.group}.{self.place}.{self.generation}"

    def stored_keys(self) -> list[bytes]:
        """The key of the list, followed by the keys of its counter and of its lowest and highest element, if it has a
        counter. For a list in an odd group, these three keys lie in the next group."""
        keys = [key_of(f"group{self.group}") + f"/{self}/list".encode()]
        if self.place == COUNTED:
            group = key_of(f"group{self.group + self.group % 2}")
            keys += [group + f"/{self}/{part}".encode() for part in ("total", "lowest", "highest")]
        return keys


class SerialLists:
    """A workload with `groups` groups of three lists at a time."""

    name: ClassVar[str] = "serial-lists"

    def __init__(self, groups: int = 6, isolation: Isolation = "serializable") -> None:
        self._isolation: Isolation = isolation
        self._current = [[Name(group, place, 0) for place in range(len(LENGTHS))] for group in range(groups)]
        """The current lists of each group, as far as the clients of this process know."""

    async def prepare(self, site: Site) -> None:
        """Lists start empty, so only the cluster needs a preparation."""
        await use_once(site)
        await prepare_padding(site, NEAR)

    async def work(self, site: Site, operations: int) -> None:
        """Run transactions, half of them within one group, and audits of all lists."""
        await run_client(site, operations, self._operate)

    async def conclude(self, site: Site) -> None:
        """Read every list once, including the full ones that were replaced."""
        actor = Actor(site)
        names = [name._replace(generation=0) for group in self._current for name in group]
        while names:
            batch = [name._replace(generation=name.generation + at) for name in names for at in range(READ_AHEAD)]
            planned = ListTransaction(tuple(ReadList(str(name)) for name in batch))
            done = await until_answered(actor, planned, partial(_read_together, site.db))
            last = [step for step in done.steps[READ_AHEAD - 1 :: READ_AHEAD] if isinstance(step, ReadList)]
            names = [_successor(Name.parse(step.key)) for step in last if step.elements]

    def check(self, calls: Sequence[Call]) -> list[Anomaly]:
        """Return violations of strict serializability, wrong counters, and outdated reads without a conflict."""
        return check_serial_lists(calls, total_max=TOTAL_MAX) + check_outdated_reads(calls)

    async def _operate(self, site: Site, actor: Actor) -> None:
        dice = site.random.random()
        if dice > 1 - OUTDATING:
            await outdate(site, actor, NEAR)
            return
        if dice < AUDITING:
            done = await actor.perform(self._everything(), partial(_audit, site))
        else:
            done = await actor.perform(self._plan(site, actor), partial(self._run, site))
        if done is not None:
            self._move_on(done)

    def _everything(self) -> ListTransaction:
        return ListTransaction(tuple(ReadList(str(name)) for group in self._current for name in group))

    def _plan(self, site: Site, actor: Actor) -> ListTransaction:
        random = site.random
        groups = self._current if random.random() < 0.5 else [random.choice(self._current)]
        reading = random.choice(READ_SHARES)
        steps: list[Step] = []
        for _ in range(random.randint(2, STEPS_MAX) if reading else random.randint(1, 2)):
            name = random.choice(random.choice(groups))
            if random.random() < reading:
                steps.append(ReadList(str(name)))
            else:
                amount = random.choice(AMOUNTS) if name.place == COUNTED else 0
                steps.append(AppendTo(str(name), actor.new_value(), amount))
        is_single_write = len(steps) == 1 and isinstance(steps[0], AppendTo) and not steps[0].amount
        return ListTransaction(tuple(steps), is_single_write=is_single_write)

    async def _run(self, site: Site, planned: ListTransaction) -> ListTransaction:
        """Run the steps with one of the client's calls that guarantee a serial order for such steps."""
        appends = [step for step in planned.steps if isinstance(step, AppendTo)]
        if planned.is_single_write:
            await site.db.append(Name.parse(appends[0].key).stored_keys()[0], _suffix(appends[0]))
            return planned
        if not appends and site.random.random() < 0.7:
            return await (_read_together(site.db, planned) if site.random.random() < 0.5 else _look(site, planned))
        may_skew = bool(appends) and not {step.key for step in planned.steps} <= {step.key for step in appends}
        isolation = self._isolation if may_skew or site.random.random() < 0.5 else "snapshot"
        return await transact(site, isolation, partial(_steps, site, planned))

    def _move_on(self, done: ListTransaction) -> None:
        """Replace lists that are long enough by new ones."""
        for step in done.steps:
            name = Name.parse(step.key)
            if isinstance(step, ReadList) and len(step.elements or ()) >= LENGTHS[name.place]:
                group = self._current[name.group]
                group[name.place] = max(group[name.place], _successor(name))


class StrictLists(SerialLists):
    """Like `SerialLists`, but also records when each transaction takes its snapshot and calls its commit. It reads more
    snapshots after a delay, and also uses `get` and `cas`."""

    name: ClassVar[str] = "strict-lists"

    async def prepare(self, site: Site) -> None:
        """Prepare the cluster without `prepare_padding`, which would take most of the time of a short run."""
        await use_once(site)

    async def _operate(self, site: Site, actor: Actor) -> None:
        site, dice = strict(site, actor), site.random.random()
        group = site.random.choice(self._current)
        if dice < READING_LATE:
            await actor.perform(self._everything(), partial(_read_late, site))
        elif dice < READING_LATE + GETTING:
            read = ReadList(str(site.random.choice(group)))
            await actor.perform(ListTransaction((read,), is_single_read=True), partial(_get, site))
        elif dice > 1 - SWAPPING:
            append = AppendTo(str(site.random.choice(group[:COUNTED])), actor.new_value())
            await actor.perform(ListTransaction((append,), is_single_write=True), partial(_swap, site))
        else:
            await super()._operate(site, actor)


def _successor(name: Name) -> Name:
    return name._replace(generation=name.generation + 1)


async def _steps(site: Site, planned: ListTransaction, tx: nokv.AsyncTxn) -> ListTransaction:
    steps: list[Step] = []
    await pad_perhaps(site, tx, NEAR)
    for step in planned.steps:
        keys = Name.parse(step.key).stored_keys()
        if isinstance(step, ReadList):
            steps.append(_answer(step, await _read(site, tx, keys)))
            site.note(Phase.SNAPSHOT)
            continue
        if step.amount:
            await tx.add(keys[1], step.amount, min=0, max=TOTAL_MAX)
            await tx.min(keys[2], step.element)
            await tx.max(keys[3], step.element)
        if site.random.random() < 0.7:
            await tx.append(keys[0], _suffix(step))
        else:
            await tx.put(keys[0], await tx.get(keys[0], b"") + _suffix(step))
        steps.append(step)
    return ListTransaction(tuple(steps))


async def _read(site: Site, tx: nokv.AsyncTxn, keys: Sequence[bytes]) -> dict[bytes, bytes]:
    """Read keys with `get_many`, `scan` or `get`, to test that each call records its reads for the commit."""
    dice = site.random.random()
    if dice < 0.3 or len(keys) > 1:
        return await tx.get_many(keys)
    if dice < 0.4:
        return {key: value async for key, value in tx.scan(prefix=keys[0])}
    return {keys[0]: await tx.get(keys[0], b"")}


async def _get(site: Site, planned: ListTransaction) -> ListTransaction:
    (step,) = planned.steps
    value = await site.db.get(Name.parse(step.key).stored_keys()[0])
    return ListTransaction((ReadList(step.key, decode_list(value)),), is_single_read=True)


async def _swap(site: Site, planned: ListTransaction) -> ListTransaction:
    (step,) = planned.steps
    assert isinstance(step, AppendTo)
    key = Name.parse(step.key).stored_keys()[0]
    old = await site.db.get(key)
    if not (await site.db.cas(key, old, (old or b"") + _suffix(step))).swapped:
        raise Declined("the list has changed")
    return planned


async def _audit(site: Site, planned: ListTransaction) -> ListTransaction:
    return await audit(site, lambda tx: _read_together(tx, planned))


async def _read_late(site: Site, planned: ListTransaction) -> ListTransaction:
    return await read_late(site, lambda snapshot: _read_together(snapshot, planned))


async def _look(site: Site, planned: ListTransaction) -> ListTransaction:
    async with site.db.snapshot() as snapshot:
        site.note(Phase.SNAPSHOT)
        await pause_perhaps(site)
        return ListTransaction((await _read_together(snapshot, planned)).steps, snapshot.ts)


async def _read_together(source: Source, planned: ListTransaction) -> ListTransaction:
    values = await source.get_many(key for step in planned.steps for key in Name.parse(step.key).stored_keys())
    return ListTransaction(tuple(_answer(step, values) for step in planned.steps))


def _answer(step: Step, values: dict[bytes, bytes]) -> ReadList:
    elements, *numbers = map(values.get, Name.parse(step.key).stored_keys())
    if not numbers:
        return ReadList(step.key, decode_list(elements))
    total, lowest, highest = map(of_value, numbers)
    return ReadList(step.key, decode_list(elements), total or 0, (lowest, highest))


def _suffix(step: AppendTo) -> bytes:
    return b" %d" % step.element
