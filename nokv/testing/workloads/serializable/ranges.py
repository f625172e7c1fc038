"""A workload of serializable transactions that scan ranges, insert keys and delete keys, while values expire and
`delete_range` removes old keys. Scans run in both directions, over region boundaries, and often stop early.

The keys have a common prefix, so that no other workload has keys between them, and `prepare` splits their range into
regions. The range is divided into numbered slots. The name of a key is its slot, followed by the time at which its
insert was planned. A range deletion covers only the keys of one slot that were planned before the deletion. So a
deletion of unknown outcome cannot explain the absence of later keys.
"""

from collections import deque
from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import ClassVar, Final

from msgspec.structs import replace

import nokv
from nokv.client.limits import Isolation
from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call, Phase
from nokv.testing.checkers.operations import Exclude, ExcludeRange, Include, RangeStep, RangeTransaction, ScanKeys
from nokv.testing.checkers.serializability.outdated import check_outdated_reads
from nokv.testing.checkers.serializability.ranges import check_serial_ranges
from nokv.testing.workloads.naming import key_of
from nokv.testing.workloads.serializable import outdated, running
from nokv.testing.workloads.site import Actor, Site, until_answered

PREFIX: Final = key_of("ranges") + b"/"
NEAR: Final = PREFIX + b"-/"
"""The prefix of the keys that the module `outdated` uses. These keys lie before the first slot."""
SLOTS_PER_REGION: Final = 2
STEPS_MAX: Final = 4
EXPIRING: Final = 0.3
"""Probability that a value expires."""
TTL_MS_MAX: Final = 600
RANGE_DELETING: Final = 0.05
"""Share of the operations that delete the keys of a slot."""
PAGES: Final = (2, 1000, 1000)
MANY_KEYS: Final = 0.25
"""Share of the operations of `StrictRanges` that write or read several keys with one call."""
RECENT: Final = 8
"""Number of keys that the clients of a process remember for deletes, and for reads of single keys."""


class SerialRanges:
    """A workload whose keys are inserted at `slots` places of its range."""

    name: ClassVar[str] = "serial-ranges"

    def __init__(self, slots: int = 12, isolation: Isolation = "serializable") -> None:
        self._slots = slots
        self._isolation: Isolation = isolation
        self._planned: deque[str] = deque(maxlen=RECENT)
        """Keys whose insert may be under way."""
        self._found: deque[str] = deque(maxlen=RECENT)
        """Keys that a scan has found. Only these are deleted, as the checker requires."""

    def boundaries(self) -> list[bytes]:
        """The keys at which `prepare` lets regions begin."""
        return [_key(_slot(at)) for at in range(SLOTS_PER_REGION, self._slots, SLOTS_PER_REGION)]

    async def prepare(self, site: Site) -> None:
        """Split the range of the keys. A store in memory must have the `boundaries` already."""
        await running.use_once(site)
        await running.split_at(site, self.boundaries())
        await outdated.prepare_padding(site, NEAR)

    async def work(self, site: Site, operations: int) -> None:
        """Run transactions, half of them within the slots of one region, audits, and range deletions."""
        await running.run_client(site, operations, self._operate)

    async def conclude(self, site: Site) -> None:
        """Scan all keys."""
        await until_answered(Actor(site), self._everything(), partial(self._run, site))

    def check(self, calls: Sequence[Call]) -> list[Anomaly]:
        """Return violations of strict serializability, and outdated reads without a conflict."""
        return check_serial_ranges(calls) + check_outdated_reads(calls)

    async def _operate(self, site: Site, actor: Actor) -> None:
        dice = site.random.random()
        if dice < RANGE_DELETING:
            slot = _slot(site.random.randrange(self._slots))
            await actor.perform(ExcludeRange(slot, slot + _now(site)), partial(_exclude_range, site))
        elif dice < RANGE_DELETING + running.AUDITING:
            await actor.perform(self._everything(), partial(_audit, site))
        elif dice > 1 - outdated.OUTDATING:
            await outdated.outdate(site, actor, NEAR)
        elif (done := await actor.perform(self._plan(site, actor), partial(self._run, site))) is not None:
            self._found.extend(step.keys[-1] for step in done.steps if isinstance(step, ScanKeys) and step.keys)

    def _everything(self) -> RangeTransaction:
        return RangeTransaction((ScanKeys(_slot(0), _slot(self._slots)),))

    def _choose_slots(self, site: Site) -> range:
        """The slots of one region, or all slots."""
        slots = range(self._slots)
        if site.random.random() >= 0.5:
            return slots
        first = site.random.choice(slots[::SLOTS_PER_REGION])
        return slots[first : first + SLOTS_PER_REGION]

    def _plan(self, site: Site, actor: Actor) -> RangeTransaction:
        random = site.random
        slots = self._choose_slots(site)
        reading = random.choice(running.READ_SHARES)
        count = random.randint(2, STEPS_MAX) if reading == 0.5 else random.randint(1, 2)
        steps = [
            self._plan_read(site, slots) if random.random() < reading else self._plan_write(site, actor, slots)
            for _ in range(count)
        ]
        return RangeTransaction(tuple(steps))

    def _plan_read(self, site: Site, slots: range) -> ScanKeys:
        random = site.random
        if random.random() < 0.2 and (names := _within([*self._planned, *self._found], slots)):
            name = random.choice(names)
            return ScanKeys(name, name + "\0")
        first = random.choice(slots)
        end = min(slots.stop, first + random.randint(1, 4))
        return ScanKeys(_slot(first), _slot(end), random.random() < 0.5, limit=random.choice((0, 0, 1, 2)))

    def _plan_write(self, site: Site, actor: Actor, slots: range) -> Include | Exclude:
        random = site.random
        if random.random() < 0.35 and (names := _within(self._found, slots)):
            return Exclude(random.choice(names))
        name = self._new_name(site, actor, slots)
        ttl_ms = 1 + int(TTL_MS_MAX * random.random() ** 2)
        return Include(name, ttl_ms if random.random() < EXPIRING else 0)

    def _new_name(self, site: Site, actor: Actor, slots: range) -> str:
        name = f"{_slot(site.random.choice(slots))}{_now(site)}.{actor.new_value()}"
        self._planned.append(name)
        return name

    async def _run(self, site: Site, planned: RangeTransaction) -> RangeTransaction:
        """Run the steps with one of the client's calls that guarantee a serial order for such steps."""
        scans = [step for step in planned.steps if isinstance(step, ScanKeys)]
        if len(planned.steps) == 1:
            (step,) = planned.steps
            return RangeTransaction((await _step(site, site.db, step),))
        if len(scans) == len(planned.steps) and site.random.random() < 0.5:
            async with site.db.snapshot() as snapshot:
                site.note(Phase.SNAPSHOT)
                await running.pause_perhaps(site)
                return RangeTransaction(tuple([await _scan(site, snapshot, scan) for scan in scans]), snapshot.ts)
        may_skew = 0 < len(scans) < len(planned.steps)
        isolation = self._isolation if may_skew or site.random.random() < 0.5 else "snapshot"
        return await running.transact(site, isolation, partial(_steps, site, planned))


class StrictRanges(SerialRanges):
    """Like `SerialRanges`, but also records when each transaction takes its snapshot and calls its commit. It reads
    more snapshots after a delay, and also uses `put_many` and `get_many` with several keys."""

    name: ClassVar[str] = "strict-ranges"

    async def prepare(self, site: Site) -> None:
        """Split the range of the keys. Skip `prepare_padding`, which would take most of the time of a short run."""
        await running.use_once(site)
        await running.split_at(site, self.boundaries())

    async def _operate(self, site: Site, actor: Actor) -> None:
        site, dice = running.strict(site, actor), site.random.random()
        if dice < running.READING_LATE:
            await actor.perform(self._everything(), partial(_read_late, site))
        elif dice > 1 - MANY_KEYS:
            await self._use_many_keys(site, actor)
        else:
            await super()._operate(site, actor)

    async def _use_many_keys(self, site: Site, actor: Actor) -> None:
        slots = self._choose_slots(site)
        if site.random.random() < 0.5 and (names := _within(self._planned, slots)):
            reads = tuple(ScanKeys(name, name + "\0") for name in names)
            await actor.perform(RangeTransaction(reads), partial(_get_many, site))
        else:
            inserts = tuple(Include(self._new_name(site, actor, slots)) for _ in range(site.random.randint(2, 3)))
            await actor.perform(RangeTransaction(inserts), partial(_put_many, site))


def _slot(at: int) -> str:
    return f"{at:02}/"


def _now(site: Site) -> str:
    """The time as text that sorts like the number: the count of its digits, and the digits."""
    digits = str(site.clock())
    return chr(ord("a") + len(digits)) + digits


def _within(names: Sequence[str], slots: range) -> list[str]:
    return [name for name in names if _slot(slots.start) <= name < _slot(slots.stop)]


def _key(name: str) -> bytes:
    return PREFIX + name.encode()


async def _audit(site: Site, planned: RangeTransaction) -> RangeTransaction:
    return await running.audit(site, partial(_steps, site, planned))


async def _steps(site: Site, planned: RangeTransaction, tx: nokv.AsyncTxn) -> RangeTransaction:
    await outdated.pad_perhaps(site, tx, NEAR)
    steps: list[RangeStep] = []
    written: set[str] = set()
    for step in planned.steps:
        steps.append(await _step(site, tx, step))
        if not isinstance(step, ScanKeys):
            written.add(step.key)
        elif step.first not in written:  # the read of an own write needs no snapshot
            site.note(Phase.SNAPSHOT)
    return RangeTransaction(tuple(steps))


async def _read_late(site: Site, planned: RangeTransaction) -> RangeTransaction:
    (scan,) = planned.steps
    assert isinstance(scan, ScanKeys)
    return RangeTransaction((await running.read_late(site, lambda snapshot: _scan(site, snapshot, scan)),))


async def _put_many(site: Site, planned: RangeTransaction) -> RangeTransaction:
    await site.db.put_many({_key(step.key): b"1" for step in planned.steps if isinstance(step, Include)})
    return planned


async def _get_many(site: Site, planned: RangeTransaction) -> RangeTransaction:
    """Read single keys together, with the client or as the first use of a transaction."""
    reads = {_key(step.first): step for step in planned.steps if isinstance(step, ScanKeys)}
    if site.random.random() < 0.7:
        found = await site.db.get_many(reads)
    else:
        found = await running.transact(site, "snapshot", lambda tx: tx.get_many(reads))
    return RangeTransaction(
        tuple(replace(read, keys=(read.first,) if key in found else ()) for key, read in reads.items())
    )


async def _step(site: Site, target: nokv.AsyncClient | nokv.AsyncTxn, step: RangeStep) -> RangeStep:
    if isinstance(step, ScanKeys):
        return await _scan(site, target, step)
    if isinstance(step, Include):
        await target.put(_key(step.key), b"1", ttl=step.ttl_ms / 1000 or None)
    else:
        await target.delete(_key(step.key))
    return step


async def _scan(site: Site, source: running.Source, asked: ScanKeys) -> ScanKeys:
    """Read the range. A scan stops at its limit, or is left early. A single key is read without a scan."""
    random = site.random
    first = _key(asked.first)
    if asked.end == asked.first + "\0":
        # A client's `get` is not part of the serial order of transactions, so a client always uses `get_many`.
        if isinstance(source, nokv.AsyncClient) or random.random() < 0.5:
            is_present = first in await source.get_many([first])
        else:
            is_present = await source.get(first) is not None
        return replace(asked, keys=(asked.first,) if is_present else ())
    limit = asked.limit if asked.limit and random.random() < 0.5 else None
    page = random.choice(PAGES)
    keys_only = random.random() < 0.5
    pairs = source.scan(first, _key(asked.end), limit=limit, reverse=asked.reverse, keys_only=keys_only, page=page)
    return replace(asked, keys=await _names(pairs, 0 if limit else asked.limit))


async def _names(pairs: AsyncIterator[nokv.KV], count_max: int) -> tuple[str, ...]:
    names: list[str] = []
    async for key, _value in pairs:
        names.append(key.removeprefix(PREFIX).decode())
        if len(names) == count_max:
            break
    return tuple(names)


async def _exclude_range(site: Site, asked: ExcludeRange) -> ExcludeRange:
    await site.db.delete_range(_key(asked.first), _key(asked.end))
    return asked
