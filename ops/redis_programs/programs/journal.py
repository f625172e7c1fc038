"""Paces a program and records its work in files, so that the evidence does not depend on the server under test.

The journals in the working directory have one line for each event:

    acknowledged   the number of a step whose calls have succeeded
    errors         the exception of a step that has failed
    executed       the number of a job that a worker has executed

The runner creates `../go` when all programs have completed their first step, and `../stop` to end the steps.
`../interruptions` has one byte for each kill or restart so far.
"""

import os
import time
import traceback
from collections.abc import Callable
from pathlib import Path

URL = os.environ["REDIS_URL"]
PAUSE_S = 0.1
DELAY_S = 1
"""Delay of a scheduled job."""
BACKLOG_MAX = 8
"""Jobs by which a client may be ahead of its worker, so that a slow worker finishes soon after the client."""


def record(journal: str, event: object) -> None:
    """Append a line to a journal."""
    with open(journal, "a") as file:
        file.write(f"{event}\n")


def execute(number: int) -> int:
    """The work of every job."""
    record("executed", number)
    return number * number


def is_delayed(number: int) -> bool:
    """Whether this job is scheduled for later."""
    return number % 5 == 0


def wait_until(condition: Callable[[], object]) -> None:
    """Wait without a limit. The runner ends a program that takes too long."""
    while not condition():
        time.sleep(PAUSE_S)


def has_backlog(number: int) -> bool:
    """Whether there is a worker that is far behind this job."""
    path = Path("executed")
    return path.exists() and number - max(map(int, path.read_text().split()), default=0) > BACKLOG_MAX


def repeat[T](step: Callable[[int], T]) -> dict[int, T]:
    """Call `step` with 1, 2, 3 and so on. Returns the results of the acknowledged steps.

    A failed assertion ends the program, and so does any error in the first step.
    """
    number, results = 1, {1: step(1)}
    record("acknowledged", 1)
    wait_until(Path("../go").exists)
    while not Path("../stop").exists():
        time.sleep(PAUSE_S)
        if has_backlog(max(results)):
            continue
        number += 1
        try:
            results[number] = step(number)
        except AssertionError:
            raise
        except Exception as error:  # noqa: BLE001 - each library has its own errors
            traceback.print_exc()
            record("errors", f"step {number}: {type(error).__name__}: {str(error)!r}")
        else:
            record("acknowledged", number)
    return results
