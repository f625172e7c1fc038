"""The data format of a cluster: which log entries and records its nodes may write. A node that does not know a log
entry skips it, so new entries are used only when no older node can ever apply them.

Nodes accept writes from SERVING_FORMAT on. A cluster with a lower format raises itself to that format. Each format
only permits further entries, so no stored byte is converted, and the entries of all formats can be applied.

nokv.control.replicated.data_format has the rules for raising the format.
"""

from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from nokv.proto.ids import StoreId

FIRST_FORMAT: Final = 1
"""The format that a process assumes until it has learned the format of its cluster."""
SERVING_FORMAT: Final = 8
"""The lowest format at which a cluster accepts writes. Clients assume it, and HOLD_SETTING does not apply below it."""
NEWEST_FORMAT: Final = 8
"""The highest format that this version knows."""
HOLD_SETTING: Final = "node.hold_data_format"
RAISE_COMMAND: Final = "nokv-node ctl data-format --raise"


class NodeFormats(Struct, array_like=True, frozen=True):
    """The data formats of a node, in its status and its heartbeats."""

    known: int = FIRST_FORMAT
    """The highest format that all processes of the node know, or 0 until every worker has reported.

    If HOLD_SETTING forbids raising the format, the node reports the format of its data directory instead.
    """
    directory: int = FIRST_FORMAT
    """The format that is recorded in the node's data directory.

    A version that does not know this format refuses to start.
    """
    cluster: int = FIRST_FORMAT
    """The format that group 0 has recorded, as far as this node knows."""
    wanted: int = 0
    """The format to which this node asks all nodes to raise their data directories, or 0.

    Any node may ask for SERVING_FORMAT, but only group 0's leader for a higher format.
    """
    withheld: int = 0
    """The highest format that the node really knows, if HOLD_SETTING makes `known` report a lower one. Otherwise 0."""
    released: int = 0
    """Equal to `wanted`. Nodes of 0.11 with HOLD_SETTING follow only this field."""

    @property
    def highest(self) -> int:
        """The highest format that all processes of the node know, whether it is held back or not."""
        return self.withheld or self.known


def is_being_raised(nodes: Sequence[NodeFormats]) -> bool:
    """Whether some node does not use a format yet that group 0 records without a request: SERVING_FORMAT, or the format
    of all directories, as in a new cluster. `nodes` must include all nodes of the cluster."""
    if not nodes:
        return False
    expected = max(SERVING_FORMAT, min(node.directory for node in nodes))
    return min(node.cluster for node in nodes) < expected


class RaiseFormatRequest(Struct, array_like=True, frozen=True):
    """Raise the format of the cluster to at least `data_format`.

    If the cluster already has this format, any node replies.

    Otherwise group 0's leader refuses with FormatTooLow, or with ServerIsBusy until the format is recorded.
    Clients set `by_operator`, without which a leader of 0.11 refuses to raise a format that nodes hold (HOLD_SETTING).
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
