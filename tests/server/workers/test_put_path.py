"""A put passes through few function calls in the worker. So readers can follow the path of a put, and each request
costs little."""

import sys
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

import nokv.workers
from nokv.proto import kv
from nokv.proto.frame import Kind
from nokv.raft import RawNode
from nokv.workers.base.effects import Effects
from nokv.workers.replica.proposals import Proposals
from tests.server.workers.cluster import Cluster

WORKERS = str(Path(nokv.workers.__file__).parent)


def put(cluster: Cluster, key: bytes) -> tuple[bytes, int]:
    leader = cluster.leader()
    epoch = cluster.core(leader).host.replicas[1].region.epoch
    mutation = kv.Mutation(kv.MutationOp.PUT, key, b"value")
    body = kv.OnePhaseRequest(epoch, (mutation,), cluster.timestamp(), True)
    return cluster.send(leader, Kind.KV_ONE_PHASE, body, region_id=1)


def calls_to(*functions: Callable[..., Any]) -> dict[str, list[str]]:
    """Put a key. For each function of the worker, return the functions that were active when it was first called."""
    cluster = Cluster()
    cluster.answer(put(cluster, b"first"))
    sent = put(cluster, b"second")
    codes = {function.__code__: function.__qualname__ for function in functions}
    found: dict[str, list[str]] = {}

    def note(frame: FrameType, event: str, _argument: object) -> None:
        name = codes.get(frame.f_code) if event == "call" else None
        if name is None or name in found:
            return
        found[name] = []
        caller: FrameType | None = frame
        while caller is not None:
            if caller.f_code.co_filename.startswith(WORKERS):
                found[name].insert(0, caller.f_code.co_name)
            caller = caller.f_back

    sys.setprofile(note)
    try:
        cluster.answer(sent)
    finally:
        sys.setprofile(None)
    return found


@pytest.mark.pure_python
def test_a_put_is_proposed_after_at_most_12_calls() -> None:
    found = calls_to(Proposals.add, RawNode.propose)
    assert found["Proposals.add"][0] == "receive" and found["RawNode.propose"][0] == "propose"
    assert len(found["Proposals.add"]) + len(found["RawNode.propose"]) <= 12, found


@pytest.mark.pure_python
def test_a_put_is_answered_at_most_8_calls_after_its_commit() -> None:
    found = calls_to(Effects.reply)
    assert found["Effects.reply"][0] == "apply" and len(found["Effects.reply"]) <= 8, found
