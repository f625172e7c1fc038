"""Checks that transactions which scan ranges, insert keys and delete keys are strictly serializable. A scan depends on
every key of its range, also on those that it has not found.

Each key is inserted only once, and a transaction deletes it only after its insert was acknowledged or read. So a key
has three versions: not inserted yet, present, and removed. Its *removers* are

- the transactions that delete it,
- its expiry, which is a transaction at any time after the insert,
- each range deletion that covers it, as a separate transaction for this key. If the insert was not acknowledged when
  the range deletion began, this transaction may happen at any later time, or never.

| a scan | comes |
|---|---|
| finds the key | after the insert, and before all removers |
| does not find the key | before the insert, or after one of the removers |

A transaction of unknown outcome has no end and no known reads. So the checker can place it last in the serial order,
where no scan sees its writes. A failed transaction looks the same to all scans, so the checker needs no separate case
for a failure.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import NamedTuple

from msgspec.structs import replace

from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import FOREVER, Call, Outcome
from nokv.testing.checkers.list_append import Dependency
from nokv.testing.checkers.operations import Exclude, ExcludeRange, Include, RangeStep, RangeTransaction, ScanKeys
from nokv.testing.checkers.serializability.cycles import Choice, find_cycles


def check_serial_ranges(calls: Iterable[Call]) -> list[Anomaly]:
    """Return every violation. `calls` are in the order in which they began."""
    log = _RangeLog(list(calls))
    return log.anomalies + find_cycles(log.calls, log.dependencies(), log.choices(), log.in_words)


@dataclass
class _Key:
    """What is known about one key. Transactions are given by their numbers, and times are positions in the history."""

    inserter: int
    inserted_by: int
    """The time at which the insert was first acknowledged or read."""
    removed_by: int = FOREVER
    """The end of the first scan that began after `inserted_by` and has not found the key. A scan that begins later
    is already ordered after the removal, so it needs a dependency for this key only if it finds the key."""
    removers: list[int] = field(default_factory=list)
    found_by: list[int] = field(default_factory=list)
    missed_by: list[int] = field(default_factory=list)


class _Scan(NamedTuple):
    """The part of a range that a scan has actually read. `known` has the keys that the scan has found, and the keys
    that its transaction had written before."""

    reader: int
    first: str
    end: str
    known: frozenset[str]

    def covers(self, key: str) -> bool:
        return self.first <= key and (not self.end or key < self.end)


class _RangeLog:
    """The transactions, removers and scans of a history, and the anomalies that need no search for cycles."""

    def __init__(self, calls: Sequence[Call]) -> None:
        self.calls = [call for call in calls if isinstance(call.operation, RangeTransaction)]
        """The transactions of clients, followed by expiries and the parts of range deletions."""
        self.anomalies: list[Anomaly] = []
        self._keys: dict[str, _Key] = {}
        self._implicit: dict[int, str] = {}
        """The descriptions of the expiries and the parts of range deletions, by their positions in `calls`."""

        steps = [(number, step) for number, call in enumerate(self.calls) for step in _steps(call)]
        for number, step in steps:
            if isinstance(step, Include):
                self._insert(number, step)
        for number, step in steps:
            if isinstance(step, Exclude) and self.calls[number].outcome is not Outcome.FAIL:
                self._keys[step.key].removers.append(number)
        told = [number for number, call in enumerate(self.calls) if call.told]
        self._find_misses([scan for number in told for scan in self._scans(number)])
        self._add_range_deletions(calls)

    def in_words(self, number: int) -> str:
        """A transaction as text, such as `T7 [scan a..c (a1 b4), insert b7]`."""
        return self._implicit.get(number) or f"T{number} [{', '.join(map(_words, _steps(self.calls[number])))}]"

    def dependencies(self) -> Iterator[Dependency]:
        """The dependencies that are certain."""
        for key in self._keys.values():
            yield from ((key.inserter, remover, "ww") for remover in key.removers)
            for reader in key.found_by:
                yield key.inserter, reader, "wr"
                yield from ((reader, remover, "rw") for remover in key.removers if remover != reader)

    def choices(self) -> Iterator[Choice]:
        """The explanations for each key that a scan has not found."""
        for key in self._keys.values():
            for reader in key.missed_by:
                yield [(reader, key.inserter, "prw"), *((one, reader, "wr") for one in key.removers if one != reader)]

    # ---- writes ----

    def _insert(self, number: int, step: Include) -> None:
        assert step.key not in self._keys, f"{step.key} is inserted twice"
        call = self.calls[number]
        self._keys[step.key] = _Key(number, call.ended)
        if step.ttl_ms and call.outcome is not Outcome.FAIL:
            self._add_remover(step.key, _without_end(call), f"the expiry of {step.key}")

    def _add_range_deletions(self, calls: Sequence[Call]) -> None:
        names = sorted(name for name, key in self._keys.items() if self.calls[key.inserter].outcome is not Outcome.FAIL)
        for call in calls:
            if not isinstance(deletion := call.operation, ExcludeRange) or call.outcome is Outcome.FAIL:
                continue
            for name in names[bisect_left(names, deletion.first) : bisect_left(names, deletion.end)]:
                key = self._keys[name]
                if call.began < key.removed_by and not call.precedes(self.calls[key.inserter]):
                    part = call if self.calls[key.inserter].precedes(call) else _without_end(call)
                    self._add_remover(name, part, f"the deletion of {name} with {deletion.first}..{deletion.end}")

    def _add_remover(self, name: str, call: Call, words: str) -> None:
        self._keys[name].removers.append(len(self.calls))
        self._implicit[len(self.calls)] = words
        self.calls.append(call)

    # ---- reads ----

    def _scans(self, number: int) -> Iterator[_Scan]:
        """Check the scans of a transaction, and record the keys of other transactions that they have found."""
        own: dict[str, bool] = {}
        """For each key that the transaction has written so far, whether the key is now present."""
        for step in _steps(self.calls[number]):
            if not isinstance(step, ScanKeys):
                own[step.key] = isinstance(step, Include)
                continue
            assert step.keys is not None
            scan = _Scan(number, *_range_read(step, step.keys), frozenset((*step.keys, *own)))
            stored = [name for name in step.keys if name not in own]
            expected = {*stored, *(name for name, is_present in own.items() if is_present)}
            in_order = sorted(filter(scan.covers, expected), reverse=step.reverse)
            if list(step.keys) != in_order or 0 < step.limit < len(step.keys):
                self._anomaly("internal", number, "has a scan that contradicts its arguments or the own writes")
            for name in stored:
                self._find(number, name)
            yield scan

    def _find(self, reader: int, name: str) -> None:
        key = self._keys.get(name)
        if key is None:
            self._anomaly("unknown key", reader, f"finds {name}, which nobody inserted")
        elif key.inserter == reader:
            self._anomaly("internal", reader, f"finds {name} before it inserts it")
        elif self.calls[key.inserter].outcome is Outcome.FAIL:
            self._anomaly("G1a", reader, f"finds {name} of {self.in_words(key.inserter)}, which aborted")
        else:
            key.found_by.append(reader)
            key.inserted_by = min(key.inserted_by, self.calls[reader].ended)

    def _find_misses(self, scans: Sequence[_Scan]) -> None:
        """Record the scans that have not found a key, from the begin of its insert until `removed_by`."""
        latest_ends = list(accumulate((self.calls[scan.reader].ended for scan in scans), max))
        for name, key in self._keys.items():
            insert = self.calls[key.inserter]
            if insert.outcome is Outcome.FAIL or (insert.outcome is Outcome.UNKNOWN and self._is_unseen(insert)):
                continue
            for at in range(bisect_right(latest_ends, insert.began), len(scans)):
                scan = scans[at]
                call = self.calls[scan.reader]
                if call.began > key.removed_by:
                    break
                if scan.covers(name) and name not in scan.known and scan.reader != key.inserter:
                    key.missed_by.append(scan.reader)
                    if call.began > key.inserted_by:
                        key.removed_by = min(key.removed_by, call.ended)

    def _is_unseen(self, call: Call) -> bool:
        """Whether no scan can have seen an effect of the transaction."""
        writes = [step for step in _steps(call) if not isinstance(step, ScanKeys)]
        return all(isinstance(step, Include) and not self._keys[step.key].found_by for step in writes)

    def _anomaly(self, name: str, number: int, text: str) -> None:
        self.anomalies.append(Anomaly(name, f"{self.in_words(number)} {text}"))


def _steps(call: Call) -> Sequence[RangeStep]:
    assert isinstance(call.operation, RangeTransaction)
    return call.operation.steps


def _without_end(call: Call) -> Call:
    """An operation that may take effect at any time after the begin of `call`."""
    return replace(call, outcome=Outcome.UNKNOWN, ended=FOREVER, told=False)


def _range_read(scan: ScanKeys, keys: Sequence[str]) -> tuple[str, str]:
    """The range of a scan. A scan that has reached its limit has not read beyond its last key."""
    if not scan.limit or len(keys) < scan.limit:
        return scan.first, scan.end
    if scan.reverse:
        return max(scan.first, keys[-1]), scan.end
    return scan.first, min(keys[-1] + "\0", scan.end or keys[-1] + "\0")


def _words(step: RangeStep) -> str:
    if isinstance(step, Include):
        return f"insert {step.key}"
    if isinstance(step, Exclude):
        return f"delete {step.key}"
    bounds = step.first if step.end == step.first + "\0" else f"{step.first}..{step.end}"
    options = (" reverse" if step.reverse else "") + (f" limit {step.limit}" if step.limit else "")
    return f"scan {bounds}{options} ({'?' if step.keys is None else ' '.join(step.keys)})"
