"""Decides the locks in the recovered data, and finds the transactions of which only a part has survived. Ranges are
recovered at different moments, so a transaction over several regions can be in one range and missing in another.

- A commit record of any key proves that its transaction has committed, also if the primary is lost or behind. The locks
  of such a transaction are committed.
- Other locks are rolled back, if the surveys list all commits since the transaction began. If they do not, the lock
  stays, and the running cluster resolves it by its primary within seconds.
- The requests in the logs tell how many keys a transaction has. A committed transaction whose requests are in no log is
  reported if it is younger than the oldest range that may lack writes.
"""

from collections.abc import Sequence
from enum import Enum

from msgspec import Struct

from nokv.proto.ids import Ts
from nokv.recovery.ranges import Choice
from nokv.recovery.survey import Survey


class TxnState(Enum):
    """What a recovery has left of a transaction."""

    INCOMPLETE = "incomplete"
    """It has committed, and some of its writes are missing."""
    UNVERIFIED = "may be incomplete"
    """It has committed, and the number of its writes is unknown."""
    COMPLETED = "completed"
    """It has committed, and with its locks all its writes are there."""
    ROLLED_BACK = "rolled back"
    """It has only locks, so none of its writes is there. If its primary's range lacks writes, it may have committed."""
    UNDECIDED = "undecided"
    """It has only locks, which the running cluster resolves."""


class Transaction(Struct, frozen=True):
    """A transaction in the report."""

    start_ts: Ts
    commit_ts: Ts
    """0: no commit is known."""
    state: TxnState
    keys: tuple[bytes, ...]
    """Its keys with a commit record or a lock."""
    size: int
    """The number of all its keys, 0 if it is unknown."""
    primary: bytes | None
    """Known only if the transaction has a lock."""


class _Found:
    """The records of one transaction in the chosen replicas."""

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        self.commit_ts = Ts(0)
        self.size = 0
        self.primary: bytes | None = None


def counted_after(choices: Sequence[Choice], surveys: Sequence[Survey]) -> Ts:
    """The surveys list all surviving commit records above this timestamp. Older ones may be left out or collected."""
    collected = [choice.equal[0].replica.collected for choice in choices if choice.equal]
    return max([*collected, *(survey.listed_after for survey in surveys)])


def examine_transactions(
    choices: Sequence[Choice], surveys: Sequence[Survey], complete_until: Ts
) -> tuple[Transaction, ...]:
    """All transactions that have a lock or may lack writes, by start timestamp.

    `complete_until`: no range lacks a write that was acknowledged before this timestamp.
    """
    found: dict[Ts, _Found] = {}
    listed_after, all_found_after = max(survey.listed_after for survey in surveys), counted_after(choices, surveys)
    for choice in choices:
        for _store_id, replica in choice.equal[:1]:
            for commit in filter(lambda one: choice.covers(one.key), replica.commits):
                txn = found.setdefault(commit.start_ts, _Found())
                txn.keys.append(commit.key)
                txn.commit_ts = max(txn.commit_ts, commit.commit_ts)
            for lock in filter(lambda one: choice.covers(one.key), replica.locks):
                txn = found.setdefault(lock.start_ts, _Found())
                txn.keys.append(lock.key)
                txn.primary, txn.size = lock.primary, max(txn.size, lock.size)
    reported = []
    for start_ts, txn in sorted(found.items()):
        size = max(txn.size, *(survey.sizes.get(start_ts, 0) for survey in surveys))
        if not txn.commit_ts:
            state = TxnState.ROLLED_BACK if start_ts >= listed_after else TxnState.UNDECIDED
        elif len(txn.keys) < size and txn.commit_ts > all_found_after:
            state = TxnState.INCOMPLETE
        elif not 0 < size <= len(txn.keys) and txn.commit_ts > complete_until:
            state = TxnState.UNVERIFIED
        elif txn.primary is not None:
            state = TxnState.COMPLETED
        else:
            continue
        reported.append(Transaction(start_ts, txn.commit_ts, state, tuple(sorted(txn.keys)), size, txn.primary))
    return tuple(reported)
