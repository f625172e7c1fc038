"""The limits of roles for the users of a gateway."""

from unittest.mock import AsyncMock

import pytest

import nokv
from nokv.access.rates import TokenBucket
from nokv.gateway.metrics import GatewayMetrics
from nokv.gateway.security.login import Login, Logins
from nokv.gateway.security.passwords import hash_password
from nokv.gateway.security.users import Users
from nokv.proto.access import AccessPolicy, AccessReply, Role, RoleUsage, User
from tests.gateway.memory_gateway import MemoryGateway
from tests.gateway.security.policies import apply, codes, logged_in

SHOP = Role("shop", write=(b"shop/",), max_rate=10)


async def test_commands_beyond_the_rate_of_a_role_wait_in_turn_and_then_are_refused():
    user = User("shop", roles=("shop",), password_hash=hash_password(b"secret"))
    users = Users(lambda: 0.0)

    async def read():
        return AccessReply(AccessPolicy(True, (user,), (SHOP,)))

    await users.refresh(read)
    login = Login(Logins(users, GatewayMetrics()), "127.0.0.1:1")
    await login.log_in(b"shop", b"secret", 60)

    assert [round(login.reserve_rate(5, 10_000, 3.0), 1) for _ in range(5)] == [0, 0, 0, 0.5, 1]
    with pytest.raises(nokv.BusyError, match="max_rate"):
        login.reserve_rate(1, 10_000, 3.0)
    assert login.reserve_rate(1, 12_000, 3.0) == 0


async def test_a_rate_keeps_its_debt_when_roles_change():
    gateway = MemoryGateway()
    await apply(gateway.users, SHOP)
    login = (await logged_in(gateway, "shop")).login
    for _ in range(2):
        login.reserve_rate(10, 10_000, 30.0)

    await apply(gateway.users, Role("shop", write=(b"shop/",), max_rate=5), Role("other"))

    assert [round(login.reserve_rate(5, 10_000, 30.0), 1) for _ in range(2)] == [1, 2]
    await apply(gateway.users, Role("shop"))
    assert login.reserve_rate(5, 10_000, 30.0) == 0


async def test_a_change_of_the_usage_repeats_no_warning(caplog):
    users, policy = Users(lambda: 0.0), AccessPolicy(True, (), (Role("shop", write=(b"shop/",), max_bytes=1 << 20),))
    for used in range(3):
        await users.refresh(AsyncMock(return_value=AccessReply(policy, usage={"shop": RoleUsage(used)})))
    assert caplog.text.count("limits of bytes do not apply") == 1


@pytest.mark.parametrize("declared", [0, 2, 4])
async def test_each_key_of_a_script_counts_once_for_the_rate(declared, monkeypatch):
    gateway, costs = MemoryGateway(), []
    monkeypatch.setattr(TokenBucket, "charge", lambda _bucket, cost, _now_ms: costs.append(cost))
    await apply(gateway.users, SHOP)
    async with gateway.db:
        keys = " ".join(f"shop/{number}" for number in range(declared))
        line = f"""EVAL "for i = 0, 7 do redis.call('incr', 'shop/' .. i % 4) end" {declared} {keys}"""
        assert await gateway(line, session=await logged_in(gateway, "shop")) == [None]
    assert sum(costs) == (4 if declared else 5)  # a command without keys counts as one


@pytest.mark.parametrize(
    ("lines", "code"),
    [
        (["RPUSH shop/l a"], 1),
        (["BLPOP shop/full 1"], [b"shop/full", b"a"]),
        (["MULTI", "RPUSH shop/l a", "EXEC"], [1]),
        (["INCR shop/n"], "TRYAGAIN"),
    ],
)
async def test_the_first_command_on_a_collection_waits_longer_for_the_rate(lines, code, monkeypatch):
    gateway = MemoryGateway()
    async with gateway.db:
        await gateway("RPUSH shop/full a")
        await apply(gateway.users, SHOP)
        session = await logged_in(gateway, "shop")
        session.timer.limit_s = 1.0
        monkeypatch.setattr(TokenBucket, "wait_ms", lambda *_: 501)
        assert codes(await gateway(*lines, session=session))[-1] == code
