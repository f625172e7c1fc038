"""A stored value that expires unless its owner renews it. Locks, registrations and claims of jobs are leases.

The store decides whether a lease has expired, by the oracle's clock. The owner only estimates the expiry: it considers
the lease valid for SAFE_PART of the TTL, counted from the start of the last renewal.

- After a crash of the control plane's leader, the oracle's clock may jump forward. With a long TTL, the margin after
  SAFE_PART covers the jump. A short lease also has a *marker*: a second key that outlives the estimate even after a
  jump. An owner that ends its lease removes the marker. The next owner waits for markers (`Predecessors`), so two
  owners never consider the lease valid at the same time.
- Leases that were taken together are renewed together (`Keeper`).
- A transaction that is repeated after a conflict *reserves* its keys, so that other writers wait for it. It may reserve
  the key of a lease for longer than the TTL. So a renewal goes ahead of reservations if the lease guards transactions,
  or if a conflict has made the previous renewal fail. Other renewals wait, because their write would abort a
  serializable transaction that has read the key.
- Renewal of a lock or claim stops when the program drops the lease object. The value then expires.
- A lease is valid only in the process that took it.
"""

import math
import os
import weakref
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from nokv.client._async.client import AsyncClient
from nokv.client._async.interface import TICK_S
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.background.async_helper import AsyncHelper
from nokv.client.deadline import deadline
from nokv.client.errors import (
    ACCESS_ERRORS,
    ClientClosedError,
    CommitUnknownError,
    ConflictError,
    NokvError,
    WrongThreadError,
)
from nokv.client.transactions.write import Write
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.kv import Condition
from nokv.proto.region import printable
from nokv.recipes._async.retries import add_to, clean_up, commit_if, log, transact, transact_first
from nokv.recipes.errors import LeaseLostError, as_timeout
from nokv.recipes.leases.lease_terms import OVERDUE_PART, RENEWALS, ROUNDING_S, SAFE_PART, Renewer, Terms, Written

RENEWED_TOGETHER_MAX: Final = 32
"""The most leases that one transaction renews. The transaction conflicts whenever one of its leases ends, so a larger
transaction would seldom commit."""
COMMIT_POLL_S: Final = 0.002
"""How often a renewal checks whether the commits that lock its key have ended."""
QUEUING_S: Final = 4 * TICK_S
"""The shortest deadline for a renewal that goes ahead of reservations. A call with much less time cannot ask for a
reservation."""


async def remove_lease(tx: AsyncTxn, terms: Terms) -> bool:
    """Remove the lease, and return whether it existed. A write of the lease that is still in flight fails
    afterwards."""
    if (found := await tx.get(terms.key)) is None:
        await tx.lock(terms.key)
    await add_to(tx, [delete for delete in terms.removal() if delete.key == terms.marker or found == terms.value])
    return found == terms.value


async def run_timed[R](
    db: AsyncClient, work: Callable[[AsyncTxn], Awaitable[R]], *, goes_first: bool = False
) -> tuple[R, Written]:
    """Like `transact`, but also returns when the last attempt ran. With `goes_first`, it uses `transact_first`."""
    now = db.expiry_clock().now

    async def timed(tx: AsyncTxn) -> tuple[float, R, AsyncTxn]:
        return now(), await work(tx), tx

    since, result, last = await (transact_first(db, timed) if goes_first else transact(db, timed))
    return result, Written(since, last.commit_ts or math.inf)


async def run_repeatable[R](
    db: AsyncClient, work: Callable[[AsyncTxn], Awaitable[R]], *, goes_first: bool = False
) -> tuple[R, Written]:
    """As `run_timed`, for work that is safe to apply twice. An outage raises an UnreachableError, as for a put."""
    try:
        return await run_timed(db, work, goes_first=goes_first)
    except CommitUnknownError as error:
        raise as_timeout(error) from error


class AsyncLease:
    """A lease that this process has."""

    ends_with: AsyncTxn | None = None
    """A transaction whose commit makes the lease unnecessary, for example because it finishes the claimed job."""

    def __init__(
        self, db: AsyncClient, terms: Terms, written: Written, keeper: Keeper, *, restores: bool = False
    ) -> None:
        """The lease was stored at `written`.

        Args:
            keeper: renews it in the background once it is started.
            restores: write the value again if it has expired. Other owners may use the same value, see `Renewer`.
                The keeper refers to such a lease, so it lasts until it is ended or its client is closed.
        """
        # Constant
        self.terms = terms
        self.taken_ts = written.ts
        self._now = db.expiry_clock().now
        self._pid = os.getpid()
        self._db = db
        self._renewer = Renewer(written.ts) if restores else None
        self._keeper = keeper

        # Volatile
        self._is_stopped = False
        self._since = written.since
        self._written_ts = written.ts
        """The timestamp of the last write of the key. Infinite while a write may be in flight."""
        self._committing: list[AsyncTxn] = []
        """Transactions that have locked the key and begun to commit."""
        self._denial = ""
        """The error text if a renewal was refused for lack of permissions. A successful renewal clears the text."""
        self.is_guard = False
        """Whether the lease has guarded a transaction. Such a transaction reserves the lease's key after a conflict."""
        self._was_blocked = False
        """Whether a renewal has failed because of other transactions. A successful renewal clears this flag."""

        keeper.leases[terms.key] = (lambda: self) if restores else weakref.ref(self)
        self._renewals = db.renewals()
        self._renewals[keeper, terms.key] = terms.puts

    def __del__(self) -> None:
        del self._renewals[self._keeper, self.terms.key]
        # Unregister a lease that is no longer needed, so that the keeper does not warn that it was dropped. This
        # bypasses `Keeper.remove`, because a finalizer must not take a lock.
        if self._is_unnecessary():
            self._keeper.leases.pop(self.terms.key, None)

    @property
    def _goes_first(self) -> bool:
        """Whether the next renewal goes ahead of reservations."""
        return self.is_guard or self._was_blocked

    @property
    def is_held(self) -> bool:
        """Whether the lease is valid, as far as the owner knows."""
        is_over = self._is_stopped or self.is_inherited or self._is_unnecessary()
        return not is_over and self.is_recent

    @property
    def is_recent(self) -> bool:
        """Whether the lease cannot have expired yet."""
        return self._now() < self._since + SAFE_PART * self.terms.ttl - ROUNDING_S

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a fork of the one that has the lease."""
        return self._pid != os.getpid()

    def _is_unnecessary(self) -> bool:
        return self.ends_with is not None and self.ends_with.outcome == "committed"

    def lost(self) -> LeaseLostError:
        """The error for a lease that was lost."""
        reason = "belongs to the parent process" if self.is_inherited else "has expired or was taken over"
        if self._denial and not self.is_inherited:
            reason = f"was not renewed: {self._denial}"
        return LeaseLostError(f"the lease of {printable(self.terms.key)} {reason}")

    async def renew(self) -> None:
        """Extend the lease to a full TTL from now.

        Raises:
            LeaseLostError: it has expired, or somebody else has it.
            NokvError: the request has failed.
        """

        self._check_process()
        if await self._renew_all([self]):
            raise self.lost()

    @staticmethod
    async def _renew_all(leases: Sequence[AsyncLease]) -> int:
        """Renew leases of one client in one transaction. Stops those that are lost, and returns their number."""

        async def write(tx: AsyncTxn) -> list[float | None]:
            found = await tx.get_many([lease.terms.key for lease in leases if not lease._is_stopped])
            return [await lease._write(tx, found.get(lease.terms.key)) for lease in leases]

        helper = leases[0]._keeper.helper
        until = helper.now() + leases[0].terms.ttl / RENEWALS / 2
        for lease in leases:
            # Make `lock_in` refuse further transactions, so that the loop below waits only for those that are already
            # committing.
            lease._written_ts = math.inf
        while any(tx.outcome == "open" for one in leases for tx in one._committing.copy()) and helper.now() < until:
            if await helper.wait_for(lambda: helper.is_ending, COMMIT_POLL_S):
                break
        goes_first = any(lease._goes_first for lease in leases)
        try:
            ages, written = await run_repeatable(leases[0]._db, write, goes_first=goes_first)
        except NokvError as error:
            if isinstance(error, ConflictError) or isinstance(error.__cause__, ConflictError):
                for lease in leases:
                    lease._was_blocked = True
            raise
        for lease, age in zip(leases, ages, strict=True):
            lease._was_blocked = False
            if age is not None:
                lease._since = written.since - age * lease.terms.ttl
                lease._written_ts = written.ts
                lease._denial = ""
            elif not lease._is_stopped:
                log.warning("%s", lease.lost())
                lease.stop()
        return ages.count(None)

    async def _write(self, tx: AsyncTxn, found: bytes | None) -> float | None:
        """Renew the lease in `tx`, unless another registration renews it. Returns the fraction of the TTL that has
        passed since the last write, or None if the lease is lost."""
        is_ours = found == self.terms.value or (found is None and self._renewer is not None)
        if not is_ours or self._is_stopped:
            return None
        if self._renewer is not None and (age := await self._foreign_age(tx, self._renewer)) is not None:
            return age
        await add_to(tx, self.terms.puts())
        return 0.0

    async def _foreign_age(self, tx: AsyncTxn, renewer: Renewer) -> float | None:
        """The fraction of the entry's TTL that has passed since another registration wrote the entry.

        Returns None if the caller must renew the entry in `tx`.
        """
        key = self.terms.key
        if renewer.is_foreign(written_ts := await tx.written_at(key)):
            written_ms = physical_ms(Ts(written_ts or 0))
            async for entry in tx.scan(key, key + b"\0", keys_only=True):
                age_ms = physical_ms(Ts(tx.start_ts)) - written_ms
                ttl_ms = entry.expire_ms - written_ms
                if age_ms < OVERDUE_PART * ttl_ms:
                    return age_ms / ttl_ms
        renewer.last = tx
        return None

    async def lock_in(self, tx: AsyncTxn) -> bool:
        """Lock the key in a transaction that commits next, and delay renewals until it has ended.

        Returns False and does nothing if the transaction would conflict with a renewal.
        """
        if not self._add_committing(tx):
            return False
        await tx.lock(self.terms.key)
        return True

    def _add_committing(self, tx: AsyncTxn) -> bool:
        """Let renewals wait for a transaction. Returns False if the transaction would conflict with a renewal."""
        for ended in [other for other in self._committing if other.outcome != "open"]:
            with suppress(ValueError):  # another thread was faster
                self._committing.remove(ended)
        # Append before checking `_written_ts`. `_renew_all` sets `_written_ts` before it reads this list, so at least
        # one of two racing threads sees the other.
        self._committing.append(tx)
        if self._written_ts > tx.start_ts or self.is_inherited:
            self._committing.remove(tx)
            return False
        return True

    def _check_process(self) -> None:
        if self.is_inherited:
            raise WrongThreadError(f"the lease of {printable(self.terms.key)} belongs to the process that took it")

    def stop(self) -> None:
        """Do not renew the lease any more, and consider it lost."""
        self._written_ts = math.inf
        self._is_stopped = True
        if not self.is_inherited:  # the keeper does not run in the child of a fork
            self._keeper.remove(self.terms.key)

    async def end(self) -> bool:
        """Remove the value. Returns whether the lease was valid until now.

        Raises:
            NokvError: the request has failed. The removal continues in the background, as after a cancellation.
        """
        self._check_process()
        terms = self.terms
        try:
            self.stop()
            if self._renewer is None and await commit_if(
                self._db, Write(terms.removal(), [Condition(terms.key, terms.value)])
            ):
                return True
            # The conditional write above does not suffice in two cases, which need a transaction. First, a lost lease
            # may still have a marker or a renewal in flight. Second, several registrations may store the same value, so
            # a condition on the value does not identify the owner.
            return await transact(self._db, self._remove)
        except BaseException as error:
            await clean_up(partial(transact, self._db, self._remove), after=error, within_s=self.terms.ttl)
            if isinstance(error, CommitUnknownError):
                raise as_timeout(error) from error
            raise

    async def _remove(self, tx: AsyncTxn) -> bool:
        if self._renewer is not None and self._renewer.is_foreign(await tx.written_at(self.terms.key)):
            # Another registration has taken over the entry, so keep it. The lock makes our renewals in flight fail.
            await tx.lock(self.terms.key)
            return False
        return await remove_lease(tx, self.terms)

    @staticmethod
    async def maintain(leases: Sequence[AsyncLease]) -> float:
        """Renew or end leases with the same TTL in the background. Returns the seconds until the next time."""
        period_s = leases[0].terms.ttl / RENEWALS
        try:
            for lease in leases:
                if lease._is_unnecessary():
                    await lease.end()
            if needed := [lease for lease in leases if not lease._is_stopped]:
                goes_first = any(lease._goes_first for lease in needed)
                with deadline(max(period_s, QUEUING_S) if goes_first else period_s):
                    await AsyncLease._renew_all(needed)
        except ClientClosedError:
            for lease in leases:
                lease.stop()
        except ACCESS_ERRORS as error:
            if not leases[0]._denial:
                log.warning("the lease of %s cannot be renewed: %s", printable(leases[0].terms.key), error)
            for lease in leases:
                lease._denial = str(error)
            return period_s / 10 if leases[0].is_held else period_s
        except NokvError as error:
            log.info("the lease of %s was not renewed: %s", printable(leases[0].terms.key), error)
            return period_s / 10
        return period_s


class Keeper:
    """Renews leases that were taken together with the same TTL, until they are stopped or dropped."""

    def __init__(self) -> None:
        self.helper = AsyncHelper("nokv-lease")
        self.leases: dict[bytes, Callable[[], AsyncLease | None]] = {}

    def start(self, db: AsyncClient, ttl: float, written: Written) -> None:
        """Begin the renewals. REQUIRES: all leases exist."""
        self.helper.start_later(written.since + ttl / RENEWALS - db.expiry_clock().now(), self._run)

    def remove(self, key: bytes) -> None:
        """Do not renew the lease of a key any more."""
        self.leases.pop(key, None)
        if not self.leases:
            self.helper.end()

    async def _run(self) -> None:
        helper = self.helper
        due = 0.0
        while self.leases and not await helper.wait_for(lambda: helper.is_ending, due - helper.now()):
            keys = list(self.leases)
            due = math.inf
            # Renew the last leases first. A program usually ends its leases in order, so a renewal of the first leases
            # is the most likely to conflict with their removal.
            for end in range(len(keys), 0, -RENEWED_TOGETHER_MAX):
                pause_s = await self._maintain(keys[max(0, end - RENEWED_TOGETHER_MAX) : end])
                due = min(due, helper.now() + pause_s)

    async def _maintain(self, keys: Iterable[bytes]) -> float:
        leases = []
        for key in keys:
            reference = self.leases.get(key)
            if reference is not None and (lease := reference()) is not None:
                leases.append(lease)
            elif self.leases.pop(key, None) is not None:
                log.warning("the lease of %s expires, because the program dropped the object", printable(key))
        return await AsyncLease.maintain(leases) if leases else math.inf
