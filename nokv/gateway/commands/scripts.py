"""EVAL: executes the scripts of redis-py's Lock and of django-redis without Lua.

Authors of programs that use these libraries never see the scripts. So an author would not understand why a lock or a
cache fails if the gateway refused these scripts. A script is recognised by the SHA1 of its text. Each script has one
key.
"""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from hashlib import sha1
from typing import Final, NamedTuple

from nokv.gateway.arguments import CommandError, number_in
from nokv.gateway.call import Call, Command, Request, Scope
from nokv.gateway.resp import Reply

SUPPORTED: Final = "the gateway executes only the scripts of redis-py's Lock and of django-redis"


class Script(NamedTuple):
    """A supported script, as a Python function of its key and arguments. `arguments` is the minimum number of
    arguments."""

    run: Callable[[Call, bytes, Request], Awaitable[Reply]]
    arguments: int = 1


# ---- redis-py: Lock -------------------------------------------------------------------------------------------------
# The first argument of the script is the token of the caller. The script returns 1 if the lock still has the caller's
# token, and otherwise 0.


async def _release(call: Call, key: bytes, arguments: Request) -> Reply:
    return int(call.store.get(key) == arguments[0] and call.store.delete(key))


async def _extend(call: Call, key: bytes, arguments: Request, *, can_delete: bool) -> Reply:
    """Extend the remaining time of a lock, or replace it if the third argument is not 0."""
    tx = call.store
    if tx.get(key) != arguments[0] or not tx.expire_ms(key):
        return 0
    left_ms = tx.expire_ms(key) - tx.now_ms if arguments[2] == b"0" else 0
    return await _expire(call, key, left_ms + number_in(arguments[1]), can_delete=can_delete)


async def _reacquire(call: Call, key: bytes, arguments: Request, *, can_delete: bool) -> Reply:
    if call.store.get(key) != arguments[0]:
        return 0
    return await _expire(call, key, number_in(arguments[1]), can_delete=can_delete)


async def _expire(call: Call, key: bytes, ttl_ms: int, *, can_delete: bool) -> Reply:
    """Set the TTL of a lock. The scripts of redis-py up to version 7 delete the lock if the TTL is not positive."""
    if ttl_ms > 0:
        call.store.set_expiry(key, ttl_ms)
    elif can_delete:
        call.store.delete(key)
    return 1


# ---- django-redis: cache.incr ---------------------------------------------------------------------------------------


async def _increment(call: Call, key: bytes, arguments: Request) -> Reply:
    return await call.services.run(call, (b"INCRBY", key, arguments[0]))


async def _increment_existing(call: Call, key: bytes, arguments: Request) -> Reply:
    if call.store.get(key) is None:
        return None
    return await call.services.run(call, (b"INCRBY", key, arguments[0]))


SCRIPTS: Final[Mapping[str, Script]] = {
    "c3f8721cbb97f72bc19e972846bd7aaf91901658": Script(_release),
    "a4e8783852e6b949f9ef3a97212805108459a890": Script(partial(_extend, can_delete=True), 3),
    "f335028e570b0f7f958d558097d9857b8dd9b09b": Script(partial(_extend, can_delete=False), 3),
    "1cac51482acf5858da00f6d685d68f886cd6b6b2": Script(partial(_reacquire, can_delete=True), 2),
    "86adac77e1e4eac7090cbbe12386ad98a2b4124c": Script(partial(_reacquire, can_delete=False), 2),
    "4d15273b16b10c15e1d9202cbe93c959ab7d250b": Script(_increment),
    "f4a7da3e5d8ea3b46642af08427151cae0190400": Script(_increment_existing),
}

# ---- commands -------------------------------------------------------------------------------------------------------


async def evaluate(call: Call, request: Request) -> Reply:
    """EVAL and EVALSHA."""
    found = SCRIPTS.get(_sha1_of(request))
    if found is None:
        if request[0].upper() == b"EVALSHA":
            raise CommandError("NOSCRIPT No matching script. Please use EVAL.")
        raise CommandError(f"ERR unknown command 'EVAL' for this script: {SUPPORTED}")
    if request[2] != b"1" or len(request) < 4 + found.arguments:
        raise CommandError("ERR wrong number of keys or arguments for this script")
    return await found.run(call, request[3], request[4:])


async def script(_call: Call, request: Request) -> Reply:
    """SCRIPT EXISTS and SCRIPT LOAD."""
    match request[1].upper(), request[2:]:
        case b"EXISTS", [_, *_] as names:
            return [int(name.decode("latin-1").lower() in SCRIPTS) for name in names]
        case b"LOAD", [text] if sha1(text).hexdigest() in SCRIPTS:
            return sha1(text).hexdigest().encode()
    raise CommandError(f"ERR unknown command 'SCRIPT' for these arguments: {SUPPORTED}")


def _sha1_of(request: Request) -> str:
    return sha1(request[1]).hexdigest() if request[0].upper() == b"EVAL" else request[1].decode("latin-1").lower()


COMMANDS: Final = {
    b"EVAL": Command(evaluate),
    b"EVALSHA": Command(evaluate),
    b"SCRIPT": Command(script, scope=Scope.CLUSTER),
}
