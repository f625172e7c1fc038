"""Opens the links of a worker or manifest to its routers, and the sockets to other stores.

All defaults of libzmq that could block, hide errors or queue without limit are replaced. TCP keepalive finds dead
connections, because ZMTP heartbeats can abort the receiver (nokv.router.sockets).
"""

import select
from typing import Final

import zmq

from nokv.config import NodeConfig, link_path, router_count
from nokv.proto.control import StoreInfo
from nokv.router.curve import KeyPair
from nokv.router.link import LinkEnd
from nokv.runtime.io_threads import IO_THREADS, affinity_of
from nokv.status.process_status import DialFault
from nokv.workers.environment import Link
from nokv.workers.transport.connection_monitor import CannotConnectError
from nokv.workers.transport.router_links import RouterLinks

MANIFEST_IDENTITY = b"m"
LINK_RETRY_MS: Final = 20
"""Time between two attempts to connect while the router starts."""
SOCKETS_MAX: Final = 4096
"""Maximum number of sockets of one process. A process has two connections to each of 255 other stores, and each
connection has two sockets for its events."""
KEEPALIVE_S_MAX: Final = 32_767
"""Longest time between keepalive probes that Linux accepts."""
Context = zmq.Context[zmq.Socket[bytes]]


def worker_identity(worker_id: int) -> bytes:
    """The identity of a worker for the router."""
    return b"w%d" % worker_id


def open_link(config: NodeConfig, identity: bytes) -> Link:
    """Open the links to the routers of this node. A restarted process replaces the connections of its predecessor."""

    def connect(router: int, poll: select.epoll | None) -> LinkEnd:
        return LinkEnd(
            link_path(config, router),
            identity,
            waiting_max=config.router.link_hwm,
            retry_ms=LINK_RETRY_MS,
            linger_ms=config.router.linger_ms,
            shared_poll=poll,
        )

    routers = router_count(config)
    return connect(0, None) if routers == 1 else RouterLinks(routers, connect)


def open_context() -> Context:
    """The libzmq context for connections to other stores."""
    context = Context(io_threads=IO_THREADS)
    context.max_sockets = SOCKETS_MAX
    return context


def open_peer_sender(context: Context, config: NodeConfig, keys: KeyPair | None, info: StoreInfo) -> zmq.Socket[bytes]:
    """Create a DEALER socket to another store, which is not connected yet. The socket drops messages while the other
    store is down.

    Raises:
        CannotConnectError: this store uses CURVE, and the public key of the other store is unknown.
        ZMQError: there are too many sockets.
    """
    if keys is not None and not info.server_key:
        raise CannotConnectError(DialFault.ONE_SIDED_CURVE)
    router = config.router
    socket = context.socket(zmq.DEALER)
    socket.linger = 0
    socket.affinity = affinity_of(info.peer_addr)
    socket.sndhwm = router.send_hwm
    socket.rcvhwm = 1  # no replies arrive on this connection
    socket.handshake_ivl = router.handshake_ms
    socket.tcp_maxrt = router.heartbeat_timeout_ms  # also applies to keepalive probes
    socket.reconnect_ivl = router.reconnect_ms
    socket.reconnect_ivl_max = router.reconnect_ms_max
    socket.connect_timeout = router.handshake_ms
    socket.tcp_keepalive = 1
    socket.tcp_keepalive_idle = socket.tcp_keepalive_intvl = min(-(-router.heartbeat_ms // 1000), KEEPALIVE_S_MAX)
    socket.immediate = 1  # queue no messages while the store is disconnected, because they would be outdated
    if keys is not None:
        socket.curve_publickey, socket.curve_secretkey = keys.public, keys.secret
        socket.curve_serverkey = info.server_key.encode()
    return socket
