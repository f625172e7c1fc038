"""Watches: the changes of a key range as they happen (`client.watch`).

A watch is a series of snapshot reads. Its *position* P is a timestamp up to which it has returned all changes. To
advance, the client takes a new timestamp T from the oracle and reads the commits in (P, T] from the leaders of all
regions of the range. The position reaches T only after every region has answered. A leader's notification
of a change only triggers the next read, so a lost notification delays a change, but cannot lose it.

Why no change can arrive below the position
-------------------------------------------
After a region has answered a read at T, each change of the keys that were read is either in the answer or commits above
T. These are the ways in which a change could commit at or below T, and the rule that excludes each of them:

1. One-phase writes (puts, atomic operations, range deletes, the deciding request of a transaction). The leader chooses
   their commit timestamps when it proposes them, above the highest timestamp at which it has accepted a read. Writes
   that it proposed earlier may have lower timestamps, so the read waits until all proposed entries are applied,
   including prewrites (nokv.workers.replica.proposals).
2. Open locks. The transaction of a lock may already have a commit timestamp at or below T. So the region refuses the
   read, unless the lock's start_ts or min_commit_ts is above T, or the lock changes no value (nokv.mvcc.reader). The
   client repeats the read when the lock is committed or rolled back, or its min_commit_ts was raised above T.
3. Locks that are written after the read. Their transaction chooses its commit timestamp after its last prewrite. This
   timestamp comes either from the oracle, which has already issued T, or from the primary's region. In the second case,
   each prewrite returns a minimum, chosen as in rule 1, and the commit is at or above the highest minimum.
4. A new leader does not know the reads of earlier leaders. It proposes no write until the oracle has issued a new
   timestamp to it, which is above T (nokv.workers.replica.timestamp_floor). It answers no read until it has applied the
   entries of earlier terms. A deposed leader cannot answer, because a read needs a lease or a ReadIndex round.
5. A split. The first leader of a new region can inherit the highest read timestamp from the parent's leader on the same
   store; otherwise it follows rule 4. A request with the old epoch is refused, and the client asks the new regions.
6. A merge. The source region is frozen and refuses reads before the target gets its keys. The target's leader then
   waits for a new timestamp as in rule 4 (nokv.workers.region_changes.merges).

The first position needs a *fence*. A region does not learn that the oracle has issued a timestamp: a write that began
earlier can commit below the timestamp until the region is read at that timestamp. So a watch begins with an empty read
of all its regions at a new timestamp, to which the rules above apply. If `since` is older, the watch also returns the
commits above `since`; the program must have read the state up to `since` itself (routing/fences.py). The fence waits
only for locks on primaries. A lock on another key may still commit below the first position, and the watch does not
return that change. But this lock blocks every get and scan of its key, so each later read sees the change.

A watch raises an error instead of skipping changes if garbage collection has passed its position, or if the cluster was
founded again (nokv.client.timestamps).

Modules
-------
window           the changes up to one timestamp, in commit order, with bounded memory
spool            the temporary file in which a window sorts a large backlog
expiries         when the values of a range expire
delivery         what one watch returns, and the position at which it can be continued

These modules send no requests. The others are in higher layers:

_async/twins/watch_reader   requests to the leaders of all regions of a range
_async/twins/watch_hold     keeps garbage collection from passing a feed that catches up
_async/twins/watch_feed     reads a range for all watches of a client that need it
_async/twins/watch          the watch of an asynchronous client
_sync/twins/watch           the twin for threads
_sync/twins/watch_loop      the thread in which an asynchronous client reads for blocking watches
tail                        reads all commits for a continuous backup
"""
