"""`max_staleness` is checked before anything is sent."""

from datetime import timedelta
from typing import Any

import pytest

import nokv
from nokv.client.limits import checked_staleness
from nokv.proto.kv import STALENESS_MS_MAX
from nokv.testing import MemoryClient


@pytest.mark.parametrize(("seconds", "ms"), [(0, 0), (0.0009, 0), (1.9999, 1999), (float("inf"), STALENESS_MS_MAX)])
def test_the_nodes_are_never_allowed_more_than_the_program_allows(seconds: float, ms: int) -> None:
    assert checked_staleness(seconds, None) == checked_staleness(seconds, "follower") == ms


@pytest.mark.parametrize(
    ("arguments", "error", "words"),
    [
        ({"max_staleness": 1, "read_mode": "lease"}, nokv.UsageError, "read_mode='lease': omit read_mode"),
        ({"max_staleness": 0, "read_mode": "read-index"}, nokv.UsageError, "omit read_mode"),
        ({"max_staleness": 1, "read_mode": "stale"}, nokv.UsageError, "read_mode must be one of"),
        ({"max_staleness": -1}, nokv.UsageError, "0 seconds or more, not -1"),
        ({"max_staleness": float("nan")}, nokv.UsageError, "0 seconds or more, not nan"),
        ({"max_staleness": timedelta(seconds=-1)}, nokv.UsageError, "0 seconds or more, not -1"),
        ({"max_staleness": "1s"}, TypeError, "max_staleness must be a number.*without a unit"),
    ],
)
def test_invalid_arguments_name_their_cause(arguments: dict[str, Any], error: type[Exception], words: str) -> None:
    with MemoryClient() as db:
        with pytest.raises(error, match=words):
            db.get(b"k", **arguments)
        with pytest.raises(error, match=words):
            db.space(b"s/", key=nokv.Utf8(), value=nokv.Raw()).get("k", **arguments)


def test_the_space_of_a_snapshot_has_no_stale_reads() -> None:
    with MemoryClient() as db, db.snapshot() as snapshot:
        space = db.space(b"s/", key=nokv.Utf8(), value=nokv.Raw()).on(snapshot)
        with pytest.raises(nokv.UsageError, match="snapshots do not support read_mode and max_staleness"):
            space.get("k", max_staleness=1)
