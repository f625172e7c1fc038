"""Regions: contiguous key ranges, the rules for changing them, and the table that finds the region of a key.

This package is pure: it has no clock, socket or file, so the same input gives the same result on every replica.
`nokv.workers` applies the changes to data, and `nokv.control` keeps the list of all regions.

Vocabulary
----------
region      A range `start <= key < end` with an id, replicated by a Raft group of its own. Keys are raw user keys in
            byte order. An empty `start` is the lowest key; an empty `end` means that there is no upper bound.
peer        A member of a region's Raft group, on one store. Its id is never used again: a replica that is removed and
            added again is another peer, and gets no messages that were meant for the first one.
epoch       (version, conf_ver). `version` rises with every change of the range, `conf_ver` with every change of the
            replicas. Epochs are compared by `version` first. A request names the epoch that its sender knows, and the
            region refuses any other epoch with EpochNotMatch.
boundary    The key at which a region begins. Schedulers may remove an automatic boundary. They remove a fixed boundary
            only if `schedule.merge_fixed` is on.
route       A region and the store that probably leads it. A wrong route costs a round trip and is never an error.
directory   The list of all regions, which group 0 (the Raft group of the control plane) keeps. The `RouteTable` of a
            client is a partial copy of the directory.
tombstone   The record that remains of a removed replica, so that the same peer cannot come back.

Invariants
----------
- The regions of a cluster tile the key space: no gaps, no overlaps. `tiling_fault` checks that the regions of a
  topology tile the key space.
- When keys pass to another region, the new owner has a higher version than the old one. So of two overlapping regions,
  the one with the higher version is the current one, and two regions with equal versions never overlap.
- A `RouteTable` contains disjoint ranges, and each region id once. A `RouteTable` may have gaps. For a key in a gap,
  the caller asks the directory.
- A replica never leaves the state TOMBSTONE. The state, range and applied index of a replica change in one storage
  transaction.

How a request finds its region
------------------------------
::

    client                                     node                                        group 0
      │ lookup(key) -> route                     │                                            │
      │ gap? ───────────── ROUTES ──────────────────────────────────────────────────────────► │
      │ learn(page) ◄──────────────────────────────────────────────────────────────────────── │
      │ request(region id, epoch) ─────────────► │ router: region id -> worker                │
      │                                          │ worker: checks epoch, range, leadership    │
      │ set_leader              ◄──── OK ─────── │                                            │
      │ apply_not_leader        ◄ NotLeader ──── │ the client tries the named leader          │
      │ apply_epoch_not_match   ◄ EpochNotMatch  │ the answer contains the current regions    │

Example: a client whose routes are out of date
----------------------------------------------
Region 1 covers everything and has version 1. The client has this route.

1. Region 1 splits at "m" into region 1 [, m) v2 and region 2 [m, ) v2.
2. The client asks region 1 v1 for "x" and gets EpochNotMatch with both regions. `put(1 v2)` replaces region 1, and
   `put(2 v2)` fills the gap. The client sends the request to region 2.
3. Region 2 splits at "t", and the client learns region 2 [m, t) v3 and region 3 [t, ) v3. Then a delayed answer with
   region 2 [m, ) v2 arrives. The client ignores the delayed answer, because its version is lower.
4. A NotLeader from store 1 changes the leader of the route only if the table still names store 1. If store 2 has
   answered as the leader in the meantime, the NotLeader is ignored.

Design decisions
----------------
- Routes contain no leader terms. A client with a wrong leader gets NotLeader and corrects it; to save that round trip,
  every reply would need a term.
- This package does not decide when a region is split. `presplit` cuts an empty key space, and `split` cuts at the keys
  that it is given. The schedulers in `nokv.control.schedulers` choose regions and keys.

Modules: `route_table` (finds the region of a key), `lifecycle` (states of a replica), `membership` (changes of
replicas), `split`, `merge`, `presplit` (first regions of a new cluster), `spread` (voters in different failure
domains), and `structures` (keys that belong together).
"""
