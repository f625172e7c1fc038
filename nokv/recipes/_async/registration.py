"""An entry of a registry that exists as long as its program."""

import os
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Self

from nokv.client._async.client import AsyncClient
from nokv.client._async.twins.space import AsyncSpace
from nokv.client.errors import NokvError, UnreachableError, UsageError
from nokv.client.limits import Duration
from nokv.recipes._async.leases.lease import AsyncLease, Keeper, remove_lease, run_repeatable
from nokv.recipes._async.retries import add_to, clean_up, transact
from nokv.recipes.leases.lease_terms import TTL_S, Terms, checked_lease_ttl


class AsyncRegistration[K, V]:
    """A pair in a space that disappears `ttl` seconds after its program has died::

        workers = db.space(b"worker:", key=Utf8(), value=Json(Address))
        async with AsyncRegistration(workers, "host-1", Address("10.0.0.5", 80)):
            ...

    The space is the registry: `items()` lists it, `watch()` tells changes, and `AsyncCachedSpace` keeps a local copy.

    - The entry is renewed in the background. After an outage or a pause it is written again.
    - If another program registers the same key with another value, the other value wins, and this registration ends.
    - If it registers the same value, it takes over the entry, which then stays when this registration is closed.
    - The entry lasts until the registration or its client is closed, even if the program drops the object.
    """

    def __init__(self, space: AsyncSpace[K, V], key: K, value: V, *, ttl: Duration = TTL_S) -> None:
        """The constructor sends no request.

        Raises:
            UsageError: this is a space on a transaction or a snapshot, or the ttl is invalid.
            TypeError, CodecError: a codec does not support the key or the value.
        """
        if not isinstance(space.target, AsyncClient):
            raise UsageError("cannot register in a space of a transaction or a snapshot: use the client's space")
        self._db = space.target
        self._space = space
        self._value = value
        self._raw_key = space.raw_key(key)
        self._ttl = checked_lease_ttl(ttl)
        self._lease: AsyncLease | None = None
        self._starting_pid = 0

    @property
    def is_held(self) -> bool:
        """Whether the entry exists, as far as this object knows without a request."""
        return self._lease is not None and self._lease.is_held

    async def start(self) -> None:
        """Write the entry, and keep it until `close`. The `with` block does this, too.

        Raises:
            UsageError: it was started before.
            NokvError: the cluster does not answer.
        """
        if self._starting_pid == os.getpid() or (self._lease is not None and not self._lease.is_inherited):
            raise UsageError("this registration was already started: create a new registration")
        terms = Terms(self._raw_key, self._space.encoded_value(self._raw_key, self._value), self._ttl)
        try:
            self._starting_pid = os.getpid()
            _, written = await run_repeatable(self._db, lambda tx: add_to(tx, terms.puts()))
            self._lease = AsyncLease(self._db, terms, written, keeper := Keeper(), restores=True)
            keeper.start(self._db, terms.ttl, written)
        except NokvError:
            raise  # do not clean up: the program may call `start` again, and a late cleanup would remove the new entry
        except BaseException as error:
            await clean_up(partial(transact, self._db, remove_lease, terms), after=error, within_s=0.0)
            raise
        finally:
            self._starting_pid = 0

    async def close(self) -> None:
        """Remove the entry, unless another registration has taken it over. Closing twice has no effect.

        Raises:
            NokvError: the cluster does not answer. The entry expires.
        """
        lease = self._lease
        self._lease = None
        if lease is not None and not lease.is_inherited:
            await lease.end()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with suppress(UnreachableError):  # the entry expires
            await self.close()
