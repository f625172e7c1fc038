"""Checks transfers between accounts: every snapshot must show the same total and no negative balance. A snapshot that
mixes two moments, or that shows only half of a transfer, has a wrong total. A transfer that was based on an outdated
balance can make an account negative.

The last audit begins after all transfers have ended. In the last audit, each account must have its initial balance plus
all acknowledged transfers. Transfers of unknown outcome may be included or not.
"""

from collections import Counter
from collections.abc import Iterable, Mapping

from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call, Outcome
from nokv.testing.checkers.operations import Audit, Transfer


def check_bank(calls: Iterable[Call], opening: Mapping[str, int]) -> list[Anomaly]:
    """Check all audits. `opening` has the initial balance of each account."""
    all_calls = list(calls)
    audits = [call for call in all_calls if isinstance(call.operation, Audit) and call.told]
    found = [anomaly for call in audits for anomaly in _audit(call, opening)]
    if audits and all(not audits[-1].precedes(call) for call in all_calls if isinstance(call.operation, Transfer)):
        found += _closing(all_calls, audits[-1], opening)
    return found


def _audit(call: Call, opening: Mapping[str, int]) -> list[Anomaly]:
    """Check the balances of one snapshot."""
    assert isinstance(call.operation, Audit)
    balances = dict(call.operation.balances)
    found = []
    if balances.keys() != opening.keys():
        missing = sorted(opening.keys() ^ balances.keys())
        found.append(Anomaly("wrong accounts", f"{call.describe()} lacks or invents {', '.join(missing)}"))
    if sum(balances.values()) != sum(opening.values()):
        total = sum(balances.values())
        due = sum(opening.values())
        found.append(Anomaly("wrong total", f"{total} instead of {due} in {call.describe()}"))
    if any(balance < 0 for balance in balances.values()):
        found.append(Anomaly("negative balance", f"{call.describe()}"))
    return found


def _closing(calls: Iterable[Call], last: Call, opening: Mapping[str, int]) -> list[Anomaly]:
    """Check that the last audit contains every acknowledged transfer once and no refused transfer."""
    sure = Counter(dict(opening))
    perhaps_in: Counter[str] = Counter()
    perhaps_out: Counter[str] = Counter()
    for call in calls:
        transfer = call.operation
        if not isinstance(transfer, Transfer) or call.outcome is Outcome.FAIL:
            continue
        if call.outcome is Outcome.OK and call.precedes(last):
            sure[transfer.source] -= transfer.amount
            sure[transfer.target] += transfer.amount
        else:
            perhaps_out[transfer.source] += transfer.amount
            perhaps_in[transfer.target] += transfer.amount
    assert isinstance(last.operation, Audit)
    found = []
    for account, balance in last.operation.balances:
        least = sure[account] - perhaps_out[account]
        most = sure[account] + perhaps_in[account]
        if not least <= balance <= most:
            text = f"{account} holds {balance} at the end; its transfers allow {least} to {most}"
            found.append(Anomaly("wrong balance", text))
    return found
