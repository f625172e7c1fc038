"""The program of the sweep: it makes one call under a fault, asks what has happened, and reads the data."""

from collections.abc import Awaitable, Callable
from functools import partial
from random import Random

from msgspec.structs import replace

import nokv
from nokv.testing import AsyncMemoryClient
from tests.client.outcomes.contracts import Ending, repeatable, resumable
from tests.client.outcomes.faults import NO_FAULT, TIMEOUT_S, Fault, FaultyStore
from tests.client.outcomes.scenario import Scenario, Subject

INFLIGHT_MAX = 32
"""A blocking client with few slots is created faster."""
SETTLE_S = 30
"""Time for background work, and for the locks of abandoned transactions to expire."""


async def play(
    scenario: Scenario,
    layout: str,
    fault: Fault,
    at: int,
    store: FaultyStore,
    random: Random,
    sleep: Callable[[float], Awaitable[None]],
) -> Ending:
    db = AsyncMemoryClient(store, timeout=TIMEOUT_S, max_inflight=INFLIGHT_MAX, random=random)
    db.config = replace(db.config, txn_timeout=TIMEOUT_S)
    async with db, AsyncMemoryClient(store, max_inflight=INFLIGHT_MAX, random=random) as other:
        subject = scenario.subject(db, other)
        await arrange(subject, layout, store, random)
        await sleep(0.01)
        ending = Ending(before=await subject.read())

        store.plan(fault, at)
        try:
            with nokv.deadline(fault.deadline_s):
                ending.result = await scenario.call(subject)
        except nokv.NokvError as error:
            ending.error = error
        ending.messages = store.messages
        store.plan(NO_FAULT, 0)

        if ending.error is not None:
            ending.resolved = await resolve(db, ending.error, random)
        await sleep(SETTLE_S)
        store.deliver_late_messages()
        await sleep(SETTLE_S)
        ending.after = await subject.read()

        if ending.error is not None and scenario.contract in (repeatable, resumable):
            await scenario.call(subject)
            await sleep(SETTLE_S)
            ending.after_repetition = await subject.read()
        return ending


async def arrange(subject: Subject, layout: str, store: FaultyStore, random: Random) -> None:
    if layout == "many regions":
        for key in subject.splits:
            store.split(key)
    await subject.db.connect()
    await subject.arrange()
    if layout == "outdated routes":
        for key in random.sample(subject.splits, 2):
            store.split(key)


async def resolve(db: nokv.AsyncClient, error: nokv.NokvError, random: Random) -> list[int | nokv.UsageError | None]:
    methods = [partial(db.resolve, error)]
    if isinstance(error, nokv.CommitUnknownError):
        methods.append(error.resolve)
    random.shuffle(methods)  # the first method may decide the outcome

    answers = []
    for method in methods:
        try:
            answers.append(await method(timeout=SETTLE_S))
        except nokv.UsageError as refusal:
            answers.append(refusal)
    return answers
