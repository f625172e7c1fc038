"""Control plane: the rules of group 0, the Raft group that decides what all regions must agree on.

The manifest process of every store hosts a replica of group 0 (region id 0). So a cluster needs no separate placement
driver or timestamp service, and both functions are available as long as a majority of the voters runs. This package is
pure and deterministic: it has the state machine and the decisions of the leader. `nokv.manifest` runs the state machine
and the decisions, and does the I/O.

Vocabulary
----------
group 0     The Raft group of the control plane. The log of group 0 contains only `ControlCommand`s.
directory   The list of all regions with id, range, epoch and replicas. The leaders in the directory are hints, and are
            not replicated.
registry    The list of all stores with their addresses and states.
oracle      Issues timestamps. Only the leader of group 0 runs the oracle.
window      The timestamps that the oracle may still issue. The window ends at `until` of the newest committed
            ExtendTsoWindow.
physical    The upper 46 bits of a timestamp: milliseconds since 1970. The lower 18 bits are a counter.
safe point  Nobody reads below this timestamp. Old versions below the safe point can be collected.

What group 0 decides
--------------------
The log entries of group 0 decide

- which ids are taken (AllocIds), and up to which timestamp a leader may issue (ExtendTsoWindow),
- which stores exist and in which state (RegisterStore, ChangeStore), and where they are reached (PutStore),
- which description of a region is the newest one (PutRegion),
- who still reads old versions (HoldSafePoint), where the safe point is (AdvanceSafePoint), and up to where old versions
  may be collected (AdvanceCollection),
- which data format the nodes may write (RaiseFormat),
- the *cluster records*, which hold users, roles, labels and cluster-wide settings (ChangeRecords).

The log of a region decides about its leader, its entries, its range, its replicas and its transactions. The leader of
the region reports the result, and group 0 records it if the epoch is newer. Group 0 may therefore be out of date, but
this never makes a region wrong: a replica checks requests against the epoch that it has applied itself. While group 0
has no leader, regions continue to serve every request that needs no new timestamp.

Invariants
----------
- No timestamp is issued twice, whatever leaders, clocks and restarts do. Issued timestamps are multiples of TS_STEP.
- A timestamp is higher than every timestamp that was answered before it was requested.
- No id is issued twice. Ids can be lost, when a reply is lost for example.
- `tso_ahead` and `next_id` never decrease, neither by a command nor by a snapshot.
- Regions in the directory are disjoint. A newer epoch replaces a description; versions are compared first.
- Applying a command changes only the open transaction of the engine. The caller writes the applied index into the same
  transaction. So a checkpoint has both the state and the applied index of an entry, or neither, and an entry that is in
  the checkpoint is not applied again.

Why no timestamp is issued twice
--------------------------------
Before a leader issues timestamps, it commits ExtendTsoWindow(until) in its own term, and it issues only below `until`.
The leader learns that ExtendTsoWindow is committed by applying it. Let A and B be two leaders, B in the later term.

1. B begins to issue only after it has applied an entry of its own term. By then B has applied all earlier entries too.
   By Raft's leader completeness, B's log includes every entry that A could know to be committed.
2. So every window from which A has issued ends at or below the `tso_ahead` of B.
3. B issues only at or above this `tso_ahead`, unless the newest window was released. In that case B begins at the
   release's `unused_from`, which is also above every issued timestamp (see "Why an orderly change of the leader does
   not move time"). No clock is part of the argument.

If A becomes the leader again before it has noticed B, it applies B's ExtendTsoWindow before it serves anything in its
new term. The entry names its proposer, so A sees that the window is not its own. A's oracle stops, and A must restart
the oracle with the new `tso_ahead`. A could not recognise its own window by `until` alone, because two leaders can
request the same `until`.

Why timestamps also rise in real time
-------------------------------------
Suppose that A was replaced without noticing it, and still has a window. B has answered a client with 900. If A then
answered another client with 500, a transaction that began later would read an older state. So a leader issues
timestamps only while it has the **leader lease** of group 0 (nokv.workers.replica.lease): no other leader can be
elected until the lease ends.

- The lease uses a clock that also counts the time in which the machine is suspended. The lease is checked with a
  reading of this clock taken *after* the request arrived, ideally after the timestamps were issued. If the process is
  suspended between this check and the reply, the client gets a late answer to an old request, which is correct: the
  timestamp was the newest one at some moment between request and reply.
- No clock counts the time in which a hypervisor has paused a virtual machine. If the hypervisor may pause your nodes,
  set `raft.leases=false`.
- Without a lease (switched off, or during a leader transfer), requests wait for a ReadIndex round that begins after
  they arrived, like reads.

Example: the leader of group 0 changes
--------------------------------------
::

    store 1 (leader, term 4)             group 0's log                           store 2
    issues 1000..1040                    ExtendTsoWindow(5000) @4 committed      follower: tso_ahead 5000
    --- loses its connections ---
    issues 1100 while it has the lease   ExtendTsoWindow(8000) @4 not committed  starts an election after the lease
    the lease ends: issues nothing       "" @5 committed                         leader in term 5: lead(5000)
                                         ExtendTsoWindow(9000) @5 committed      window_committed(9000)
                                                                                 issues from max(5000, its clock)
    reconnects as a follower in term 5   ExtendTsoWindow(8000) is overwritten

Timestamps between 1100 and 5000 are never used. With a window of 3 s, timestamps can be up to 3 s ahead of the clock
after a crash of the leader.

Why an orderly change of the leader does not move time
------------------------------------------------------
Before a leader transfers its leadership or ends, it stops its oracle and *releases* its window: it proposes
ExtendTsoWindow(until, unused_from), with the highest `until` that it has proposed and the next timestamp that it would
have issued. The next leader begins at `unused_from` if `until` is still the `tso_ahead`.

- The oracle stops before the release is proposed, and starts again only after the release is applied or lost. So when
  the release is applied, no timestamp at or above `unused_from` has been issued.
- Every later window ends above `until`. A leader must commit such a window before it issues a timestamp, and that
  window raises `tso_ahead`. So no further leader can begin at the same `unused_from`.
- If the release is lost, the next leader begins at
  `tso_ahead`.

Clocks
------
The order of timestamps needs no clock. The physical part of timestamps exists so that the age of a lock and the expiry
of a value can be computed. The oracle has its own clock, which never goes back. It moves only by a monotonic clock, and
by the time of the majority of group 0's voters (`stores.majority_clock`). If the oracle followed the wall clock of its
leader, one store with a clock two hours ahead would expire all values that are due in the next two hours.

- The majority is ahead of the oracle: the oracle's clock jumps to its time. The cluster may have been off for a month.
- The majority is behind, after a crash of the leader for example: the oracle's clock runs at half speed until the
  majority has caught up. The oracle's clock must not stand still. If the clock stood still, a quiet cluster would need
  hours to use up the 16,384 timestamps of a millisecond, and until then no lock would expire.
- Too few clocks are known, because the leader has just started: the oracle waits for up to two heartbeats, and then
  continues from its last window at normal speed. A new cluster waits until it knows the majority's time.
- Most clocks jump ahead by a year: the oracle follows, because this looks like a cluster that was off for a year.
  Values and locks that exist at that moment expire early, and transactions start again. Readings beyond the year 3084
  (PHYSICAL_MS_MAX) are not followed, because a single such reading could exhaust the 46 bits for ever.

Jumps of the clocks are counted, and `status` and `doctor` name a node whose clock differs from the majority's time.

TS_STEP: timestamps for one-phase commits
-----------------------------------------
A one-phase commit needs only one timestamp S from the oracle: its start timestamp, or for a stamped write (below) a
timestamp that the region's leader has requested. The leader derives the commit timestamp from S. The commit timestamp
must be above S, different from all start timestamps, and below every timestamp that is issued later, so that
transactions that begin after the reply see the value.

Issued timestamps are multiples of 16 (TS_STEP). So S + 1 to S + 15 meet all three conditions. If the key already has a
newer commit, a blind write may get a higher commit timestamp, up to 15 above the newest timestamp that the leader of
the region knows to be issued (`ts_limit` in nokv.proto.replication.command). A new leader of a region knows no issued
timestamp, so it first requests one from the oracle (PEER_TSO). That timestamp is above all reads that earlier leaders
have answered.

Stamped writes: one message for a write that has read nothing
----------------------------------------------------------------
The start timestamp of such a write has two tasks. First, it identifies the write, so it must be unique and above the
safe point. Second, it puts the commit above all acknowledged commits, so it must be issued after the call began.

A *stamped* write uses a separate timestamp for each task. Its start timestamp S comes from a block that the client
has fetched in advance (nokv.client.batching.write_ids). The region's leader requests a timestamp T after the write has
arrived, and chooses the commit timestamp as for a write that began at T (nokv.workers.timestamps.write_timestamps). The
log entry looks like that of any other one-phase commit.

- Order. A write that was acknowledged before this call began has committed below every timestamp issued since, and so
  below T. This holds in all regions, so no snapshot shows the later write without the earlier one.
- Exactly once. Every attempt gets another T, but has the same S, and regions recognise a write only by key and S.
  Recognising a repeated write does not depend on the age of S, on the leader, or on splits and merges. If the outcome
  is unknown, CheckTxnStatus finds it by S, as for any other write.
- Reads and watches. The commit timestamp is chosen when the entry is proposed, above all reads until then. So a write
  that still waits for T will commit above the current reads, and these reads need not wait for it.
- Frequent writes of one key. Each write has its own T, and so has 15 possible commit timestamps.
- Expiry counts from the commit timestamp. The write takes no lock, so no lifetime is computed from S.
- If S is below the safe point, or not below T, the write is refused. Unless an earlier attempt may have been applied,
  the client starts again with a new timestamp.
- If the leader gets no T, the client asks the oracle itself. If an earlier attempt may have
  been applied, the client keeps S, and first reads the key at the new timestamp. That read forces all later commits of
  the key above the new timestamp, which therefore takes the place of T.

Design decisions
----------------
- Followers issue no timestamps, and there are no local oracles: different sources would break the order.
- The oracle writes one log entry for each half window, about every 1.5 s while timestamps are requested, and none for a
  single request.
- Leaders and measurements of regions are not in the log, because they change often and a wrong hint costs one round
  trip.

Modules
-------
- `replicated`: the state machine and its parts.
- `leader`: the oracle, and the other decisions of the leader about group 0 itself.
- `planner`: the passes in which `schedulers` plan changes of regions from a `cluster_view`, to which `observations` add
  the past. `work` lets a pass pause.
- `execution`: the operations that carry out the plans.
- `stores`: the heartbeats, which every store receives, and the time of the majority.
"""
