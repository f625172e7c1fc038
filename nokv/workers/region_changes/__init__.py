"""Changes of regions: splits, merges, changes of members, and the end of replicas that were removed.

Each of these changes is decided by an entry in the log of the region. All replicas apply it and get the same result.
The region's description and the applied index are written in one transaction of the engine. So after a crash, either
both include the entry or neither does. If neither does, the replica applies the entry again.

A request comes from a client, or from a scheduler of group 0's leader (`scheduler_steps`). Clients and schedulers send
their requests to the leader of the region, which replies. A request contains the region's epoch as the sender knows it.
If the region has another epoch, the request is refused with the current description of the region.

A split (`splits`)
------------------
::

    client                leader of the region                       group 0
    SplitRequest  ----->  checks the keys; PeerIdsRequest  ------->  allocates ids for the new regions and replicas
                          proposes Split(keys, first id)  <--------  PeerIdsGrant
                          every replica applies it: writes the descriptions of all parts, and starts its replicas of the
                          new regions; on the leader's store, these replicas campaign at once
    SplitReply    <-----  the leader has applied it

- The leader fails before it has proposed the entry: the client gets NotLeader, or no answer, and repeats the request.
  Unused ids are lost.
- The leader fails after it has proposed the entry: the outcome is unknown to the client. If the client repeats the
  request with the new epoch, keys at which regions already begin are skipped.
- A store crashes before a checkpoint contains the split: the store applies the entry again. The logs of the new regions
  still exist, with the votes that their replicas have given.
- A store misses the split, because the entry is no longer in any log: the store's manifest finds the new region in the
  directory and lets a worker create a replica without data. The leader of the new region sends it a snapshot.

A merge (`merge_requests`, `merges`, `state.merge_entries`)
-----------------------------------------------------------
The *source* disappears, and its neighbour, the *target*, gets its keys. Both have replicas on the same stores::

    leader of the source                                     leader of the target
    asks all stores whether one worker serves both regions;
    waits until no replica lags too far
    proposes PrepareMerge: the source is frozen, that is,
    it serves nobody and its data is final  -------------->  sees the frozen replica of the source on its own store;
                                                             proposes CommitMerge with the source's last entries
                                                             every replica applies it: the description gets the range of
                                                             both, the source's replica on this store ends, and its data
                                                             stays where it is
    proposes RollbackMerge, if the target has changed in
    another way: the source serves again

No process stores the state of a merge. Each step follows from what the logs of both regions contain.

- A leader fails at any point: the next leader of the same region continues the merge.
- A replica of the source lags: CommitMerge contains the entries that this replica may lack, so the merge can always be
  completed.
- The target's leader no longer has the entries that CommitMerge must contain: the leader proposes CancelMerge, which
  changes the target's epoch, and the source is rolled back.
- A store crashes before a checkpoint contains the merge: both replicas exist again, and the target's log applies the
  merge again. Therefore the log of the source's replica is deleted only after a checkpoint contains the merge.
- A store misses the merge: a snapshot of the target ends the source's replica on this store.

`merges` explains why reads stay linearizable.

A change of members (`membership`, `replica.conf_changes`)
----------------------------------------------------------
::

    client                      leader of the region
    ChangePeersRequest  ----->  waits up to WAIT_MS_MAX until the change is possible: group 0 has given an id for a new
                                replica, a learner has caught up, enough voters answer, and the leader itself would keep
                                its vote (otherwise it transfers its leadership)
                                proposes a Raft configuration change that contains the new description
                                every replica applies it
    ChangePeersReply    <-----  the leader has applied it

A change of several voters goes through a joint configuration, which the leader leaves by a second entry. To replace a
replica, a client adds a learner, and then promotes it and removes the old replica in one step.

- The new learner has no replica yet: the manifest of its store finds the region in the directory and lets a worker
  create a replica without data. The leader sends a snapshot to this replica.
- The leader fails: the next leader leaves a joint configuration too. Leaving a joint configuration needs majorities of
  both the old and the new voters.

The end of a removed replica (`replica_removal`)
------------------------------------------------
::

    leader of the region                                      store of the removed replica
    has applied the removal; commits another entry, so that
    a majority of the remaining voters durably knows it
    reports the new description to the directory, and sends
    PeerRemoved  ------------------------------------------>  writes a tombstone; deletes the data in small steps, and
                                                              the log after a checkpoint

The removed replica still votes until it receives PeerRemoved. If the remaining replicas lost the removal in a power
failure, they would need this vote to commit the entry again. If PeerRemoved is lost, the manifest on the removed
replica's store finds the removal in the directory and sends PeerRemoved to its worker. If the store crashes during the
removal, it resumes the removal from the tombstone and the move record of the range (nokv.workers.region_changes.moves).

Moves between workers (`moves`)
-------------------------------
A replica can move to another worker of its store. A move changes only one store, so it needs no entry in the log.
"""
