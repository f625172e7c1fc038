"""Decides who wins when two transactions want the same key. The rules prevent lost updates, deadlocks and starvation.

A transaction takes no lock before its commit, and it is *older* if its start timestamp is lower. A commit *yields* if
its caller will queue and try again, as `db.run` does before its last attempt. A *blind* write, such as `db.put`, has no
snapshot. An *update* is an atomic operation, such as `tx.add`. A commit meets another transaction in three ways:

1. **The other transaction has committed the key since our snapshot.** The first commit wins, at any age. The region
   refuses our commit, which raises ConflictError. Blind writes and updates do not depend on a snapshot, so they commit
   afterwards.
2. **The other transaction has locked the key, and is still committing.** It keeps the lock until it ends or its client
   dies. A commit that yields gives up at once. Any other commit waits if the lock's owner is older, and gives up with
   LockedError if the owner is younger. So two commits without updates never wait for each other.
3. **The other transaction has reserved the key.** A transaction that has lost reserves its keys for its next attempt,
   with the age of its first attempt. Leaders grant the oldest reservation first (nokv.workers.waiting.wait_queues), so
   a loser wins in the end. A commit that yields gives up and joins this queue. Any other commit repeats its request
   until the leader admits it.

For example, A and B both run `db.run` on one key, and B commits first. A gets a conflict, reserves the key, and runs
again. C begins meanwhile and meets the reservation, so it commits after A.

A blind write within one region holds no locks, so it always waits and never gives up.

Updates must not conflict with each other, so they wait for locks of any age. They are locked first and in key order,
which excludes deadlocks among them. A deadlock with a put or delete remains possible. So a commit that holds locks
waits at most DEADLOCK_S for a younger owner. If such a commit also yields, it waits only for the locks of other
updates.
"""

from collections.abc import Set
from typing import Final

from nokv.commits.attempt import CommitAttempt
from nokv.proto.errors import KeyIsLocked, ServerIsBusy
from nokv.proto.ids import Ts
from nokv.proto.kv import MutationOp
from nokv.proto.waiting.reservations import reserved_key

DEADLOCK_S: Final = 2.0
"""How long an update waits for the same lock of a younger transaction before it assumes a deadlock."""


class Precedence:
    """Decides whether the commit of one write with a snapshot waits or gives up when it meets a lock or a reservation
    (rules 2 and 3 in the module docstring)."""

    def __init__(self, attempt: CommitAttempt, locked: Set[bytes]) -> None:
        """`locked` has the keys that the commit has locked so far. The caller adds to this set as the commit
        proceeds."""
        self.attempt: Final = attempt
        self._updates: Final = frozenset(attempt.updates)
        self._locked: Final = locked
        self._first_met_s: Final[dict[tuple[bytes, Ts], float]] = {}
        self._was_reserved = False

    def waits_for(self, lock: KeyIsLocked, now_s: float) -> bool:
        """Whether the commit waits for the owner of a live lock. Otherwise it gives up."""
        is_older = lock.start_ts < self.attempt.snapshot_ts
        if lock.key not in self._updates:
            waits_for_us = lock.primary in self._updates and lock.primary in self._locked
            return is_older and not self.attempt.yields and not waits_for_us
        if not self._locked:
            return True
        if self.attempt.yields and lock.kind != MutationOp.UPDATE:
            return False
        return is_older or now_s < self._first_met_s.setdefault((lock.key, lock.start_ts), now_s) + DEADLOCK_S

    def yields_to(self, answer: object) -> bool:
        """Whether an answer names a reservation for which the commit gives up. Call this for every answer.

        Only a *strict* reservation refuses a repeated request, so two refusals in a row show that the reservation is
        strict. Its holder may be waiting for a lock of this commit. So a commit with locks may have to give up for a
        strict reservation where it would otherwise keep trying.
        """
        key = reserved_key(answer) if isinstance(answer, ServerIsBusy) else b""
        is_strict = self._was_reserved
        self._was_reserved = bool(key)
        # An atomic update causes no conflict, so the commit usually keeps trying. This causes no deadlock: if the
        # reservation's holder meets a live lock of this commit, the reservation stops being strict
        # (`Reservations._wait`), and the leader admits this commit.
        if key in self._updates:
            return is_strict and self.attempt.yields and not self.attempt.has_only_updates and bool(self._locked)
        return bool(key) and (self.attempt.yields or (is_strict and not self._updates.isdisjoint(self._locked)))
