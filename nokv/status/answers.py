"""Decides whether a node that has sent no status is down.

The difference matters: an operator who believes that a running node is lost may remove the node, or give up its data in
a recovery.

A node without a status counts as down only if nothing shows that it runs. It may run if it has refused the request or
the connection, if other nodes receive its heartbeats, or if it has just joined.

Silence proves nothing to an observer that is cut off itself. So silence counts as evidence only together with a
majority of the nodes, or if the node's machine refuses connections to its port.
"""

from collections.abc import Iterable, Mapping
from typing import Final, Self

from nokv.proto.control import StatusReply, StoreInfo
from nokv.proto.vitals import SILENT_MS

KEY_REFUSED: Final = "key-refused"
"""A node does not accept the key of the command, or only one side of the connection uses CURVE encryption. Waiting does
not help."""
NOT_ASKED: Final = "not-asked"
"""A node may run, but the command cannot get its status for another reason."""
CUT_OFF: Final = "cut-off"
"""The node that serves a status page receives no heartbeats, and cannot tell whether the other nodes run."""

Answers = Mapping[str, StatusReply | str]
"""The status of each node by client address, or the reason why there is none."""


class Unasked(str):
    """The reason why a status is missing, for a node that may still run. `kind` is the kind of problem to report."""

    kind: str
    remedy: str

    def __new__(cls, reason: str, remedy: str, kind: str = NOT_ASKED) -> Self:
        """Create a string with the text `reason`."""
        made = super().__new__(cls, reason)
        made.remedy = remedy
        made.kind = kind
        return made


class Unconfirmed(str):
    """The reason why a status is missing, for a node that counts as down, although the observer may be cut off from it.
    No remedy suggests removing such a node."""

    __slots__ = ()


def reply_of(store: StoreInfo, answers: Answers) -> StatusReply | str:
    """The reply of a store. A reply of another store that now uses its address does not count."""
    answer = answers.get(store.client_addr, "not asked")
    if isinstance(answer, StatusReply) and store.id and answer.node.store_id != store.id:
        return f"store {answer.node.store_id} answers at {store.client_addr}"
    return answer


def heard_stores(answers: Iterable[StatusReply | str]) -> frozenset[int]:
    """The stores from which an answering node has a recent heartbeat."""
    seen = (pair for answer in answers if isinstance(answer, StatusReply) for pair in answer.node.peers_seen_ms)
    return frozenset(store_id for store_id, age_ms in seen if 0 <= age_ms < SILENT_MS)
