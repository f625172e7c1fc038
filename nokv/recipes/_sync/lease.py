# Generated from _async/lease.py by `python ops/unasync.py`. Do not edit.
# fmt: off
# ruff: noqa
"""A stored value that expires unless its owner renews it. Locks, registrations and claims of jobs are leases.

The store decides whether a lease has expired, by the oracle's clock. The owner only estimates the expiry: it considers
the lease valid for SAFE_PART of the TTL, counted from the start of the last renewal.

- After a crash of the control plane's leader, the oracle's clock may jump forward. The rest of a long TTL covers the
  jump. A short lease also has a *marker*: a second key that outlives the estimate even after a jump. An owner that ends
  its lease removes the marker. The next owner waits for markers (`Predecessors`), so two estimates never overlap.
- Leases that were taken together are renewed together (`Keeper`).
- Renewal stops when the program drops the lease object. The value then expires.
- A lease is valid only in the process that took it.
"""

import math
import os
import weakref
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, TypeVar

from nokv.client._sync.client import Client
from nokv.client._sync.transactions.txn import Txn
from nokv.client.deadline import deadline
from nokv.client.errors import ACCESS_ERRORS, ClientClosedError, CommitUnknownError, NokvError, WrongThreadError
from nokv.client.transactions.write import Write
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.kv import Condition
from nokv.proto.region import printable
from nokv.recipes._sync.retries import add_to, clean_up, commit_if, log, transact
from nokv.recipes.blocking_helper import BlockingHelper
from nokv.recipes.errors import LeaseLostError, as_timeout
from nokv.recipes.lease_terms import OVERDUE_PART, RENEWALS, ROUNDING_S, SAFE_PART, Terms, Written

RENEWED_TOGETHER_MAX: Final = 32
"""Leases in one transaction. It conflicts with the end of each of them, so a larger one would seldom commit."""
COMMIT_POLL_S: Final = 0.002
"""How often a renewal checks whether the commits that lock its key have ended."""

R = TypeVar("R")


def remove_lease(tx: Txn, terms: Terms) -> bool:
    """Remove the lease, and return whether it existed. A write of it that is still in flight fails afterwards."""
    if (found := tx.get(terms.key)) is None:
        tx.lock(terms.key)
    add_to(tx, [delete for delete in terms.removal() if delete.key != terms.key or found == terms.value])
    return found == terms.value


def run_timed(db: Client, work: Callable[[Txn], R]) -> tuple[R, Written]:
    """As `db.run`, and also return when the last attempt ran."""
    now = db.expiry_clock().now

    def timed(tx: Txn) -> tuple[float, R, Txn]:
        return now(), work(tx), tx

    since, result, last = transact(db, timed)
    return result, Written(since, last.commit_ts or math.inf)


def run_repeatable(db: Client, work: Callable[[Txn], R]) -> tuple[R, Written]:
    """As `run_timed`, for work that is safe to apply twice. An outage raises an UnreachableError, as for a put."""
    try:
        return run_timed(db, work)
    except CommitUnknownError as error:
        raise as_timeout(error) from error


class Lease:
    """A lease that this process has."""

    ends_with: Txn | None = None
    """A transaction whose commit makes the lease unnecessary."""

    def __init__(
        self, db: Client, terms: Terms, written: Written, keeper: "Keeper", *, restores: bool = False
    ) -> None:
        """The lease was stored at `written`.

        Args:
            keeper: renews it in the background once it is started.
            restores: write the value again if it has expired. Other owners may use the same value, see `Renewer`.
        """
        # Constant
        self._db = db
        self.terms = terms
        self.taken_ts = written.ts
        self._renewer = Renewer(terms.key, written.ts) if restores else None
        self._now = db.expiry_clock().now
        self._keeper = keeper
        self._pid = os.getpid()

        # Volatile
        self._is_stopped = False
        self._since = written.since
        self._written_ts = written.ts
        """The timestamp of the last write of the key. Infinite while a write may be in flight."""
        self._committing: list[Txn] = []
        """Transactions that have locked the key and begun to commit."""
        self._denial = ""
        """Why renewals were refused for lack of rights since the last one that has succeeded."""

        keeper.leases[terms.key] = weakref.ref(self)

    def __del__(self) -> None:
        if self._is_unnecessary():  # the renewal ends without a warning. A finalizer must not take the lock of `end`
            self._keeper.leases.pop(self.terms.key, None)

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

    def renew(self) -> None:
        """Extend the lease to a full TTL from now.

        Raises:
            LeaseLostError: it has expired, or somebody else has it.
            NokvError: the request has failed.
        """

        self._check_process()
        if self._renew_all([self]):
            raise self.lost()

    @staticmethod
    def _renew_all(leases: Sequence["Lease"]) -> int:
        """Renew leases of one client in one transaction. Stops those that are lost, and returns their number."""

        def write(tx: Txn) -> list[float | None]:
            found = tx.get_many([lease.terms.key for lease in leases if not lease._is_stopped])
            return [lease._write(tx, found.get(lease.terms.key)) for lease in leases]

        helper = leases[0]._keeper.helper
        until = helper.now() + leases[0].terms.ttl / RENEWALS / 2
        for lease in leases:
            lease._written_ts = math.inf  # from here on, `lock_in` adds no transaction to wait for
        while any(tx.outcome == "open" for one in leases for tx in one._committing.copy()) and helper.now() < until:
            if helper.wait_for(lambda: helper.is_ending, COMMIT_POLL_S):
                break
        ages, written = run_repeatable(leases[0]._db, write)
        for lease, age in zip(leases, ages, strict=True):
            if age is not None:
                lease._since, lease._written_ts, lease._denial = written.since - age * lease.terms.ttl, written.ts, ""
            elif not lease._is_stopped:
                log.warning("%s", lease.lost())
                lease.stop()
        return ages.count(None)

    def _write(self, tx: Txn, found: bytes | None) -> float | None:
        """Returns the part of the TTL that has passed since the last write, or None if the lease is lost."""
        is_ours = found == self.terms.value or (found is None and self._renewer is not None)
        if not is_ours or self._is_stopped:
            return None
        if self._renewer is not None and (age := self._renewer.foreign_age(tx)) is not None:
            return age
        add_to(tx, self.terms.puts())
        return 0.0

    def lock_in(self, tx: Txn) -> bool:
        """Lock the key in a transaction that commits next, and delay renewals until it has ended.

        Returns False and does nothing if the transaction would conflict with a renewal.
        """
        for ended in [other for other in self._committing if other.outcome != "open"]:
            with suppress(ValueError):  # another thread was faster
                self._committing.remove(ended)
        self._committing.append(tx)  # before the check, because a renewal in another thread does the reverse
        if self._written_ts > tx.start_ts or self.is_inherited:
            self._committing.remove(tx)
            return False
        tx.lock(self.terms.key)
        return True

    def stop(self) -> None:
        """Do not renew the lease any more, and consider it lost."""
        self._written_ts = math.inf
        self._is_stopped = True
        if not self.is_inherited:  # the thread or task does not exist here
            self._keeper.remove(self.terms.key)

    def end(self) -> bool:
        """Remove the value. Returns whether the lease was valid until now.

        Raises:
            NokvError: the request has failed. The removal continues in the background, as after a cancellation.
        """
        self._check_process()
        terms = self.terms
        try:
            self.stop()
            if self._renewer is None and commit_if(
                self._db, Write(terms.removal(), [Condition(terms.key, terms.value)])
            ):
                return True
            # A lost lease may have left a marker or a renewal in flight, and a shared value does not show its owner.
            return transact(self._db, self._remove)
        except BaseException as error:
            clean_up(partial(transact, self._db, self._remove), after=error, within_s=self.terms.ttl)
            if isinstance(error, CommitUnknownError):
                raise as_timeout(error) from error
            raise

    def _remove(self, tx: Txn) -> bool:
        if self._renewer is not None and self._renewer.is_foreign(tx):
            tx.lock(self.terms.key)  # a renewal that is still in flight fails
            return False
        return remove_lease(tx, self.terms)

    def _check_process(self) -> None:
        if self.is_inherited:
            raise WrongThreadError(f"the lease of {printable(self.terms.key)} belongs to the process that took it")

    @staticmethod
    def maintain(leases: Sequence["Lease"]) -> float:
        """Renew or end leases with the same TTL in the background. Returns the seconds until the next time."""
        period_s = leases[0].terms.ttl / RENEWALS
        try:
            for lease in leases:
                if lease._is_unnecessary():
                    lease.end()
            if needed := [lease for lease in leases if not lease._is_stopped]:
                with deadline(period_s):
                    Lease._renew_all(needed)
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
    """Renews leases that were taken together with the same TTL, as long as the program refers to them."""

    def __init__(self) -> None:
        self.helper = BlockingHelper("nokv-lease")
        self.leases: dict[bytes, weakref.ref[Lease]] = {}

    def start(self, db: Client, ttl: float, written: Written) -> None:
        """Begin the renewals. REQUIRES: all leases exist."""
        self.helper.start_later(written.since + ttl / RENEWALS - db.expiry_clock().now(), self._run)

    def remove(self, key: bytes) -> None:
        """Do not renew the lease of a key any more."""
        self.leases.pop(key, None)
        if not self.leases:
            self.helper.end()

    def _run(self) -> None:
        helper, due = self.helper, 0.0
        while self.leases and not helper.wait_for(lambda: helper.is_ending, due - helper.now()):
            keys, due = list(self.leases), math.inf
            # From the last to the first: a program usually works on the first, and their ends cause conflicts.
            for end in range(len(keys), 0, -RENEWED_TOGETHER_MAX):
                pause_s = self._maintain(keys[max(0, end - RENEWED_TOGETHER_MAX) : end])
                due = min(due, helper.now() + pause_s)

    def _maintain(self, keys: Iterable[bytes]) -> float:
        leases = []
        for key in keys:
            reference = self.leases.get(key)
            if reference is not None and (lease := reference()) is not None:
                leases.append(lease)
            elif self.leases.pop(key, None) is not None:
                log.warning("the lease of %s expires, because the program dropped the object", printable(key))
        return Lease.maintain(leases) if leases else math.inf


class Renewer:
    """Decides which of several registrations with the same key and value renews and removes the entry. The value
    belongs to the program and cannot name an owner, so the commit timestamp of the entry identifies its last writer.

    The last writer renews and removes the entry. The others only read it, and take over when a renewal is overdue.
    """

    def __init__(self, key: bytes, written_ts: float) -> None:
        """The registration has written the entry at `written_ts`."""
        self._key = key
        self._own_ts = written_ts
        self._last: Txn | None = None
        """The last renewal. It may not have committed."""

    def is_foreign(self, tx: Txn) -> bool:
        """Whether the entry exists and another registration has written it last."""
        ts = tx.written_at(self._key)
        if not ts or ts == self._own_ts:
            return False
        last = self._last
        if last is None:
            return True
        may_commit = last.outcome in ("open", "unknown") and ts > last.start_ts
        if may_commit or ts == last.commit_ts:
            self._own_ts = ts
        return ts != self._own_ts

    def foreign_age(self, tx: Txn) -> float | None:
        """The part of its TTL that has passed since another registration has written the entry.

        None: the caller must renew the entry in `tx`.
        """
        if self.is_foreign(tx):
            written_ms = physical_ms(Ts(tx.written_at(self._key) or 0))
            for entry in tx.scan(self._key, self._key + b"\0", keys_only=True):
                age_ms, ttl_ms = physical_ms(Ts(tx.start_ts)) - written_ms, entry.expire_ms - written_ms
                if age_ms < OVERDUE_PART * ttl_ms:
                    return age_ms / ttl_ms
        self._last = tx
        return None
