"""The table with its cluster, and what all steps need to run commands, to wait and to check results."""

import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from random import Random
from typing import Final

import nokv
from nokv.node.supervision.children import module_command
from nokv.testing.cluster import LocalCluster
from ops.bench.proven_size.observer import Observer

LONG_STEP_S: Final = 600
STEP_S_MAX: Final = 4 * 3600
POLL_S: Final = 0.2


class WrongResultError(Exception):
    """A step has not given the expected result."""


@dataclass
class Reading:
    """A record."""

    id: int
    sensor: str
    value: int


def reading(id_: int) -> Reading:
    """The record with this id."""
    return Reading(id_, f"s{id_ * 7919 % 100_003}", id_ * 31 % 9973)


def readings_of(db: nokv.Client) -> nokv.Table[int, Reading]:
    """The table of the records."""
    return nokv.Table(db, "readings", nokv.Json(Reading), key="id")


class Service:
    """A cluster with the table, a client, and the process that makes small calls."""

    def __init__(
        self, cluster: LocalCluster, db: nokv.Client, observer: Observer, records: int, sample_s: float
    ) -> None:
        self.observer: Final = observer
        self.cluster: Final = cluster
        self.db: Final = db
        self.records: Final = records
        self.table: Final = readings_of(db)
        self.random: Final = Random(records)
        self._sample_s: Final = sample_s

    @contextmanager
    def command(self, module: str, *arguments: str) -> Iterator[Callable[[], bool]]:
        """Run a command until the end of the block. Yields a function that says whether the command has succeeded, and
        raises WrongResultError if it has failed."""

        def has_succeeded() -> bool:
            expect(f"the exit code of {' '.join(arguments)}", process.poll() or 0, 0)
            return process.returncode == 0

        command = module_command(module, *arguments, "--url", self.cluster.url)
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
            try:
                yield has_succeeded
            finally:
                process.kill()

    def ends_within_sample(self, what: str, is_done: Callable[[], bool]) -> bool:
        """Wait for work, but no longer than a sample lasts."""
        until_s = time.monotonic() + self._sample_s
        wait_for(what, lambda: is_done() or time.monotonic() >= until_s)
        return is_done()

    def finish_or_sample(self, what: str, is_done: Callable[[], bool], progress: Callable[[], float]) -> float:
        """Wait for work, but only for a sample if the work would take longer than LONG_STEP_S. Returns the share of the
        work that is done. `progress` estimates this share, and is called at most once."""
        if not self.ends_within_sample(what, is_done) and 0 < (share := progress()) < self._sample_s / LONG_STEP_S:
            return share
        wait_for(what, is_done)
        return 1.0


def expect(what: str, found: object, expected: object) -> None:
    """Raises WrongResultError if the values differ."""
    if found != expected:
        raise WrongResultError(f"{what} is {found!r:.200} instead of {expected!r:.200}")


def wait_for(what: str, condition: Callable[[], bool]) -> None:
    """Raises WrongResultError after STEP_S_MAX."""
    until_s = time.monotonic() + STEP_S_MAX
    while not condition():
        if time.monotonic() > until_s:
            raise WrongResultError(f"waited {STEP_S_MAX} s for {what}")
        time.sleep(POLL_S)
