"""A wrong clock of the gateway's machine deletes no key early."""

import pytest

from nokv.gateway.cluster_clock import ROUNDING_MS, ClusterClock
from nokv.gateway.execution import Commands
from nokv.gateway.request_timer import RequestTimer
from nokv.gateway.session import Session
from nokv.proto.ids import ts_of
from tests.gateway.memory_gateway import MemoryGateway

HOUR_MS = 3_600_000


class Machine:
    """The machine of a gateway, whose wall clock is off by `off_ms`."""

    def __init__(self, gateway: MemoryGateway) -> None:
        self.off_ms = 0
        self.true_ms = lambda: round(gateway.clock() * 1000)
        self.clock = ClusterClock(gateway.db, lambda: self.true_ms() + self.off_ms, self.true_ms)

    def error_ms(self) -> int:
        return self.clock.now_ms() - self.true_ms()


@pytest.mark.parametrize(("off_ms", "error_ms"), [(0, 0), (HOUR_MS, ROUNDING_MS), (-HOUR_MS, -HOUR_MS)])
async def test_a_step_ahead_between_two_measurements_is_limited(off_ms: int, error_ms: int) -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        machine = Machine(gateway)
        await machine.clock.measure()
        gateway.clock.advance(30)
        machine.off_ms = off_ms
        assert machine.error_ms() == error_ms


@pytest.mark.parametrize(("off_ms", "program_off_s"), [(HOUR_MS, 0), (-HOUR_MS, -3600)])
async def test_a_time_since_1970_holds_beside_a_wrong_clock_of_the_gateway(off_ms: int, program_off_s: int) -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        machine = Machine(gateway)
        machine.off_ms = off_ms
        await machine.clock.measure()
        commands = Commands(gateway.db, gateway.metrics, machine.clock.now_ms)
        session = Session(commands, gateway.metrics, RequestTimer(lambda: 0.0))
        end = int(gateway.clock()) + program_off_s + 1800

        await gateway(f"SET a 1 EXAT {end}", "SADD b 1", f"EXPIREAT b {end}", session=session)

        assert await gateway("TTL a", "TTL b", session=session) == [1800, 1800]


async def test_an_oracle_that_is_far_ahead_does_not_move_the_gateways_time() -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        machine = Machine(gateway)
        await gateway.db.cluster.advance_timestamps(ts_of(machine.true_ms() + HOUR_MS))
        await machine.clock.measure()
        assert machine.error_ms() == 0
