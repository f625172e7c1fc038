"""Checks that the holders of a lock follow each other in the order of their tokens.

A lease may expire at any time, so a holder may be wrong about having the lock. Only calls that succeed prove it:

- No two acquisitions have the same token.
- No call of a holder succeeds if it began after a call with a higher token had succeeded. A guarded transaction begins
  for this rule when it calls its commit.
- The log of the guarded transactions has the tokens in rising order, once for each transaction that has committed.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence

from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call, Outcome
from nokv.testing.checkers.operations import ReadTokens, UseLock

_Uses = Sequence[tuple[Call, UseLock]]


def check_locks(calls: Iterable[Call]) -> list[Anomaly]:
    """Return every violation."""
    uses: defaultdict[str, list[tuple[Call, UseLock]]] = defaultdict(list)
    logs: list[tuple[Call, ReadTokens]] = []
    for call in calls:
        if isinstance(call.operation, UseLock) and call.operation.token and call.outcome is not Outcome.FAIL:
            uses[call.operation.lock].append((call, call.operation))
        elif isinstance(call.operation, ReadTokens) and call.told:
            logs.append((call, call.operation))
    found = [anomaly for of_lock in uses.values() for anomaly in _wrong_holders(of_lock)]
    return found + [anomaly for read, log in logs for anomaly in _wrong_log(read, log, uses[log.lock])]


def _wrong_holders(uses: _Uses) -> Iterator[Anomaly]:
    succeeded = [(call, use) for call, use in uses if call.outcome is Outcome.OK]
    acquired = Counter((use.lock, use.token) for _, use in succeeded if use.call == "acquire")
    for (lock, token), count in acquired.items():
        if count > 1:
            yield Anomaly("token repeated", f"{count} holders of {lock} have the token {token}")
    for call, use in succeeded:
        began = call.commit_from or call.began
        later = next((other for other, its in succeeded if its.token > use.token and other.ended < began), None)
        if later is not None:
            name = "token falls" if use.call == "acquire" else "two holders"
            yield Anomaly(name, f"{call.describe()} follows {later.describe()}")


def _wrong_log(read: Call, log: ReadTokens, uses: _Uses) -> Iterator[Anomaly]:
    writes = [(call, use.token) for call, use in uses if use.call == "write"]
    certain = Counter(token for call, token in writes if call.precedes(read))
    if list(log.tokens) != sorted(log.tokens):
        yield Anomaly("guarded writes out of order", read.describe())
    elif not certain <= Counter(log.tokens) <= Counter(token for _, token in writes):
        yield Anomaly("guarded write lost or repeated", read.describe())
