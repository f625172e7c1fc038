"""Checks that a function can run as a transaction, and whether it needs `start_ts` before its first read.

A generator, or a coroutine that is not awaited, would run after its transaction has ended. Its writes would be lost
without an error.
"""

import functools
import inspect
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from itertools import islice
from types import CodeType, FunctionType
from typing import Final

from nokv.client.errors import UsageError
from nokv.client.transactions.read_set import ISOLATIONS, Isolation, checked_isolation

_GENERATORS: Final = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
ARGUMENTS_MAX: Final = 32
FUNCTIONS_MAX: Final = 1024
_users_of_start_ts: Final[set[Hashable]] = set()


class StartTsNeeded(BaseException):
    """Ends an attempt whose async function has used `start_ts` before its first read. A property cannot wait for the
    oracle, so the attempt is repeated with a snapshot from the beginning."""


def start_blocking(start: Callable[[], None]) -> None:
    """Take the snapshot for `start_ts`."""
    start()


def start_async(_start: Callable[[], Awaitable[None]]) -> None:
    """The twin of `start_blocking`. Raises StartTsNeeded."""
    raise StartTsNeeded


def needs_start_ts(function: Callable[..., object], identity: Hashable) -> bool:
    """Whether the function names `start_ts`, or has raised StartTsNeeded."""
    code = _code(function)
    return identity in _users_of_start_ts or (code is not None and "start_ts" in code.co_names)


def has_iterators(function: Callable[..., object], *arguments: object) -> bool:
    """Whether a call gets an iterator as an argument or from its closure. A second call would find it used up."""
    if isinstance(function, functools.partial):
        return has_iterators(function.func, *arguments, *function.args, *function.keywords.values())
    wrapped = getattr(function, "__wrapped__", None)
    if wrapped is not None and has_iterators(wrapped):
        return True
    for cell in getattr(function, "__closure__", None) or ():
        with suppress(ValueError):  # the variable has no value yet
            held = cell.cell_contents
            # A wrapper holds `*args` and `**kwargs`.
            inner = held.values() if type(held) is dict else held if type(held) is tuple else (held,)
            arguments += tuple(islice(inner, ARGUMENTS_MAX))
    return any(hasattr(type(one), "__next__") or hasattr(type(one), "__anext__") for one in arguments)


def note_start_ts(identity: Hashable) -> None:
    """Remember that a function has raised StartTsNeeded."""
    if len(_users_of_start_ts) >= FUNCTIONS_MAX:
        _users_of_start_ts.clear()
    _users_of_start_ts.add(identity)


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
        parameters = inspect.signature(function).parameters
    except ValueError:  # a built-in function without a signature
        return None
    takes_any = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
    if "isolation" in parameters or (takes_any and kwargs["isolation"] not in ISOLATIONS):
        return None
    isolation = kwargs.pop("isolation")
    return None if isolation is None else checked_isolation(isolation)


def _flags(function: Callable[..., object]) -> int:
    """The code flags of the function. 0 for callables without code."""
    code = _code(function)
    return 0 if code is None else code.co_flags


def _code(function: Callable[..., object]) -> CodeType | None:
    while isinstance(function, functools.partial):
        function = function.func
    code = getattr(function, "__code__", None)
    return code if isinstance(code, CodeType) else None


def _refuse_generators(flags: int) -> None:
    if flags & _GENERATORS:
        raise UsageError("the function is a generator, which would run after the transaction: return a list instead")
