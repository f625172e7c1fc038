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
directory           Group 0's list of all regions. The files of a node are in its *data directory*.
registry            Group 0's list of all stores.
nonce               A random value that identifies one data directory. A store that has lost its data has a new nonce.
run                 The time from one start of a node to its end. Runs are numbered, to recognise copied disks.

Modules
-------
Begin with `core.ManifestCore`, whose docstring shows how the parts are connected.

Start of the process:
  `__main__`         Opens the data directory, and starts the loop and the status page.
  `bootstrap`        Founds, joins or reopens the store; `identity` records the store's ids and number of workers.
Dispatch:
  `core`             Passes each message and each tick to the responsible part, and returns the messages to send.
  `client_requests`  Passes each request of a client to the handler that a service offers (`client_handlers`).
This node:
  `processes`        Communicates with workers and routers; `compaction` passes on an operator's compaction requests.
  `catalog`          The replicas on this store; `reconciliation` compares them with the directory.
  `moves/`           Moves replicas between the workers of this node.
  `repairs`          Has the replicas of a damaged or full worker replaced; `full_workers` chooses the full worker.
  `former_voters`    Records the votes that this store has given up in a repair, until the regions have them back.
  `scrub`            Checks the files of this process, and passes an operator's scrub request on to the workers.
  `status`           Keeps the last reports of workers and routers; `status_reporter` adds the state of the cluster.
The cluster:
  `group_zero/`      The replica of group 0, the work of its leader, and requests of region leaders.
  `stores/`          Heartbeats, addresses and runs of other stores, and how stores found the cluster, join and leave.
  `heartbeat_parts`  The fields that services add to this store's heartbeats.
  `role_usage`       Adds up the bytes and request rates of each user role, so that routers can enforce quotas.

Like the core of a worker, `core` does no I/O and runs in `nokv.workers.loop`, so the simulator can run it with virtual
time.
"""
