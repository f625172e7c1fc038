"""The data format of a cluster: which log entries and records its nodes may write. A node that does not know a log
entry skips it, so new entries are used only when no older node can ever apply them.

1   version 0.1.0 and later
2   version 0.3.0 and later: the requests of kv.FORMAT_2_KINDS, and the locks of updates
3   version 0.3.0 and later: cluster records (nokv.proto.replication.cluster_records)
4   version 0.4.0 and later: conditional writes and sequences (kv.FORMAT_OF), and limits of roles
5   version 0.5.0 and later: writes that name, keep or check an expiry (kv.Until, updates.Assign, kv.WithExpiry),
    commits that name their secondaries (kv.Secondaries), and holds with a user and a purpose
6   version 0.6.0 and later: claims of items in another region (kv.Claim.listed_ts), closed locks
    (kv.TxnHeartbeatRequest), and the placeholders of large Redis strings
7   version 0.7.0 and later: the scrub and its messages, and claims that join or leave a line (kv.Line)

nokv.control.replicated.data_format has the rules for raising the format.
"""

from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from nokv.proto.ids import StoreId

FIRST_FORMAT: Final = 1
"""The default in all messages, because the versions that know only this format do not send it."""
CONDITIONS_FORMAT: Final = 4
EXPIRY_FORMAT: Final = 5
SECONDARIES_FORMAT: Final = 5
HOLD_OWNER_FORMAT: Final = 5
WIDE_LOOKUP_FORMAT: Final = 5
LARGE_ENTRIES_FORMAT: Final = 5
"""From this format on, the Redis gateway stores long names, large values and distant expiry times."""
LISTED_CLAIM_FORMAT: Final = 6
LONG_TXN_FORMAT: Final = 6
"""From this format on, transactions can renew reservations of any size, and readers can read past the locks of a
transaction until the transaction closes them (kv.TxnHeartbeatRequest).
"""
PLACEHOLDER_FORMAT: Final = 6
LINE_FORMAT: Final = 7
SCRUB_FORMAT: Final = 7
IPV6_FORMAT: Final = 7
"""Nodes that know this format can connect to IPv6 addresses."""
DISK_SHARES_FORMAT: Final = 7
"""From this format on, replicas are balanced by the size of the disks.

This needs a data format because the scheduler of an older node would undo these moves.
"""
NEWEST_FORMAT: Final = 7
"""The highest format that this version knows."""
HOLD_SETTING: Final = "node.hold_data_format"
RAISE_COMMAND: Final = "nokv-node ctl data-format --raise"


class NodeFormats(Struct, array_like=True, frozen=True):
    """The data formats of a node, in its status and its heartbeats."""

    known: int = FIRST_FORMAT
    """The highest format that all processes of the node know, or 0 until every worker has reported.

    If HOLD_SETTING forbids raising the format, the node reports the format of its data directory instead. A leader of
    version 0.3, which does not know the setting, then takes the node for an older version and does not raise the
    format.
    """
    directory: int = FIRST_FORMAT
    """The format that is recorded in the node's data directory.

    A version that does not know this format refuses to start.
    """
    cluster: int = FIRST_FORMAT
    """The format that group 0 has recorded, as far as this node knows."""
    wanted: int = 0
    """The format to which this node, as group 0's leader, asks all nodes to raise their data directories.

    Otherwise 0.
    """
    withheld: int = 0
    """The highest format that the node really knows, if HOLD_SETTING makes `known` report a lower one. Otherwise 0."""
    released: int = 0
    """The format that an operator has requested, if this node leads group 0.

    HOLD_SETTING does not apply up to this format.
    """

    @property
    def highest(self) -> int:
        """The highest format that all processes of the node know, whether it is held back or not."""
        return self.withheld or self.known


def is_being_raised(nodes: Sequence[NodeFormats]) -> bool:
    """Whether the directories of all nodes have a format that some node does not use yet, as in a new cluster.

    Group 0 records such a format without a request. `nodes` must include all nodes of the cluster.
    """
    return bool(nodes) and min(node.cluster for node in nodes) < min(node.directory for node in nodes)


class RaiseFormatRequest(Struct, array_like=True, frozen=True):
    """Raise the format of the cluster to at least `data_format`.

    If the cluster already has this format, any node replies.

    Otherwise group 0's leader refuses with FormatTooLow, or with ServerIsBusy until the format is recorded. With
    `by_operator`, the format is raised even if nodes hold it (HOLD_SETTING).
    """

    data_format: int
    by_operator: bool = False


class RaiseFormatReply(Struct, array_like=True, frozen=True):
    """The format of the cluster."""

    data_format: int


class RaiseFormat(Struct, array_like=True, frozen=True, tag=18):
    """A command in group 0's log that records the format of the cluster.

    `stores` are the stores whose data directories have this format.
    """

    data_format: int
    stores: tuple[StoreId, ...]
