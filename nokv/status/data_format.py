"""The data format of a cluster according to the status of its nodes, for `nokv-node status`, `nokv-node doctor` and the
status page. It tells an operator whether nodes can still go back to an older version."""

from collections.abc import Sequence

from msgspec import Struct

from nokv.proto.formats import HOLD_SETTING, RAISE_COMMAND
from nokv.proto.stats import NodeStatus


class FormatState(Struct, frozen=True):
    """The format of a cluster, and whether it can rise."""

    current: int
    available: int = 0
    """A higher format that all answering nodes know, but that the cluster uses only after a request.

    0 if there is none.
    """
    held_by: tuple[int, ...] = ()
    """The stores whose settings prevent a raise of the format until an operator requests it."""

    @property
    def sentence(self) -> str:
        """The state in one line."""
        text = f"data format {self.current}"
        if self.held_by:
            text += f", held by node {', '.join(map(str, self.held_by))} ({HOLD_SETTING})"
        if self.available:
            return f"{text}; to allow format {self.available}: {RAISE_COMMAND}"
        return text


def format_state(nodes: Sequence[NodeStatus]) -> FormatState | None:
    """The state of the data format according to the nodes that answer. Returns None if no node answers."""
    if not nodes:
        return None
    current = max(node.formats.cluster for node in nodes)
    known = min(node.formats.highest for node in nodes)
    needs_request = known > current and any(node.formats.directory < known for node in nodes)
    held_by = sorted({node.store_id for node in nodes if node.formats.withheld})
    return FormatState(current, known if needs_request else 0, tuple(held_by))
