"""Moves of replicas between the workers of one node.

Each worker has its own log and its own engine, so a replica is moved by copying it. The replica is served during the
copy. Requests wait only while the last entries are copied, which takes a few round trips and syncs. The node's
manifest coordinates the move, and its catalog says which worker has the replica::

    manifest                       source worker                          target worker
    StartMove ------------------>  reads the last checkpoint
                                   CopyChunk: records, log entries  --->  writes them into engine and log; applies what
                                                                          the source has applied
                                   continues with new entries       <---  CopyAck: durable, after a checkpoint
                                   if the rest is small: lets the last
                                   requests end and stops the replica
                                   (the pause begins)
                                   CopyChunk: last entries, vote  ----->  writes them, syncs its log
    writes the target into the  <---------------------------------------  MoveProgress: READY
    catalog, durably
    MoveDecision(moved) -------->  deletes log and data, in small steps
    MoveDecision(moved) ----------------------------------------------->  serves the replica (the pause ends)

A crash at any time leaves exactly one replica. Each worker stores a `MoveRecord` for a range in which it has data but
no replica, in the same transaction as the data. When a worker starts, the manifest tells it which replicas the catalog
assigns to it, and the worker completes or undoes interrupted moves (`recover_moves`):

- Until the catalog assigns the replica to the target worker, the replica belongs to the source. After a restart, the
  source serves the replica again, and the target deletes its copy.
- The catalog assigns the replica to the target only when the copy is complete and durable. From then on, the replica
  belongs to the target. The source deletes its own data of the replica.
- A worker that waits for the decision repeats its progress report in every tick. The worker waits as long as
  necessary, because neither a stopped replica nor a complete copy may be used before the decision.
- If the target does not answer or refuses the copy, or if the region changes, the move ends, and the source
  continues to serve the replica. A scheduler may start another move later.

Raft messages to the region are dropped during the pause, and Raft repeats them. A replica that was the leader campaigns
as soon as it starts, and the other replicas elect it without waiting for a timeout.

Modules: `moves` has the steps of a worker, and `source` and `target` have the two ends of a copy. `catch_up` decides
when the rest is small. The stored state is in `nokv.workers.state.move_record`. The package `nokv.manifest.moves` has
the manifest's part, and also moves replicas before a start with another number of workers.
"""
