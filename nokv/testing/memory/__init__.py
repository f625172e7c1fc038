"""NoKV in one process, for unit tests of programs that use it: no servers, sockets or threads.

    from nokv.testing import ManualClock, MemoryClient

    def test_a_session_ends_after_an_hour() -> None:
        clock = ManualClock()
        with MemoryClient(clock=clock) as db:
            login(db, "ada")
            clock.advance(3600)
            assert not is_logged_in(db, "ada")

`MemoryClient` and `AsyncMemoryClient` are `nokv.Client` and `nokv.AsyncClient` with all their checks, timeouts, retries
and transactions. They send the same frames as to a node. The store evaluates them by the rules of real nodes
(nokv.mvcc), takes timestamps from the real oracle (nokv.control.leader.tso), and can split its regions while it is
used.

There is only one replica, and nothing is written to disk. `store.unreachable()` and `store.losing_answers()` let calls
fail. Use the `nokv_cluster` fixture to test a program under real faults.

    store = MemoryStore(regions=3)              one store ...
    with MemoryClient(store) as db: ...         ... for any number of clients of either kind, in any number of threads
"""
