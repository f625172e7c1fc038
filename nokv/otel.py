"""OpenTelemetry spans for the calls of a client. This module needs the extra `otel`, and no other module imports it."""

from contextvars import ContextVar, Token
from typing import Final

from nokv.client.errors import NokvError
from nokv.client.hooks import Call, Observer

try:
    from opentelemetry import trace as otel
    from opentelemetry.context import Context, attach, detach
except ImportError as error:
    raise ImportError("nokv.otel needs OpenTelemetry: pip install 'nokv[otel]'") from error

_open: Final[ContextVar[tuple[tuple[otel.Span, Token[Context]], ...]]] = ContextVar("nokv_spans", default=())


class Tracing(Observer):
    """Hooks that make a span of each call. A span has only the class of an error, whose message may name a key."""

    def __init__(self, tracer_provider: otel.TracerProvider | None = None) -> None:
        self._tracer = otel.get_tracer("nokv", tracer_provider=tracer_provider)

    def start(self, operation: str) -> None:
        self._begin(operation, {"db.operation.name": operation})

    def call_start(self, call: Call) -> None:
        names = {"db.operation.name": call.method, "db.collection.name": call.name, "nokv.kind": call.kind}
        self._begin(f"{call.method} {call.name}", names | ({"nokv.index": call.index_name} if call.index_name else {}))

    def retry(self, operation: str, attempt: int, cause: NokvError, delay_s: float, trace: str) -> None:
        otel.get_current_span().add_event("nokv.retry", {"nokv.attempt": attempt, "error.type": type(cause).__name__})

    def end(self, operation: str, elapsed_s: float, error: BaseException | None, trace: str) -> None:
        if isinstance(error, GeneratorExit):  # a coroutine is being destroyed, in the context of any other call
            return
        *outer, (span, token) = _open.get()
        _open.set(tuple(outer))
        detach(token)
        span.set_attributes({"nokv.trace": trace} if trace else {})
        if isinstance(error, Exception):
            span.set_attribute("error.type", type(error).__name__)
            span.set_status(otel.StatusCode.ERROR)
        span.end()

    def call_end(self, call: Call, elapsed_s: float, error: BaseException | None) -> None:
        self.end(call.method, elapsed_s, error, "")

    def _begin(self, name: str, attributes: dict[str, str]) -> None:
        span = self._tracer.start_span(
            name, kind=otel.SpanKind.CLIENT, attributes={"db.system.name": "nokv", **attributes}
        )
        _open.set((*_open.get(), (span, attach(otel.set_span_in_context(span)))))
