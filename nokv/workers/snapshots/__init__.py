"""Snapshots: the state of a region, sent to a replica that lacks entries which are no longer in the leader's log.

A replica that needs a snapshot is new, or was unreachable for a long time. A snapshot may be larger than memory, so it
is sent and installed in chunks, while both stores serve their other regions::

    leader                                              lagging replica
    Raft requests a snapshot at index N; opens the
    last checkpoint, which must have applied index N
    SnapshotChunk 0: header and first records  ------>  checks that no other replica here has keys of its range
                                                        stages the chunk beside the present state of the replica
    a window of chunks without an ack           <-----  SnapshotAck: the next chunk that it wants, and the window
    ...
    last chunk  ------------------------------------->  stages it; after a checkpoint contains all chunks:
                                        <-------------  SnapshotAck: complete
                                                        offers the snapshot to Raft, which accepts it and writes this
                                                        decision to the log
                                                        deletes the old state and installs the chunks, step by step
    Raft continues with entry N + 1     <-------------  Raft's own acknowledgement

A new replica has no state to keep, so it installs each chunk as it arrives. When Raft has accepted the snapshot,
nothing is left to do.

What survives a crash:

- The receiver restarts before Raft has accepted the snapshot: the replica has its old state, and the transfer
  continues with the first chunk that no checkpoint contains.
- The receiver restarts after Raft has accepted the snapshot: the remaining chunks are installed before the
  replica is served (nokv.workers.replica.startup). Each step of the installation stores its progress in the
  same transaction, so nothing is lost or installed twice.
- The leader restarts or loses its leadership: the next leader begins another snapshot, and the staged chunks
  are dropped.
- A chunk or an acknowledgement is lost: the message is repeated after a second without a response.

Modules: `sender` and `receiver` transfer snapshots, and a token bucket keeps their rates below
`raft.snapshot_bytes_per_s`. nokv.workers.base.pacing makes them yield to requests. nokv.storage.snapshot has the format
of the chunks and the installation.
"""
