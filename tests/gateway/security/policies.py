"""Users for tests of the gateway. The password of each user is its name followed by `-secret`."""

from functools import cache

from nokv.gateway.security.passwords import hash_password
from nokv.gateway.security.users import Users
from nokv.gateway.session import Session
from nokv.proto.access import AccessPolicy, AccessReply, Role, User
from tests.gateway.memory_gateway import MemoryGateway


@cache
def cheap_hash(password: str) -> str:
    return hash_password(password.encode(), log2_n=4)


async def apply(users: Users, *roles: Role, enabled: bool = True, own: str = "", suffix: str = "-secret") -> None:
    """Give the gateway one user for each role, with the name of the role. `own`: the user of the gateway's key."""
    named = tuple(User(role.name, (), (role.name,), cheap_hash(role.name + suffix)) for role in roles)

    async def read() -> AccessReply:
        return AccessReply(AccessPolicy(enabled, named, roles), own)

    await users.refresh(read)


async def logged_in(gateway: MemoryGateway, name: str) -> Session:
    """A new connection of a user."""
    session = gateway.connect()
    assert await gateway(f"AUTH {name} {name}-secret", session=session) == ["OK"]
    return session


def codes(replies: object) -> list[object]:
    """Replies in which errors are reduced to their codes."""
    assert isinstance(replies, list)
    return [reply.split()[0] if isinstance(reply, str) else reply for reply in replies]
