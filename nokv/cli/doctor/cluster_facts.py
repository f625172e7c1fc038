"""Collects facts about a running cluster: the status of the nodes, whether their addresses can be reached, the oracle's
time.

Nothing is changed, every request has a timeout, and a node that does not answer is recorded as a fact, not raised as an
error.
"""

import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from nokv.cli.common.reach import address_of, answers_of, with_current_heartbeats
from nokv.cli.doctor.cluster_checks import check_ranges
from nokv.cli.doctor.facts import ClusterFacts
from nokv.cli.doctor.finding import Level, worst
from nokv.cli.doctor.replica_facts import compare_replicas, oracle_ts
from nokv.config import ConfigError, parse_address
from nokv.node.admin import Address, AdminClient, AdminError, AdminRequest, status_request
from nokv.proto.control import (
    RoutesReply,
    StatusReply,
    StoreInfo,
)
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import physical_ms
from nokv.proto.settings import SettingsReply, SettingsRequest
from nokv.runtime.ports import try_connection
from nokv.runtime.topology import with_listed_addresses

SETTLE_S: Final = 3.0
"""How long a gap or an overlap in the directory must last to be reported. Nodes of earlier versions list the parts of
a split one after the other, which can take a second."""
POLL_S: Final = 0.1


def cluster_facts(
    admin: AdminClient,
    seeds: Sequence[StoreInfo],
    known: Sequence[StoreInfo],
    *,
    timeout_ms: int,
    replicas: bool,
    tso_window_ms: int = 3000,
) -> ClusterFacts:
    """Ask every store of the directory. The addresses of a topology file (`known`) have priority.

    If no node returns the directory, the stores of the topology file are asked. Without such a file, the hosts of the
    URL (`seeds`) are asked.

    Raises:
        CommandError: the key lacks the permission to monitor.
    """
    seen = [address_of(store) for store in (*seeds, *known)]
    directory = stable_directory(lambda: _directory(admin, seen, timeout_ms))
    stores = with_listed_addresses(directory.stores, known) if directory is not None else tuple(known)
    asked = {store.client_addr: store for store in stores}
    if not known:
        for seed in seeds:
            asked.setdefault(seed.client_addr, seed)

    def ask(some: Sequence[StoreInfo]) -> dict[str, StatusReply | str]:
        requests = {store.client_addr: status_request(address_of(store), regions=True, summary=True) for store in some}
        return answers_of(admin.request_all(requests, StatusReply, timeout_ms=timeout_ms))

    answers = with_current_heartbeats(list(asked.values()), ask)
    offset_ms, oracle_error = _clock_offset(admin, map(address_of, asked.values()), timeout_ms)
    routes = directory.regions if directory is not None else ()
    answering = {store.id: address_of(store) for store in stores if isinstance(answers[store.client_addr], StatusReply)}
    advertised = [address for store in stores for address in (store.client_addr, store.peer_addr)]
    return ClusterFacts(
        stores=stores,
        routes=routes,
        answers=answers,
        connects={address: connection_error(address, timeout_ms / 1000) for address in advertised},
        clock_offset_ms=offset_ms,
        oracle_error=oracle_error,
        tso_window_ms=tso_window_ms,
        replicas=tuple(compare_replicas(admin, answering, routes)) if replicas else (),
        replicas_compared=replicas,
        settings=_settings(admin, [store for store in stores if store.id in answering], timeout_ms),
    )


def _settings(admin: AdminClient, stores: Sequence[StoreInfo], timeout_ms: int) -> dict[str, SettingsReply | str]:
    body = encode_body(SettingsRequest())
    requests = {store.client_addr: AdminRequest(address_of(store), Kind.SETTINGS, body) for store in stores}
    answers = admin.request_all(requests, SettingsReply, timeout_ms=timeout_ms)
    return {address: answer.reason if isinstance(answer, AdminError) else answer for address, answer in answers.items()}


def stable_directory(
    read: Callable[[], RoutesReply | None], pause: Callable[[float], object] = time.sleep
) -> RoutesReply | None:
    """Read the directory until its regions cover every key exactly once, for at most SETTLE_S."""
    for _ in range(round(SETTLE_S / POLL_S)):
        directory = read()
        if directory is None:
            return None
        if worst(check_ranges([route.region for route in directory.regions], "directory")) is not Level.FAIL:
            return directory
        pause(POLL_S)
    return read()


def _directory(admin: AdminClient, addresses: Iterable[Address], timeout_ms: int) -> RoutesReply | None:
    for address in addresses:
        try:
            return admin.routes(address, timeout_ms=timeout_ms)
        except AdminError:
            continue
    return None


def connection_error(address: str, timeout_s: float) -> str:
    """Why no TCP connection can be made; "" if it can."""
    try:
        try_connection(parse_address("address", address), timeout_s)
        return ""
    except ConfigError as error:
        return error.reason
    except OSError as error:
        return error.strerror or str(error)


def _clock_offset(admin: AdminClient, addresses: Iterable[Address], timeout_ms: int) -> tuple[int | None, str]:
    """The oracle's time minus the time of this machine, or why it is unknown."""
    before = time.time()
    try:
        ts = oracle_ts(admin, addresses, timeout_ms=timeout_ms)
    except AdminError as error:
        return None, error.reason
    return round(physical_ms(ts) - (before + time.time()) / 2 * 1000), ""
