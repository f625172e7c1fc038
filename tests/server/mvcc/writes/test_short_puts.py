"""The short path of puts gives the same replies and the same bytes as the general path."""

from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nokv.mvcc import one_phase
from nokv.mvcc.evaluate import evaluate
from nokv.mvcc.two_phase import prewrite
from nokv.proto.ids import Ts
from nokv.proto.kv import (
    BatchRollbackRequest,
    Condition,
    ConditionalWriteRequest,
    Mutation,
    MutationOp,
    OnePhaseRequest,
    PrewriteRequest,
)
from nokv.proto.region import FIRST_EPOCH
from nokv.storage.engine import ColumnFamily
from nokv.storage.memory_engine import MemoryEngine

VALUED = (MutationOp.PUT, MutationOp.INSERT)
KEYS = (b"a", b"ab", b"abcdefgh", b"abcdefgh\0")
Step = tuple[str, bytes, int, set[bytes], MutationOp]
STEP: st.SearchStrategy[Step] = st.tuples(
    st.sampled_from(["put", "put", "put", "write", "if", "if", "again", "below", "long", "prewrite", "rollback"]),
    st.sampled_from(KEYS),
    st.integers(0, 3),
    st.sets(st.sampled_from(KEYS)),
    st.sampled_from([op for op in MutationOp if op is not MutationOp.UPDATE]),
)


def _play(steps: list[Step]) -> tuple[list[object], list[dict[bytes, bytes]]]:
    engine = MemoryEngine()
    ts, answers, last = 100, [], None
    for step, key, back, others, op in steps:
        ts += 10
        start_ts = Ts(ts - back * 10 if step in ("below", "write", "prewrite") else ts)
        value = b"v" * (300 if step == "long" else 3)
        puts = tuple(Mutation(MutationOp.PUT, one, value) for one in (key, *sorted(others - {key})))
        request: OnePhaseRequest | PrewriteRequest | BatchRollbackRequest
        if step == "again" and last is not None:
            request = last
        elif step == "prewrite":
            locks = Mutation(op, key, value if op in VALUED else b""), *puts[1:]
            request = last = PrewriteRequest(
                FIRST_EPOCH, locks, key, start_ts, 1000, Ts(ts + 1), assign_min_commit_ts=back == 0
            )
        elif step == "if":
            conditions = (Condition(key, value if op in VALUED else None), Condition(KEYS[back], None))
            request = last = ConditionalWriteRequest(FIRST_EPOCH, puts, start_ts, blind=True, conditions=conditions)
        elif step == "rollback":
            request = BatchRollbackRequest(FIRST_EPOCH, (key,), start_ts)
        else:
            request = last = OnePhaseRequest(FIRST_EPOCH, puts, start_ts, blind=step != "write")
        answers.append(evaluate(engine, request, commit_ts=Ts(ts + 1), ts_limit=Ts(ts + 9)))
    return answers, [
        dict(engine.scan(cf, b"", b"")) for cf in (ColumnFamily.LOCK, ColumnFamily.WRITE, ColumnFamily.DEFAULT)
    ]


@pytest.mark.pure_python
@settings(max_examples=300, deadline=None)
@given(st.lists(STEP, max_size=14))
def test_the_short_path_and_the_general_path_give_the_same_result(steps: list[Step]) -> None:
    short = _play(steps)
    with (
        patch.object(one_phase, "are_short_puts", lambda *_given: False),
        patch.object(prewrite, "committed_keys", lambda *_given: None),
    ):
        assert _play(steps) == short
