"""AUTH, HELLO and RESET, the end of a login, the limits before a login, and the verification of passwords."""

import asyncio
import threading
import time
from typing import Any

import pytest
import redis.asyncio

from nokv.gateway import server
from nokv.gateway.security import passwords
from nokv.gateway.security.passwords import PASSWORD_BYTES_MAX, PasswordChecker, hash_password, matches
from nokv.gateway.security.users import Users
from nokv.proto.access import Role
from tests.gateway.memory_gateway import MemoryGateway, serving
from tests.gateway.security.policies import apply, cheap_hash, codes, logged_in

APP, DEFAULT = Role("app", write=(b"app/",)), Role("default", read=(b"app/",))


@pytest.fixture(autouse=True)
def _cheap_unknown_users(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "LOG2_N", 4)


@pytest.fixture
async def gateway() -> MemoryGateway:
    made = MemoryGateway()
    await apply(made.users, APP, DEFAULT)
    return made


@pytest.fixture
async def users() -> Users:
    made = Users(lambda: 0.0)
    await apply(made, APP, DEFAULT)
    return made


async def test_auth_takes_a_password_with_or_without_a_user(gateway: MemoryGateway) -> None:
    replies = await gateway("AUTH default-secret", "ACL WHOAMI", "AUTH app app-secret", "ACL WHOAMI", "AUTH a b c")
    assert replies == ["OK", b"default", "OK", b"app", "ERR syntax error"]


@pytest.mark.parametrize("credentials", ["app wrong", 'app ""', "app default-secret", "App app-secret", '"" ""', "x"])
async def test_wrong_credentials_keep_the_previous_login(gateway: MemoryGateway, credentials: str) -> None:
    wrong = "WRONGPASS invalid username-password pair or user is disabled."
    assert await gateway(f"AUTH {credentials}", "PING") == [wrong, "NOAUTH Authentication required."]
    assert await gateway("AUTH app app-secret", f"AUTH {credentials}", "ACL WHOAMI") == ["OK", wrong, b"app"]


async def test_hello_changes_nothing_unless_it_logs_in(gateway: MemoryGateway) -> None:
    assert codes(await gateway("HELLO 3 SETNAME a", "HELLO 3 AUTH app wrong SETNAME a")) == ["NOAUTH", "WRONGPASS"]
    assert (gateway.session.protocol, gateway.session.name) == (2, b"")
    replies: list[Any] = await gateway("HELLO 3 AUTH app app-secret SETNAME a", "ACL WHOAMI", "CLIENT GETNAME")
    assert (replies[0][b"proto"], *replies[1:]) == (3, b"app", b"a")


async def test_reset_logs_out(gateway: MemoryGateway) -> None:
    assert codes(await gateway("AUTH app app-secret", "RESET", "GET app/k")) == ["OK", "RESET", "NOAUTH"]


async def test_a_transaction_does_not_keep_the_rights_of_an_earlier_user(gateway: MemoryGateway) -> None:
    begin = ("AUTH app app-secret", "MULTI", "SET app/k 1")
    assert codes(await gateway(*begin, "AUTH default-secret", "EXEC"))[3:] == ["ERR", "EXECABORT"]
    assert codes(await gateway(*begin, "HELLO 2 AUTH default default-secret", "EXEC", "GET app/k"))[4:] == [
        "NOPERM",
        None,
    ]


async def test_a_changed_password_or_a_removed_user_ends_the_login(
    gateway: MemoryGateway, caplog: pytest.LogCaptureFixture
) -> None:
    app, default = await logged_in(gateway, "app"), await logged_in(gateway, "default")
    await gateway("MULTI", "SET app/k 1", session=app)

    await apply(gateway.users, APP, suffix="-new")

    assert codes(await gateway("GET app/k", "AUTH default-secret", session=default)) == ["NOAUTH", "WRONGPASS"]
    replies = await gateway("EXEC", "GET app/k", "AUTH app app-secret", "AUTH app app-new", "GET app/k", session=app)
    assert codes(replies) == ["EXECABORT", "NOAUTH", "WRONGPASS", "OK", None]
    assert "user app was removed or has another password" in caplog.text


async def test_programs_can_log_in_before_rights_are_enabled() -> None:
    gateway = MemoryGateway()
    assert codes(await gateway("AUTH a", "AUTH a b", "HELLO 3 AUTH a b", "ACL WHOAMI")) == ["ERR"] * 3 + [b"default"]
    await apply(gateway.users, APP, enabled=False)
    app = await logged_in(gateway, "app")
    assert await gateway("SET k 1") == await gateway("SET k 1", session=app) == ["OK"]

    await apply(gateway.users, APP)

    assert codes(await gateway("SET app/k 1")) == ["NOAUTH"]
    assert codes(await gateway("SET app/k 1", "SET k 1", session=app)) == ["OK", "NOPERM"]


async def test_a_gateway_that_always_requires_a_login_stays_closed_when_rights_are_disabled() -> None:
    users = Users(lambda: 0.0, always_required=True)
    await apply(users, APP, enabled=False)
    async with serving(users=users) as (port, _metrics):
        found = await talk(port, b"GET app/k\r\nAUTH app app-secret\r\nGET k\r\nQUIT\r\n")
    assert [line.split()[0] for line in found.splitlines()] == [b"-NOAUTH", b"+OK", b"-NOPERM", b"+OK"]


async def test_the_log_names_the_user_but_no_password(gateway: MemoryGateway, caplog: pytest.LogCaptureFixture) -> None:
    await gateway("AUTH app hunter2", "AUTH hunter2 app", "HELLO 3 AUTH app hunter2")
    assert caplog.messages[0] == "login refused: wrong password for user app"
    assert "hunter2" not in str([vars(record) for record in caplog.records])
    assert gateway.metrics.login_failures == 3


# ---- connections ----------------------------------------------------------------------------------------------------


async def talk(port: int, data: bytes) -> bytes:
    """Send bytes. Returns everything that arrives until the server closes the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(data)
    found = await asyncio.wait_for(reader.read(), 10)
    writer.close()
    return found


@pytest.mark.parametrize("protocol", [2, 3])
async def test_redis_py_logs_in_and_recognises_the_errors(users: Users, protocol: int) -> None:
    async with serving(users=users) as (port, _metrics):
        async with redis.asyncio.from_url(f"redis://app:app-secret@127.0.0.1:{port}", protocol=protocol) as db:
            assert await db.set("app/k", 1) and await db.acl_whoami() in ("app", b"app")
            with pytest.raises(redis.exceptions.NoPermissionError):
                await db.get("other")
        for credentials in ("", "app:wrong@"):
            async with redis.asyncio.from_url(f"redis://{credentials}127.0.0.1:{port}", protocol=protocol) as db:
                with pytest.raises(redis.AuthenticationError):
                    await db.get("app/k")


async def test_requests_before_the_login_must_be_small(users: Users) -> None:
    async with serving(users=users) as (port, _metrics):
        assert await talk(port, b"*11\r\n") == b"-ERR Protocol error: unauthenticated multibulk length\r\n"
        assert await talk(port, b"*2\r\n$16385\r\n") == b"-ERR Protocol error: unauthenticated bulk length\r\n"


async def test_a_large_request_may_follow_auth_at_once(users: Users) -> None:
    large = b"*3\r\n$3\r\nSET\r\n$5\r\napp/k\r\n$900000\r\n%b\r\n" % bytes(900_000)
    async with serving(users=users) as (port, _metrics):
        assert await talk(port, b"AUTH app app-secret\r\n" + large + b"QUIT\r\n") == b"+OK\r\n" * 3


async def test_only_a_connection_that_does_not_log_in_is_closed(users: Users, monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving(users=users) as (port, _metrics):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"AUTH app app-secret\r\n")
        await reader.readline()
        monkeypatch.setattr(server, "LOGIN_S", 0.01)
        assert await talk(port, b"") == b""
        writer.write(b"PING\r\n")
        assert await reader.readline() == b"+PONG\r\n"
        writer.close()


# ---- passwords ------------------------------------------------------------------------------------------------------


def test_a_hash_is_salted_and_matches_only_its_password() -> None:
    password_hash = hash_password(b"pass word\xff")
    assert password_hash.startswith("scrypt$15$8$1$") and matches(b"pass word\xff", password_hash)
    assert not matches(b"pass", cheap_hash("password")) and not matches(b"pass\0", cheap_hash("pass"))
    assert hash_password(b"a", log2_n=4) != hash_password(b"a", log2_n=4)


def test_a_stored_hash_stays_valid() -> None:
    """The values are a test vector of RFC 7914."""
    key = "7023bdcb3afd7348461c06cd81fd38ebfda8fbba904f8e3ea9b543f6545da1f2"
    assert matches(b"pleaseletmein", f"scrypt$14$8$1${b'SodiumChloride'.hex()}${key}")


@pytest.mark.parametrize("parameters", ["0$8$1", "40$8$1", "99$8$1", "4$0$1", "4$8$0", "4$8", "x"])
def test_an_invalid_hash_matches_no_password(parameters: str) -> None:
    assert not matches(b"a", cheap_hash("a").replace("4$8$1", parameters, 1))
    assert not matches(b"", "")


@pytest.mark.parametrize("password", [b"", b"a\0", b"a" * (PASSWORD_BYTES_MAX + 1)])
def test_invalid_passwords_are_refused(password: bytes) -> None:
    with pytest.raises(ValueError, match="the password"):
        hash_password(password)


async def test_hashes_are_computed_once_and_hosts_take_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    hashed: list[bytes] = []
    may_continue = threading.Event()

    def slow(password: bytes, _password_hash: str) -> bool:
        hashed.append(password)
        return may_continue.wait(30) and password == b"right"

    monkeypatch.setattr(passwords, "matches", slow)
    checker = PasswordChecker()
    attempts = [(b"u%d" % at, b"guess", "stranger") for at in range(3)] + [(b"app", b"right", "server")] * 5
    checks = asyncio.gather(*(checker.check(user, word, "", host=host, wait_s=30) for user, word, host in attempts))
    began_s = time.monotonic()
    while not hashed and time.monotonic() < began_s + 30:
        await asyncio.sleep(0)
    with pytest.raises(TimeoutError):
        await checker.check(b"late", b"right", "", host="third", wait_s=0.001)

    may_continue.set()

    assert await checks == [False] * 3 + [True] * 5
    assert hashed == [b"guess", b"right", b"guess", b"guess"]
