"""Which gateways require logins while access control is disabled."""

from pathlib import Path

import pytest

from nokv.node.gateway.service import GatewayService
from nokv.node.settings import load


@pytest.mark.parametrize(
    ("settings", "is_closed"),
    [
        ([], False),
        (["redis.require_auth=true"], True),
        (["curve.dir=keys"], True),
        (["curve.dir=keys", "listen.insecure_bind=true", "listen.redis=192.0.2.1:6380"], True),
        (["curve.dir=keys", "redis.require_auth=false"], False),
    ],
)
def test_a_node_with_keys_requires_logins_unless_it_is_opened(settings: list[str], is_closed: bool, tmp_path: Path):
    sets = ["listen.redis=127.0.0.1:6380", *settings]
    config = load(config_path=None, environ={}, flags={}, sets=sets, cwd=tmp_path).config

    assert GatewayService.of_node(config).lacks_passwords == is_closed
