"""The client library: it turns the calls of a program into requests to the right nodes, and retries them.

Import from `nokv`, not from here::

    import nokv

    with nokv.Client("nokv://127.0.0.1:6658") as db:          # or: async with nokv.AsyncClient(...) as db, and await
        db.put(b"hello", b"world")
        assert db.get(b"hello") == b"world"
        for key, value in db.scan(prefix=b"h"):
            ...

Modules
-------
::

    _async/          the client itself: client (the public methods), reads, lookups, writes, loader, scan, snapshot;
                     transactions/; admin/; request_sender, which finds their leaders and handles their failures
    _sync/           the same for threads, generated from _async by `ops/unasync.py`
    connections/     requests over ZeroMQ: handshake, answers, timeouts, limits in flight
    routing/         region cache, decisions after a failed attempt, key ranges
    batching/        concurrent single-key calls and timestamps in shared requests; start timestamps in blocks
    transactions/    the `Write`, the commit state machine, the write buffer, the decorators
    spaces/          typed views of keys, codecs
    watching/        the changes of a key range as they happen
    older_nodes      what to send instead of a request that an older node, or a leader without timestamps, refuses
    call_context     deadline and history of one call
    deadline         one deadline for all calls of a block
    priority         a low priority for all calls of a block

Where to begin
--------------
::

    How does a write reach its regions?           _async/transactions/commits.py
    When is a request sent again?                 routing/retry.py
    Who wins when two transactions want a key?    transactions/precedence.py

Terms
-----
call        One method call of the program. It has one deadline, which includes all retries: `timeout`, or less inside
            `with nokv.deadline(s)`. Its state is a `CallContext`.
attempt     One request of a call to one store. It may use a part of the call's remaining time.
route       A region with its leader, as the region cache knows it. It may be outdated; then the store refuses.
remedy      What to do after a refusal. `proto.errors.REMEDY` defines it, and `routing/retry.py` applies it.
link        One connection to one node, from the handshake to its end. A new connection is a new link.
oracle      The source of timestamps in group 0. For a write and for a lazy snapshot, the region's leader asks
            it. A write without reads takes its start timestamp from a block that was fetched in advance.

Guarantees
----------
- Every call ends by its deadline, with a result, an error or a cancellation.
- Every request ends exactly once: with an answer, a lost connection, a timeout or a cancellation. A late answer is
  dropped, so a cancelled call cannot affect another one on the same connection.
- A write is applied at most once. All its attempts carry the same start timestamp, by which the store recognises a
  repeated request and returns the first outcome.
- An error says truthfully whether something may have been written. Its `outcome` is "not_applied" only if it is certain
  that nothing was written.
- A timestamp that orders a call is issued after this call began. Batching never returns an older one. The prefetched
  start timestamp of a write without reads only identifies the write.
- The clock, the network and the random source can be replaced: `AsyncClient(dial=..., random=...)` on a loop with
  virtual time runs a whole program deterministically.

How a call works
----------------
::

    db.put(k, v)                                               client            checks k and v, sets the deadline
      │ coalescer.submit(...)                                  async_coalescer   several calls, one request
      │ commit(Write([put]))                                   commits           one region: one_phase
      │ start_ts from the current block                        write_ids         without a block: async_oracle
      ▼
    RequestSender.call ◄───────────────────────┐               request_sender
      │ find_leader(k) -> route, endpoint      │               region_cache
      │ net.request(...)                       │ wait
      ▼                                        │
    outbox of the node's link ── flush ──► one ZeroMQ message  async_net, link, zmq_socket
      :                                        │
    answer by request id ── OK ──► decode ──► done
      │                                        │
      └ refusal, timeout, loss ──► classify ───┘               retry: updates the cache, and says how long to wait
                                     │                         or that the call fails
                                     └─ lock in the way: ask its primary's region, then resolve it (locks)

All requests of one iteration of the event loop leave as one message per node. A call needs no task and no timer of its
own: it waits for one future, and one timer serves all deadlines.

Example: a leader dies during a write
-------------------------------------
Store 1 leads region 7. A program calls `put(b"k", b"v")` with a timeout of 5 s.

1. 0 ms: the call takes start_ts 96 from the client's block of timestamps.
2. 1 ms: the write goes to store 1, which proposes it and dies before it answers.
3. 3 ms: the connection breaks. The attempt ends with LOST_ANSWER. From now on the write may be applied, and store 1 is
   skipped.
4. 3 ms: the client sends the same request to store 2. It answers NotLeader(leader: store 1), and store 3 does the
   same. Now all stores have failed. The client waits, loads the routes again, and tries all stores again.
5. 1.2 s: store 3 is elected. Its log has the entry that store 1 proposed. It finds start_ts 96 already committed and
   answers with that commit. So the write is applied once, and the call returns.
6. If no store had been elected within 5 s: TimeoutError with the outcome "unknown", and the last failure as
   `__cause__`. The error has the key and start_ts 96, so `resolve` can determine the outcome later.

Two clients from one source
---------------------------
The blocking client gives each thread its own connections, so a call needs no other thread: it runs the same links and
sockets on a minimal loop (`connections/thread_loop.py`). The region cache is shared.
Modules that cannot be generated have twins with equal interfaces (`ops/unasync.py`). Both clients have exact types:
no method returns "an awaitable or a value".

Both clients work in the child of a fork (`connections/forks.py`), and in signal handlers, which Python runs in the
middle of other calls.

Not included
------------
- Transparent reconnection of sockets. libzmq would deliver a request long after its caller got an error. Here a lost
  connection ends its requests, and each call decides how to continue.
- Connection pools. Requests are multiplexed by id, so there is nothing to check out or to leak.
- Automatic retries of transactions outside `run`, `attempts` and the decorators. Writes that read nothing are retried
  after a conflict, because the last write wins.
- Pessimistic locks. `lock` and `for_update` make a commit fail, but never block another transaction.
- str keys. A space declares codecs for its keys and values. Everywhere else a str raises a TypeError with a hint.
"""
