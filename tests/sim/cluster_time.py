"""Checks the cluster's time in each run with faults: a minority of wall clocks never moves it, and no value expires
early.

The checks compare the oracle with a *limit*, which is computed from the true state of all clocks. The limit advances
with the fastest monotonic clock. It jumps to each time that a majority of the voters shows at one moment, and by up to
one window for a new leader of group 0.

- The oracle's clock never exceeds the limit.
- A value is readable until the limit reaches its expiry, and never in a snapshot after its expiry.
- After healing, the oracle reaches the time of the majority.
"""

import asyncio
from contextlib import suppress
from random import Random
from typing import Final, NamedTuple

from nokv import AsyncClient, NokvError
from nokv.manifest.core import ManifestCore
from nokv.proto.ids import GROUP_ZERO, Ts, physical_ms
from nokv.proto.region import PeerRole
from tests.sim.cluster import Cluster
from tests.sim.environment.loop import US_PER_S
from tests.sim.environment.process import LoopProcess
from tests.sim.options import MS, log_uniform
from tests.sim.watch import Broken, Watch

ROUNDING_MS: Final = 20
"""Allowance for clocks that count whole milliseconds, and for windows that end in the next millisecond."""
BEHIND_MS_MAX: Final = 1000
"""How far the oracle of a healed cluster may be behind the majority: heartbeats and ticks take time."""
CAUGHT_UP_WITHIN_US: Final = 10 * US_PER_S
VALUE_EVERY_S: Final = 1.0
TTL_MS_MAX: Final = 3_600_000
PREFIX: Final = b"\0expiring/"


class _Life(NamedTuple):
    """The earliest and the latest time at which a value can expire."""

    earliest_ms: int
    latest_ms: int


class TimeCheck:
    """The checks of one cluster."""

    def __init__(self, cluster: Cluster, watch: Watch) -> None:
        self._cluster: Final = cluster
        self._watch: Final = watch
        self._limit_ms = 0.0
        self._limit_at_us = 0
        self._term = 0  # the last term of group 0 in which an oracle ran
        self._behind_ms: int | None = None  # how far the oracle was behind the majority after its last pass
        self._is_stopping = False
        self._task: asyncio.Task[None] | None = None

    def start(self, client: AsyncClient) -> None:
        """Begin the checks. REQUIRES: no fault has occurred."""
        self._watch.further_checks.append(self._check_oracle)
        for node in self._cluster.nodes.values():  # a clock may step back before the next pass
            for process in node.processes():
                self._check_oracle(process)
        self._task = asyncio.Task(self._check_values(client), loop=self._cluster.loop)
        self._task.add_done_callback(self._cluster.loop.note_end)

    def finish(self) -> None:
        """End the checks of values, and wait until the oracle of the healed cluster has the majority's time."""
        if self._task is None:
            return
        loop, task = self._cluster.loop, self._task
        self._is_stopping = True
        self._behind_ms = None

        def has_caught_up() -> bool:
            return self._behind_ms is not None and self._behind_ms <= BEHIND_MS_MAX

        loop.run_until(lambda: task.done() and has_caught_up(), until_us=loop.now_us + CAUGHT_UP_WITHIN_US)
        if not has_caught_up():
            raise Broken(f"time: the oracle of a healed cluster stays {self._behind_ms} ms behind the majority")

    def _limit_now_ms(self) -> float:
        now_us = self._cluster.loop.now_us
        fastest = max(node.clock.fastest_rate for node in self._cluster.nodes.values())
        self._limit_ms += (now_us - self._limit_at_us) / MS * fastest
        self._limit_at_us = now_us
        return self._limit_ms + ROUNDING_MS

    def _check_oracle(self, process: LoopProcess) -> None:
        core = process.core
        if not isinstance(core, ManifestCore):
            return
        replica = core.host.replicas[GROUP_ZERO]
        voters = [peer.store_id for peer in replica.region.peers if peer.role is not PeerRole.LEARNER]
        nodes = self._cluster.nodes
        clocks_ms = sorted(nodes[voter].clock.wall_ms() if voter in nodes else 0 for voter in voters)
        majority_ms = clocks_ms[(len(voters) - 1) // 2] if voters else 0
        self._limit_now_ms()
        self._limit_ms = max(self._limit_ms, majority_ms)

        oracle = core.machine.oracle
        if not oracle.leading:
            return
        term = core._oracle_driver._term  # the oracle of a former leader stops only in the next tick
        if term > self._term:
            windows_ms = (term - self._term) * (self._cluster.options.config.manifest.tso_window_ms + 1)
            self._limit_ms = max(self._limit_ms, min(oracle.clock_ms, self._limit_ms + windows_ms))
            self._term = term
        self._behind_ms = majority_ms - oracle.clock_ms
        if (ahead_ms := oracle.clock_ms - self._limit_now_ms()) > 0:
            raise Broken(f"time: the oracle on n{core.store_id} is {ahead_ms:.0f} ms ahead of any time of a majority")

    async def _check_values(self, client: AsyncClient) -> None:
        """Write values with a TTL, and read all of them again and again."""
        rng = Random(f"expiry {self._cluster.options.seed}")
        lives: dict[bytes, _Life] = {}
        number = 0
        while not self._is_stopping:
            number += 1
            key = PREFIX + b"%d" % number
            ttl_ms = int(log_uniform(rng, 500, TTL_MS_MAX))
            with suppress(NokvError):
                before_ms = physical_ms(Ts(await client.now()))
                await client.put(key, b"v", ttl=ttl_ms / 1000)
                after_ms = physical_ms(Ts(await client.now()))
                lives[key] = _Life(before_ms + ttl_ms, after_ms + ttl_ms + ROUNDING_MS)
                self._judge(lives, await client.get_many(list(lives)), after_ms)
            await asyncio.sleep(VALUE_EVERY_S)

    def _judge(self, lives: dict[bytes, _Life], values: dict[bytes, bytes], read_after_ms: int) -> None:
        for key, life in list(lives.items()):
            if key not in values:
                if (early_ms := life.earliest_ms - self._limit_now_ms()) > 0:
                    raise Broken(f"time: {key!r} has expired at least {early_ms:.0f} ms early")
                del lives[key]
            elif read_after_ms > life.latest_ms:
                raise Broken(f"time: {key!r} is readable {read_after_ms - life.latest_ms} ms after its expiry")
