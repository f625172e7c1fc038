"""The Redis gateway: it accepts Redis commands and executes them on a NoKV cluster through the NoKV client.

    redis-cli, redis-py ... --RESP--> server.py -- resp.py: requests --> session.py --> commands/ --client--> nodes
                                          | <-------------- replies in order ------------- |

    listener              accepts connections: their number, keepalive, TLS handshakes
    server                one connection: bytes and their limits
    session               the requests of a connection: pipelining, MULTI and WATCH
    requests              checks a request, and puts its keys into their database
    execution             turns requests into jobs, and runs their commands
    batching/             lets the jobs that wait for the same keys share a transaction
    commands/, types/     the table of commands, and the function of each command
    data/                 strings and collections as keys of the store
    lua/                  scripts, in child processes
    waiting/              blocked commands and subscribers
    notes                 shares cursors, scripts and the counts of subscribers with other gateways
    peers                 tells Sentinel clients which other gateways are alive
    security/             certificates, passwords, and the rights of the user who has logged in
    call                  the arguments of these functions, with the state of the connection
    outcomes              finds out whether a write without an answer was applied
    request_timer         one deadline for requests that arrive together
    clients/              whether a command may start or commit, and what a client may repeat
    progress              whether the cluster makes progress while commands wait
    fairness/             divides time, memory and connections between users and connections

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
