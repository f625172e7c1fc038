"""Writes whose answer is lost: the reply of the gateway says whether they were applied."""

from contextlib import ExitStack

import pytest

import nokv
from nokv.client.hooks import Hooks
from nokv.gateway.execution import Commands
from nokv.gateway.metrics import GatewayMetrics
from nokv.gateway.outcomes import OUTCOME_S
from nokv.gateway.request_timer import REQUEST_S, RequestTimer
from nokv.gateway.resp import OK, Reply
from nokv.gateway.session import Session
from nokv.testing import MemoryStore
from tests.gateway.memory_gateway import MemoryGateway, answers, words_of
from tests.recipes.support import in_virtual_time


class LostAnswers(Hooks):
    """Loses the answers to the writes of one operation until its time is over."""

    def __init__(self, operation: str) -> None:
        self.store: MemoryStore
        self._operation = operation
        self._fault = ExitStack()

    def start(self, operation: str) -> None:
        if operation == self._operation:
            self._fault.enter_context(self.store.losing_answers())

    def end(self, operation: str, elapsed_s: float, error: BaseException | None, trace: str) -> None:
        if operation == self._operation:
            assert isinstance(error, nokv.NokvError) and error.outcome == "unknown"
            self._fault.close()


async def with_lost_answer(*commands: str) -> tuple[list[Reply], Reply]:
    """The replies to commands whose commit gets no answer, and then the value of the key "a", which was 5."""
    lost = LostAnswers("commit")
    gateway = MemoryGateway(lost)
    lost.store = gateway.store
    async with gateway.db:
        await gateway.db.put(b"a", b"5")
        replies = await gateway(*commands)
        (value,) = await gateway("GET a")
    assert gateway.metrics.errors == 0
    return replies, value


@pytest.mark.parametrize(
    ("command", "reply", "value"),
    [
        ("INCRBY a 4", 9, b"9"),
        ("APPEND a 0", 2, b"50"),
        ("EXPIRE a 100", 1, b"5"),
        ("SETNX new 1", 1, b"5"),
        ("SET new 1 NX", OK, b"5"),
        ("GETSET a 6", b"5", b"6"),
        ("INCRBYFLOAT a 0.5", b"5.5", b"5.5"),
    ],
)
def test_a_write_whose_answer_is_lost_gets_its_reply(command: str, reply: Reply, value: bytes) -> None:
    assert in_virtual_time(with_lost_answer(command)) == ([reply], value)


@pytest.mark.parametrize(("keys", "replies"), [("aaaa", [6, 7, 8, 9]), ("abab", [6, 1, 7, 2])])
def test_pipelined_increments_whose_answer_is_lost_are_applied_once(keys: str, replies: list[int]) -> None:
    assert in_virtual_time(with_lost_answer(*(f"INCR {key}" for key in keys))) == (replies, b"%d" % max(replies))


class Unanswered:
    """A client whose writes get no answer. `commit_ts` is what it then learns about them."""

    def __init__(self, commit_ts: int | nokv.NokvError | None) -> None:
        self._commit_ts = commit_ts

    def attempts(self, **_options: object) -> Unanswered:
        return self

    async def run_expecting(self, *_arguments: object) -> None:
        raise nokv.CommitUnknownError("commit: no answer", start_ts=1, primary=b"a")

    async def resolve(self, _error: nokv.NokvError, *, timeout: float) -> int | None:
        assert REQUEST_S + timeout < 5 and timeout == OUTCOME_S
        if isinstance(self._commit_ts, nokv.NokvError):
            raise self._commit_ts
        return self._commit_ts


@pytest.mark.parametrize(
    "lines", [["INCR a"], ["INCR a", "INCR a"], ["GETSET a 1"], ["MULTI", "INCR a", "INCR a", "EXEC"]]
)
@pytest.mark.parametrize(
    ("commit_ts", "code"), [(None, "TRYAGAIN"), (nokv.TimeoutError("txn_outcome: no answer"), "ERR")]
)
async def test_only_a_write_that_was_not_applied_may_be_repeated(
    lines: list[str], commit_ts: nokv.NokvError | None, code: str
) -> None:
    metrics = GatewayMetrics()
    session = Session(Commands(Unanswered(commit_ts), metrics, lambda: 0), metrics, RequestTimer(lambda: 0.0))  # type: ignore[arg-type]
    replies = await answers(session, [words_of(line) for line in lines])
    assert str(replies[-1]).split()[0] == code
    assert ("(it may have been applied)" in str(replies[-1])) == (code == "ERR")
