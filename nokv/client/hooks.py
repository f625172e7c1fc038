"""Hooks: objects that are informed about the calls of a client, for metrics and traces.

Hooks get names, times and errors, but no keys or values. An error may name a key.

The `trace` of a call also appears in the slow log of every node that it reached, in `NokvError.trace`, and in the
logger `nokv.net` if its level was DEBUG when the client was created. If several calls share a request for a
timestamp, the request has the trace of one of them.
"""

import inspect
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from contextvars import Context, ContextVar
from functools import partial, wraps
from typing import Any, Final, NamedTuple, Protocol

from nokv.client.errors import NokvError
from nokv.client.limits import Duration, checked_seconds
from nokv.proto.key_text import escaped

_log: Final = logging.getLogger("nokv.net")
in_background: Final = ContextVar("nokv_background", default=False)

Describe = Callable[[Any, str], tuple[Any, ...]]
"""Takes an object and the name of its method. Returns the fields of `Call`."""


class Hooks(Protocol):
    """Called in the thread or task of the call. The methods must not block or raise."""

    def start(self, operation: str) -> None:
        """A call begins."""
        return

    def retry(self, operation: str, attempt: int, cause: NokvError, delay_s: float, trace: str) -> None:
        """The attempt with number `attempt` failed. The next one follows after `delay_s` seconds."""
        return

    def end(self, operation: str, elapsed_s: float, error: BaseException | None, trace: str) -> None:
        """The call has ended, with `error` or successfully. On uvloop, `elapsed_s` has a resolution of one
        millisecond."""
        return

    def commit(self, start_ts: int, outcome: str, elapsed_s: float) -> None:
        """A transaction with writes has ended: "committed", "rolled_back" or "unknown", `elapsed_s` after its begin."""
        return


class Call(NamedTuple):
    """A call of a table or a queue. `name` is the name of the table, or the prefix of the queue."""

    kind: str
    name: str
    method: str
    index_name: str | None = None

    @property
    def waits_for_job(self) -> bool:
        """Whether this is `get` or `get_many` of a queue."""
        return self.kind == "queue" and self.method in ("get", "get_many")

    def __str__(self) -> str:
        return f"{self.method} of {self.kind} {self.name}" + (f" by {self.index_name}" if self.index_name else "")


_running_call: Final[ContextVar[Sequence[Call]]] = ContextVar("nokv_call", default=())
"""A list with the running call, if there is one. Tasks that are started during the call inherit the list, so the end of
the call empties the list for them too."""


class Observer(Hooks):
    """The base of hooks that also see the calls of tables and queues. Override the methods that you need."""

    @property
    def current_call(self) -> Call | None:
        """In the methods of `Hooks`: the call of a table or a queue that the operation belongs to."""
        return next(iter(_running_call.get()), None)

    def call_start(self, call: Call) -> None:
        """A call of a table or a queue begins."""

    def call_end(self, call: Call, elapsed_s: float, error: BaseException | None) -> None:
        """The call has ended, with all its operations and attempts."""

    def around_transaction(self) -> AbstractContextManager[object]:
        """A context manager around each transaction that is not part of a table or queue call. It covers all attempts
        of `run`, or else one `with` block. A framework may end that block in another thread or context."""
        return nullcontext()

    def for_server(self, address: str) -> Observer:
        """The observer for a new client whose first node is at "host:port"."""
        return self


class SlowCallLog(Observer):
    """Logs a warning in `nokv.net` for each call that takes `seconds` or longer, except the wait for a job."""

    def __init__(self, seconds: Duration = 1.0) -> None:
        self._seconds = checked_seconds("seconds", seconds)

    def end(self, operation: str, elapsed_s: float, error: BaseException | None, trace: str) -> None:
        if elapsed_s >= self._seconds:
            name = f"{operation} in {call}" if (call := self.current_call) else operation
            _log.warning("slow %s: %s, trace %s", name, _result(elapsed_s, error), trace)

    def call_end(self, call: Call, elapsed_s: float, error: BaseException | None) -> None:
        if elapsed_s >= self._seconds and not call.waits_for_job:
            _log.warning("slow %s: %s", call, _result(elapsed_s, error))


def _result(elapsed_s: float, error: BaseException | None) -> str:
    return f"{'ok' if error is None else type(error).__name__} after {elapsed_s * 1000:.1f} ms"


class CallLog(Hooks):
    """Hooks that log one line for every call. `routing/retry.py` logs the retries."""

    def end(self, operation: str, elapsed_s: float, error: BaseException | None, trace: str) -> None:
        _log.debug("%s: %s, trace %s", operation, _result(elapsed_s, error), trace)

    def commit(self, start_ts: int, outcome: str, elapsed_s: float) -> None:
        _log.debug("transaction %d: %s after %.1f ms", start_ts, outcome, elapsed_s * 1000)


def client_hooks(hooks: Iterable[Hooks], address: str) -> tuple[Hooks, ...]:
    """The hooks of a client. If the log level is DEBUG when the client is created, they include a call log."""
    given = tuple(one for hook in hooks for one in _for_server(hook, address))
    return (*given, CallLog()) if _log.isEnabledFor(logging.DEBUG) else given


def _for_server(hook: Hooks, address: str) -> tuple[Hooks, ...]:
    """The hooks that take the place of `hook` after `for_server`.

    A mock or a proxy may only pose as an Observer. It stays in use if its `for_server` returns the wrapped object or
    another mock.
    """
    if not address or not isinstance(hook, Observer):
        return (hook,)
    result: Hooks = hook.for_server(address)
    if issubclass(type(hook), Observer):
        return (result,)
    if any(result is getattr(hook, name, None) for name in ("__wrapped__", "_mock_wraps")):
        return (hook,)
    if isinstance(result, Observer):
        return (result,)
    return (hook, result)  # call both mocks, because a test may check the calls of either


def observed_transaction(hooks: Iterable[Hooks]) -> ExitStack:
    """Enter `around_transaction` of the observers."""
    stack = ExitStack()
    if not _running_call.get():
        for hook in hooks:
            if isinstance(hook, Observer):
                block = hook.around_transaction()
                if isinstance(block, AbstractContextManager):  # a plain Mock returns no context manager
                    block.__enter__()
                    stack.push(partial(_leave, block))
    return stack


def _leave(block: AbstractContextManager[object], *error: Any) -> None:
    """End the block of an observer. It cannot suppress the error of a transaction."""
    block.__exit__(*error)


def background_context() -> Context:
    """A context for renewals and cleanups. It has no deadline and no tracing span of the program."""
    (context := Context()).run(in_background.set, True)
    return context


def observed[C: type](target: str, describe: Describe, **names: str | None) -> Callable[[C], C]:
    """Report the public methods of a class to the observers of the client, transaction or snapshot in the attribute
    `target`. `names` gives further methods a name, or excludes a method with None."""

    def decorate(cls: C) -> C:
        for key, method in list(vars(cls).items()):
            if inspect.isfunction(method) and (name := names.get(key, None if key.startswith("_") else key)):
                setattr(cls, key, _wrapped(method, target, describe, name))
        return cls

    return decorate


def _wrapped(method: Callable[..., Any], target: str, describe: Describe, name: str) -> object:
    """Wrap a method, so that it reports each call to the observers of the object in the attribute `target`.

    A program's test may use a mock that lacks this attribute or has no hooks. The method then runs without a report.
    """

    def blocking(self: object, /, *args: object, **kwargs: object) -> object:
        if not (hooks := getattr(getattr(self, target, None), "_hooks", None)):
            return method(self, *args, **kwargs)
        with _reported(hooks, *describe(self, name)):
            return method(self, *args, **kwargs)

    async def awaiting(self: object, /, *args: object, **kwargs: object) -> object:
        if not (hooks := getattr(getattr(self, target, None), "_hooks", None)):
            return await method(self, *args, **kwargs)
        with _reported(hooks, *describe(self, name)):
            return await method(self, *args, **kwargs)

    return wraps(method)(awaiting if inspect.iscoroutinefunction(method) else blocking)


@contextmanager
def _reported(hooks: Any, kind: str, name: str | bytes, method: str, index: str | None = None) -> Iterator[None]:
    call = Call(kind, escaped(name) if isinstance(name, bytes) else name, method, index)
    observers = [hook for hook in hooks if isinstance(hook, Observer)]
    if not observers or any((outer.kind, outer.name) == (call.kind, call.name) for outer in _running_call.get()):
        yield  # a call from another method of the same table or queue is not reported separately
        return
    token = _running_call.set(running := [call])
    began_s = time.monotonic()
    error = None
    try:
        for observer in observers:
            observer.call_start(call)
        yield
    except BaseException as failure:
        error = failure
        raise
    finally:
        running.clear()
        with suppress(ValueError):  # a coroutine that is being destroyed is no longer in its context
            _running_call.reset(token)
        for observer in observers:
            observer.call_end(call, time.monotonic() - began_s, error)
        del error  # avoid a reference cycle: the error's traceback refers to this frame
