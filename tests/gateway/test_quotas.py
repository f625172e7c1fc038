"""The limits of roles for the users of a gateway."""

import pytest

import nokv
from nokv.gateway.metrics import GatewayMetrics
from nokv.gateway.security.login import Login, Logins
from nokv.gateway.security.passwords import hash_password
from nokv.gateway.security.users import Users
from nokv.proto.access import AccessPolicy, AccessReply, Role, User


async def test_commands_beyond_the_rate_of_a_role_wait_in_turn_and_then_are_refused():
    user = User("shop", roles=("shop",), password_hash=hash_password(b"secret"))
    users = Users(lambda: 0.0)

    async def read():
        return AccessReply(AccessPolicy(True, (user,), (Role("shop", write=(b"shop/",), max_rate=10),)))

    await users.refresh(read)
    login = Login(Logins(users, GatewayMetrics()), "127.0.0.1:1")
    await login.log_in(b"shop", b"secret", 60)

    assert [round(login.reserve_rate(5, 10_000, 3.0), 1) for _ in range(5)] == [0, 0, 0, 0.5, 1]
    with pytest.raises(nokv.BusyError, match="max_rate"):
        login.reserve_rate(1, 10_000, 3.0)
    assert login.reserve_rate(1, 12_000, 3.0) == 0
