"""Every error tells the truth about its call: the sweep begins each fault at each message of each data call.

    scenarios/    the calls, each with its data and its contract
    faults        outages, lost answers and deadlines
    program       makes a call, resolves its error, and reads the data
    contracts     compare what the client has said with the data
    sweep         runs the program with both clients and several layouts of regions

Every commit runs a sample. `pytest -m soak tests/client/outcomes` runs all cases.
"""

import inspect
import logging
from random import Random

import pytest

import nokv
import nokv.recipes
from nokv.recipes._sync.job import Jobs
from ops.docs.api.contents import INTERNAL
from tests.client.outcomes.sweep import LAYOUTS, SCENARIOS, Sweep

pytestmark = pytest.mark.pure_python

EXEMPT = {
    "sends no request": """Client.space Client.expiry_clock Txn.make_serializable Table.partition_key Space.raw_key
        Space.decoded_key Space.decoded_value Space.encoded_value draining low_priority QueueCollector.describe
        Watch.request_progress Queue.on Queue.new_id""",
    "is a codec or a hook": "Codec Counter Int Json Msgpack Raw Tuple Utf8 Hooks Observer",
    "uses only the local copy": """CachedSpace.clear CachedSpace.copy CachedSpace.items CachedSpace.keys CachedSpace.pop
        CachedSpace.popitem CachedSpace.setdefault CachedSpace.update CachedSpace.values""",
    "manages connections, not data": "Client.connect Client.close Client.current_limits Watch.close",
    "is checked in every scenario": "Client.resolve CommitUnknownError.resolve",
    "only reads, through a call that is swept": "Table.watch Election.leaders QueueCollector.collect",
    "reports no outcome, and consists of Queue.get and the block of a job": "work",
}
"""Reason -> public calls, or whole classes, that have no scenario."""


@pytest.fixture(autouse=True)
def without_log():
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


@pytest.mark.parametrize("seed", [0])
@pytest.mark.parametrize("name", dict.fromkeys(name for name, _kind in SCENARIOS))
def test_a_call_tells_the_truth_after_a_sample_of_faults(name: str, seed: int) -> None:
    random = Random(f"{name} {seed}")
    kind = random.choice([kind for other, kind in SCENARIOS if other == name])
    sweep = Sweep(name, kind, random.choice(LAYOUTS), seed)

    violations = sweep.violations(random.sample(sweep.cases(), 3))

    assert not violations, "\n".join(violations)


@pytest.mark.parametrize(
    ("name", "fault"),
    [
        ("Queue.cancel: with a history, in a transaction", "lost answers until the deadline"),
        ("Selection.update: one batch", "lost answers until the deadline"),
        ("Table.forget_job", "crash for a minute"),
    ],
)
def test_an_inner_commit_without_an_answer_does_not_mislead_the_program(name: str, fault: str) -> None:
    sweep = Sweep(name, "blocking", "one region", seed=0)

    violations = sweep.violations([(fault, at) for at in range(sweep.healthy.messages)])

    assert not violations, "\n".join(violations)


@pytest.mark.soak
@pytest.mark.parametrize("seed", [0])
@pytest.mark.parametrize(("name", "kind"), SCENARIOS)
def test_a_call_tells_the_truth_after_each_fault_at_each_message(name: str, kind: str, seed: int) -> None:
    sweeps = [Sweep(name, kind, layout, seed) for layout in LAYOUTS]

    violations = [line for sweep in sweeps for line in sweep.violations(sweep.cases())]

    assert not violations, "\n".join(violations)


def public_calls() -> set[str]:
    """The public functions and methods. A twin for asyncio counts under the name of its blocking twin."""
    public = {name: getattr(module, name) for module in (nokv, nokv.recipes) for name in module.__all__}
    public["Jobs"] = Jobs
    classes = [value for value in public.values() if inspect.isclass(value)]
    calls = set()
    for name, value in public.items():
        owner = name.removeprefix("Async").removeprefix("async_").removesuffix("_async")
        if inspect.isfunction(value):
            calls.add(owner)
        elif inspect.isclass(value):
            methods = {method for method, _ in inspect.getmembers(value, inspect.isfunction) if method[0] != "_"}
            inherited = {method for base in value.__mro__[1:] if base in classes for method in dir(base)}
            calls |= {f"{owner}.{method}" for method in methods - inherited - set(INTERNAL.get(owner, "").split())}
    return calls


def test_each_public_call_is_swept_or_exempt() -> None:
    swept = {call for scenario in SCENARIOS.values() for call in scenario.covered if not call.endswith("__exit__")}
    exempt = {name for names in EXEMPT.values() for name in names.split()}
    class_of = {call: call.partition(".")[0] for call in public_calls()}

    missing = [call for call in class_of if call not in swept | exempt and class_of[call] not in exempt]

    assert not missing, f"add a scenario, or an entry in EXEMPT, for {' '.join(sorted(missing))}"
    assert swept | exempt <= {*class_of, *class_of.values()}
    assert not swept & exempt
