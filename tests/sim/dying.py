"""Short runs in which clients die at the steps of their commits, in regions of several workers. A kill at a random time
rarely hits the moment between two messages, and almost never a rare request such as a rollback.

- The steps are taken from the frames of a client, so a new request of the protocol adds its steps by itself.
- A call is in a commit from its first write request on. Each further request has three steps: the client dies before it
  sends the request, after it has sent the request, or when the reply arrives.
- A death may cut a message between two frames, as if the regions were on different nodes.
- The rarer a step is, the more likely a client dies at it.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import ClassVar, Final

from msgspec.structs import replace

from nokv.client.connections.connection import Connection, Dial, Endpoint, Listener
from nokv.config import ScheduleSection
from nokv.proto.frame import Frame, Kind, split
from nokv.proto.kv import WRITE_KINDS
from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call, Phase
from nokv.testing.workloads.serializable.running import split_at
from nokv.testing.workloads.site import Site, Workload, until_done
from tests.sim.clients import OPERATOR
from tests.sim.environment.loop import US_PER_S
from tests.sim.layers.table import NAME, Records
from tests.sim.options import STRICT, Options, make_workload
from tests.sim.short import ShortWorld, draw_short

WORKLOADS: Final = (*STRICT, Records.name, Records.name, "watch")
DEATHS: Final = 3
STEPS_PER_DEATH: Final = 200
TWO_PHASE_WEIGHT: Final = 8
"""Mean number of steps until the next client dies, and how much more likely it dies at a prewrite or a commit."""
READS: Final = (Kind.KV_GET, Kind.KV_BATCH_GET, Kind.KV_SCAN, Kind.KV_LOOKUP)
WRITES: Final = WRITE_KINDS | {Kind.KV_COORDINATED}
SUCCESSES: Final = 15
"""Operations that succeed after a death, before the next client may die."""
WAIT_US_MAX: Final = 5 * US_PER_S
"""Longest wait for a death or for these operations. The locks of a dead client expire after 3 s."""
FAULTY_SHARE: Final = 0.3
FAULT_RATE: Final = 1.0
"""Probability that a run also has the faults of a short run, and their occurrences per second."""


def draw_dying(seed: int, kinds: tuple[str, ...], workload: str) -> Options:
    """The options of a short run with several regions, which the schedulers leave on their workers."""
    rng = Random(f"dying {seed}")
    options = draw_short(seed, kinds if rng.random() < FAULTY_SHARE else (), workload or ",".join(WORKLOADS))
    return replace(
        options,
        workers=(rng.choice((1, 2, 2, 3) if options.stores == 1 else (1, 2)),) * options.stores,
        regions=1 if options.workload == Records.name else rng.randint(2, 4),
        rates=dict.fromkeys(options.rates, FAULT_RATE),
        config=replace(options.config, schedule=ScheduleSection(balance_workers=False)),
    )


class MortalClient:
    """The connections of one client. They pass nothing after `dies_at` has returned True for a step."""

    def __init__(self, dial: Dial, dies_at: Callable[[str], bool]) -> None:
        self._dial: Final = dial
        self._dies_at: Final = dies_at
        self._sent: Final[dict[int, Counter[int]]] = {}
        """The kinds of the requests of each commit, by trace id."""
        self.is_dead = False

    def dial(self, endpoint: Endpoint, listener: Listener) -> Connection:
        """See connection.Dial."""
        return _Tap(self, partial(self._dial, endpoint), listener)

    def name_request(self, frame: Frame) -> str:
        """Count a request, and return its name in steps. "" if the request is not part of a commit."""
        if frame.kind not in WRITES and not (frame.trace and frame.trace in self._sent):
            return ""
        if frame.kind in READS:
            return "a read"
        sent = self._sent.setdefault(frame.trace, Counter())
        sent[frame.kind] += 1
        is_further = frame.kind in WRITES and sent[frame.kind] > 1
        return Kind(frame.kind).name + (", further" if is_further else "")

    def survives(self, request: str, moment: str) -> bool:
        """Whether the client is alive after this step."""
        if request and not self.is_dead:
            self.is_dead = self._dies_at(f"{request}: {moment}")
        return not self.is_dead


class _Tap:
    """A connection for the client, and a listener for the network."""

    def __init__(self, client: MortalClient, dial: Callable[[Listener], Connection], listener: Listener) -> None:
        self._client: Final = client
        self._listener: Final = listener
        self._requests: Final[dict[int, str]] = {}
        self._connection: Final = dial(self)

    def send(self, message: bytes) -> bool:
        end = 0
        for frame in split(message):
            request = self._requests[frame.request_id] = self._client.name_request(frame)
            if not self._client.survives(request, "unsent"):
                break
            end = frame.end
            if not self._client.survives(request, "sent"):
                break
        return self._connection.send(message[:end]) if end else True

    def close(self) -> None:
        self._connection.close()

    def received(self, message: bytes) -> bool | None:
        for frame in split(message):
            moment = "refused" if frame.kind == Kind.ERROR else "answered"
            if not self._client.survives(self._requests.pop(frame.request_id, ""), moment):
                return None
        return self._listener.received(message)

    def writable(self) -> None:
        self._listener.writable()

    def restarted(self) -> None:
        raise AssertionError("the simulated network has no IP versions")

    def looks_up(self, ongoing: bool) -> None:
        self._listener.looks_up(ongoing)

    def lost(self, reason: str, *, refused_key: bool = False) -> None:
        self._listener.lost(reason, refused_key=refused_key)


class _Spread:
    """A workload whose regions are spread over all workers."""

    name: ClassVar[str] = "spread"

    def __init__(self, options: Options) -> None:
        self._options: Final = options
        self._workload: Final[Workload] = make_workload(options)

    async def prepare(self, site: Site) -> None:
        await self._workload.prepare(site)
        if isinstance(self._workload, Records):
            boundaries = sorted(site.random.sample(self._workload.boundaries, 3))
            await split_at(site, [b"_table/%s/%s" % (NAME.encode(), boundary) for boundary in boundaries])
        for at, route in enumerate(await site.db.cluster.regions()):
            for store, workers in enumerate(self._options.workers, 1):
                if workers > 1:
                    await until_done(site, partial(site.db.cluster.move_worker, route.region.id, store, at % workers))

    async def work(self, site: Site, operations: int) -> None:
        await self._workload.work(site, operations)

    async def conclude(self, site: Site) -> None:
        await self._workload.conclude(site)

    def check(self, calls: Sequence[Call]) -> list[Anomaly]:
        return self._workload.check(calls)


class DyingWorld(ShortWorld):
    """A world in which DEATHS clients die, one after the other."""

    def __init__(self, options: Options, out: Callable[[str], None] | None = None) -> None:
        super().__init__(options, out, _Spread(options))
        self._rng: Final = Random(f"deaths {options.seed}")
        self._passed: Final[Counter[str]] = Counter()
        self._is_armed = False
        self.clients.wrap_dial = self._make_mortal
        self.results.append(f"{options.workload}, format {options.data_format}, workers {options.workers}")

    def _make_mortal(self, seat: int, dial: Dial) -> Dial:
        if seat == OPERATOR:
            return dial
        return MortalClient(dial, partial(self._dies_at, seat)).dial

    def _dies_at(self, seat: int, step: str) -> bool:
        passed, name = self._passed, f"format {self.options.data_format}, {step}"
        passed[step] += 1
        self.deaths.setdefault(name, 0)
        rarity = passed.total() / len(passed) / passed[step]
        weight = TWO_PHASE_WEIGHT if "PREWRITE" in step or "COMMIT" in step else 1
        if not self._is_armed or self._rng.random() * STEPS_PER_DEATH >= weight * rarity:
            return False
        self._is_armed = False
        self.deaths[name] += 1
        self.cluster.faults["die-in-commit"] += 1
        self.trace.event(f"client {seat} dies at {step}")
        self.loop.after(0, self.clients.kill, seat)
        return True

    def _warm_up(self) -> None:
        self.loop.run_until(lambda: bool(self.history.events), until_us=60 * US_PER_S)

    def _run_faults(self) -> None:
        loop = self.loop
        self.cluster.begin_faults()
        for _ in range(DEATHS):
            self._is_armed = True
            loop.run_until(lambda: not self._is_armed, until_us=loop.now_us + WAIT_US_MAX)
            self._is_armed = False
            wanted, until_us = self._successes() + SUCCESSES, loop.now_us + WAIT_US_MAX
            while self._successes() < wanted and loop.now_us < until_us:
                loop.run_for(self.options.think_us)

    def _successes(self) -> int:
        return sum(event.phase is Phase.OK for event in self.history.events)

    def _void(self, operations: int, succeeded: int) -> str:
        if not any(self.deaths.values()):
            return "no client has died"
        return f"only {succeeded} of {operations} operations succeeded" if succeeded < SUCCESSES else ""
