"""Simulates a slow network on this machine: a relay with a limited number of bytes per second in each direction."""

import socket
import threading
from types import TracebackType
from typing import Self

CHUNK_BYTES = 8 << 10


class SlowLink:
    """Relays every connection to `target`, which is "host:port". The relay ends with the `with` block."""

    def __init__(self, target: str, *, bytes_per_s: int) -> None:
        host, port = target.split(":")
        self._target = host, int(port)
        self._chunk_s = CHUNK_BYTES / bytes_per_s
        self._ended = threading.Event()
        self._listener = socket.socket()
        # accepted connections inherit the buffer size
        self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2 * CHUNK_BYTES)
        self._listener.bind(("127.0.0.1", 0))
        self._listener.listen()
        self._open: list[socket.socket] = []
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.connections = 0
        threading.Thread(target=self._accept, daemon=True).start()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._ended.set()
        for one in (self._listener, *self._open):
            one.close()

    def _accept(self) -> None:
        while not self._ended.is_set():
            try:
                near, _address = self._listener.accept()
                far = socket.create_connection(self._target)
            except OSError:
                return
            self.connections += 1
            self._open += (near, far)
            for source, sink in ((near, far), (far, near)):
                source.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2 * CHUNK_BYTES)
                threading.Thread(target=self._pass_on, args=(source, sink), daemon=True).start()

    def _pass_on(self, source: socket.socket, sink: socket.socket) -> None:
        try:
            while data := source.recv(CHUNK_BYTES):
                sink.sendall(data)
                if self._ended.wait(self._chunk_s * len(data) / CHUNK_BYTES):
                    return
            sink.shutdown(socket.SHUT_WR)
        except OSError:
            for one in (source, sink):
                one.close()
