"""Creates all sockets of the router, with every relevant option set explicitly. By default libzmq drops messages
silently, waits 30 s for a greeting, lingers for ever, accepts messages of any length, and never notices a dead
connection. A test reads the options back from the open sockets.

- Sends and receives never block.
- A new connection never replaces an existing one with the same routing id (ROUTER_HANDOVER is off).
- Only this user can access the directory of the links to other processes.
- No socket of NoKV uses ZMTP heartbeats; TCP keepalive finds dead connections. libzmq 4.3.5 aborts the process if it
  sends or answers a heartbeat on a connection that broke while its receive queue was full (zeromq/libzmq#4364).
  Older clients send heartbeats, and libzmq always answers them. So `receive_hwm` is large enough that the requests of
  such a client never fill the receive queue.

Known weakness: a connection may choose a routing id that libzmq is about to generate for another connection. If two
connections have the same routing id, libzmq aborts the process. The generated ids start at a random 32-bit number that
clients do not know. If libzmq aborts the router, the supervisor restarts it.
"""

import errno
import os
import stat
from pathlib import Path
from typing import Final

import zmq

from nokv.config import ConfigError, NodeConfig, RouterSection, io_thread_count, link_path, parse_address, router_count
from nokv.router.auth import CLIENT_DOMAIN, PEER_DOMAIN
from nokv.router.link import Links
from nokv.router.queues import link_bytes
from nokv.runtime import ports
from nokv.runtime.key_files import KeyPair
from nokv.system.polling import Poller, new_poller

Context = zmq.Context[zmq.Socket[bytes]]
Socket = zmq.Socket[bytes]

SOCKETS_MAX: Final = 64
"""Maximum number of sockets of the context. The router opens five sockets, and libzmq opens some internal ones. The
number of connections is limited by file descriptors and not by this value."""
KEEPALIVE_PROBES: Final = 3
KEEPALIVE_INTERVAL_S: Final = 10
LINK_SHARE_MIN: Final = 4
"""The routers of a node divide `router.link_send_hwm` among themselves, but each may queue at least this many messages.

With a smaller queue, a burst would have to wait for another pass.
"""
ZAP_ENDPOINT: Final = "inproc://zeromq.zap.01"
"""The address of the ZAP handler, fixed by RFC 27."""

_WATCHED: Final = (
    zmq.EVENT_ACCEPTED
    | zmq.EVENT_DISCONNECTED
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
)


class BindRefused(Exception):
    """An address cannot be bound: it is in use, not an address of this machine, or not allowed. The text of the error
    has the address and the reason."""


class Sockets:
    """All sockets of one router."""

    def __init__(self, config: NodeConfig, keys: KeyPair | None, index: int = 0) -> None:
        """Open and bind all sockets of the router with this index.

        Raises:
            BindRefused: one of the three addresses cannot be bound. If an address cannot be bound, all sockets are
                closed again.
            ConfigError: other users can access the run directory.
        """
        _check_run_dir(config)
        self.context: Final = Context(io_threads=io_thread_count(config))
        self.context.max_sockets = SOCKETS_MAX
        self.poll: Final = new_poller()
        """Watches the links. The loop adds its other descriptors, so that it waits with one system call."""
        try:
            # The ZAP handler (auth.py) must exist before the first connection arrives.
            self.zap: Final = _open_zap(self.context)
            self.client: Final = _open_plane(self.context, config.router, keys, CLIENT_DOMAIN)
            self.client.sndhwm = config.router.client_send_hwm
            self.peer: Final = _open_plane(self.context, config.router, keys, PEER_DOMAIN)
            self.peer.sndhwm = 1  # the only reply to another store is that it has reached the wrong node
            self.client_events: Final = _watch(self.context, self.client, "client")
            self.peer_events: Final = _watch(self.context, self.peer, "peer")
            _bind(self.client, config, "client")
            _bind(self.peer, config, "peer")
            self.link: Final = _open_link(config, index, self.poll)
        except BaseException:
            self.poll.close()
            self.context.destroy(linger=0)
            raise

    def close(self) -> None:
        """Close all sockets. Replies to clients have `linger_ms` to be sent."""
        self.client.disable_monitor()
        self.peer.disable_monitor()
        self.link.close()
        self.poll.close()
        self.context.destroy()


def _check_run_dir(config: NodeConfig) -> None:
    directory = Path(config.node.run_dir)
    try:
        found = directory.stat()
    except OSError as error:
        raise ConfigError("node.run_dir", f"{directory}: {error.strerror}") from error
    mode = stat.S_IMODE(found.st_mode)
    if mode & 0o077:
        raise ConfigError("node.run_dir", f"{directory}: mode {mode:04o} gives other users access: chmod 0700")
    if found.st_uid != os.geteuid():
        raise ConfigError("node.run_dir", f"{directory}: belongs to user {found.st_uid}, not to user {os.geteuid()}")


def _open_plane(context: Context, limits: RouterSection, keys: KeyPair | None, domain: bytes) -> Socket:
    """Create a ROUTER socket for clients or for other stores. The caller must bind the socket."""
    socket = context.socket(zmq.ROUTER)
    socket.linger = limits.linger_ms
    socket.maxmsgsize = limits.message_bytes_max
    socket.rcvhwm = limits.receive_hwm
    socket.backlog = limits.backlog
    socket.ipv6 = 0

    socket.router_mandatory = 1  # raise an error if a message cannot be delivered, instead of dropping it
    socket.router_handover = 0
    socket.immediate = 1

    socket.handshake_ivl = limits.handshake_ms
    socket.reconnect_ivl = limits.reconnect_ms
    socket.reconnect_ivl_max = limits.reconnect_ms_max
    socket.tcp_keepalive = 1
    socket.tcp_keepalive_idle = limits.keepalive_idle_s
    socket.tcp_keepalive_intvl = KEEPALIVE_INTERVAL_S
    socket.tcp_keepalive_cnt = KEEPALIVE_PROBES
    socket.tcp_maxrt = limits.stall_ms

    # The ZAP domain is set even without CURVE. With a domain, libzmq refuses ZMTP 1 and 2, whose handshakes never end.
    socket.zap_domain = domain
    socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)
    if keys is not None:
        socket.curve_server = 1
        socket.curve_secretkey = keys.secret
    return socket


def _open_zap(context: Context) -> Socket:
    """Create the socket on which libzmq asks whether a connection is allowed. The socket is a ROUTER, so that a lost
    request blocks no other requests."""
    socket = context.socket(zmq.ROUTER)
    socket.linger = 0
    socket.router_mandatory = 0  # a connection that was closed in the meantime needs no reply
    socket.bind(ZAP_ENDPOINT)
    return socket


def _watch(context: Context, socket: Socket, name: str) -> Socket:
    """Create a socket that receives the events of connections: accepted, closed, or failed during the handshake.

    The socket's queue has no limit, because libzmq's thread would block on a full pipe. The number of new connections
    between two passes limits the number of waiting events. Failures to accept a connection are not watched, because
    libzmq would report them endlessly when no descriptor is free.
    """
    endpoint = f"inproc://events-{name}"
    socket.monitor(endpoint, _WATCHED)
    events = context.socket(zmq.PAIR)
    events.linger = 0
    events.rcvhwm = 0
    events.connect(endpoint)
    return events


def _bind(socket: Socket, config: NodeConfig, plane: str) -> None:
    """Listen at the address of a plane. libzmq cannot set SO_REUSEPORT, so it gets a socket that already listens."""
    address: str = getattr(config.listen, plane)
    host, port = parse_address(f"listen.{plane}", address)
    try:
        listener = ports.listen((host, port), backlog=config.router.backlog, shared=router_count(config) > 1)
    except OSError as error:
        reason = "is already in use" if error.errno == errno.EADDRINUSE else f"cannot be bound: {error.strerror}"
        raise BindRefused(f"{plane} plane: tcp://{address} {reason}") from error
    host = listener.getsockname()[0]
    if ":" in host:
        host = f"[{host}]"
        socket.ipv6 = 1
    socket.setsockopt(zmq.USE_FD, listener.detach())  # libzmq closes the descriptor
    socket.bind(f"tcp://{host}:{port}")


def link_share(config: NodeConfig) -> int:
    """The number of messages that one router keeps for a process that does not read."""
    total = config.router.link_send_hwm
    return max(total // router_count(config), min(total, LINK_SHARE_MIN))


def _open_link(config: NodeConfig, index: int, poll: Poller) -> Links:
    """Open the Unix socket to which workers and the manifest connect."""
    path = link_path(config, index)
    limits = config.router
    links = Links(poll, waiting_max=link_share(config), waiting_bytes_max=link_bytes(config))
    try:
        links.listen(path, limits.backlog)
    except OSError as error:
        raise BindRefused(f"run directory: {path} cannot be bound: {error.strerror}") from error
    return links
