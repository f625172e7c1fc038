"""Finds the nodes that a command asks, from a URL, a topology file, or the directory of the cluster.

The hosts of the topology file or of the URL ($NOKV_URL, nokv://127.0.0.1:6658) are asked for the directory. The first
answer lists all nodes, because stores join and leave. A node that does not answer stays in the list. Nodes are asked
for their status over HTTP, which does not wait behind requests, and over the client port if HTTP fails.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from nokv.cli.common.entry import CommandError
from nokv.client.config import config_of
from nokv.client.errors import UsageError
from nokv.config import ConfigError
from nokv.node.admin import Address, AdminClient, AdminError, ConnectionFault, status_request
from nokv.node.http_queries import page_address, read_pages, status_of, token_headers
from nokv.proto.access import RIGHTS_UNKNOWN, is_denial
from nokv.proto.control import (
    KEYLESS_PAGE_PATH,
    STATUS_PAGE_PATH,
    RegionRoute,
    RoutesReply,
    StatusPage,
    StatusReply,
    StoreInfo,
)
from nokv.proto.ids import ClusterId, StoreId
from nokv.proto.placement.scheduling import UNKNOWN_BYTES, RegionLoad
from nokv.runtime.exit_codes import EXIT_CONFIG, EXIT_DENIED, EXIT_UNREACHABLE, EXIT_USAGE
from nokv.runtime.ports import is_port_closed
from nokv.runtime.topology import with_listed_addresses
from nokv.status.answers import KEY_REFUSED, Unasked, Unconfirmed, heard_stores
lazy from nokv.node.settings import read_topology
lazy from nokv.runtime.key_files import KeyFileError, read_key_file
lazy from nokv.status.server.tokens import TokenFileError

_GIVE_KEYS: Final = (
    "use keys that the node accepts: --url 'nokv+curve://HOST:PORT?server_key=KEY&key=FILE', or nokv://HOST:PORT for a "
    "node without keys"
)
_AWAIT_RIGHTS: Final = (
    "the node needs the leader of the control plane for that; until then, ask with its own key: key=DIR/node.key"
)


class Cluster(Struct, frozen=True):
    """The nodes and the directory, as the first node that answered reported them."""

    stores: tuple[StoreInfo, ...]
    routes: tuple[RegionRoute, ...]


class Reach:
    """Access to the nodes of a cluster. Close it, or use it as a context manager."""

    def __init__(self, url: str, topology: str, *, needs_keys: bool = True) -> None:
        """Read the addresses. The URL may contain `topology`, too.

        Without `needs_keys`, a node whose client port gives no answer is asked for a page in which all keys of the
        data are hidden. So the health is available on the node's machine without a CURVE key or a token.

        Raises:
            CommandError: the URL, the topology file, the key file or the token file is invalid.
        """
        try:
            config = config_of(url, {"topology": topology or None})
            keys = read_key_file(Path(config.key_file)) if config.key_file else None
            stores = read_topology(Path(config.topology)).stores if config.topology else ()
            self._headers: Final = token_headers()
        except UsageError as error:
            raise CommandError(str(error), EXIT_USAGE) from error
        except (ConfigError, KeyFileError, TokenFileError) as error:
            raise CommandError(str(error), EXIT_CONFIG) from error
        self.seeds = config.keyed_seeds
        """The hosts of the URL, with their public keys."""
        self.admin = AdminClient(keys)
        self._needs_keys: Final = needs_keys
        self.seed_stores: Final = tuple(StoreInfo(StoreId(0), seed, "", "", key) for seed, key in self.seeds.items())
        """The hosts of the URL as stores without further details."""
        self._known = stores or self.seed_stores
        self._ask_order = self._known
        self._cluster_id = ClusterId(0)
        self._pages: dict[str, str] = {}
        self._failures: dict[str, AdminError] = {}
        """Why nodes have not returned the directory, by client address."""
        self._member_ids: dict[str, StoreId] = {}
        """The stores that have answered at hosts of the URL which are not their advertised addresses."""
        self.listed: Final = stores
        """The stores of the topology file, if there is one."""

    def __enter__(self) -> Reach:
        return self

    def __exit__(self, *_exc: object) -> None:
        self.admin.close()

    def find(self, *, timeout_ms: int) -> Cluster:
        """The nodes and regions of the cluster. If no node answers, only the addresses that were given.

        Raises:
            CommandError: the key has no permissions.
        """
        if (cluster := self._find_in_pages(STATUS_PAGE_PATH, timeout_ms // 2)) is not None:
            return cluster
        for store in self._ask_order:
            directory = self._routes_of(store, timeout_ms=timeout_ms)
            if directory is not None:
                return self._found(store, directory.cluster_id, directory.stores, directory.regions)
        cluster = None if self._needs_keys else self._find_in_pages(KEYLESS_PAGE_PATH, timeout_ms // 2)
        return cluster or Cluster(self._known, ())

    def _find_in_pages(self, path: str, timeout_ms: int) -> Cluster | None:
        pages = self._read_pages(self._ask_order, timeout_ms=timeout_ms, path=path)
        for store in self._ask_order:
            page = pages.get(store.client_addr)
            if page is not None and not page.more:
                return self._found(store, page.own.node.cluster_id, page.stores, page.routes)
        return None

    def _found(
        self, store: StoreInfo, cluster_id: ClusterId, stores: tuple[StoreInfo, ...], routes: tuple[RegionRoute, ...]
    ) -> Cluster:
        """Record the stores that `store` has listed. The next request goes to `store` first, then to the others."""
        self._cluster_id = cluster_id
        self._known = with_listed_addresses(stores, self.listed)
        address = store.client_addr
        self._ask_order = tuple(sorted(self._known, key=lambda known: known.client_addr != address))
        return Cluster(self._known, routes)

    def need(self, *, timeout_ms: int) -> Cluster:
        """Like `find`, but at least one node must answer.

        Raises:
            CommandError: no node has answered (exit code 4).
        """
        cluster = self.find(timeout_ms=timeout_ms)
        if not cluster.routes:
            known = ", ".join(store.client_addr for store in cluster.stores)
            why = why_unasked(answers_of(self._failures).values())
            raise CommandError(
                f"no node returned the list of stores and regions; known addresses: {known}{why}", EXIT_UNREACHABLE
            )
        return cluster

    def need_nodes(self, wanted: Iterable[int], *, timeout_ms: int) -> dict[int, StoreInfo]:
        """All nodes by id. Raises as `need`, and with exit code 2 if a `wanted` node does not exist."""
        known = {int(store.id): store for store in self.need(timeout_ms=timeout_ms).stores}
        if unknown := [one for one in wanted if one not in known]:
            raise CommandError(f"there is no node {unknown[0]}: the cluster has {sorted(known)}", EXIT_USAGE)
        return known

    def foreign_seeds(self, *, timeout_ms: int) -> list[str]:
        """The hosts of the URL at which none of the nodes of the last `find` runs. Empty with a topology file, because
        such a file also lists nodes that have left."""
        if self.listed:
            return []
        advertised = {store.client_addr for store in self._known}
        ids = {store.id for store in self._known}
        unknown = [seed for seed in self.seeds if seed not in advertised and self._member_ids.get(seed) not in ids]
        if not unknown:
            return []

        # Such a host may be another name of a node. The URL has only one server key, so each node's key is tried.
        keys = {store.server_key for store in self._known}
        addresses = {Address(seed, key) for seed in unknown for key in (self.seeds[seed], *keys)}
        requests = {address: status_request(address) for address in addresses}
        replies = self.admin.request_all(requests, StatusReply, timeout_ms=timeout_ms)
        for address, reply in replies.items():
            if isinstance(reply, StatusReply) and reply.node.cluster_id == self._cluster_id:
                self._member_ids[address.host_port] = reply.node.store_id
        return [seed for seed in unknown if self._member_ids.get(seed) not in ids]

    def statuses(
        self,
        stores: tuple[StoreInfo, ...],
        *,
        regions: bool,
        timeout_ms: int,
        summary: bool = False,
        current: bool = False,
    ) -> dict[str, StatusReply | str]:
        """The status of every store by its client address, or the error. All are asked at the same time.

        With `current`, a status page is used only if the client port refuses the key, because a page can be a few
        seconds old.

        Raises:
            CommandError: the key lacks the permission to monitor.
        """

        ask = partial(self._statuses, regions=regions, timeout_ms=timeout_ms, summary=summary, current=current)
        return _with_doubts(with_current_heartbeats(stores, ask))

    def _statuses(
        self, stores: Sequence[StoreInfo], *, regions: bool, timeout_ms: int, summary: bool, current: bool
    ) -> dict[str, StatusReply | str]:
        pages = {} if current else self._read_pages(stores, timeout_ms=timeout_ms // 2)
        requests = {
            store.client_addr: status_request(address_of(store), regions=regions, summary=summary)
            for store in stores
            if store.client_addr not in pages
        }
        asked = self.admin.request_all(requests, StatusReply, timeout_ms=timeout_ms) if requests else {}
        if not self._needs_keys:
            failed = [store for store in stores if _may_use_page(asked.get(store.client_addr), current=current)]
            pages |= self._read_pages(failed, timeout_ms=timeout_ms // 2, path=KEYLESS_PAGE_PATH)
        answers = answers_of(asked | {key: status_of(page) for key, page in pages.items()})
        return {store.client_addr: answers[store.client_addr] for store in stores}

    def _read_pages(
        self, stores: Sequence[StoreInfo], *, timeout_ms: int, path: str = STATUS_PAGE_PATH
    ) -> dict[str, StatusPage]:
        """Fetch the status pages of the stores, and return the replies by client address. Each page also lists the HTTP
        addresses of the other nodes, which are stored for the next call."""
        addresses = {store.client_addr: self._pages.get(store.client_addr) or page_address(store) for store in stores}
        pages = read_pages(addresses, timeout_ms=timeout_ms, headers=self._headers, path=path)
        for page in pages.values():
            clients = {store.id: store.client_addr for store in page.stores}
            self._pages |= {clients[store_id]: address for store_id, address in page.pages if store_id in clients}
        return pages

    def _routes_of(self, store: StoreInfo, *, timeout_ms: int) -> RoutesReply | None:
        try:
            return self.admin.routes(address_of(store), timeout_ms=timeout_ms)
        except AdminError as error:
            if is_denial(error.detail):
                raise CommandError(error.reason, EXIT_DENIED) from error
            self._failures[store.client_addr] = error
            return None


def _may_use_page(reply: StatusReply | AdminError | None, *, current: bool) -> bool:
    """Whether a node's page may replace what its client port has answered."""
    if not isinstance(reply, AdminError) or reply.detail is not None:
        return False
    return not current or (reply.fault is not None and reply.fault.is_final)


def answers_of(asked: Mapping[str, StatusReply | AdminError]) -> dict[str, StatusReply | str]:
    """Replace errors by their reasons. A reason has the type `Unasked` if the node could not be asked but may be
    running.

    Raises:
        CommandError: the key lacks the permission to monitor.
    """
    has_status = any(isinstance(one, StatusReply) for one in asked.values())
    return {at: _reason(one, has_status) if isinstance(one, AdminError) else one for at, one in asked.items()}


def _reason(error: AdminError, others_answer: bool) -> str:
    if is_denial(error.detail):
        raise CommandError(error.reason, EXIT_DENIED)
    if error.detail is not None:
        return Unasked(error.reason, _AWAIT_RIGHTS if error.detail == RIGHTS_UNKNOWN else "read the log of the node")
    if error.fault is None:
        return error.reason
    if error.fault is ConnectionFault.NO_NAME:
        # The DNS name of a Kubernetes pod disappears with the pod, so an unknown name may mean that the node is down.
        # If other nodes answer, their heartbeats show whether the node runs.
        return error.reason if others_answer else Unasked(error.reason, "correct the address, or the name service")
    if error.fault.is_final:
        return Unasked(error.reason, _GIVE_KEYS, KEY_REFUSED)
    return Unasked(error.reason, f"check the address, and {_GIVE_KEYS}")


def with_current_heartbeats(
    stores: Sequence[StoreInfo], ask: Callable[[Sequence[StoreInfo]], dict[str, StatusReply | str]]
) -> dict[str, StatusReply | str]:
    """Ask the stores for their status. If a store does not answer although other stores report its heartbeats, ask
    those that answered about the heartbeats again. The silent store may have stopped just before their first answer."""
    answers = ask(stores)
    heard = heard_stores(answers.values())
    if all(isinstance(answers[store.client_addr], StatusReply | Unasked) for store in stores if store.id in heard):
        return answers
    later = ask([store for store in stores if isinstance(answers[store.client_addr], StatusReply)])
    for at, new in later.items():
        if isinstance(old := answers[at], StatusReply) and isinstance(new, StatusReply):
            answers[at] = replace(old, node=replace(old.node, peers_seen_ms=new.node.peers_seen_ms))
    return answers


def _with_doubts(answers: dict[str, StatusReply | str]) -> dict[str, StatusReply | str]:
    """Mark the silent nodes as unconfirmed if this machine may be cut off together with the few nodes that answer."""
    answering = sum(isinstance(one, StatusReply) for one in answers.values())
    if not answering or 2 * answering > len(answers):
        return answers
    silent = {at: one for at, one in answers.items() if not isinstance(one, StatusReply | Unasked)}
    return answers | {at: Unconfirmed(reason) for at, reason in silent.items() if not is_port_closed(at)}


def why_unasked(answers: Iterable[StatusReply | str]) -> str:
    """A suffix for an error message, with the cause and the remedy for the first node that could not be asked but may
    be running. Returns "" if there is no such node."""
    return next((f"; {one}; {one.remedy}" for one in answers if isinstance(one, Unasked)), "")


def address_of(store: StoreInfo) -> Address:
    """The client address of a store."""
    return Address(store.client_addr, store.server_key)


def reported_sizes(answers: Iterable[StatusReply | str]) -> dict[int, RegionLoad]:
    """The loads with a known size in the answers of the nodes, by region id."""
    loads = (load for answer in answers if isinstance(answer, StatusReply) for load in answer.loads)
    return {load.region_id: load for load in loads if load.size_bytes != UNKNOWN_BYTES}
