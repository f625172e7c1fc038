"""Checks and calls the handler of `work`. The twin is `async_handler`."""

import inspect
from collections.abc import Callable
from contextlib import nullcontext
from contextvars import copy_context

from nokv.client.deadline import deadline
from nokv.recipes.arguments import WORK_HINT
from nokv.recipes.errors import WrongHandler


def check_handler(handler: object) -> None:
    """Raises TypeError if the handler needs an event loop."""
    if inspect.iscoroutinefunction(handler):
        raise TypeError(f"the handler is an `async def` function: {WORK_HINT}")


def call_handler[T](handler: Callable[[T], object], job: T, timeout_s: float | None) -> object:
    """Run a handler of the program, and return its result. Its calls of NoKV fail after the timeout."""
    with nullcontext() if timeout_s is None else deadline(timeout_s):
        result = copy_context().run(handler, job)  # its context variables must not reach the next job
    if inspect.iscoroutine(result):
        result.close()
    if inspect.isawaitable(result) or inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise WrongHandler(f"the handler has returned a {type(result).__name__} instead of doing the job: {WORK_HINT}")
    return result
