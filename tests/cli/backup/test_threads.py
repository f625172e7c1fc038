"""Reading ahead gives the results of `map`, and its end never blocks."""

import threading

from nokv.backup.locations.threads import read_ahead


def test_results_keep_their_order_and_a_failed_read_is_repeated_by_the_caller() -> None:
    caller = threading.current_thread()

    def read(item: int) -> int:
        if item == 3 and threading.current_thread() is not caller:
            raise OSError("the server is busy")
        return -item

    assert list(read_ahead(read, range(10), 4)) == [-item for item in range(10)]


def test_a_dropped_iterator_does_not_wait_for_its_threads_which_end_by_themselves() -> None:
    has_begun, is_dropped = threading.Event(), threading.Event()
    threads, saw_drop = [], []

    def read(item: int) -> int:
        if item:
            threads.append(threading.current_thread())
            has_begun.set()
            saw_drop.append(is_dropped.wait(10))
        return item

    results = read_ahead(read, range(2), 2)
    next(results)
    has_begun.wait()

    del results
    is_dropped.set()

    threads[0].join()
    assert saw_drop == [True]
