"""The Redis gateway: it accepts Redis commands and executes them on a NoKV cluster through the NoKV client.

    redis-cli, redis-py ... --RESP--> server.py -- resp.py: requests --> session.py --> commands/ --client--> nodes
                                          | <-------------- replies in order ------------- |

The layers, from the lowest to the highest. Each imports only those before it:

    resp.py            parses requests and encodes replies
    arguments.py       parses the arguments of commands
    command_info.py    which arguments of a command are keys, and whether it writes
    metrics.py         the counters of the gateway
    progress.py        whether the cluster makes progress while commands wait
    cluster_clock.py   the wall clock, limited by the time of the cluster
    outcomes.py        finds out whether a write without an answer was applied
    notes.py           shares cursors, scripts and the counts of subscribers with other gateways
    databases.py       the prefixes of the numbered databases
    fairness/          divides time, memory and connections between users and connections
    clients/           whether a command may start or commit, and what a client may repeat
    request_timer.py   one deadline for requests that arrive together
    security/          certificates, passwords, and the permissions of the user who has logged in
    lua/               scripts, in child processes
    data/              strings and collections as keys of the store
    patterns.py        the patterns of KEYS, SCAN and PSUBSCRIBE
    waiting/           wakes blocked commands and subscribers
    call.py            the argument of each command's function, with the state of the connection
    requests.py        checks a request, and puts its keys into their database
    types/             the commands of each type
    sweeping/          removes the elements of deleted collections
    commands/          the other commands, and the table of all commands
    batching/          lets the jobs that wait for the same keys share a transaction
    execution.py       turns requests into jobs, and runs their commands
    blocking.py        repeats a blocking command until it has a result
    session.py         the requests of a connection: pipelining, MULTI and WATCH
    peers.py           tells Sentinel clients which other gateways are alive
    tcp.py             what the kernel knows about a connection
    listener.py        accepts connections: their number, keepalive, TLS handshakes
    server.py          one connection: bytes and their limits

Terms

- A *name* is a key of Redis. Its value is stored under one or more keys of the store (data/layout.py).
- A *collection* is a hash, list, set, sorted set or stream. Each of its elements has a *subkey*.
- A *job* is what one connection executes at a time. A *batch* is a group of jobs that share a transaction.
- A *sweep* removes the elements of a deleted, expired or trimmed collection in the background.
- A *note* is a value that nodes keep in memory, so that other gateways can read it (notes.py).
- A *stall* is a time in which the gateway was paused, or cut off from the cluster (clients/stalls.py).

Guarantees
- NoKV clients and Redis clients see the same strings, counters and expiry times.
- A connection gets one reply per request, in order. At the time of the reply, the effect is durable on a
  majority. An error says whether the request may have been applied.
- The requests of one connection take effect in their order. Consecutive commands on keys share a commit.
- The commands between MULTI and EXEC take effect together or not at all. As in Redis, a command on a value of the wrong
  type fails without affecting the others.
- A connection can do no more than its user may, and a withdrawn right ends within 5 s (security/).
- A request starts within a time limit (request_timer.py), or it is refused. No request starts
  or begins its commit after its client has given up (clients/presence.py). So clients can repeat requests after a
  timeout.

Unknown commands lead to the same error as in Redis.
"""
