"""A reentrant lock that a `with` block always releases, even if a signal handler raises an exception.

Python 3.14 runs signal handlers after the `__enter__` of a C type and before the block begins, and then skips
`__exit__` (python/cpython#148874). The lock would stay taken, and all other threads would wait for ever. No handler
runs after an `__enter__` that is written in Python, or before an `__exit__` that is written in C. So `Guard` defines
`__enter__` in Python, and inherits `__exit__` from the C type.

`with condition:` has the same fault in all versions. Use `with guard:` around the calls of `Condition(guard)`.
"""

import threading
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:

    class _RLock:
        """A stand-in for type checkers, whose stubs forbid subclasses of the real RLock."""

        def acquire(self) -> bool: ...
        def release(self) -> None: ...
        def __exit__(self, *_error: object) -> None: ...

else:
    _RLock = type(threading.RLock())


class Guard(_RLock):
    """Like `threading.RLock`."""

    def __enter__(self) -> None:
        try:
            self.acquire()
        except BaseException:
            with suppress(RuntimeError):  # `release` fails if the signal came before the lock was acquired
                self.release()
            raise

    def condition(self) -> threading.Condition:
        """A condition that this lock protects."""
        return threading.Condition(self)  # type: ignore[arg-type]
