"""Reports the calls of tables and queues to observers. A wrapper would lengthen every call (ops/bench/path_length.py),
so the methods are wrapped only when the process creates its first client with an observer."""

import inspect
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import wraps
from typing import Any, Final, TypeVar

from nokv.client.hooks import Call, Hooks, Observer, running_call
from nokv.proto.key_text import escaped

C = TypeVar("C", bound=type)
Describe = Callable[[Any, str], tuple[Any, ...]]
"""Takes an object and the name of its method. Returns its client, transaction or snapshot, and the fields of `Call`."""

_methods: Final[list[tuple[type, str, object]]] = []
_is_enabled = False


def observed(describe: Describe, **names: str | None) -> Callable[[C], C]:
    """Report the public methods of a class. `names` gives further methods a name, or excludes a method with None."""

    def register(cls: C) -> C:
        for key, method in vars(cls).items():
            if inspect.isfunction(method) and (name := names.get(key, None if key.startswith("_") else key)):
                _methods.append((cls, key, _wrapped(method, describe, name)))
        enable_observers(())
        return cls

    return register


def enable_observers(hooks: Iterable[Hooks]) -> None:
    """Install the wrappers if these or earlier hooks have an observer. A method that the program replaced stays."""
    global _is_enabled
    if any(isinstance(hook, Observer) for hook in hooks):
        _is_enabled = True
    for cls, key, wrapper in _methods if _is_enabled else ():
        if vars(cls).get(key) is vars(wrapper)["__wrapped__"]:
            setattr(cls, key, wrapper)


def _wrapped(method: Callable[..., Any], describe: Describe, name: str) -> object:
    def blocking(self: object, /, *args: object, **kwargs: object) -> object:
        with _reported(*describe(self, name)):
            return method(self, *args, **kwargs)

    async def awaiting(self: object, /, *args: object, **kwargs: object) -> object:
        with _reported(*describe(self, name)):
            return await method(self, *args, **kwargs)

    return wraps(method)(awaiting if inspect.iscoroutinefunction(method) else blocking)


@contextmanager
def _reported(target: Any, kind: str, name: str | bytes, method: str, index: str | None = None) -> Iterator[None]:
    call = Call(kind, escaped(name) if isinstance(name, bytes) else name, method, index)
    observers = [hook for hook in target._hooks if isinstance(hook, Observer)]
    if not observers or any((outer.kind, outer.name) == (call.kind, call.name) for outer in running_call.get()):
        yield  # a method that another method uses is a part of that call
        return
    token, began_s = running_call.set(running := [call]), time.monotonic()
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
            running_call.reset(token)
        for observer in observers:
            observer.call_end(call, time.monotonic() - began_s, error)
        del error  # its traceback refers to this frame
