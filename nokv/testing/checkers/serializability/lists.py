"""Checks that transactions on append-only lists are strictly serializable, and that atomic operations take effect
exactly once.

A repeated append shows as a duplicate element. A lost append shows as a cycle: the final read began after the append,
but did not see it. The value of a counter does not show which additions it contains, so each addition to a counter also
appends an element to a list. In every read, the counter must then equal the sum of the amounts that belong to the
list's elements. The order of the elements also reveals every earlier value of the counter. In the same way, the list
shows the operands of `min` and `max`.

A `get` outside a transaction does not wait for a commit that is under way, so it may miss an append that precedes it in
the serial order. The `get` must find each append to its key that was acknowledged or read before the `get` began. As
for any other read, the appends that the `get` finds are ordered before it.
"""

from collections.abc import Iterable, Iterator
from itertools import accumulate, groupby

from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call
from nokv.testing.checkers.list_append import dependencies
from nokv.testing.checkers.list_log import ListLog, Place
from nokv.testing.checkers.operations import AppendTo, ListTransaction, ReadList, Step
from nokv.testing.checkers.serializability.cycles import find_cycles


def check_serial_lists(calls: Iterable[Call], *, total_max: int) -> list[Anomaly]:
    """Return every violation. Counters must stay between 0 and `total_max`."""
    log = ListLog(calls)
    gets = {number for number, call, _ in log.transactions if _is_get(call)}
    ordered = [dependency for dependency in dependencies(log) if dependency[0] not in gets]
    cycles = find_cycles([one.call for one in log.transactions], ordered, (), log.in_words)
    amounts = {(step.key, step.element): step.amount for _, step in _steps(log) if isinstance(step, AppendTo)}
    return [
        *log.anomalies,
        *cycles,
        *_stale_gets(log),
        *_incomplete_appends(log),
        *_wrong_totals(log, amounts),
        *_wrong_extremes(log),
        *_passed_bounds(log, amounts, total_max),
    ]


def _steps(log: ListLog) -> Iterator[tuple[int, Step]]:
    for number, call, _ in log.transactions:
        assert isinstance(call.operation, ListTransaction)
        yield from ((number, step) for step in call.operation.steps)


def _is_get(call: Call) -> bool:
    return isinstance(call.operation, ListTransaction) and call.operation.is_single_read


def _stale_gets(log: ListLog) -> Iterator[Anomaly]:
    for get in log.reads:
        if not _is_get(call := log.transactions[get.reader].call):
            continue
        key = get.key
        length = len(get.elements)
        writers = [log.writers[key, element] for element in log.versions.get(key, ())[length:]]
        readers = [read.reader for read in log.reads if read.key == key and len(read.elements) > length]
        for newer in (*writers, *log.unseen_writers(key), *readers):
            if log.transactions[newer].call.precedes(call):
                yield Anomaly("stale get", f"{log.in_words(get.reader)} began after the end of {log.in_words(newer)}")
                break


def _incomplete_appends(log: ListLog) -> Iterator[Anomaly]:
    """Transactions whose elements are not all in the list, together and in their order."""
    for key, elements in log.versions.items():
        for writer, run in groupby(elements, key=lambda element: log.writers[key, element]):
            if list(run) != log.transactions[writer].appends[key]:
                yield Anomaly("incomplete append", f"{key} has only a part of {log.in_words(writer)} in order")


def _wrong_totals(log: ListLog, amounts: dict[Place, int]) -> Iterator[Anomaly]:
    for reader, step in _steps(log):
        if isinstance(step, ReadList) and step.total is not None:
            total = sum(amounts.get((step.key, element), 0) for element in step.elements or ())
            if step.total != total:
                text = f"{log.in_words(reader)} sees {step.total} in the counter of {step.key} instead of {total}"
                yield Anomaly("wrong total", text)


def _wrong_extremes(log: ListLog) -> Iterator[Anomaly]:
    for reader, step in _steps(log):
        if isinstance(step, ReadList) and step.extremes is not None:
            extremes = min(step.elements or (), default=None), max(step.elements or (), default=None)
            if step.extremes != extremes:
                text = f"{log.in_words(reader)} sees {step.extremes} as extremes of {step.key} instead of {extremes}"
                yield Anomaly("wrong extremes", text)


def _passed_bounds(log: ListLog, amounts: dict[Place, int], total_max: int) -> Iterator[Anomaly]:
    for key, elements in log.versions.items():
        for element, total in zip(elements, accumulate(amounts[key, one] for one in elements), strict=True):
            if not 0 <= total <= total_max:
                writer = log.in_words(log.writers[key, element])
                yield Anomaly("bound passed", f"{writer} brought the counter of {key} to {total}")
                break
