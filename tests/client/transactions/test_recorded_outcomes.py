"""The requests, result and outcome of each shape of a write after refusals, losses, deadlines and cancellations.

`recorded_outcomes.txt` has one line for each script: its steps, the requests, and how each call has ended. After an
intended change, write the file again with `python -m tests.client.transactions.test_recorded_outcomes`.
"""

from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

import nokv
from tests.client.transactions.write_scripts import ENDINGS, SCRIPTED_KINDS, SHAPES, STEPS, Play

RECORD = Path(__file__).with_name("recorded_outcomes.txt")
SECOND_STEPS = {
    "lose_request": ("split", "locked", "conflict", "late", "too_old", "silent_oracle", "disk_full", "outage"),
    "lose_reply": ("split", "too_old", "silent_oracle", "fault", "always_busy", "cancel_in_pause"),
    "locked": ("split", "too_large", "lose_request", "always_busy", "outage", "cancel"),
}
"""What follows a step after which the client has to remember something."""


def scripts_of(shape: str) -> Iterator[tuple[str, ...]]:
    """Faults at the first write request, and at the last one, which decides the write."""
    writes = sum(request.kind in SCRIPTED_KINDS for request in Play(shape, ()).run().requests)
    before_last = ("ok",) * (writes - 1)
    if before_last:
        yield from [(step,) for step in ("lose_reply", "locked", "conflict", "fault", *ENDINGS)]
    yield from [(*before_last, step) for step in (*STEPS, *ENDINGS)]
    yield from [(*before_last, first, second) for first, seconds in SECOND_STEPS.items() for second in seconds]


def check_against_store(play: Play) -> None:
    for ending in play.endings:
        says_not_applied = isinstance(ending.result, nokv.NokvError) and ending.result.outcome == "not_applied"
        if says_not_applied or ending.state == "rolled_back":
            assert not ending.is_applied, f"{play.shape}: {play}"
        if ending.state == "committed":
            assert ending.is_applied, f"{play.shape}: {play}"


@pytest.mark.slow
@pytest.mark.parametrize("shape", SHAPES)
def test_a_write_sends_the_recorded_requests_and_reports_the_recorded_outcome(shape: str) -> None:
    sections = dict(section.split("\n", 1) for section in RECORD.read_text().split("# ")[1:])

    plays = [Play(shape, script).run() for script in scripts_of(shape)]

    assert [str(play) for play in plays] == sections[shape].strip().splitlines()
    for play in plays:
        check_against_store(play)


@pytest.mark.parametrize("shape", SHAPES)
def test_a_write_that_reports_no_effect_is_not_in_the_store(shape: str) -> None:
    random = Random(shape)
    for ending in ENDINGS:
        check_against_store(Play(shape, [*random.choices(STEPS, k=random.randrange(4)), ending]).run())


if __name__ == "__main__":
    with RECORD.open("w") as record:
        for name in SHAPES:
            print(f"# {name}", *[Play(name, script).run() for script in scripts_of(name)], "", sep="\n", file=record)
