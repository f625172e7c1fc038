"""The calls that `python_clients` repeats: one module for each kind of data and system.

Each module provides what `Calls` describes. It imports its client library, so it is only imported when it is measured.
"""

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from random import Random
from typing import Final, Protocol

from ops.bench.comparison.cases import Case

TIMEOUT_S: Final = 30.0

Call = Callable[[], bool]
AsyncCall = Callable[[], Awaitable[bool]]
"""A call chooses its own arguments, and returns whether the answer is right."""


class Calls(Protocol):
    """A module of this package."""

    FAILURES: tuple[type[Exception], ...]
    """The errors that count as a failed call. Any other error ends the measurement."""

    def blocking(self, url: str, case: Case, random: Random) -> AbstractContextManager[Call]:
        """Connect, and provide the call of a blocking process."""
        ...

    def tasks(self, url: str, case: Case, random: Random, count: int) -> AbstractAsyncContextManager[list[AsyncCall]]:
        """Connect, and provide a call for each of `count` asyncio tasks."""
        ...
