"""Observers, the log of slow calls and OpenTelemetry spans name the table or queue and the call."""

import asyncio
import contextvars
import re
import subprocess
import sys
from dataclasses import dataclass
from unittest.mock import MagicMock, Mock, create_autospec

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import StatusCode

import nokv
from nokv.otel import Tracing
from nokv.proto.errors import ServerIsBusy
from nokv.proto.frame import Kind
from nokv.recipes import AsyncLock, AsyncQueue, Queue
from nokv.testing import AsyncMemoryClient, MemoryClient
from tests.client.fakes.fake_nodes import FakeNodes
from tests.client.fakes.simulation import Simulation


@dataclass
class User:
    id: int
    email: str


class Calls(nokv.Observer):
    def __init__(self) -> None:
        self.ended: list[str] = []

    def call_end(self, call: nokv.Call, elapsed_s: float, error: BaseException | None) -> None:
        self.ended.append(f"{call}: {type(error).__name__}" if error else str(call))


class Spans(InMemorySpanExporter):
    def __init__(self) -> None:
        super().__init__()
        provider = TracerProvider(shutdown_on_exit=False)
        provider.add_span_processor(SimpleSpanProcessor(self))
        self.hooks, self.tracer = [Tracing(provider)], provider.get_tracer("program")

    def paths(self) -> list[str]:
        """For each span, the names from its root to itself."""
        paths: dict[int, str] = {}
        for span in reversed(self.get_finished_spans()):
            paths[span.context.span_id] = f"{paths[span.parent.span_id]} > {span.name}" if span.parent else span.name
        return list(paths.values())


def users_of(db: nokv.Client) -> nokv.Table[int, User]:
    indexes = {"email": nokv.Index("email", unique=True)}
    users = nokv.Table[int, User](db, "users", nokv.Json(User), key="id", indexes=indexes)
    users.create()
    users.insert(User(1, "secret"))
    return users


def test_each_call_of_a_table_is_reported_once_on_any_target() -> None:
    with MemoryClient(hooks=[calls := Calls()]) as db, MemoryClient() as unobserved:
        users_of(unobserved)
        users = users_of(db)
        with pytest.raises(nokv.UniqueError):
            users.put(User(2, "secret"))
        assert users.count() == len(users.find("email", "secret").all()) == 1
        for user in users.scan():
            with db.snapshot() as snapshot:
                assert users.on(snapshot).get(key=1) == user
        db.attempts().run(lambda tx: users.on(tx).delete(1))

    assert calls.ended == [
        "create of table users",
        "insert of table users",
        "put of table users: UniqueError",
        "count of table users",
        "all of table users by email",
        "iterate of table users",
        "get of table users",
        "delete of table users",
    ]


async def test_the_work_on_a_job_is_not_a_part_of_a_call_of_its_queue() -> None:
    async with AsyncMemoryClient(hooks=[calls := Calls()]) as db:
        mails = AsyncQueue(db, b"mail:", nokv.Json(int))
        await mails.put(1)
        async with await anext(mails):
            assert calls.current_call is None

    assert calls.ended == ["put of queue mail:", "get of queue mail:", "end_job of queue mail:"]


def test_other_hooks_get_the_same_operations_beside_an_observer() -> None:
    class Operations(nokv.Hooks, list[str]):
        def start(self, operation: str) -> None:
            self.append(operation)

        call_start = call_end = None

    alone, beside = Operations(), Operations()
    for hooks in [alone], [beside, Calls()]:
        with MemoryClient(hooks=hooks) as db:
            users_of(db)

    assert alone == beside and "commit" in alone


@pytest.mark.slow
def test_a_client_with_an_observer_changes_no_class_and_loads_no_opentelemetry() -> None:
    program = """if True:
        import sys, nokv
        from nokv.recipes import Job, Queue
        def methods(): return [dict(vars(cls)) for cls in (nokv.Table, nokv.Selection, Queue, Job)]
        before = methods()
        nokv.Client(hooks=[nokv.Observer()])
        print(methods() == before, "opentelemetry" in sys.modules)
    """
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "True False\n"


def test_the_log_names_slow_calls_and_their_traces(caplog: pytest.LogCaptureFixture) -> None:
    with MemoryClient(hooks=[nokv.SlowCallLog(0), nokv.SlowCallLog(3600)]) as db:
        users_of(db)
        mails = Queue(db, b"mail:", nokv.Json(int))
        mails.put(1)
        mails.get().finish()

    assert re.search(r"slow commit in insert of table users: ok after \S+ ms, trace \w{8}", caplog.text)
    assert caplog.text.count("slow insert of table users: ok") == caplog.text.count("slow finish of queue mail:") == 1
    assert "slow get of queue" not in caplog.text


def test_a_span_names_the_table_and_the_error_but_no_value() -> None:
    with MemoryClient(hooks=(spans := Spans()).hooks) as db, pytest.raises(nokv.UniqueError, match="secret"):
        users_of(db).put(User(2, "secret"))

    failed = spans.get_finished_spans()[-1]
    assert failed.status.status_code is StatusCode.ERROR
    assert failed.attributes == {
        "db.system.name": "nokv",
        "db.operation.name": "put",
        "db.collection.name": "users",
        "nokv.kind": "table",
        "error.type": "UniqueError",
    }
    assert "insert users > commit" in spans.paths()
    assert not any("secret" in span.to_json() for span in spans.get_finished_spans())


async def test_the_spans_of_concurrent_and_cancelled_calls_have_their_own_parents() -> None:
    async def work(name: str) -> None:
        with spans.tracer.start_as_current_span(name):
            queue = AsyncQueue(db, name.encode(), nokv.Json(int))
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):
                    await queue.get()
            await queue.size()

    async with AsyncMemoryClient(hooks=(spans := Spans()).hooks) as db:
        await asyncio.gather(work("a"), work("b"))

    assert {"a > get a", "b > get b", "a > size a > scan", "b > size b > scan"} <= set(spans.paths())


def test_the_retry_of_a_batch_is_an_event_in_the_span_of_each_call() -> None:
    sim, spans = Simulation(), Spans()
    sim.cluster.fail_next(Kind.KV_ONE_PHASE, ServerIsBusy("test", 10))

    async def scenario() -> None:
        async with sim.client(hooks=spans.hooks) as db:
            await db.connect()
            await asyncio.gather(db.put(b"a", b"1"), db.put(b"b", b"2"))

    sim.run(scenario())

    puts = [span for span in spans.get_finished_spans() if span.name == "put"]
    assert [[event.attributes["error.type"] for event in span.events] for span in puts] == [["BusyError"]] * 2
    assert puts[0].attributes["nokv.trace"] == puts[1].attributes["nokv.trace"]


def test_all_attempts_of_a_transaction_have_one_span() -> None:
    def work(tx: nokv.Txn) -> None:
        users.on(tx).put(User(2, "new"))
        if tx.attempt == 1:
            other.put(User(2, "other"))

    with MemoryClient(hooks=(spans := Spans()).hooks) as db, MemoryClient(db.store) as unobserved:
        users = users_of(db)
        other = users.on(unobserved)
        spans.clear()
        db.run(work)

    root = spans.get_finished_spans()[-1]
    assert [path for path in spans.paths() if ">" not in path] == ["transaction"]
    assert {"transaction > put users", "transaction > commit"} <= set(spans.paths())
    assert [event.name for event in root.events] == ["nokv.retry"] and root.status.is_ok


@pytest.mark.parametrize("block", [nokv.Client.begin, lambda db: next(iter(db.attempts()))], ids=["begin", "attempts"])
def test_the_span_of_a_block_has_the_error_of_its_commit(block) -> None:
    with MemoryClient(hooks=(spans := Spans()).hooks) as db, pytest.raises(nokv.ConflictError), block(db) as tx:
        tx.put(b"a", b"1")
        db.put(b"a", b"2")
        if block is not nokv.Client.begin:
            tx.commit()

    assert spans.paths()[:2] == ["transaction", "transaction > commit"]
    assert spans.get_finished_spans()[-1].attributes["error.type"] == "ConflictError"


def test_the_block_of_a_transaction_may_end_in_another_context(caplog) -> None:
    def dependency():
        with db.begin() as tx:
            yield tx.put(b"a", b"1")

    with MemoryClient(hooks=(spans := Spans()).hooks) as db:
        steps = dependency()
        for _ in range(2):
            contextvars.copy_context().run(next, steps, None)

    assert spans.paths().count("transaction") == 1 and not caplog.records


def test_a_span_names_the_server_of_its_own_client() -> None:
    spans = Spans()
    for db in [nokv.Client(url, hooks=spans.hooks) for url in ("nokv://127.0.0.1:1,127.0.0.1:2", "nokv://[::1]:3")]:
        with db, nokv.deadline(0), pytest.raises(nokv.NokvError):
            db.get(b"a")

    servers = [
        (span.attributes["server.address"], span.attributes["server.port"]) for span in spans.get_finished_spans()
    ]
    assert servers == [("127.0.0.1", 1), ("::1", 3)]


@pytest.mark.slow
def test_waiting_for_a_job_is_one_span_without_an_error_and_renewals_have_none() -> None:
    sim, spans = Simulation(), Spans()

    async def scenario() -> None:
        async with sim.client(hooks=spans.hooks) as db:
            queue = AsyncQueue(db, b"q:", nokv.Json(int), ttl=3)
            with pytest.raises(nokv.TimeoutError):
                await queue.get(timeout=5)
            assert spans.paths() == ["get q:"] and spans.get_finished_spans()[0].status.is_ok
            await queue.put(1)
            async with await queue.get(), AsyncLock(db, b"lock", ttl=3) as lock:
                spans.clear()
                await asyncio.sleep(10)
                assert lock.is_held and not spans.paths()

    sim.run(scenario())


def test_a_fake_table_without_a_client_can_use_inherited_methods() -> None:
    class Fake(nokv.Table[int, dict[str, int]]):
        def __init__(self) -> None:
            pass

        def scan(self, **_bounds: object):
            return Mock(count=lambda: 3)

    assert Fake().count() == 3


@pytest.mark.parametrize(
    "make",
    [
        lambda: Mock(spec=nokv.Observer),
        lambda: MagicMock(spec=nokv.Observer),
        lambda: create_autospec(nokv.Observer, instance=True),
        lambda: Mock(spec=nokv.Observer, wraps=Calls()),
    ],
)
def test_a_mock_of_an_observer_gets_the_calls_and_hides_no_error(nodes: FakeNodes, make) -> None:
    observer = make()
    failing = Mock(side_effect=KeyError)

    with nokv.Client(nodes.url, hooks=[observer]) as db:
        db.run(lambda tx: tx.put(b"k", b""))
        with pytest.raises(KeyError):
            db.run(lambda _tx: failing())

    assert observer.end.called
    assert observer.commit.call_count == failing.call_count == 1
