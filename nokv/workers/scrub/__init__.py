"""The scrub reads all data in the background. It finds damage that no request has met, and replicas that differ.

    scrubber       when a worker is scrubbed; checks its files, and then has each of its replicas compared
    comparisons    the leader's part: asks all replicas of a region for the hash of one page after the other
    participant    the part of each replica: hashes pages, and keeps the result
    replica_hash   the hash of a page, also for commands

Each page is hashed at one log index. At the same index, all replicas must have the same records, even while the region
is written. The leader chooses the last index of its log, and sends its request before any later entry. So no replica
has passed this index, and each replica hashes the page when it has applied the index. A comparison writes no entry and
wakes no region.

- A failed check of a worker's own files proves damage, and goes to `Worker.damage_found`.
- A difference does not say which replica is right. It is stored and reported, and nothing repairs it automatically.
- A late or lost message makes the leader repeat a page or leave a replica out. It never causes a difference.
"""
