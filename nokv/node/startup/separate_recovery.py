"""Keeps surviving stores that `nokv-node recover` has recovered with separate plans from running at the same time.

A recovery plan *gives up* all stores that are not among its survivors: it treats them as lost for good. So survivors of
separate plans send each other nothing, and would serve as two clusters with the same id. A recovered node therefore
asks the stores that it has given up whether they have given up this node too. The node asks before its processes start,
and again when they run. So if two such nodes start together, at least one finds the other.

With CURVE, a store that has given up this store sends no status. It refuses this store's key instead. A new member that
has taken over the address and the key of a lost store may also refuse the key while it starts. So a refusal counts only
in the second check, when this node knows the members of its cluster.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from nokv.node.admin import (
    Address,
    AdminClient,
    AdminError,
    AdminRequest,
    ConnectionFault,
    StalledHandshakeError,
    status_request,
)
from nokv.proto.access import is_denial
from nokv.proto.control import StatusReply
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import ClusterId, StoreId
from nokv.proto.stores import StoreInfo, StoresReply, StoresRequest, StoreState
from nokv.runtime.exit_codes import EXIT_DATA_DIR
from nokv.runtime.process import ProcessRefused
from nokv.storage.datadir import PLAN_FILE

ANSWER_MS: Final = 500
"""Time that the lost stores have to answer. Usually none does, so each start of a survivor takes this much longer."""
STALLED_ATTEMPTS: Final = 120
"""How often a running node asks a store that stalls the handshake.

A store stalls handshakes until its control plane has a leader.
"""


class LastRecovery(Struct, frozen=True):
    """The fields of a plan (nokv.recovery.plan) that name the stores that it has given up."""

    cluster_id: ClusterId
    lost: tuple[StoreInfo, ...]


def last_recovery(data_dir: Path) -> LastRecovery | None:
    """The last recovery of a directory. None if there was none, or its plan was removed.

    Raises:
        ProcessRefused: the plan cannot be read (exit code 6).
    """
    try:
        return msgspec.json.decode((data_dir / PLAN_FILE).read_bytes(), type=LastRecovery)
    except FileNotFoundError, msgspec.DecodeError:
        return None
    except OSError as error:
        text = f"{data_dir / PLAN_FILE} cannot be read: {error.strerror}; make it readable for the user of the node"
        raise ProcessRefused(text, EXIT_DATA_DIR) from error


def refuse_separate_recovery(
    recovery: LastRecovery, own: StoreId, admin: AdminClient, running_at: Address | None = None
) -> None:
    """Refuse to run beside a store that the recovery has given up, and that has given up this store in turn.

    Args:
        running_at: the address of this node, if its processes run.

    Raises:
        ProcessRefused: such a store answers (exit code 6).
    """
    answers = _ask_for_status(recovery.lost, admin, attempts=1 if running_at is None else STALLED_ATTEMPTS)

    running = [store for store, answer in answers.items() if _is_status_of(answer, recovery.cluster_id, store.id)]
    requests = {store: _stores_request(_address_of(store)) for store in running}
    for store, reply in admin.request_all(requests, StoresReply, timeout_ms=ANSWER_MS).items():
        if _has_given_up(reply, own):
            raise _refusal(f"store {own} and store {store.id} at {store.client_addr} were recovered")

    refusing = [store for store, answer in answers.items() if store.server_key and _refuses_key(answer)]
    if running_at is not None and refusing and (strangers := _without_members(refusing, running_at, admin)):
        store = strangers[0]
        raise _refusal(
            f"store {store.id} was given up, but a node with its key runs at {store.client_addr} and refuses the key "
            f"of store {own}. If that node was not recovered, stop it or give it a new key, and start this node again. "
            "Otherwise both were recovered"
        )


def _ask_for_status(
    stores: Iterable[StoreInfo], admin: AdminClient, *, attempts: int
) -> Mapping[StoreInfo, StatusReply | AdminError]:
    """Ask the stores, and repeat that while a store stalls the handshake and none refuses this node's key."""
    requests = {store: status_request(_address_of(store)) for store in stores}
    for _ in range(attempts):
        answers = admin.request_all(requests, StatusReply, timeout_ms=ANSWER_MS)
        is_refused = any(map(_refuses_key, answers.values()))
        is_stalled = any(isinstance(answer, StalledHandshakeError) for answer in answers.values())
        if is_refused or not is_stalled:
            break
    return answers


def _is_status_of(answer: StatusReply | AdminError, cluster_id: ClusterId, store_id: StoreId) -> bool:
    return isinstance(answer, StatusReply) and (answer.node.cluster_id, answer.node.store_id) == (cluster_id, store_id)


def _has_given_up(reply: StoresReply | AdminError, store_id: StoreId) -> bool:
    views = reply.stores if isinstance(reply, StoresReply) else ()
    return any(view.info.id == store_id and view.state is StoreState.TOMBSTONE for view in views)


def _address_of(store: StoreInfo) -> Address:
    return Address(store.client_addr, store.server_key)


def _stores_request(address: Address) -> AdminRequest:
    return AdminRequest(address, Kind.STORE_LIST, encode_body(StoresRequest(include_removed=True, any_store=True)))


def _refuses_key(answer: StatusReply | AdminError) -> bool:
    """Whether the other node has the expected server key but refuses this node, which shows that it does not regard
    this node as a member."""
    return isinstance(answer, AdminError) and (answer.fault is ConnectionFault.KEY_REFUSED or is_denial(answer.detail))


def _without_members(stores: list[StoreInfo], own: Address, admin: AdminClient) -> list[StoreInfo]:
    """The stores whose keys belong to no member of this node's cluster. Empty if this node does not answer."""
    try:
        views = admin.request(_stores_request(own), StoresReply).stores
    except AdminError:
        return []
    keys = {view.info.server_key for view in views if view.state is not StoreState.TOMBSTONE}
    return [store for store in stores if store.server_key not in keys]


def _refusal(who: str) -> ProcessRefused:
    return ProcessRefused(
        f"{who} with separate plans, and would form two clusters: stop both, and either recover the directories that "
        "nokv-node recover has kept with one plan, or keep one cluster and empty the data directories of the other",
        EXIT_DATA_DIR,
    )
