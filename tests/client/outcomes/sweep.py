"""Runs a scenario with either kind of client on virtual time, once without a fault and then with faults.

The scenarios and `program` are written for asyncio. Their blocking twins are made on import, by removing the words
`async`, `await` and `Async`.
"""

import asyncio
import inspect
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property, partial
from itertools import product
from random import Random
from types import ModuleType
from unittest.mock import patch

from tests.client.fakes.simulation import VirtualLoop
from tests.client.fakes.virtual_threads import VirtualThreads
from tests.client.outcomes import program
from tests.client.outcomes.contracts import Ending, check, read_only
from tests.client.outcomes.faults import FAULTS, NO_FAULT, Fault, FaultyStore
from tests.client.outcomes.scenarios import keys, leases, queues, tables

LAYOUTS = ("one region", "many regions", "outdated routes")
SMALL_BATCHES = {
    "nokv.client.{}.loader.ROUND_PAIRS": 3,
    "nokv.tables.{}.batches.BATCH_RECORDS": 3,
    "nokv.recipes.{}.queue.RETRIED_TOGETHER_MAX": 1,
}


def blocking_twin(module: ModuleType) -> ModuleType:
    twin = ModuleType(module.__name__)
    source = re.sub(r"\basync |\bawait |\bAsync|_async\b", "", inspect.getsource(module))
    exec(compile(source, module.__file__, "exec"), vars(twin))
    return twin


SCENARIOS = {
    (scenario.name, kind): scenario
    for module in (keys, tables, queues, leases)
    for kind, twin in (("asyncio", module), ("blocking", blocking_twin(module)))
    for scenario in twin.SCENARIOS
    if scenario.only in (None, kind)
}
blocking_program = blocking_twin(program)


class Sweep:
    """One scenario with one kind of client and one layout of regions."""

    def __init__(self, name: str, kind: str, layout: str, seed: int) -> None:
        self._scenario = SCENARIOS[name, kind]
        self._kind = kind
        self._layout = layout
        self._seed = seed

    @cached_property
    def healthy(self) -> Ending:
        ending = self._play(NO_FAULT, 0)
        if ending.error is not None:
            raise ending.error
        assert ending.messages, "the call sends nothing"
        assert (ending.after == ending.before) == (self._scenario.contract is read_only), "read() must show the change"
        return ending

    def cases(self) -> list[tuple[str, int]]:
        """Each fault at each message of the call."""
        return list(product(FAULTS, range(self.healthy.messages)))

    def violations(self, cases: list[tuple[str, int]]) -> list[str]:
        """A line for each case in which the call breaks its contract."""
        found = []
        for fault, at in cases:
            ending = self._play(FAULTS[fault], at)
            try:
                check(self._scenario.contract, ending, self.healthy)
            except AssertionError as violation:
                outcome = getattr(ending.error, "outcome", None)
                found.append(
                    f"{violation} | {self._layout}, {fault} at message {at} | "
                    f"{ending.error!r}, {outcome=}, resolved={ending.resolved}"
                )
        return found

    def _play(self, fault: Fault, at: int) -> Ending:
        case = self._scenario, self._layout, fault, at
        random = Random(f"{self._scenario.name} {self._kind} {self._seed}")
        threads = VirtualThreads()
        # With asyncio, the clock of the threads stands still. So the real speed does not change the size of a batch.
        with threads.installed(), self._patched():
            if self._kind == "blocking":
                return blocking_program.play(*case, FaultyStore(threads), random, threads.sleep)
            with asyncio.Runner(loop_factory=VirtualLoop) as runner:
                loop = runner.get_loop()
                return loop.run_until_complete(program.play(*case, FaultyStore(loop.clock), random, asyncio.sleep))

    @contextmanager
    def _patched(self) -> Iterator[None]:
        """Let a few keys take several batches, and seed the pauses of recipes."""
        values = SMALL_BATCHES | {"nokv.recipes.{}.retries.Random": partial(Random, self._seed)}
        with ExitStack() as stack:
            for name, value in values.items():
                stack.enter_context(patch(name.format("_sync" if self._kind == "blocking" else "_async"), value))
            yield
