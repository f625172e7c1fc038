"""One worker of a node compacts at a time, and the others know how much space it has borrowed."""

from pathlib import Path

from nokv.config import COMPACTION_TURN_NAME
from nokv.workers.compaction.turn import Turn


def test_only_one_worker_has_the_turn_and_all_know_what_it_has_borrowed(tmp_path: Path) -> None:
    first, second = Turn(tmp_path), Turn(tmp_path)
    assert first.take() and not second.take()
    first.borrow(123)
    assert first.borrowed_bytes() == second.borrowed_bytes() == 123
    first.release()
    assert second.borrowed_bytes() == 0 and second.take()


def test_the_space_that_a_dead_worker_has_borrowed_does_not_count(tmp_path: Path) -> None:
    (tmp_path / COMPACTION_TURN_NAME).write_bytes(b"%020d" % 123)
    assert Turn(tmp_path).borrowed_bytes() == 0
