"""Clients that die at the steps of a commit. `./run sim --dying --seeds 0:1000` runs more seeds."""

from unittest.mock import Mock

import pytest

from nokv.proto.frame import Kind, encode
from tests.sim.__main__ import replay, summary
from tests.sim.dying import MortalClient
from tests.sim.runner import Job, one


@pytest.mark.slow
@pytest.mark.parametrize(("workload", "seed"), [("strict-lists", 0), ("table", 1), ("watch", 7)])
def test_the_checks_hold_while_clients_die_in_their_commits(workload: str, seed: int) -> None:
    job = Job(workload, dying=True)
    report = one(seed, job)
    assert not report.failure, f"{replay(seed, job)}\n{report.failure}"
    assert not report.void
    assert "KV_PREWRITE" in summary([report], 0.0)


@pytest.mark.parametrize(
    ("step", "count"), [("KV_PREWRITE: unsent", 0), ("KV_PREWRITE: sent", 1), ("KV_PREWRITE, further: answered", 2)]
)
def test_a_client_sends_and_receives_nothing_after_its_death(step: str, count: int) -> None:
    dial, listener = Mock(), Mock()
    connection = MortalClient(dial, lambda reached: reached == step).dial(Mock(), listener)
    prewrites = [encode(Kind.KV_PREWRITE, number, number) for number in (1, 2)]

    connection.send(b"".join(prewrites))
    dial.call_args.args[1].received(encode(Kind.OK, 2, 2))
    connection.send(encode(Kind.KV_COMMIT, 3, 1))

    assert b"".join(call.args[0] for call in dial.return_value.send.call_args_list) == b"".join(prewrites[:count])
    assert not listener.received.called
