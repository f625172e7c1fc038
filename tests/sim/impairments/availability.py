"""Runs one seed with one impairment, and checks that every region continues to accept writes during the impairment.

A run with random faults (world.py) checks that a cluster serves clients after everything has healed. But a broken link
or a full disk may last for days. A cluster that waits for the repair is unavailable for days too.

The run has three phases. First, a healthy cluster serves clients. After this, an impairment begins and lasts for
HOLD_US. Finally the impairment ends, and the checks of world.py for a healed cluster follow. Clients write to every
region all the time and know nothing of the impairment. Administrators transfer leaderships and split regions, so some
leaders are elected during the impairment.

The run checks, in virtual time:

- Every region accepts a write within OUTAGE_US after the impairment has begun, and later at least one write in
  each period of PAUSE_US. For impairments in DETECTION_US, this time and HOLD_US are longer.
- In the last JUDGED_US the median write to each region takes less than SLOW_US. So one slow store does not slow
  down the cluster for good. After a late split, the impairment lasts until the new region has existed for JUDGED_US.
"""

import asyncio
from collections.abc import Callable
from random import Random
from statistics import median
from typing import Final

from msgspec import structs

from nokv import AsyncClient, NokvError
from nokv.config import KIB, MIB, NodeConfig, RaftSection, ScheduleSection, StorageSection
from nokv.proto.ids import GROUP_ZERO, RegionId
from nokv.proto.region import Region
from nokv.workers.replica.replica import Replica
from tests.sim.environment.loop import US_PER_S
from tests.sim.faults.admin import ask_split, ask_transfer
from tests.sim.faults.aim import leading
from tests.sim.impairments.kinds import DETECTION_US, HOLD_US, IMPAIRMENTS, PROBER
from tests.sim.options import MS, Options, draw, log_uniform
from tests.sim.watch import Broken
from tests.sim.world import SERVES_WITHIN_US, World

OUTAGE_US: Final = 10 * US_PER_S
PAUSE_US: Final = 5 * US_PER_S
JUDGED_US: Final = 5 * US_PER_S
SLOW_US: Final = 250 * MS

HEALTHY_US: Final = 3 * US_PER_S
"""Maximum time between the first write to every region and the beginning of the impairment."""
LOOK_US: Final = US_PER_S // 4
WRITE_EVERY_S: Final = 0.25
AGAIN_S: Final = 0.05
CHANGES_PER_S: Final = 0.4
"""Rate of administrators' actions, in the seeds that have any."""


def draw_healthy(seed: int, workload: str) -> Options:
    """The options of a seed: usual limits, few clients and no faults."""
    rng, options = Random(f"healthy {seed}"), draw(seed, kinds=(), workload=workload or "registers")
    config = NodeConfig(
        raft=RaftSection(hibernate_ticks=rng.choice((0, 4, 30))),
        storage=StorageSection(
            segment_bytes=128 * KIB,
            checkpoint_bytes=32 * KIB,
            checkpoint_ms=2000,
            free_bytes_min=MIB,
            free_bytes_resume=2 * MIB,
        ),
        schedule=ScheduleSection(balance_leaders=rng.random() < 0.3, replicas=0),
    )
    return structs.replace(
        options,
        workers=(rng.choice((1, 1, 1, 2)),) * options.stores,
        regions=rng.choice((1, 2, 2, 3, 4)),
        clients=1,
        think_us=400 * MS,
        base_us=int(log_uniform(rng, 50, 5 * MS)),
        drift_ppm=(0,) * options.stores,
        config=config,
        patient=0,
    )


SPLITS_MAX: Final = 2
"""Maximum number of splits. Each region makes every run take longer."""


class Probe:
    """The writes to one region: when the last write was accepted, and how long each write took. Times are in
    microseconds."""

    def __init__(self, region: Region, now_us: int) -> None:
        self.region: Final = region
        self.began_us: Final = now_us
        self.accepted_us = now_us
        self.took: list[tuple[int, int]] = []
        """(end, duration) of every accepted write."""
        self.error = "no answer yet"


class ImpairedWorld(World):
    """A cluster with one impairment, its clients and their history."""

    def __init__(self, options: Options, impairment: str, out: Callable[[str], None] | None = None) -> None:
        super().__init__(options, out)
        self._impairment: Final = impairment
        self._detection_us: Final = DETECTION_US.get(impairment, 0)
        self._rng: Final = Random(f"impairment {options.seed}")
        self._probes: Final[dict[RegionId, Probe]] = {}
        self._probing = True
        self._splits = 0

    def _run_faults(self) -> None:
        loop, cluster, rng = self.loop, self.cluster, self._rng
        loop.run_until_complete(self._wait_until_served(), within_us=SERVES_WITHIN_US)
        client = self.clients.connect(PROBER)
        self._probe_all(client)
        loop.run_for(rng.randrange(HEALTHY_US))

        cluster.trace.event(f"impaired by {self._impairment}")
        cluster.faults[self._impairment] += 1
        began_us = loop.now_us
        repair = IMPAIRMENTS[self._impairment](cluster, rng)
        end_us = began_us + self._detection_us + HOLD_US
        if rng.random() < 0.8:
            self._administer(end_us - 2 * JUDGED_US)
        while loop.now_us < max(end_us, *(probe.began_us + JUDGED_US for probe in self._probes.values())):
            loop.run_for(LOOK_US)
            self._probe_all(client)
            for probe in self._probes.values():
                self._check(probe, began_us)
        for probe in self._probes.values():
            self._check_pace(probe)
        self._probing = False
        if repair is not None:
            repair()
        loop.run_until_complete(client.close(0.0))

    def _probe_all(self, client: AsyncClient) -> None:
        """Begin to write to every region that has no writer yet, such as a region that was created by a split."""
        for region in self.watch.regions():
            if region.id not in self._probes:
                probe = self._probes[region.id] = Probe(region, self.loop.now_us)
                task = self.loop.create_task(self._write(client, probe))
                task.add_done_callback(self.loop.note_end)

    async def _write(self, client: AsyncClient, probe: Probe) -> None:
        loop = self.loop
        while self._probing:
            began_us = loop.now_us
            try:
                await client.put(probe.region.start + b"\0", b"%d" % began_us)
            except NokvError as error:
                probe.error = f"{type(error).__name__}: {error}"
                await asyncio.sleep(AGAIN_S)
                continue
            self.outage_us = max(self.outage_us, loop.now_us - probe.accepted_us)
            probe.accepted_us = loop.now_us
            probe.took.append((loop.now_us, loop.now_us - began_us))
            await asyncio.sleep(WRITE_EVERY_S)

    def _administer(self, until_us: int) -> None:
        """Transfer a leadership or split a region now and then."""
        wait_us = int(self._rng.expovariate(CHANGES_PER_S) * US_PER_S)

        def act() -> None:
            leaders = leading(self.cluster)
            if leaders:
                self._change(*self._rng.choice(leaders))
            self._administer(until_us)

        if self.loop.now_us + wait_us < until_us:
            self.loop.after(wait_us, act)

    def _change(self, store_id: int, replica: Replica) -> None:
        """Split a region after the key that is written to it, or transfer the leadership of the region."""
        region, rng = replica.region, self._rng
        others = [one.store_id for one in region.peers if one.store_id != store_id]
        if region.id != GROUP_ZERO and self._splits < SPLITS_MAX and rng.random() < 0.2:
            self._splits += 1
            ask_split(self.cluster, store_id, region, region.start + bytes([rng.randrange(1, 255)]))
        elif others:
            ask_transfer(self.cluster, store_id, region.id, rng.choice(others))

    # ---- judgement -------------------------------------------------------------------------------------------------

    def _check(self, probe: Probe, began_us: int) -> None:
        now_us = self.loop.now_us
        outage_us = now_us - probe.accepted_us
        self.outage_us = max(self.outage_us, outage_us)
        if now_us > began_us + self._detection_us + OUTAGE_US and outage_us > PAUSE_US:
            raise Broken(
                f"r{probe.region.id} has accepted no write for {outage_us / US_PER_S:.1f} s, "
                f"{(now_us - began_us) / US_PER_S:.1f} s after {self._impairment} began; last answer: {probe.error}"
            )

    def _check_pace(self, probe: Probe) -> None:
        recent = [took_us for at_us, took_us in probe.took if at_us > self.loop.now_us - JUDGED_US]
        if not recent:
            raise Broken(f"r{probe.region.id} accepts no write with {self._impairment}; last answer: {probe.error}")
        if (took_us := median(recent)) > SLOW_US:
            raise Broken(f"writes to r{probe.region.id} take {took_us / MS:.0f} ms with {self._impairment}")

    def _void(self, operations: int, succeeded: int) -> str:
        return "" if operations else "no operations"
