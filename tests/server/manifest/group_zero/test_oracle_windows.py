"""Timestamps are available with little room in group 0's log, without leases, and when the leader's disk hangs."""

import pytest

from nokv.config import GcSection
from nokv.control.leader.tso import IDLE_MS, TSO_WINDOW_MS
from nokv.proto.control import TsoReply, TsoRequest
from nokv.proto.frame import Kind
from tests.server.manifest.cores import TICK_MS, Cores

LEASE_OVER_MS = 1500
WINDOW_OVER_MS = IDLE_MS + TSO_WINDOW_MS + 1000


@pytest.mark.slow
def test_windows_and_other_commands_take_turns_if_the_log_has_little_room() -> None:
    """The safe point moves so fast that there is always another command to propose."""
    cores = Cores(gc=GcSection(lifetime_ms=100, interval_ms=20), proposals_max=1, latency_ms=60)
    cores.until(lambda: cores.core(cores.leader()).machine.state.safe_point.ts > 0)
    state = cores.core(cores.leader()).machine.state
    for _ in range(10):
        before = state.safe_point.ts
        assert cores.ask(Kind.TSO, TsoRequest(1), TsoReply).count == 1
        cores.run(1000)
        assert state.safe_point.ts > before


def test_without_leases_every_timestamp_waits_for_a_read_index_round() -> None:
    """The rule also holds if a window must be committed first, and after a change of the leader."""
    cores = Cores(leases=False, tso_window_ms=100)
    newest = 0
    for _ in range(2):
        leader = cores.leader()
        for _ in range(5):
            granted = cores.ask(Kind.TSO, TsoRequest(1), TsoReply)
            assert granted.first > newest
            newest = granted.first
            cores.run(200)
        meter = cores.core(leader).host.meter
        assert meter.index_reads >= 5 and not meter.lease_reads
        cores.crash(leader)


def test_another_store_issues_timestamps_when_the_leaders_disk_hangs() -> None:
    """The old leader could use up its window, but then it must lose the leadership."""
    cores = Cores()
    old = cores.leader()
    cores.ask(Kind.TSO, TsoRequest(1), TsoReply)
    cores.nodes[old].sync_at_ms = 1 << 50
    cores.run(4000)
    assert cores.leader() != old
    assert cores.ask(Kind.TSO, TsoRequest(1), TsoReply).count == 1


@pytest.mark.slow
@pytest.mark.parametrize("pause_ms", [LEASE_OVER_MS, WINDOW_OVER_MS])
@pytest.mark.parametrize("stores", [1, 3])
def test_the_first_timestamp_after_a_pause_does_not_wait_for_a_tick(stores: int, pause_ms: int) -> None:
    """The request waits for a ReadIndex round if the lease has ended, and for one commit if there is no window."""
    cores = Cores(stores)
    leader = cores.leader()
    cores.ask(Kind.TSO, TsoRequest(1), TsoReply)
    cores.run(pause_ms)
    cores.run(cores.nodes[leader].next_tick_ms + TICK_MS // 3 - cores.now_ms)  # between two ticks
    sent_ms, request_id = cores.now_ms, cores.send(leader, Kind.TSO, TsoRequest(1))
    cores.until(lambda: request_id in cores.answers, within_ms=TICK_MS)
    round_trips_ms = 2 * 4 if stores > 1 else 0
    assert cores.now_ms - sent_ms <= round_trips_ms + 5
