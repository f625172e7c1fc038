"""`python -m tests.sim.saturation`: compares the rate of a saturated table with and without splits by load.

One node has default settings, and each worker has a core. Clients repeat one call as fast as they can. The rate counts
once the regions have not changed for RESTS_FOR_S.

- A call costs what split_costs.json says for as many workers as the table has regions, up to the workers of the node.
  All requests of the call have equal shares of that. Routers, timestamps and clients have no limit.
- Real rates would take hours to simulate. So all costs of a call are multiplied by the same factor, and the
  lease on the table's definition lasts for the whole run: a slowed renewal would look like a change of the load.

To measure the costs again: `python -m ops.bench.scaling.split_costs > tests/sim/split_costs.json`.
"""

import argparse
import asyncio
import json
import logging
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple
from unittest.mock import patch

from msgspec import structs

from nokv.config import NodeConfig, ScheduleSection
from nokv.workers import value_leases
from ops.bench.scaling.split_costs import CALLS, Application
from tests.sim.environment.loop import US_PER_S
from tests.sim.scaling import ScalingWorld, draw_cluster
from tests.sim.watch import Broken

LEASE_S: Final = 1200
CALL_US: Final = {"insert": 4_000, "find": 16_000, "page": 16_000}
"""The simulated CPU time of a call in one region. With slower inserts, each of eight workers gets so few requests
that the schedulers follow the noise of its load."""
CLIENTS_PER_PART: Final = 8
"""Enough to saturate the workers. With all clients from the start, the slowed calls would time out."""
RESTS_FOR_S: Final = 50
"""Longer than the schedulers need to judge their splits."""
MEASURED_S: Final = 40
RESTS_WITHIN_S: Final = 900
RATE_MIN: Final = 0.95
EIGHT_WORKERS_INSERT_MIN: Final = 3.5


class Outcome(NamedTuple):
    """The end of a run. `rate`: calls per second at the real costs."""

    rate: float
    regions: int
    regions_max: int
    rests_after_s: int


def measured_costs(call: str) -> dict[int, float]:
    """The microseconds of a call by the number of workers."""
    table = json.loads(Path(__file__).with_name("split_costs.json").read_text())
    return {int(workers): costs[call] for workers, costs in table.items()}


class SaturatedWorld(ScalingWorld):
    """A world whose clients saturate the workers of one node."""

    compare_every_us = RESTS_WITHIN_S * US_PER_S
    outcome: Outcome

    def __init__(self, call: str, workers: int, costs: Mapping[int, float], *, splits: bool, seed: int) -> None:
        config = NodeConfig(schedule=ScheduleSection(split_by_load=splits))
        options = structs.replace(
            draw_cluster(seed, stores=1, workers=workers), config=config, call_us=0, clients=0, turn_us=(10,)
        )
        super().__init__(options, "uniform")
        self._call: Final = call
        self._costs: Final = costs
        self._calls = self._requests = 0
        self._request_us = CALL_US[call]
        self._parts = 1

    def _run_faults(self) -> None:
        loop, db, workers = self.loop, self.clients.connect(0, timeout_s=60), self.options.workers[0]
        loop.run_until_complete(db.cluster.raise_data_format(), within_us=30 * US_PER_S)
        application = Application(db, self.options.seed)
        loop.run_until_complete(application.fill(), within_us=30 * US_PER_S)
        loop.run_for(10 * US_PER_S)
        for process in self._workers().values():
            process.limit_to_one_core(self._charge_request)
        tasks = [loop.create_task(self._repeat(application, number)) for number in range(CLIENTS_PER_PART * workers)]
        counts, layout, changed_s, regions_max = [(0, 0)], self._layout(), 0, 1
        while len(counts) - changed_s <= RESTS_FOR_S:
            loop.run_for(US_PER_S)
            if layout != (layout := self._layout()):
                changed_s = len(counts)
            if changed_s > RESTS_WITHIN_S:
                raise Broken(f"the schedulers still work after {RESTS_WITHIN_S} s of steady load")
            regions = len(self._regions())
            self._parts, regions_max = max(1, min(regions, workers)), max(regions, regions_max)
            calls, requests = counts[max(0, min(changed_s + 1, len(counts) - 3))]
            if self._calls > calls and self._requests > requests:
                self._request_us = round(self._call_us() * (self._calls - calls) / (self._requests - requests))
            counts.append((self._calls, self._requests))
        rate = (self._calls - counts[-1 - MEASURED_S][0]) / MEASURED_S * CALL_US[self._call] / self._costs[1]
        self.outcome = Outcome(rate, regions, regions_max, changed_s)
        self._is_loaded, self._request_us = False, 0
        loop.run_until(lambda: all(task.done() for task in tasks), until_us=loop.now_us + 30 * US_PER_S)
        for task in tasks:
            task.result()
        loop.run_until_complete(db.close(), within_us=30 * US_PER_S)

    def _wait_until_unlocked(self) -> None:
        """Do nothing, because the lease is a lock that outlives the run."""

    def _call_us(self) -> float:
        """The simulated CPU time of a call, interpolated between the measured numbers of workers."""
        costs, parts = self._costs, self._parts
        low, high = max(one for one in costs if one <= parts), min(one for one in costs if one >= parts)
        return (
            (costs[low] + (costs[high] - costs[low]) * (parts - low) / max(1, high - low))
            * CALL_US[self._call]
            / costs[1]
        )

    def _charge_request(self) -> int:
        self._requests += 1
        return self._request_us

    async def _repeat(self, application: Application, number: int) -> None:
        """Make one call after the other. A failed call fails the run."""
        while self._is_loaded:
            if number < CLIENTS_PER_PART * self._parts:
                await application.call(self._call)
                self._calls += 1
            else:
                await asyncio.sleep(1)


def saturate(call: str, workers: int, costs: Mapping[int, float], *, splits: bool = True, seed: int = 0) -> Outcome:
    """Run one load until the schedulers rest."""
    world = SaturatedWorld(call, workers, costs, splits=splits, seed=seed)
    with patch.multiple(value_leases, LEASE_MS=LEASE_S * 1000, LEASE_MS_MAX=LEASE_S * 1000):
        failure = world.run().failure
    if failure:
        raise Broken(failure)
    return world.outcome


def main() -> bool:
    """Run the command. Returns whether a limit was missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--calls", nargs="+", choices=CALLS, default=CALLS)
    parser.add_argument("--workers", nargs="+", type=int, choices=range(2, 9), default=(2, 4, 8))
    parser.add_argument("--seed", type=int, default=0)
    options, missed = parser.parse_args(), False
    logging.disable(logging.WARNING)  # slow requests and late ticks
    for call in options.calls:
        costs = measured_costs(call)
        unsplit = saturate(call, 2, costs, splits=False, seed=options.seed).rate  # one region uses one worker
        for workers in options.workers:
            rate, regions, regions_max, rests_after_s = saturate(call, workers, costs, seed=options.seed)
            limit = EIGHT_WORKERS_INSERT_MIN if (call, workers) == ("insert", 8) else RATE_MIN
            missed |= rate < limit * unsplit
            print(
                f"{call}, {workers} workers: {rate / unsplit:.2f} x {unsplit:.0f} calls/s (limit {limit}), "
                f"{regions} of at most {regions_max} regions after {rests_after_s} s",
                flush=True,
            )
    return missed


if __name__ == "__main__":
    sys.exit(main())
