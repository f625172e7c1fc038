"""The addresses on which a server for a host name listens."""

import errno
import socket
from unittest.mock import Mock

import pytest

from nokv.runtime.ports import addresses_of, family_of

V4, V6 = (socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")


@pytest.mark.parametrize("number", [errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT])
@pytest.mark.parametrize(("listed", "expected"), [([V6, V4, V4], [V4]), ([V6], [V6])])
def test_without_ipv6_its_addresses_are_left_out_if_others_remain(
    number: int, listed: list[tuple[int, str]], expected: list[tuple[int, str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    infos = [(family, socket.SOCK_STREAM, 0, "", (address, 0)) for family, address in listed]
    with monkeypatch.context() as patch:
        patch.setattr(socket, "getaddrinfo", Mock(return_value=infos))
        patch.setattr(socket, "socket", Mock(side_effect=OSError(number, "no IPv6")))
        assert addresses_of("localhost") == expected


@pytest.mark.parametrize(("known", "chosen"), [([V4], V4), ([V6, V4], V4), ([V6], V6)])
def test_a_name_means_ipv6_only_if_it_has_no_ipv4_address(
    known: list[tuple[int, str]], chosen: tuple[int, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def resolve(_host: bytes, _port: int, family: int = 0) -> list[tuple[int, str]]:
        if found := [one for one in known if family in (0, one[0])]:
            return found
        raise socket.gaierror

    monkeypatch.setattr("nokv.runtime.ports.getaddrinfo", resolve)
    assert family_of("node") == chosen[0]
