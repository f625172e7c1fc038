import socket

import pytest

from nokv.gateway import tcp


@pytest.fixture
def sandbox(monkeypatch):
    """Lets `TCP_INFO` report all times as 0, as gVisor does."""
    getsockopt = socket.socket.getsockopt

    def without_times(self, level, name, *size):
        value = getsockopt(self, level, name, *size)
        return value[:44].ljust(len(value), b"\0") if (level, name) == (socket.IPPROTO_TCP, socket.TCP_INFO) else value

    monkeypatch.setattr(socket.socket, "getsockopt", without_times)
    tcp.times_advance.cache_clear()
    yield
    tcp.times_advance.cache_clear()
