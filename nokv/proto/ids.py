"""Types for ids and timestamps. Each kind of integer has its own type, so that the type checker finds mix-ups such as a
peer id in place of a store id.

All ids are > 0 except GROUP_ZERO, the region id of the control plane. For all other ids, 0 means "none". nokv.control
allocates ids and issues timestamps.
"""

from typing import Final, NewType

ClusterId = NewType("ClusterId", int)
StoreId = NewType("StoreId", int)
"""Permanent id of a node in the cluster. Messages between nodes are addressed to store ids."""
WorkerId = NewType("WorkerId", int)
"""Index of a worker inside its node, from 0."""
RegionId = NewType("RegionId", int)
"""Id of a key range and of the Raft group that replicates it."""
PeerId = NewType("PeerId", int)
"""Id of one replica of one region. Peer ids are never used again: a replica that is removed and added again gets a new
id."""
Incarnation = NewType("Incarnation", int)
"""Random 63-bit number for one start of a process, or of a replica in a process. The random number distinguishes a
start from earlier starts."""

Term = NewType("Term", int)
LogIndex = NewType("LogIndex", int)
Ts = NewType("Ts", int)
"""Timestamp of the oracle: physical milliseconds shifted left by TS_LOGICAL_BITS, plus a logical counter. 64 bits,
unsigned."""

GROUP_ZERO: Final = RegionId(0)
"""Region id of the control plane's Raft group, which every manifest process hosts."""

U64_MAX: Final = (1 << 64) - 1

TS_LOGICAL_BITS: Final = 18
TS_STEP: Final = 16
"""Distance between two timestamps of the oracle. A region leader may assign the timestamps between them to one-phase
writes, so such a commit timestamp is never equal to a timestamp of the oracle. Such a commit timestamp may be equal to
the start timestamp of a repeated commit, see `repeated_start_ts`."""
LATEST: Final = Ts(U64_MAX)
"""Timestamp of a linearizable read of a single key: the read returns the newest committed version, whatever its
timestamp."""


def ts_of(physical_ms: int, logical: int = 0) -> Ts:
    """The timestamp for a physical time in milliseconds and a logical counter below 2**18."""
    assert 0 <= logical < 1 << TS_LOGICAL_BITS
    return Ts((physical_ms << TS_LOGICAL_BITS) + logical)


def start_of_step(ts: Ts) -> Ts:
    """The timestamp of the oracle at or just below `ts`. A *step* is such a timestamp and the 15 that follow it."""
    return Ts(ts - ts % TS_STEP)


def end_of_step(ts: Ts) -> Ts:
    """The last timestamp in the step of `ts`."""
    return Ts(ts - ts % TS_STEP + TS_STEP - 1)


def repeated_start_ts(start_ts: Ts) -> Ts:
    """The start timestamp with which a transaction repeats its commit, after a refusal has rolled back `start_ts`.

    A start_ts is both the id and the snapshot of a transaction. The repetition needs a new id with the same snapshot.
    `start_ts - 1` sees the same data, and no other transaction uses it, because the oracle never issues it. nokv.mvcc
    explains why this is safe. A blind write has no snapshot, so 0 stays 0.
    """
    return Ts(max(0, start_ts - 1))


def physical_ms(ts: Ts) -> int:
    """The physical part of a timestamp, in milliseconds since the epoch."""
    return ts >> TS_LOGICAL_BITS
