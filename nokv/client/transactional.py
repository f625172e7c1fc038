"""Decorators that run a function as a transaction: `@nokv.transactional` and `@nokv.transactional_async`.

Called with a client, a decorated function begins a transaction, commits it, and repeats it after a conflict. Called
with an open transaction, it joins that one. So small transactions can be combined into larger ones. The caller may pass
a space or a table instead of the client or transaction. The function then gets a copy of the space or table that is
bound to the transaction. In a method, this argument follows `self`, or `self` is a space or a table.

There are two decorators so that both blocking and async functions keep exact type annotations.
"""

from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import update_wrapper, wraps
from typing import TYPE_CHECKING, Any, Concatenate, Protocol, overload

from nokv.client._async.client import AsyncClient
from nokv.client._async.space_calls import AsyncView
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client._sync.client import Client
from nokv.client._sync.space_calls import View
from nokv.client._sync.transactions.txn import Txn
from nokv.client.errors import UsageError
from nokv.client.limits import Duration, Isolation, checked_isolation
from nokv.client.transactions.retry_state import OnRetry
from nokv.client.transactions.txn_function import check_async_def, check_blocking


class Transactional(Protocol):
    """The type of the decorator for blocking functions."""

    # The first overload that fits counts: a transaction or a space as the first argument is never `self`.
    @overload
    def __call__[R, **P](  # type: ignore[overload-overlap]
        self, function: Callable[Concatenate[Txn, P], R], /
    ) -> Callable[Concatenate[Client | Txn, P], R]: ...
    @overload
    def __call__[R, S: View, **P](  # type: ignore[overload-overlap]
        self, function: Callable[Concatenate[S, P], R], /
    ) -> Callable[Concatenate[S, P], R]: ...
    @overload
    def __call__[R, Owner, **P](
        self, function: Callable[Concatenate[Owner, Txn, P], R], /
    ) -> Callable[Concatenate[Owner, Client | Txn, P], R]: ...
    @overload
    def __call__[R, Owner, S: View, **P](
        self, function: Callable[Concatenate[Owner, S, P], R], /
    ) -> Callable[Concatenate[Owner, S, P], R]: ...
    @overload
    def __call__(
        self,
        *,
        timeout: Duration | None = None,
        max_attempts: int | None = None,
        on_retry: OnRetry | None = None,
        isolation: Isolation | None = None,
        lazy: bool = False,
    ) -> Transactional: ...


class TransactionalAsync(Protocol):
    """The type of the decorator for `async def` functions."""

    # See Transactional.
    @overload
    def __call__[R, **P](  # type: ignore[overload-overlap]
        self, function: Callable[Concatenate[AsyncTxn, P], Awaitable[R]], /
    ) -> Callable[Concatenate[AsyncClient | AsyncTxn, P], Coroutine[Any, Any, R]]: ...
    @overload
    def __call__[R, A: AsyncView, **P](  # type: ignore[overload-overlap]
        self, function: Callable[Concatenate[A, P], Awaitable[R]], /
    ) -> Callable[Concatenate[A, P], Coroutine[Any, Any, R]]: ...
    @overload
    def __call__[R, Owner, **P](
        self, function: Callable[Concatenate[Owner, AsyncTxn, P], Awaitable[R]], /
    ) -> Callable[Concatenate[Owner, AsyncClient | AsyncTxn, P], Coroutine[Any, Any, R]]: ...
    @overload
    def __call__[R, Owner, A: AsyncView, **P](
        self, function: Callable[Concatenate[Owner, A, P], Awaitable[R]], /
    ) -> Callable[Concatenate[Owner, A, P], Coroutine[Any, Any, R]]: ...
    @overload
    def __call__(
        self,
        *,
        timeout: Duration | None = None,
        max_attempts: int | None = None,
        on_retry: OnRetry | None = None,
        isolation: Isolation | None = None,
        lazy: bool = False,
    ) -> TransactionalAsync: ...


if TYPE_CHECKING:
    transactional: Transactional
    transactional_async: TransactionalAsync
else:

    def transactional(
        function: Callable[..., Any] | None = None,
        /,
        *,
        timeout: Duration | None = None,
        max_attempts: int | None = None,
        on_retry: OnRetry | None = None,
        isolation: Isolation | None = None,
        lazy: bool = False,
    ) -> Callable[..., Any]:
        """A decorator that runs `function(tx, ...)` as a transaction. Pass a client or an open transaction for `tx`.

        The first parameter may also be a space or a table: the function gets a copy that is bound to the transaction.
        In a method, this parameter follows `self`. The options are those of `client.attempts`. If the function joins an
        open transaction, `isolation="serializable"` makes that transaction serializable, and other options have no
        effect.

        Raises:
            UsageError: when a generator or an async function is decorated.
        """

        def decorate(body: Callable[..., Any]) -> Callable[..., Any]:
            _check_use(body, isolation)
            check_blocking(body)

            @wraps(body)
            def call(*args: Any, **kwargs: Any) -> Any:
                place, db = _find_target(args, Txn, View, "transactional", isolation)
                if db is None:
                    return body(*args, **kwargs)
                attempts = db.attempts(
                    timeout=timeout, max_attempts=max_attempts, on_retry=on_retry, isolation=isolation, lazy=lazy
                )
                return attempts.run(_bound(body, args, place, kwargs))

            return call

        return decorate if function is None else decorate(function)

    def transactional_async(
        function: Callable[..., Any] | None = None,
        /,
        *,
        timeout: Duration | None = None,
        max_attempts: int | None = None,
        on_retry: OnRetry | None = None,
        isolation: Isolation | None = None,
        lazy: bool = False,
    ) -> Callable[..., Any]:
        """Like `transactional`, for `async def` functions, AsyncClient, AsyncTxn, AsyncSpace and AsyncTable.

        Raises:
            UsageError: when a generator or a function that is not async is decorated.
        """

        def decorate(body: Callable[..., Any]) -> Callable[..., Any]:
            _check_use(body, isolation)
            check_async_def(body)

            @wraps(body)
            async def call(*args: Any, **kwargs: Any) -> Any:
                place, db = _find_target(args, AsyncTxn, AsyncView, "transactional_async", isolation)
                if db is None:
                    return await body(*args, **kwargs)
                attempts = db.attempts(
                    timeout=timeout, max_attempts=max_attempts, on_retry=on_retry, isolation=isolation, lazy=lazy
                )
                return await attempts.run(_bound(body, args, place, kwargs))

            return call

        return decorate if function is None else decorate(function)


def _check_use(body: object, isolation: Isolation | None) -> None:
    if isolation is not None:
        checked_isolation(isolation)
    if isinstance(body, classmethod | staticmethod):
        raise UsageError(f"@{type(body).__name__} is below the decorator for transactions: swap the decorators")


def _find_target(
    args: Sequence[Any], txn: type[Any], space: type[Any], decorator: str, isolation: Isolation | None
) -> tuple[int, Any]:
    """The place of the client, transaction or space in the arguments, and the client that must begin a transaction.

    The client is None if the function joins an open transaction, which then gets at least the level `isolation`.

    Raises:
        UsageError: neither of the first two arguments is a client, transaction or space, or a space belongs to a
            snapshot.
    """
    is_async = decorator.endswith("async")
    for place, given in enumerate(args[:2]):
        target: Any = given.target if isinstance(given, space) else given
        if isinstance(target, txn):
            if isolation == "serializable":
                target.make_serializable()
            return place, None
        if isinstance(target, (Client, Txn) if is_async else (AsyncClient, AsyncTxn)):
            other = "transactional" if is_async else "transactional_async"
            raise UsageError(f"a function with @{decorator} was called with {type(target).__name__}: use @{other}")
        if callable(getattr(target, "attempts", None)):
            return place, target
        if target is not given:
            raise UsageError(
                "this space or table belongs to a snapshot, which cannot be written: use that of the client"
            )
    kinds = "an AsyncClient, AsyncTxn or AsyncSpace" if is_async else "a Client, Txn or Space"
    raise UsageError(f"a function with @{decorator} needs {kinds} as its first argument, or after self in a method")


def _bound(body: Callable[..., Any], args: Sequence[Any], place: int, kwargs: dict[str, Any]) -> Callable[..., Any]:
    """A function of the transaction that calls `body`. Its `__wrapped__` is `body`, because the client remembers hot
    keys per function (`contention.identity_of`)."""
    return update_wrapper(lambda tx: body(*_with_txn(args, place, tx), **kwargs), body, assigned=(), updated=())


def _with_txn(args: Sequence[Any], place: int, tx: Any) -> list[Any]:
    """Replace the client in the arguments with the transaction, or bind the space to the transaction."""
    given = args[place]
    replaced = given.on(tx) if isinstance(given, View | AsyncView) else tx
    return [*args[:place], replaced, *args[place + 1 :]]
