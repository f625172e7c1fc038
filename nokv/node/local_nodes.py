"""Finds the processes of the nodes that run on this machine, for commands that pin, drain or signal them.

A node reports the ids of its processes. The titles of the processes prove that they belong to a node on this machine,
and not to one on another host or in another container.
"""

import socket
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil
from msgspec import Struct

from nokv.config import ROUTERS_MAX, ConfigError, is_loopback, link_name, parse_address
from nokv.proto.control import StatusReply

_TITLE: Final = "nokv: node "
_LINK_NAMES: Final = frozenset(map(link_name, range(ROUTERS_MAX)))


class LocalNodeProcess(Struct, frozen=True):
    """The processes of one node on this machine. `workers` maps each worker's index to its process."""

    store_id: int
    supervisor: psutil.Process
    routers: list[psutil.Process]
    workers: dict[int, psutil.Process]
    manifest: psutil.Process | None = None

    @property
    def router(self) -> psutil.Process | None:
        """Any router that runs."""
        return self.routers[0] if self.routers else None


def find_local(answers: Mapping[str, StatusReply | str]) -> list[LocalNodeProcess]:
    """The nodes of this machine among `answers` (status by address), sorted by store id."""
    found = []
    for answer in answers.values():
        if not isinstance(answer, StatusReply):
            continue
        manifest = node_process("manifest", answer.node.manifest_pid)
        supervisor = manifest.parent() if manifest is not None else None
        if supervisor is None or not _belongs_to(supervisor, answer.node.store_id):
            continue
        workers = {worker.worker_id: node_process("worker", worker.pid) for worker in answer.node.workers}
        found.append(
            LocalNodeProcess(
                answer.node.store_id,
                supervisor,
                _routers_of(supervisor),
                {int(index): process for index, process in workers.items() if process is not None},
                manifest,
            )
        )
    return sorted(found, key=lambda node: node.store_id)


def silent_local(answers: Mapping[str, StatusReply | str]) -> list[str]:
    """The addresses on this machine that accept connections, but have sent no status. Such a node may hang."""
    found = []
    for address in (address for address, answer in answers.items() if isinstance(answer, str)):
        with suppress(OSError, ConfigError):
            host, port = parse_address("", address)
            with socket.create_connection((host.strip("[]"), port), 1) as connection:
                reached = connection.getpeername()[0]
                if reached == connection.getsockname()[0] or is_loopback(reached):
                    found.append(address)
    return found


def title_of(store_id: int) -> str:
    """The process title of a node's supervisor."""
    return f"{_TITLE}{store_id}"


def _belongs_to(supervisor: psutil.Process, store_id: int) -> bool:
    """Whether the supervisor belongs to this store. Nodes in different containers can have the same process ids."""
    try:
        title = " ".join(supervisor.cmdline()).strip()
    except psutil.Error:  # the process has ended
        return False
    return not title.startswith(_TITLE) or title == title_of(store_id)


def node_process(kind: str, pid: int) -> psutil.Process | None:
    """The process with this id, if it is a node's process of this kind; else None."""
    if not pid:
        return None
    try:
        process = psutil.Process(pid)
        title = " ".join(process.cmdline())
    except psutil.Error:
        return None
    return process if f"nokv: {kind}" in title or f"nokv.{kind}" in title else None


def _routers_of(supervisor: psutil.Process) -> list[psutil.Process]:
    """The routers among the supervisor's children. The node's status is not used, because a node that has just started
    does not report the process ids of its routers yet."""
    try:
        routers = [node_process("router", process.pid) for process in supervisor.children()]
    except psutil.Error:
        return []
    return [router for router in routers if router is not None]


def run_dir_of(router: psutil.Process) -> Path | None:
    """The run directory of a node: the directory of a router's Unix socket. None if it cannot be determined."""
    try:
        sockets = {str(connection.laddr) for connection in router.net_connections(kind="unix") if connection.laddr}
    except psutil.Error:
        return None
    places = sorted(Path(path).parent for path in sockets if Path(path).name in _LINK_NAMES)
    return places[0] if places else None
