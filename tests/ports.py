"""Ports for tests that name a port before something listens on it, or expect that nothing does.

A port from bind(0) does not suit them: once it is closed, any connection or parallel test of the machine may get it.
"""

from collections import deque

from nokv.testing.ports import PortLease

LEASES_MAX = 64
"""A reservation ends after this many later ones, so that it outlasts its test, but needs few descriptors."""

_leases: deque[PortLease] = deque()


def reserved_port() -> int:
    """A free port on 127.0.0.1, which neither other tests nor outgoing connections take."""
    _leases.append(PortLease(1))
    if len(_leases) > LEASES_MAX:
        _leases.popleft().close()
    return _leases[-1].ports[0]
