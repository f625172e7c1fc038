"""Measures how long connections take while a name server does not answer for another host name: `python -m
tests.server.workers.transport.silent_names`. The slow lookup must not delay other connections."""

import os
import time

import zmq

from nokv.client.connections.connection import Endpoint
from nokv.client.connections.zmq_socket import open_socket
from nokv.config import NodeConfig
from nokv.proto.control import StoreInfo
from nokv.proto.ids import StoreId
from nokv.workers.transport.sockets import open_context, open_peer_sender

GONE = "nokv-2.nokv:6659"
LOOKS_S = 0.3
"""Time after which the lookup of the unknown name has certainly begun."""
WAIT_MS = 10_000


def main() -> None:
    """Print the seconds until a message from a store arrives, and until a message from a client arrives."""
    own: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    listener = own.socket(zmq.ROUTER)
    here = f"localhost:{listener.bind_to_random_port('tcp://127.0.0.1')}"
    config, context = NodeConfig(), open_context()
    other = open_peer_sender(context, config, None, StoreInfo(StoreId(2), "", GONE))
    other.connect(f"tcp://{GONE}")
    gone = open_socket(Endpoint(GONE), connect_ms=WAIT_MS, curve=None)
    time.sleep(LOOKS_S)
    began = time.monotonic()
    sender = open_peer_sender(context, config, None, StoreInfo(StoreId(3), "", here))
    sender.connect(f"tcp://{here}")
    if sender.poll(WAIT_MS, zmq.POLLOUT):
        sender.send(b"from a store")
        listener.recv_multipart()
    print(time.monotonic() - began)
    began = time.monotonic()
    client, _monitor = open_socket(Endpoint(here), connect_ms=WAIT_MS, curve=None)
    client.send(b"from a client")
    listener.poll(WAIT_MS)
    print(time.monotonic() - began, flush=True)
    assert not gone[0].closed
    os._exit(0)  # end without waiting for the threads of libzmq, which still wait for the name server


if __name__ == "__main__":
    main()
