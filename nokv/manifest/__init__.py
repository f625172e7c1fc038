"""The manifest process: each node has one. It hosts a replica of group 0 and coordinates the processes of the node.

Group 0 is the Raft group of the control plane; its rules are in `nokv.control`. A manifest process

- answers clients that look for regions, timestamps, ids or the status of the node,
- tells the workers which replicas they serve, and tells the routers which worker serves each replica,
- exchanges a *store heartbeat* with all other manifest processes every second,
- does the work of group 0's leader while its replica leads: it issues timestamps, advances the safe point, runs the
  schedulers, and lets stores join and leave.

Vocabulary
----------
store heartbeat     What a store reports to all other stores: its addresses, the regions that it leads, their load.
worker heartbeat    What a worker reports to the manifest process of its node: its replicas and their state.
report              What a router, or one side of a move between workers, tells the manifest process.
catalog             The list of this store's replicas with the worker that serves each of them.
registry            Group 0's list of all stores.
run                 The time from one start of a node to its end. Runs are numbered, to recognise copied disks.

Modules
-------
`core`              Receives messages and the time, and returns effects. Connects all other modules.
`client_requests`   Answers the requests of clients.
`status_reporter`   Builds the node's status for clients, store heartbeats and the status page.
`__main__`          Opens the data directory, and starts the loop and the status page.
`bootstrap`         Founds, joins or reopens the store; `identity` records its ids and number of workers.
`processes`         Communicates with workers and routers; `status` keeps their last reports.
`catalog`           The replicas on this store; `reconciliation` compares them with group 0's directory.
`repairs`           Decides what a worker with damaged files does, and asks for new replicas.
`group_zero`        The replica of group 0, the work of its leader, and requests of region leaders.
`stores`            Heartbeats, addresses and runs of other stores, and how stores found the cluster, join and leave.
`moves`             Replicas that move between the workers of this node.

Like the core of a worker, `core` does no I/O and runs in `nokv.workers.loop`, so the simulator can run it with virtual
time.
"""
