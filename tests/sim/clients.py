"""The clients of a run: tasks of a workload that use the real client library, and a check of the timestamp oracle.

- No two clients have the same number.
- When a client is killed, its connections end before its tasks are cancelled. So the cancelled tasks cannot
  send anything to the cluster.
- Timestamps must rise in real time, whichever client requests them.

nokv.testing.workloads has the operations of each workload and the checks of its history.
"""

import asyncio
import math
from collections.abc import Callable, Coroutine
from contextlib import suppress
from random import Random
from typing import Any, Final

from nokv import AsyncClient, NokvError
from nokv.client.connections.connection import Dial
from nokv.config import GcSection
from nokv.proto.frame import Kind
from nokv.testing.checkers.history import History
from nokv.testing.workloads.site import Site, Workload
from tests.sim.cluster import Cluster
from tests.sim.environment.loop import US_PER_S
from tests.sim.environment.network import FIRST_CLIENT
from tests.sim.watch import Broken

OPERATOR: Final = 99
"""The number of the operator's client, which no fault affects."""
AVOIDED_KINDS: Final = (
    Kind.KV_CONDITIONAL_WRITE,
    Kind.KV_LEASED_WRITE,
    Kind.KV_SEQUENCE,
    Kind.KV_LOOKUP,
    Kind.KV_COORDINATED,
)
TASKS_EACH: Final = 2
"""Number of tasks of the workload that share a client."""
OPERATIONS_MAX: Final = 1_000_000
TXN_TIMEOUT_S: Final = 10.0
TIMEOUT_S: Final = 3.0
ORACLE_EVERY_S: Final = 0.2
LOOK_BACK_EVERY_S: Final = 0.2


class Clients:
    """All clients of a cluster."""

    def __init__(self, cluster: Cluster, workload: Workload, history: History) -> None:
        self._cluster: Final = cluster
        self._loop: Final = cluster.loop
        self._workload: Final = workload
        self._history: Final = history
        self.operator: AsyncClient
        self._seats: dict[int, tuple[AsyncClient, list[asyncio.Task[None]]]] = {}
        self._preparing: asyncio.Task[None]
        self._prepared = False
        self._numbers = 0
        self.last_ts = 0
        self.stopping = False
        self.killed = 0
        self.wrap_dial: Callable[[int, Dial], Dial] = lambda _seat, dial: dial
        """Lets a world intercept the messages of each new client."""

    # ---- coming and going ------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Create all clients. The clients begin to work when the workload is prepared."""
        self.operator = self.connect(OPERATOR)
        self._preparing = self._task(self._prepare())
        for seat in range(self._cluster.options.clients):
            self._create_client(seat)

    def _create_client(self, seat: int) -> None:
        client = self.connect(seat, self._cluster.options.timeout_s)
        work = [self._work(client) for _ in range(TASKS_EACH)]
        if self._cluster.options.config.gc != GcSection():
            work.append(self._check_snapshots(client))
        tasks = [self._task(one) for one in [*work, self._check_oracle(client)]]
        self._seats[seat] = client, tasks

    def connect(self, seat: int, timeout_s: float = TIMEOUT_S, **options: Any) -> AsyncClient:
        """Create a client at a place of the network. Every third one avoids requests as with a silent oracle."""
        addresses = self._cluster.addresses
        self._numbers += 1
        client = AsyncClient(
            f"nokv://{','.join(addresses)}",
            dial=self.wrap_dial(seat, self._cluster.net.dialer(FIRST_CLIENT + seat, addresses)),  # type: ignore[arg-type]
            random=self._random("client"),
            timeout=timeout_s,
            txn_timeout=max(timeout_s, TXN_TIMEOUT_S),
            **options,
        )
        if seat % 3 == 1:
            client._sender.leader_timestamps._avoided_until.update(dict.fromkeys(AVOIDED_KINDS, math.inf))
        return client

    def kill(self, seat: int) -> None:
        """Kill a client's process and start another one in its place."""
        client, tasks = self._seats.pop(seat)
        self._cluster.net.silence(FIRST_CLIENT + seat)
        for task in tasks:
            task.remove_done_callback(self._loop.note_end)
            task.cancel()
        self._task(client.close(0.0))
        self.killed += 1
        if not self.stopping:
            self._create_client(seat)

    async def end_operations(self) -> None:
        """End all operations. If the run has faults, kill one client instead, so that only leaders can find the locks
        of this client."""
        self.stopping = True
        if self._cluster.options.rates:
            self.kill(0)
        await asyncio.wait((self._preparing,))
        for _client, tasks in self._seats.values():
            await asyncio.wait(tasks)
            for task in tasks:
                task.result()

    async def finish(self) -> None:
        """Let the workload do its last reads, and close all clients."""
        await self._workload.conclude(self._site(self.operator))
        known = self.operator.limits.data_format
        if known < self._cluster.options.data_format:  # it may have connected to a node that was just starting
            known = (await self.operator.current_limits()).data_format
        if known < self._cluster.options.data_format:
            raise Broken(f"a client uses the data format {known} instead of {self._cluster.options.data_format}")
        for client in [self.operator, *(client for client, _tasks in self._seats.values())]:
            await client.close()

    # ---- what they do ----------------------------------------------------------------------------------------------

    def _site(self, client: AsyncClient) -> Site:
        self._numbers += 1
        return Site(
            client,
            self._random("site"),
            lambda: self._loop.now_us,
            self._history,
            client=self._numbers,
            stopping=lambda: self.stopping,
            pace_s=self._cluster.options.think_us / US_PER_S,
        )

    async def _prepare(self) -> None:
        await self._workload.prepare(self._site(self.operator))
        self._prepared = True

    async def _work(self, client: AsyncClient) -> None:
        site = self._site(client)
        while not self._prepared and not self.stopping:
            await asyncio.sleep(0.05)
        await self._workload.work(site, OPERATIONS_MAX)

    async def _check_oracle(self, client: AsyncClient) -> None:
        while not self.stopping:
            before = self.last_ts
            try:
                ts = await client.now()
            except NokvError:
                ts = before + 1
            if ts <= before:
                raise Broken(f"the oracle gave {ts} after {before}")
            self.last_ts = max(self.last_ts, ts)
            await asyncio.sleep(ORACLE_EVERY_S)

    async def _check_snapshots(self, client: AsyncClient) -> None:
        """Check that repeated reads of a snapshot return the same values, until the cluster refuses the snapshot as
        too old."""
        random, lifetime_s = self._random("look back"), self._cluster.options.config.gc.lifetime_ms / 1000
        while not self.stopping:
            with suppress(NokvError):
                ts = await client.now()
                before = await _everything(client, ts)
                until = self._loop.time() + random.uniform(0.0, 3.0) * lifetime_s
                while self._loop.time() < until and not self.stopping:
                    await asyncio.sleep(LOOK_BACK_EVERY_S)
                after = await _everything(client, ts)
                if after != before:
                    raise Broken(f"the snapshot at {ts} has changed from {before} to {after}")
            await asyncio.sleep(LOOK_BACK_EVERY_S)

    def _task(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.Task(work, loop=self._loop)
        task.add_done_callback(self._loop.note_end)
        return task

    def _random(self, purpose: str) -> Random:
        return Random(f"{purpose} {self._cluster.options.seed} {self._numbers}")


async def _everything(client: AsyncClient, ts: int) -> dict[bytes, bytes]:
    async with client.snapshot(ts) as snapshot:
        return {key: value async for key, value in snapshot.scan()}
