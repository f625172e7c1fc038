"""The texts in replies that a client compares, to choose its next step.

They look like messages for people, but they are codes. **Never change one**: released clients would lose a fallback, or
raise another error. `tests/released/test_texts.py` has their bytes. All other texts of a reply may be reworded, so a
client must compare only those in this module.
"""

from typing import Final

# ---- ServerIsBusy.reason ---------------------------------------------------------------------------------------------

ORACLE_IS_SILENT: Final = "the region's leader gets no timestamp from the oracle"
"""The reason in ServerIsBusy for a request whose client should ask the oracle itself."""
NO_LEASE: Final = "the region's leader has no lease that shows the expected value"
"""The reason in ServerIsBusy for a KV_LEASED_WRITE whose client should check the keys of other regions itself."""
HANDED_BACK: Final = "the coordinator has met an obstacle, and leaves the commit to the client"
"""The reason in ServerIsBusy for a KV_COORDINATED whose client should continue with the same start_ts."""
OVERTAKEN: Final = "a later request of the same connection writes one of the keys"
"""The reason in ServerIsBusy for a stamped write that was still waiting when a later transaction or delete_range of
the same connection wrote one of its keys. The earlier write must not commit after the later one."""
RESERVED: Final = "an older transaction has reserved the key"
"""The reason in ServerIsBusy for a write of a reserved key. Clients of all versions retry after this error type."""
THROTTLED: Final = "throttled: "
"""`ServerIsBusy.reason` begins with this text if a request must wait because of a limit for its user."""
UNKNOWN_RIGHTS: Final = "this node does not know the current access rights yet"
"""The reason in nokv.proto.access.RIGHTS_UNKNOWN."""

# ---- InvalidArgument.field -------------------------------------------------------------------------------------------

PERMISSION: Final = "permission denied"
"""`InvalidArgument.field` has this value if the sender lacks the rights for a request.

A denial is an InvalidArgument because clients of all versions know this error type, and do not repeat the request.
"""
QUOTA: Final = "quota exceeded"
"""`InvalidArgument.field` has this value if a write exceeds the storage quota of a role.

The error is not LimitExceeded, because clients would then try again with smaller batches.
"""
DIFFERENT_WORKERS: Final = "workers"
"""The `field` of the refusal if the two regions are in different workers of a store. Schedulers that get this refusal
move one of the regions. All other refusals have the field "target"."""
START_TS: Final = "start_ts"
"""A write with this refusal may succeed with a new start timestamp."""
CHAOS: Final = "chaos"
"""The node does not allow fault injection."""

# ---- LimitExceeded.what ----------------------------------------------------------------------------------------------

REFRESH_LIMIT: Final = "refresh_visited_max"
"""`LimitExceeded.what` has this value if a commit has too many reads to check in one log entry.

The client can check the reads with RefreshRequests instead.
"""
APPEND_LIMIT: Final = "append_bytes_max"
"""An append would make a value too long. Unlike other limits, this depends on the stored value."""

# ---- parts of a status -----------------------------------------------------------------------------------------------

RECOVER_REMEDY: Final = "stop the other nodes, and run nokv-node recover --data-dir DIR"
"""The remedy if a majority of the nodes is lost for good.

The lost nodes cannot simply be removed, because removing a node needs a majority.
"""
