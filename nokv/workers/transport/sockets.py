"""Opens the sockets of a worker or manifest to other stores.

All defaults of libzmq that could block, hide errors or queue without limit are replaced. TCP keepalive finds dead
connections, because ZMTP heartbeats can abort the receiver (nokv.router.sockets).
"""

from typing import Final

import zmq

from nokv.config import NodeConfig
from nokv.proto.control import StoreInfo
from nokv.runtime.io_threads import IO_THREADS, affinity_of
from nokv.runtime.ip_versions import set_version
from nokv.runtime.key_files import KeyPair
from nokv.status.process_status import DialFault
from nokv.workers.transport.connection_monitor import CannotConnectError

SOCKETS_MAX: Final = 4096
"""Maximum number of sockets of one process. A process has two connections to each of 255 other stores, and each
connection has two sockets for its events."""
KEEPALIVE_S_MAX: Final = 32_767
"""Longest time between keepalive probes that Linux accepts."""
Context = zmq.Context[zmq.Socket[bytes]]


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
    set_version(socket, info.peer_addr)
    socket.sndhwm = router.send_hwm
    socket.rcvhwm = 1  # the right node never replies on this socket; a wrong node does
    socket.handshake_ivl = router.handshake_ms
    socket.tcp_maxrt = router.heartbeat_timeout_ms  # also applies to keepalive probes
    socket.reconnect_ivl = router.reconnect_ms
    socket.reconnect_ivl_max = router.reconnect_ms_max
    socket.connect_timeout = router.handshake_ms
    socket.tcp_keepalive = 1
    socket.tcp_keepalive_idle = socket.tcp_keepalive_intvl = min(-(-router.heartbeat_ms // 1000), KEEPALIVE_S_MAX)
    socket.immediate = 1  # queue no messages while the store is disconnected, because they would be outdated
    if keys is not None:
        socket.curve_publickey = keys.public
        socket.curve_secretkey = keys.secret
        socket.curve_serverkey = info.server_key.encode()
    return socket
