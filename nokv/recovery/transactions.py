"""Decides whether to commit or roll back each lock in the recovered data, and finds the transactions of which only a
part has survived. The surviving replicas of different ranges end at different moments, so a transaction over several
regions can be in one range and missing in another.

- Clients choose start timestamps, so two transactions can share one. A transaction is therefore identified by its start
  timestamp and its primary. If the primary has a commit record, the locks are committed.
- If the range of the primary may lack writes, a commit record of any key with that start timestamp is sufficient to
  commit the locks.
- Other locks are rolled back, if the surveys list all commits since the transaction began. Otherwise the lock stays,
  and the running cluster resolves it by reading its primary within seconds.
- The requests in the logs tell how many keys a transaction has. If no log has these requests, that number is unknown. A
  committed transaction is then reported as possibly incomplete, unless it is so old that no range can lack its writes.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Sequence
from enum import Enum

from msgspec import Struct
from msgspec.structs import replace

from nokv.proto.ids import Ts
from nokv.recovery.ranges import Choice
from nokv.recovery.survey import Lock, Survey


class TxnState(Enum):
    """What a recovery has left of a transaction."""

    INCOMPLETE = "incomplete"
    """The transaction has committed, and some of its writes are missing."""
    UNVERIFIED = "may be incomplete"
    """The transaction has committed, and the number of its writes is unknown."""
    COMPLETED = "completed"
    """The transaction has committed, and all its writes exist once its locks are committed."""
    ROLLED_BACK = "rolled back"
    """Only locks of the transaction have survived, and the recovery rolls them back. If the range of its primary lacks
    writes, the transaction may in fact have committed."""
    UNDECIDED = "undecided"
    """Only locks of the transaction were found. The running cluster resolves them."""


class Transaction(Struct, frozen=True):
    """A transaction in the report."""

    start_ts: Ts
    commit_ts: Ts
    """The commit timestamp, or 0 if no commit is known."""
    state: TxnState
    keys: tuple[bytes, ...]
    """The keys of the transaction for which a commit record or a lock has survived."""
    size: int
    """The number of keys that the transaction wrote, or 0 if the number is unknown."""
    primary: bytes | None
    """The primary key. Only locks name it, so it is None if the transaction has no lock."""


def counted_after(choices: Sequence[Choice], surveys: Sequence[Survey]) -> Ts:
    """The timestamp above which the surveys list all surviving commit records. Older records may have been left out or
    garbage collected."""
    collected = [choice.equal[0].replica.collected for choice in choices if choice.equal]
    return max([*collected, *(survey.listed_after for survey in surveys)])


def examine_transactions(
    choices: Sequence[Choice], surveys: Sequence[Survey], complete_until: Ts
) -> tuple[Transaction, ...]:
    """All transactions that have a lock or may lack writes, by start timestamp.

    No range lacks a write that was acknowledged before the timestamp `complete_until`.
    """
    listed_after = max(survey.listed_after for survey in surveys)
    all_found_after = counted_after(choices, surveys)
    reported = []
    for txn in _find_transactions(choices):
        start_ts = txn.start_ts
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
        reported.append(replace(txn, state=state, size=size))
    return tuple(reported)


def _find_transactions(choices: Sequence[Choice]) -> Iterator[Transaction]:
    """Group the commit records and locks of the chosen replicas by transaction. All are still UNDECIDED."""
    commits: dict[Ts, dict[bytes, Ts]] = defaultdict(dict)
    locks: dict[Ts, dict[bytes, list[Lock]]] = defaultdict(dict)
    for choice in choices:
        for _store_id, replica in choice.equal[:1]:
            for commit in filter(lambda one: choice.covers(one.key), replica.commits):
                commits[commit.start_ts][commit.key] = commit.commit_ts
            for lock in filter(lambda one: choice.covers(one.key), replica.locks):
                locks[lock.start_ts].setdefault(lock.primary, []).append(lock)
    for start_ts in sorted(commits.keys() | locks.keys()):
        records = commits[start_ts]
        newest_ts = max(records.values(), default=Ts(0))
        if not locks[start_ts]:
            yield Transaction(start_ts, newest_ts, TxnState.UNDECIDED, tuple(sorted(records)), 0, None)
        for primary, own in sorted(locks[start_ts].items()):
            is_complete = choices[bisect_right(choices, primary, key=lambda one: one.start) - 1].is_complete
            commit_ts = records.get(primary, Ts(0) if is_complete else newest_ts)
            keys = [*(records if commit_ts else ()), *(lock.key for lock in own)]
            size = max(lock.size for lock in own)
            yield Transaction(start_ts, commit_ts, TxnState.UNDECIDED, tuple(sorted(keys)), size, primary)
