"""Checks that a function can run as a transaction.

A generator, or a coroutine that is not awaited, would run after its transaction has ended. Its writes would be lost
without an error.
"""

import functools
import inspect
from annotationlib import Format
from collections.abc import Callable, Container
from types import CodeType, FunctionType
from typing import Final

from nokv.client.errors import UsageError
from nokv.client.limits import ISOLATIONS, Isolation, checked_isolation

_GENERATORS: Final = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR


def check_blocking(function: Callable[..., object]) -> None:
    """Raise UsageError unless calling the function runs its body immediately."""
    flags = _flags(function)
    _refuse_generators(flags)
    if flags & inspect.CO_COROUTINE:
        raise UsageError("the function is async: use an AsyncClient or @transactional_async")


def check_async(function: Callable[..., object]) -> None:
    """Raise UsageError unless awaiting a call may run the function. A lambda may return a coroutine."""
    _refuse_generators(_flags(function))


def check_async_def(function: Callable[..., object]) -> None:
    """Raise UsageError unless the function was written with `async def`."""
    check_async(function)
    if type(function) is FunctionType and not _flags(function) & inspect.CO_COROUTINE:
        raise UsageError("the function with @transactional_async is not async: write `async def`")


def take_isolation(function: Callable[..., object], kwargs: dict[str, object]) -> Isolation | None:
    """Remove the argument `isolation` of `run` from the arguments of the function, and return it.

    The argument stays with a function that names it. A function with `**kwargs` gets all values that are no isolation
    level.

    Raises:
        UsageError: the value is no isolation level, and the function cannot take it.
    """
    try:
        names, takes_any = _parameters(function)
    except ValueError:  # a built-in function without a signature
        return None
    if "isolation" in names or (takes_any and kwargs["isolation"] not in ISOLATIONS):
        return None
    isolation = kwargs.pop("isolation")
    return None if isolation is None else checked_isolation(isolation)


def _parameters(function: Callable[..., object]) -> tuple[Container[str | None], bool]:
    """The names of the parameters, and whether there is `**kwargs`. Raises ValueError if they are not known."""
    # `signature` is slow, and the code has the answer unless an attribute such as `__wrapped__` overrides it.
    if type(function) is FunctionType and not vars(function):
        arguments = inspect.getargs(function.__code__)
        return (*arguments.args, arguments.varargs, arguments.varkw), arguments.varkw is not None
    # An annotation may name something that is imported only under TYPE_CHECKING, so do not evaluate it.
    parameters = inspect.signature(function, annotation_format=Format.STRING).parameters
    return parameters, any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())


def _flags(function: Callable[..., object]) -> int:
    """The code flags of the function. 0 for callables without code."""
    while isinstance(function, functools.partial):
        function = function.func
    code = getattr(function, "__code__", None)
    return code.co_flags if isinstance(code, CodeType) else 0


def _refuse_generators(flags: int) -> None:
    if flags & _GENERATORS:
        raise UsageError("the function is a generator, which would run after the transaction: return a list instead")
