"""A store considers its network lossy if its connections to most other stores stall repeatedly."""

from collections.abc import Collection

import pytest

from nokv.proto.ids import Incarnation, StoreId, WorkerId
from nokv.proto.replication.group_heartbeats import GroupHeartbeats, HeartbeatEcho
from nokv.workers.transport.stalls import LONG_STALL_MS, RECOVERED_MS, WINDOW_MS, StallDetector

STEP_MS = 200
WORKER = WorkerId(0)


class Observer:
    """A worker of store 1 that gets heartbeats from all other stores every STEP_MS."""

    def __init__(self, stores: int = 3) -> None:
        self.detector = StallDetector(WORKER)
        self.now_ms = 100_000
        self.waiting: dict[StoreId, list[GroupHeartbeats]] = {StoreId(id_): [] for id_ in range(2, stores + 1)}
        self.reported = 0
        self.run(1000)

    def run(
        self, ms: int, *, stalled: Collection[int] = (), silent: Collection[int] = (), paused: bool = False
    ) -> None:
        """Let time pass. Heartbeats of `stalled` stores arrive afterwards, and `silent` stores send none."""
        for _ in range(ms // STEP_MS):
            now_ms = self.now_ms = self.now_ms + STEP_MS
            echoes = (HeartbeatEcho(WORKER, Incarnation(1), 0, self.reported),)
            for store_id, waiting in self.waiting.items():
                if store_id not in silent:
                    waiting.append(
                        GroupHeartbeats(store_id, WORKER, Incarnation(1), (), now_ms, echoes=echoes, posted_ms=now_ms)
                    )
                while waiting and store_id not in stalled and not paused:
                    self.detector.receive(waiting.pop(0), now_ms)
            if not paused:
                self.detector.tick(self.waiting, lambda store_id: store_id not in silent, now_ms, now_ms + STEP_MS)

    def stall(self, *store_ids: int, times: int = 2) -> None:
        for _ in range(times):
            self.run(600, stalled=store_ids)
            self.run(600)


@pytest.mark.parametrize(
    ("stores", "stalled", "times", "lossy"),
    [
        (3, (2, 3), 2, True),
        (3, (2, 3), 1, False),
        (3, (2,), 5, False),
        (2, (2,), 5, False),
        (5, (2, 3), 5, False),
        (5, (2, 3, 4), 2, True),
    ],
)
def test_the_network_is_lossy_after_repeated_stalls_with_most_stores(
    stores: int, stalled: tuple[int, ...], times: int, lossy: bool
) -> None:
    observer = Observer(stores)
    observer.stall(*stalled, times=times)
    assert observer.detector.lossy is lossy


def test_one_long_stall_is_enough() -> None:
    observer = Observer()
    observer.run(LONG_STALL_MS, stalled=(2, 3))
    observer.run(STEP_MS)
    assert observer.detector.lossy


def test_a_stall_that_has_not_ended_yet_counts() -> None:
    observer = Observer()
    observer.stall(2)
    observer.run(STEP_MS, silent=(3,))
    assert observer.detector.lossy


def test_stalls_that_other_stores_report_count() -> None:
    observer = Observer()
    for observer.reported in (1, 2):
        observer.run(STEP_MS)
    assert observer.detector.lossy


def test_pauses_of_the_senders_or_of_the_receiver_are_no_stalls() -> None:
    observer = Observer()
    for _ in range(3):
        observer.run(600, silent=(2, 3))
        observer.run(400)
        observer.run(600, paused=True)
        observer.run(400)
    assert not observer.detector.lossy


def test_a_network_without_further_stalls_recovers() -> None:
    observer = Observer()
    observer.stall(2, 3)
    observer.run(RECOVERED_MS)
    assert observer.detector.lossy
    observer.run(WINDOW_MS)
    assert not observer.detector.lossy


def test_heartbeats_that_wait_behind_other_input_of_the_receiver_are_no_stall() -> None:
    observer = Observer()

    for _ in range(3):
        observer.run(1400, stalled=(2, 3))
        for waiting in observer.waiting.values():
            while waiting:
                heartbeats = waiting.pop(0)
                observer.detector.receive(heartbeats, observer.now_ms, observer.now_ms - heartbeats.posted_ms)
        observer.run(600)

    assert not observer.detector.lossy
