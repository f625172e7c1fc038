"""A workload that creates and deletes keys while it scans them in small pages. The workload is meant for clusters whose
regions split and move at the same time: a page ends where a region ends, and a boundary that moves between two pages
must neither hide a key nor repeat one.

Each key is created and deleted by only one client. Some keys of each client are adjacent, and transactions lock all
these keys, so that scans meet long sequences of deleted keys, locks and committed locks. Scans ignore the keys of other
workloads. The history has the keys in hexadecimal, which sorts like the keys.
"""

from collections.abc import Sequence
from functools import partial
from typing import ClassVar, Final

from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call
from nokv.testing.checkers.operations import Exclude, Include, ScanKeys
from nokv.testing.checkers.scans import check_scans
from nokv.testing.workloads.naming import key_of
from nokv.testing.workloads.site import Actor, Site, until_answered

MARK: Final = b"scanned"
PAGES: Final = (1, 2, 7, 50, 1000)
ADJACENT: Final = 24
"""The number of adjacent keys of each client. A scan steps over some deleted keys one by one, and then tries to skip
ahead. This number is large enough to make scans skip."""


class Scans:
    """A workload in which every client owns `keys_each` keys all over the key space, and ADJACENT more."""

    name: ClassVar[str] = "scans"

    def __init__(self, keys_each: int = 40) -> None:
        self._keys_each = keys_each

    async def prepare(self, site: Site) -> None:
        """Do nothing: there are no keys at the start."""

    async def work(self, site: Site, operations: int) -> None:
        """Do one scan for every four changes. In the end about two thirds of the keys exist."""
        actor = Actor(site)
        own = [key_of(f"k{site.client}.{at}") for at in range(self._keys_each)]
        adjacent = [key_of(f"run{site.client}") + b".%02d" % at for at in range(ADJACENT)]
        for _ in site.turns(operations):
            key = site.random.choice(site.random.choice((own, adjacent)))
            dice = site.random.random()
            if dice < 0.2:
                await actor.perform(_range(site, own), partial(scan, site))
            elif dice < 0.3:
                await actor.perform(Include(site.random.choice(own).hex()), partial(_include_and_lock, site, adjacent))
            elif dice < 0.75:
                await actor.perform(Include(key.hex()), partial(_include, site))
            else:
                await actor.perform(Exclude(key.hex()), partial(_exclude, site))

    async def conclude(self, site: Site) -> None:
        """Scan everything in both directions."""
        actor = Actor(site)
        for reverse in (False, True):
            await until_answered(actor, ScanKeys("", "", reverse), partial(scan, site))

    def check(self, calls: Sequence[Call]) -> list[Anomaly]:
        """Return scans that do not fit the keys that existed."""
        return check_scans(calls)


async def scan(site: Site, asked: ScanKeys) -> ScanKeys:
    """The keys of this workload in the range, read in pages of random size."""
    first = bytes.fromhex(asked.first)
    end = bytes.fromhex(asked.end)
    pairs = site.db.scan(first, end or None, reverse=asked.reverse, page=site.random.choice(PAGES))
    keys = [pair.key.hex() async for pair in pairs if pair.value == MARK]
    return ScanKeys(asked.first, asked.end, asked.reverse, tuple(keys))


def _range(site: Site, own: Sequence[bytes]) -> ScanKeys:
    """Scan everything or a random range, in a random direction."""
    reverse = site.random.random() < 0.5
    if site.random.random() < 0.5:
        return ScanKeys("", "", reverse)
    first, end = sorted(site.random.sample(own, 2))
    return ScanKeys(first.hex(), end.hex(), reverse)


async def _include(site: Site, asked: Include) -> Include:
    await site.db.put(bytes.fromhex(asked.key), MARK)
    return asked


async def _include_and_lock(site: Site, locked: Sequence[bytes], asked: Include) -> Include:
    async with site.db.begin(isolation="snapshot") as tx:
        await tx.put(bytes.fromhex(asked.key), MARK)
        await tx.lock(*locked)
    return asked


async def _exclude(site: Site, asked: Exclude) -> Exclude:
    await site.db.delete(bytes.fromhex(asked.key))
    return asked
