"""OpenTelemetry spans for the calls of a client. This module needs the extra `otel`, and no other module imports it."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar, Token
from copy import copy
from typing import Final

from nokv.client.errors import NokvError, is_no_job
from nokv.client.hooks import Call, Observer, in_background

try:
    from opentelemetry import trace as otel
    from opentelemetry.context import Context, attach, detach
except ImportError as error:
    raise ImportError("nokv.otel needs OpenTelemetry: pip install 'nokv[otel]'") from error

_Begun = tuple[otel.Span, Token[Context]]
_open: Final[ContextVar[tuple[_Begun | None, ...]]] = ContextVar("nokv_spans", default=())
"""The calls and operations that have not ended. None: it has no span."""


class Tracing(Observer):
    """Hooks that make a span of each call and transaction, as OpenTelemetry's conventions for databases describe.

    A span has only the class of an error, whose message may name a key. The requests with which a worker waits for a
    job have no spans, nor have renewals in the background.
    """

    _server: dict[str, str | int] | None = None

    def __init__(self, tracer_provider: otel.TracerProvider | None = None) -> None:
        self._tracer = otel.get_tracer("nokv", tracer_provider=tracer_provider)

    def for_server(self, address: str) -> Tracing:
        host, _, port = address.rpartition(":")
        server: dict[str, str | int] = {"server.address": host.strip("[]"), "server.port": int(port)}
        tracing = self if self._server in (None, server) else copy(self)
        tracing._server = server
        return tracing

    def start(self, operation: str) -> None:
        _open.set((*_open.get(), self._begin(operation, {"db.operation.name": operation})))

    def call_start(self, call: Call) -> None:
        names = {"db.operation.name": call.method, "db.collection.name": call.name, "nokv.kind": call.kind}
        names |= {"nokv.index": call.index_name} if call.index_name else {}
        _open.set((*_open.get(), self._begin(f"{call.method} {call.name}", names, is_call=True)))

    def retry(self, operation: str, attempt: int, cause: NokvError, delay_s: float, trace: str) -> None:
        otel.get_current_span().add_event("nokv.retry", {"nokv.attempt": attempt, "error.type": type(cause).__name__})

    def end(self, operation: str, elapsed_s: float, error: BaseException | None, trace: str) -> None:
        if isinstance(error, GeneratorExit):  # a coroutine is being destroyed, in the context of any other call
            return
        *outer, begun = _open.get()
        _open.set(tuple(outer))
        _end(begun, error, trace)

    def call_end(self, call: Call, elapsed_s: float, error: BaseException | None) -> None:
        self.end(call.method, elapsed_s, None if is_no_job(error) else error, "")

    @contextmanager
    def around_transaction(self) -> Iterator[None]:
        begun = self._begin("transaction", {"db.operation.name": "transaction"})
        entered = _open.set(_open.get())
        try:
            yield
        except BaseException as error:
            _end(begun, error, is_in_context=_is_current(entered))
            raise
        _end(begun, None, is_in_context=_is_current(entered))

    def _begin(self, name: str, names: dict[str, str], *, is_call: bool = False) -> _Begun | None:
        call = None if is_call else self.current_call
        if (call and call.waits_for_job) or (in_background.get() and not otel.get_current_span().is_recording()):
            return None
        attributes = {"db.system.name": "nokv", **(self._server or {}), **names}
        span = self._tracer.start_span(name, kind=otel.SpanKind.CLIENT, attributes=attributes)
        return span, attach(otel.set_span_in_context(span))


def _is_current(token: Token[tuple[_Begun | None, ...]]) -> bool:
    """Whether the caller runs in the context that has made the token. A framework may end a block in another one."""
    try:
        _open.reset(token)
    except ValueError:
        return False
    return True


def _end(begun: _Begun | None, error: BaseException | None, trace: str = "", *, is_in_context: bool = True) -> None:
    if begun is None:
        return
    span, token = begun
    if is_in_context:
        detach(token)
    span.set_attributes({"nokv.trace": trace} if trace else {})
    if isinstance(error, Exception):
        span.set_attribute("error.type", type(error).__name__)
        span.set_status(otel.StatusCode.ERROR)
    span.end()
