"""Each line of scripts.txt gets the same reply from the gateway and from Redis 7.0."""

from contextlib import closing
from pathlib import Path

import pytest

from tests.gateway.reference.servers import Servers


@pytest.mark.parametrize("protocol", [2, 3])
def test_scripts_have_the_same_replies_as_in_redis(redis_path: str, protocol: int) -> None:
    with closing(Servers(redis_path)) as servers:
        servers.use_protocol(protocol)
        for script in Path(__file__).with_name("scripts.txt").read_bytes().splitlines():
            request = [b"EVAL", script, b"2", b"key", b"", b"argument"]
            assert servers.ask_gateway(request) == servers.ask_redis(request), script
