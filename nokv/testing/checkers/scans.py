"""Checks scans: each scan must return every key that existed during the whole scan, no key that was absent during the
whole scan, and each key once and in order. A scan reads one region after the other, and regions split and merge
during a scan. An outdated region boundary would lose a range of keys or return it twice.

A key certainly exists during a scan if its creation was acknowledged before the scan began, and every deletion either
ended before that creation began, or began after the scan had ended. A key is certainly absent under the same rule with
creation and deletion exchanged. All keys are absent at first.

The checker does not compare the keys of one scan with each other, so it cannot tell whether they are from one snapshot.
The checkers of lists and banks verify snapshots.
"""

from collections.abc import Iterable, Sequence

from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call, Outcome
from nokv.testing.checkers.operations import Exclude, Include, ScanKeys

Writes = Sequence[Call]


def check_scans(calls: Iterable[Call]) -> list[Anomaly]:
    """Return every scan with a missing, unexpected, repeated or misplaced key."""
    scans: list[Call] = []
    includes: dict[str, list[Call]] = {}
    excludes: dict[str, list[Call]] = {}
    for call in calls:
        match call.operation:
            case ScanKeys() if call.told:
                scans.append(call)
            case Include() if call.outcome is not Outcome.FAIL:
                includes.setdefault(call.operation.key, []).append(call)
            case Exclude() if call.outcome is not Outcome.FAIL:
                excludes.setdefault(call.operation.key, []).append(call)
            case _:
                pass
    return [anomaly for scan in scans for anomaly in _check(scan, includes, excludes)]


def _check(scan: Call, includes: dict[str, list[Call]], excludes: dict[str, list[Call]]) -> list[Anomaly]:
    operation = scan.operation
    assert isinstance(operation, ScanKeys)
    keys = operation.keys or ()
    found = []
    if list(keys) != sorted(set(keys), reverse=operation.reverse):
        found.append(Anomaly("scan out of order", f"{scan.describe()} has keys twice or out of order"))
    shown = set(keys)
    for key, writes in includes.items():
        if key not in shown and _covers(operation, key) and _surely(scan, writes, excludes.get(key, ())):
            found.append(Anomaly("incomplete scan", f"{scan.describe()} lacks {key}, which was there all the time"))
    for key in sorted(shown):
        if not _covers(operation, key):
            found.append(Anomaly("scan out of range", f"{scan.describe()} has {key}"))
        elif _surely_absent(scan, includes.get(key, ()), excludes.get(key, ())):
            found.append(Anomaly("stale scan", f"{scan.describe()} has {key}, which was not there at any time"))
    return found


def _surely(scan: Call, for_it: Writes, against_it: Writes) -> bool:
    """Whether a write of `for_it` certainly determines the key's state during the whole scan, whatever the outcome of
    the opposite writes in `against_it`. One list has the key's creations, and the other list has its deletions."""
    standing = [call for call in for_it if call.outcome is Outcome.OK and call.precedes(scan)]
    if not standing:
        return False
    last = max(standing, key=lambda call: call.began)
    return all(call.precedes(last) or scan.precedes(call) for call in against_it)


def _surely_absent(scan: Call, includes: Writes, excludes: Writes) -> bool:
    never = all(scan.precedes(call) for call in includes)
    return never or _surely(scan, excludes, includes)


def _covers(scan: ScanKeys, key: str) -> bool:
    return scan.first <= key and (not scan.end or key < scan.end)
