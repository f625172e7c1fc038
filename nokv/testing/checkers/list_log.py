"""Reconstructs from a history of list transactions who wrote each element, in which order, and who read it. Clients
only append to the lists, so each read returns all earlier writes. The order of versions, which isolation depends on,
can therefore be read from the results instead of being guessed (Kingsbury and Alvaro, "Elle", 2020).

Transactions are numbered in the order in which they began. A transaction of unknown outcome counts as committed if
another transaction has read one of its elements.

Contradictory reads are reported here and ignored by later checks. Examples are a repeated element, an element of an
aborted transaction, and two reads of a list of which neither is a prefix of the other.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call, Outcome
from nokv.testing.checkers.operations import AppendTo, ListTransaction, ReadList

Place = tuple[str, int]
"""The key of a list, and an element of that list."""


class Transaction(NamedTuple):
    """One transaction. `number` is the position of the transaction in the history. `appends` has the elements that it
    appended to each key."""

    number: int
    call: Call
    appends: dict[str, list[int]]

    def describe(self) -> str:
        """The transaction as text, such as `T7 [r a (1 2), append b 3]`."""
        assert isinstance(self.call.operation, ListTransaction)
        return f"T{self.number} [{', '.join(_words(step) for step in self.call.operation.steps)}]"


class ExternalRead(NamedTuple):
    """A list as a transaction read it, without the transaction's own elements. `then_appends` says whether the
    transaction appended to the list after this read."""

    reader: int
    key: str
    elements: tuple[int, ...]
    then_appends: bool


class ListLog:
    """Reads, writers and versions of one history, and the anomalies that are visible without a search for cycles."""

    def __init__(self, calls: Iterable[Call]) -> None:
        self.transactions: list[Transaction] = []
        for call in calls:
            if isinstance(call.operation, ListTransaction):
                self.transactions.append(Transaction(len(self.transactions), call, _appends(call.operation)))

        self.writers: dict[Place, int] = {
            (key, element): transaction.number
            for transaction in self.transactions
            for key, elements in transaction.appends.items()
            for element in elements
        }
        self.anomalies: list[Anomaly] = []
        self.reads: list[ExternalRead] = []
        for transaction in self.transactions:
            self._read(transaction)
        self.versions: dict[str, tuple[int, ...]] = {}
        """For each key, the longest version of its list that any transaction has read."""
        self._order_versions()
        self.committed = self._committed()

    def in_words(self, number: int) -> str:
        """A transaction as text."""
        return self.transactions[number].describe()

    def unseen_writers(self, key: str) -> list[int]:
        """Committed transactions whose appends to a key were never read. In the list, their elements must come after
        the longest version that was read."""
        seen = set(self.versions.get(key, ()))
        return [
            number
            for number in self._writers_of.get(key, ())
            if number in self.committed and self.transactions[number].appends[key][0] not in seen
        ]

    # ---- reading off ----

    def _read(self, transaction: Transaction) -> None:
        """Record a transaction's reads without its own elements. Contradictions within the transaction
        are anomalies."""
        operation = transaction.call.operation
        assert isinstance(operation, ListTransaction)
        if transaction.call.outcome is not Outcome.OK or not transaction.call.told:
            return
        own: dict[str, list[int]] = {}
        first: dict[str, tuple[int, ...]] = {}
        for at, step in enumerate(operation.steps):
            if isinstance(step, AppendTo):
                own.setdefault(step.key, []).append(step.element)
                continue
            if step.elements is None:
                continue
            mine = tuple(own.get(step.key, ()))
            theirs = step.elements[: len(step.elements) - len(mine)]
            if step.elements[len(theirs) :] != mine or theirs != first.get(step.key, theirs):
                self._anomaly("internal", f"{transaction.describe()} contradicts itself in {step.key}")
            elif len(set(step.elements)) < len(step.elements):
                self._anomaly("duplicate element", f"{transaction.describe()} sees an element of {step.key} twice")
            elif step.key not in first:
                first[step.key] = theirs
                later = any(isinstance(other, AppendTo) and other.key == step.key for other in operation.steps[at:])
                self._sees(ExternalRead(transaction.number, step.key, theirs, later))

    def _sees(self, read: ExternalRead) -> None:
        """Check that a read returned only committed elements."""
        reader = self.in_words(read.reader)
        for element in read.elements:
            writer = self.writers.get((read.key, element))
            if writer is None:
                self._anomaly("phantom element", f"{reader} sees {element} in {read.key}, which nobody appended")
                return
            if writer == read.reader:
                self._anomaly("internal", f"{reader} sees {element} in {read.key} before it appends it")
                return
            if self.transactions[writer].call.outcome is Outcome.FAIL:
                self._anomaly("G1a", f"{reader} sees {element} in {read.key} of {self.in_words(writer)}, which aborted")
                return
        self.reads.append(read)
        if read.elements:
            last = read.elements[-1]
            writer = self.writers[read.key, last]
            if self.transactions[writer].appends[read.key][-1] != last:
                text = f"{reader} sees {read.key} as it was in the middle of {self.in_words(writer)}"
                self._anomaly("G1b", text)

    def _order_versions(self) -> None:
        longest: dict[str, ExternalRead] = {}
        for read in self.reads:
            if len(read.elements) > len(longest[read.key].elements if read.key in longest else ()):
                longest[read.key] = read
        self.versions = {key: read.elements for key, read in longest.items()}
        fitting = []
        for read in self.reads:
            if self.versions.get(read.key, ())[: len(read.elements)] == read.elements:
                fitting.append(read)
            else:
                texts = self.in_words(read.reader), self.in_words(longest[read.key].reader)
                self._anomaly("incompatible order", f"{texts[0]} and {texts[1]} see {read.key} in different orders")
        self.reads = fitting

    def _committed(self) -> set[int]:
        seen = {self.writers[key, element] for key, elements in self.versions.items() for element in elements}
        self._writers_of: dict[str, list[int]] = {}
        for transaction in self.transactions:
            for key in transaction.appends:
                self._writers_of.setdefault(key, []).append(transaction.number)
        sure = {one.number for one in self.transactions if one.call.outcome is Outcome.OK}
        return sure | seen

    def _anomaly(self, name: str, proof: str) -> None:
        self.anomalies.append(Anomaly(name, proof))


def _appends(operation: ListTransaction) -> dict[str, list[int]]:
    appends: dict[str, list[int]] = {}
    for step in operation.steps:
        if isinstance(step, AppendTo):
            appends.setdefault(step.key, []).append(step.element)
    return appends


def _words(step: ReadList | AppendTo) -> str:
    if isinstance(step, AppendTo):
        return f"append {step.key} {step.element}"
    return f"r {step.key} ({shortened(step.elements)})"


def shortened(elements: Sequence[int] | None, most: int = 6) -> str:
    """A list as text. Only the last `most` elements are shown."""
    if elements is None:
        return "?"
    shown = " ".join(str(element) for element in elements[-most:])
    return f"... {shown}" if len(elements) > most else shown
