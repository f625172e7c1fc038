"""The store in memory follows the system's clock also if a test freezes it or sets it."""

import time
from functools import partial

from nokv.proto.ids import physical_ms
from nokv.testing import MemoryClient


def test_a_frozen_clock_stops_the_store_and_a_step_back_and_forth_expires_nothing(monkeypatch):
    now_s = began_s = round(time.time())
    real_ms = 0
    system_clock = partial(lambda: now_s)
    monkeypatch.setattr("nokv.testing.memory.store.SYSTEM_CLOCK", system_clock)
    monkeypatch.setattr("nokv.testing.memory.store.boot_ms", lambda: real_ms)
    with MemoryClient(clock=system_clock) as db:
        db.put(b"session", b"ada", ttl=3600)

        real_ms += 60_000
        assert physical_ms(db.now()) == began_s * 1000
        for now_s in (began_s - 86_400, began_s):  # noqa: B007 - the clock reads it
            assert db.get(b"session") == b"ada"
        now_s += 3600
        assert db.get(b"session") is None
