"""Chooses the protocol that commits a write. `_async/transactions/commits.py` runs it, and asks again if it declines.

A commit in one request is the cheapest protocol. The others are forms of the *general protocol*, which takes locks.
"""

from enum import Enum

from nokv.client.limits import Limits
from nokv.client.routing.silent_oracle import LeaderTimestamps
from nokv.client.transactions.write import Declined
from nokv.commits.attempt import CommitAttempt
from nokv.proto import coordination
from nokv.proto.frame import Kind
from nokv.proto.region import Region


class CommitProtocol(Enum):
    """The ways to commit a write, from the cheapest to the most general."""

    ONE_REQUEST = "one log entry checks and applies the write, without locks"
    COORDINATED = "one request; the leader of the primary's region takes the locks and commits"
    LOCKS = "read the conditions, lock the keys in other regions, and commit in one request to the primary's region"
    TWO_PHASES = "read the conditions, lock all keys, take a timestamp, and commit the primary"


def choose_protocol(
    attempt: CommitAttempt,
    region: Region | None,
    limits: Limits,
    leader_timestamps: LeaderTimestamps,
    declined: Declined | None = None,
) -> CommitProtocol:
    """The cheapest protocol that can commit the write.

    Args:
        region: the region of the primary. If it is None, a commit in one request finds out whether it is possible.
        declined: why a commit in one request has failed, if it was tried.
    """
    declined = declined or _obstacle_to_one_request(attempt, region, limits, leader_timestamps)
    if declined is None:
        return CommitProtocol.ONE_REQUEST

    lacks_lease = declined is Declined.NOT_STAMPED and bool(attempt.leased)
    if lacks_lease or declined in (Declined.TOO_LARGE, Declined.TOO_LATE):
        return CommitProtocol.TWO_PHASES

    is_small = len(attempt.mutations) <= coordination.KEYS_MAX and attempt.size_bytes <= coordination.BYTES_MAX
    is_offered = not limits.lacks_coordinator and leader_timestamps.allows(Kind.KV_COORDINATED)
    return (
        CommitProtocol.COORDINATED
        if is_small and is_offered and declined is not Declined.NOT_STAMPED
        else CommitProtocol.LOCKS
    )


def _obstacle_to_one_request(
    attempt: CommitAttempt, region: Region | None, limits: Limits, leader_timestamps: LeaderTimestamps
) -> Declined | None:
    if len(attempt.mutations) > limits.txn_keys_max or attempt.size_bytes > limits.txn_bytes_max:
        return Declined.TOO_LARGE
    # A blind write without conditions may exceed the usual size of a log entry, because locks would cost more.
    if (attempt.snapshot_ts or attempt.conditions) and not attempt.fits_entry:
        return Declined.TOO_LARGE

    if region is None:
        return None
    if not attempt.lies_in(region):
        return Declined.MANY_REGIONS

    # A plain request carries a timestamp of the client and no conditions.
    stamped_kind, plain_kind = attempt.request_kinds()
    if not plain_kind and (attempt.stamp_ts or not leader_timestamps.allows(stamped_kind)):
        return Declined.NOT_STAMPED
    return None
