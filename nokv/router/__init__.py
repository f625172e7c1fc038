"""The router processes of a node. A router receives messages of clients and other stores, and forwards them by region
to the node's workers and its manifest. It decodes requests for keys only to check access control.

A node with many workers has several routers on the same two ports (nokv.runtime.ports). Each connection stays with one
router, and each router has a link to each worker and to the manifest. Routers share nothing.

::

    clients ── tcp ──► client plane ─┐                             ┌─► worker 0 .. n-1   "w<i>"
    stores  ── tcp ──► peer plane  ──┼─► Dispatcher ─► link ───────┼─► manifest          "m"
                                     └─◄ replies   ◄───────────────┘

- `dispatch`      decides for each frame: forward it, answer it, or drop and count it (pure)
- `frames`        finds the receivers of the frames in a message (pure)
- `timestamps`    combines the timestamp requests of clients into one request to the oracle (pure)
- `queues`        bounded queues for receivers that do not read fast enough (pure)
- `unread`        counts the bytes of the replies that wait in libzmq
- `client_hello`  checks the first frame of clients and stores: protocol, cluster and store ids (pure)
- `probation`     stops a node that has bootstrapped a second cluster
- `auth`          decides which CURVE keys may connect (pure)
- `guard`         checks the permissions of requests, and hides the keys of others in replies (pure)
- `curve`         key files and key pairs
- `allow_lists`   follows changes of the lists of allowed keys
- `sockets`       creates all sockets, with all options set explicitly
- `link`          messages over the Unix sockets between the processes of the node
- `loop`          polls the sockets, reads, dispatches, and sends
- `__main__`      arguments, signals, exit codes

Messages on the link are `[address, frames, address, frames, ...]` in both directions. Towards a worker, an address
names the origin of the frames; in messages of a worker, it names their destination. `nokv.proto.replication.link`
lists the addresses. With CURVE, the manifest also gets the public key of a sending store, after the address
(TO_OWN_STORE or MISDIRECTED).

Raft messages and other one-way frames may be dropped, since their senders repeat them. Replies to clients that do not
read may be dropped too. The router never drops a client's request silently: it forwards the request, or answers with a
typed error. The request can still be lost if a process dies or a connection breaks.
"""
