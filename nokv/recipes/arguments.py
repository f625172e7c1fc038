"""Refuses the wrong kind of client or transaction. A blocking recipe would take the coroutine of an asynchronous call
for its result: a lock would seem to be acquired, and a job to be stored."""

from typing import TypeVar

T = TypeVar("T")


def checked_kind(name: str, given: T, expected: type[T]) -> T:
    """Check the argument `name`. An object of the program that wraps the expected kind is accepted.

    Raises:
        TypeError: the argument is another object of the client, or a plain value such as a URL.
    """
    if isinstance(given, expected):
        return given
    if type(given).__module__ == "builtins" or any(one.__module__.startswith("nokv.") for one in type(given).__mro__):
        hint = "with asyncio, use the classes that begin with Async, and otherwise none of them"
        raise TypeError(f"{name} must be a nokv.{expected.__name__}, not {type(given).__name__}: {hint}")
    return given
