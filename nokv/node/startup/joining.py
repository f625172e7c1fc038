"""Registers a new store with a running cluster, before any process of the node starts.

The cluster assigns the store's id. Steps:

1. Write a random nonce to the data directory. The nonce identifies the store if a step is repeated, also after a crash.
2. Ask one of the given nodes for the addresses of all stores.
3. Send the request to the leader of group 0, which registers the store.
4. Raise the data directory to the format of the cluster, and write the reply there. Later starts find this record and
   skip these steps.

- No process starts before the record is complete.
- A data directory that already belongs to a store does not join another cluster.
- A store that has lost its data must not be founded again from the topology: it has forgotten its Raft votes, and could
  vote twice in one term. So the other stores are asked first whether they know the store. Without a topology, passing
  `--join` at every start gives the same protection: a directory without data then joins and does not found a cluster.
"""

import secrets
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Final

import msgspec

from nokv.client.config import ClientConfig
from nokv.config import NodeConfig, client_addr, http_addr, peer_addr
from nokv.node.admin import Address, AdminClient, AdminError, AdminRequest, status_request
from nokv.node.settings import join_target
from nokv.proto import errors
from nokv.proto.control import RoutesReply, StatusReply
from nokv.proto.formats import NEWEST_FORMAT
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import ClusterId, StoreId
from nokv.proto.stores import JoinReply, JoinRequest, StoreInfo, StoreRefusalReason, StoresReply, StoresRequest
from nokv.runtime.exit_codes import EXIT_CONFIG, EXIT_DATA_DIR, EXIT_RETIRED, EXIT_UNREACHABLE
from nokv.runtime.process import ProcessRefused
from nokv.settings.values import DEFAULT_ORIGIN
from nokv.storage.datadir import (
    MANIFEST_PART,
    NONCE_BYTES,
    DataDir,
    DirectoryKind,
    JoinRecord,
    inspect,
    raise_format,
    read_join_record,
    write_join_record,
)
from nokv.storage.engine import REJOIN_REMEDY

JOIN_TIMEOUT_S: Final = 30.0
"""Longest time to find a store that answers: the cluster may be electing a leader, or its nodes may be starting."""
RETRY_S: Final = 0.2
REQUEST_TIMEOUT_MS: Final = 2000
CHECK_TIMEOUT_MS: Final = 500
"""Time that the other stores have to answer before this store starts. The time is short, because no store answers while
a whole cluster starts."""


class JoinError(Exception):
    """No store of the cluster has answered yet. The text is the last reply."""


def must_join(config: NodeConfig, data: DataDir, admin: AdminClient) -> bool:
    """Whether this start has to join a cluster.

    Raises:
        ConfigError: `node.join` is not an address.
        ProcessRefused: the data belong to a store of another cluster (exit code 6), or the store has begun to join but
            `node.join` is missing (exit code 5).
    """
    record = read_join_record(data.path)
    if record is not None and record.complete:
        return False
    if not config.node.join:
        if record is not None and not config.node.topology:
            text = "this store has begun to join a cluster; give --join again, or use an empty data directory"
            raise ProcessRefused(f"data directory {data.path}: {text}", EXIT_CONFIG)
        return False
    stamp = inspect(data.path / MANIFEST_PART, DirectoryKind.MANIFEST)
    if stamp is None or not stamp.cluster_id:
        return True
    if record is None and not _is_another_cluster(config.node.join, stamp.cluster_id, admin):
        return False
    raise ProcessRefused(
        f"data directory {data.path} belongs to store {stamp.store_id} of cluster {stamp.cluster_id}, which cannot "
        "join another cluster: use an empty data directory, or correct node.join",
        EXIT_DATA_DIR,
    )


def _is_another_cluster(join: str, own: ClusterId, admin: AdminClient) -> bool:
    """Whether all nodes of `node.join` belong to another cluster.

    If one of them does not answer or belongs to the store's own cluster, the store starts as usual: the addresses of
    nodes that have left may now belong to nodes of another cluster.
    """
    target = join_target(join)
    requests = {seed: status_request(Address(seed, key)) for seed, key in target.keyed_seeds.items()}
    answers = admin.request_all(requests, StatusReply, timeout_ms=CHECK_TIMEOUT_MS).values()
    cluster_ids = [answer.node.cluster_id if isinstance(answer, StatusReply) else 0 for answer in answers]
    return target.cluster_id not in (0, own) or all(id_ not in (0, own) for id_ in cluster_ids)


def refuse_lost_store(config: NodeConfig, data: DataDir, admin: AdminClient, stores: Iterable[StoreInfo]) -> None:
    """Refuse to found a store of the topology if another store knows that it had data before.

    Stores that do not answer are starting or down. If such a store knows that this store had data, it later refuses
    this store's connections and tells this store to stop (nokv.router.client_hello).

    Raises:
        ProcessRefused: the store has lost its data (exit code 6).
    """
    stamp = inspect(data.path / MANIFEST_PART, DirectoryKind.MANIFEST)
    own = config.node.store_id
    if stamp is not None and stamp.cluster_id:
        return
    body = encode_body(StoresRequest(include_removed=True, any_store=True))
    requests = {
        store.id: AdminRequest(Address(store.client_addr, store.server_key), Kind.STORE_LIST, body)
        for store in stores
        if store.id != own
    }
    for store_id, answer in admin.request_all(requests, StoresReply, timeout_ms=CHECK_TIMEOUT_MS).items():
        if isinstance(answer, StoresReply) and any(view.info.id == own and view.had_data for view in answer.stores):
            text = f"has no data of store {own}, but store {store_id} knows that store {own} had data; {REJOIN_REMEDY}"
            raise ProcessRefused(f"data directory {data.path} {text}", EXIT_DATA_DIR)


def with_assigned_id(config: NodeConfig, origins: Mapping[str, str], record: JoinRecord | None) -> NodeConfig:
    """The configuration with the id that the cluster has assigned. If the settings contain another id, that id is kept,
    and the check of the data directory refuses it later."""
    if record is None or not record.complete or origins["node.store_id"] != DEFAULT_ORIGIN:
        return config
    node = msgspec.structs.replace(config.node, store_id=int(record.store_id))
    return msgspec.structs.replace(config, node=node)


def join(
    config: NodeConfig,
    data: DataDir,
    admin: AdminClient,
    *,
    server_key: str,
    own_id: StoreId,
    log: Callable[[str], None],
) -> JoinRecord:
    """Join the cluster of `node.join` and return the complete record. If `own_id` is 0, the cluster assigns an id.

    Raises:
        ConfigError: `node.join` is not an address.
        ProcessRefused: the cluster refuses the store (exit code 5), or does not answer in time (exit code 4).
    """
    target = join_target(config.node.join)
    record = read_join_record(data.path)
    if record is None:
        record = JoinRecord(secrets.token_bytes(NONCE_BYTES))
        write_join_record(data.path, record)
    own_http = http_addr(config)
    store = StoreInfo(own_id, client_addr(config), peer_addr(config), own_http, server_key)
    request = JoinRequest(store, record.nonce, ClusterId(target.cluster_id), NEWEST_FORMAT)
    deadline = time.monotonic() + JOIN_TIMEOUT_S
    while True:
        try:
            cluster_id, reply = _register(admin, target, request)
            break
        except JoinError as error:
            if time.monotonic() >= deadline:
                text = f"this node cannot join through {config.node.join}: {error}"
                raise ProcessRefused(text, EXIT_UNREACHABLE) from error
            log(f"joining through {config.node.join}: {error}")
            time.sleep(RETRY_S)
    raise_format(data.path, reply.data_format)
    record = JoinRecord(request.nonce, cluster_id, reply.store_id, reply.stores, reply.group_zero)
    write_join_record(data.path, record)
    return record


def _register(admin: AdminClient, target: ClientConfig, request: JoinRequest) -> tuple[ClusterId, JoinReply]:
    """Ask one node for the directory, then the leader of group 0 to register the store.

    Raises:
        JoinError: no usable reply; try again.
        ProcessRefused: the cluster refuses for good.
    """
    directory = _directory(admin, target)
    addresses = {store.id: Address(store.client_addr, store.server_key) for store in directory.stores}
    return directory.cluster_id, ask_leader(admin, addresses, Kind.JOIN, encode_body(request), JoinReply)


def ask_leader[Reply: msgspec.Struct](
    admin: AdminClient, addresses: Mapping[StoreId, Address], kind: Kind, body: bytes, reply_type: type[Reply]
) -> Reply:
    """Send a request to the leader of group 0, which is found by asking one store after the other.

    Raises:
        JoinError: no usable reply; try again.
        ProcessRefused: the cluster refuses for good.
    """
    candidates = list(addresses)
    last = "no store is known"
    while candidates:
        candidate = candidates.pop(0)
        try:
            return admin.request(
                AdminRequest(addresses[candidate], kind, body), reply_type, timeout_ms=REQUEST_TIMEOUT_MS
            )
        except AdminError as error:
            last = f"store {candidate}: {error.reason}"
            if isinstance(error.detail, errors.NotLeader) and error.detail.leader_store in candidates:
                candidates.remove(error.detail.leader_store)
                candidates.insert(0, error.detail.leader_store)
            _raise_if_permanent(error.detail)
    raise JoinError(last)


def _directory(admin: AdminClient, target: ClientConfig) -> RoutesReply:
    last = "no address"
    for seed, key in target.keyed_seeds.items():
        try:
            return admin.routes(Address(seed, key), timeout_ms=REQUEST_TIMEOUT_MS)
        except AdminError as error:
            last = f"{seed}: {error.reason}"
    raise JoinError(last)


def _raise_if_permanent(detail: errors.ErrorDetail | None) -> None:
    """Raise ProcessRefused if the error is permanent."""
    if isinstance(detail, errors.StoreRefused) and detail.code == StoreRefusalReason.COPIED:
        text = f"{detail.reason}; two nodes must not vote as one store, so do not use this data directory"
        raise ProcessRefused(f"{text}; to add a node, start it with an empty data directory and --join", EXIT_RETIRED)
    if isinstance(detail, errors.StoreRefused):
        text = f"the cluster does not let this node join: {detail.reason}"
        if detail.code in (StoreRefusalReason.ID_TAKEN, StoreRefusalReason.ADDRESS_TAKEN):
            text += "; if this node is that store, its data directory is empty: is a disk not mounted?"
        if detail.code == StoreRefusalReason.ADDRESS_TAKEN:
            text += " If its data are lost, decommission it, and join on other ports until it has left"
        raise ProcessRefused(text, EXIT_CONFIG)
    if isinstance(detail, errors.ClusterMismatch):
        text = f"node.join leads to cluster {detail.ours}, but cluster {detail.theirs} is expected"
        raise ProcessRefused(f"the cluster does not let this node join: {text}", EXIT_CONFIG)
    if isinstance(detail, errors.InvalidArgument | errors.ProtocolMismatch | errors.UnknownKind):
        raise ProcessRefused(f"the cluster does not let this node join: {detail}", EXIT_CONFIG)
