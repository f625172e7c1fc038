"""A load whose answers are checked, and the comparison of all replicas."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

from msgspec import Struct

import nokv
from nokv.proto.ids import StoreId
from nokv.proto.region import printable
from nokv.testing.cluster import ClusterError, LocalCluster
from nokv.testing.lost_writes.audit import SETTLE_S, compare_replicas, read_back
from nokv.testing.lost_writes.ledger import Ledger
from nokv.testing.lost_writes.writers import Writers, key_of
from ops.cluster_tests.checks.progress import RegionProgress
from ops.cluster_tests.checks.readers import Readers
from ops.cluster_tests.program import Log

WAIT_S: Final = 60.0
"""Longest time that a condition may take. Then the run fails."""
POLL_S: Final = 0.02
SHOWN: Final = 5
"""Findings of each kind that are logged."""


class LoadCounts(Struct):
    """What writers and readers have done. `stale`: reads that returned an older value than allowed."""

    acknowledged: int = 0
    refused: int = 0
    unknown: int = 0
    reads: int = 0
    stale: int = 0


class CheckedLoad:
    """Writers and readers on a cluster. They record every write, and when each region acknowledges one."""

    def __init__(self, cluster: LocalCluster, log: Log, *, writers: int, keys_each: int, readers: int) -> None:
        self._cluster = cluster
        self._log = log
        self._writers = writers
        self._keys_each = keys_each
        self._readers = readers
        self._keys = [key_of(number) for number in range(writers * keys_each)]

        self.ledger = Ledger()
        self.progress = RegionProgress(cluster.topology.regions)
        self._regions = {self.progress.region_of(key) for key in self._keys}
        assert self._regions == {region.id for region in cluster.topology.regions}, "too few keys for the regions"

    @asynccontextmanager
    async def running(self, db: nokv.AsyncClient) -> AsyncIterator[LoadCounts]:
        """Run the load. The counts are complete when it has stopped."""
        ledger, counts = self.ledger, LoadCounts()
        before = ledger.acknowledged, ledger.refused, ledger.unknown
        writers = Writers(db, ledger, count=self._writers, keys_each=self._keys_each, on_ack=self.progress.note)
        readers = Readers(db, ledger, self._keys, count=self._readers)
        self.mark()
        writers.start()
        readers.start()
        try:
            yield counts
        finally:
            await writers.stop()
            await readers.stop()
        counts.acknowledged = ledger.acknowledged - before[0]
        counts.refused = ledger.refused - before[1]
        counts.unknown = ledger.unknown - before[2]
        counts.reads, counts.stale = readers.reads, len(readers.stale)
        for stale in readers.stale[:SHOWN]:
            self._log(f"stale  {printable(stale.key)}: read version {stale.found}, expected {stale.at_least} or newer")

    def mark(self) -> float:
        """From now on, only new writes count as progress. Returns the monotonic time."""
        self.progress.mark(now := time.monotonic())
        return now

    async def until_served(self, when: str) -> float:
        """Wait until every region has acknowledged a write that began after the mark. Returns the seconds since then.

        Raises:
            ClusterError: this took longer than WAIT_S.
        """
        deadline = time.monotonic() + WAIT_S
        while missing := self.progress.missing(self._regions):
            if time.monotonic() >= deadline:
                raise ClusterError(f"regions {missing} were not served {when}\n{self._cluster.log_tails()}")
            await asyncio.sleep(POLL_S)
        return max(self.progress.served().values())

    async def until(self, holds: Callable[[], bool], what: str) -> None:
        """Wait for a condition that asks nodes. It runs in a thread, so that the load continues.

        Raises:
            ClusterError: this took longer than WAIT_S.
        """
        deadline = time.monotonic() + WAIT_S
        while not await asyncio.to_thread(holds):
            if time.monotonic() >= deadline:
                raise ClusterError(f"waited {WAIT_S:g} s for {what}\n{self._cluster.log_tails()}")
            await asyncio.sleep(POLL_S)

    async def check_data(self, db: nokv.AsyncClient) -> tuple[int, int]:
        """Read every key and compare all replicas, without load. Returns the numbers of lost keys and unequal
        regions."""
        lost = await read_back(db, self.ledger)
        for finding in lost[:SHOWN]:
            self._log(f"lost   {printable(finding.key)}: found {finding.found}, expected one of {finding.wanted}")
        unequal = await asyncio.to_thread(unequal_regions, self._cluster)
        for text in unequal[:SHOWN]:
            self._log(f"unequal  {text}")
        return len(lost), len(unequal)


def unequal_regions(cluster: LocalCluster, *, settle_s: float = SETTLE_S) -> list[str]:
    """Describe the regions whose replicas still differ after `settle_s` seconds."""
    addresses = {StoreId(node.store_id): node.address for node in cluster.nodes}
    views = compare_replicas(cluster.admin, addresses, cluster.routes(), settle_s=settle_s, reload=cluster.routes)
    return [view.describe() for view in views if not view.equal]
