"""EVAL and SCRIPT. A script runs in a Lua process (nokv.gateway.lua), and its commands run here, in its transaction.

The scripts of redis-py's Lock and of django-redis are built in, so locks and caches work without the extra `redis`.
Such a script is recognised by the SHA1 of its text, and has one key.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from copy import copy
from functools import partial
from time import monotonic
from typing import Final, NamedTuple

import nokv
from nokv.gateway.arguments import CommandError, number_in, subcommand_error
from nokv.gateway.call import Call, Command, Request, Scope
from nokv.gateway.command_info import COMMAND_INFO
from nokv.gateway.commands.read_ahead import ReadAhead
from nokv.gateway.databases import database_of
from nokv.gateway.lua.cache import TRACE_BYTES_MAX, Script, sha_of
from nokv.gateway.lua.pool import Answer
from nokv.gateway.requests import with_prefix
from nokv.gateway.resp import OBJECT_BYTES, OK, ErrorReply, Reply, Status
from nokv.gateway.security.commands import PermissionRefusedError

TRACED_WORDS_MAX: Final = 64
"""Only this many words at the beginning of an EVAL request can be referred to in `Script.trace` (lua/cache.py)."""
PLAIN_READS: Final = 8
"""Reading ahead begins after this many commands of a script have read from the cluster. Most scripts end sooner."""

_FORBIDDEN: Final = {b"ACL", b"CLIENT", b"CONFIG", b"FUNCTION", b"SCRIPT"} | {
    name for name, info in COMMAND_INFO.items() if "noscript" in info.flags
}
_HELP: Final = (
    "SCRIPT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "EXISTS <sha1> [<sha1> ...]",
    "    Tell which of these scripts are loaded.",
    "FLUSH [ASYNC|SYNC]",
    "    Forget the scripts of this user.",
    "KILL",
    "    Stop the oldest running script of this user, and discard its changes.",
    "LOAD <script>",
    "    Keep a script for EVALSHA.",
    "HELP",
    "    Prints this help.",
)


class Builtin(NamedTuple):
    """A built-in script, as a Python function of its key and arguments. `arguments` is the minimum number of
    arguments."""

    run: Callable[[Call, bytes, Request], Awaitable[Reply]]
    arguments: int = 1


# ---- redis-py: Lock -------------------------------------------------------------------------------------------------
# The first argument of the script is the token of the caller. The script returns 1 if the lock still has the caller's
# token, and otherwise 0.


async def _release(call: Call, key: bytes, arguments: Request) -> Reply:
    return int(await call.store.get(key) == arguments[0] and call.store.delete(key))


async def _extend(call: Call, key: bytes, arguments: Request, *, can_delete: bool) -> Reply:
    """Extend the remaining time of a lock, or replace it if the third argument is not 0."""
    tx = call.store
    if await tx.get(key) != arguments[0] or not tx.expire_ms(key):
        return 0
    left_ms = tx.expire_ms(key) - tx.now_ms if arguments[2] == b"0" else 0
    return await _expire(call, key, left_ms + number_in(arguments[1]), can_delete=can_delete)


async def _reacquire(call: Call, key: bytes, arguments: Request, *, can_delete: bool) -> Reply:
    if await call.store.get(key) != arguments[0]:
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
    if await call.store.get(key) is None:
        return None
    return await _increment(call, key, arguments)


SCRIPTS: Final[Mapping[str, Builtin]] = {
    "c3f8721cbb97f72bc19e972846bd7aaf91901658": Builtin(_release),
    "a4e8783852e6b949f9ef3a97212805108459a890": Builtin(partial(_extend, can_delete=True), 3),
    "f335028e570b0f7f958d558097d9857b8dd9b09b": Builtin(partial(_extend, can_delete=False), 3),
    "1cac51482acf5858da00f6d685d68f886cd6b6b2": Builtin(partial(_reacquire, can_delete=True), 2),
    "86adac77e1e4eac7090cbbe12386ad98a2b4124c": Builtin(partial(_reacquire, can_delete=False), 2),
    "4d15273b16b10c15e1d9202cbe93c959ab7d250b": Builtin(_increment),
    "f4a7da3e5d8ea3b46642af08427151cae0190400": Builtin(_increment_existing),
}

# ---- Lua ------------------------------------------------------------------------------------------------------------


class _Run:
    """One execution of a Lua script."""

    def __init__(self, call: Call, script: Script, request: Request) -> None:
        self._call = call._replace(may_block=False)
        self._script: Final = script
        self._request: Final = request
        self._is_read_only: Final = _is_read_only(request) or b"no-writes" in (script.flags or ())
        self._positions: Final = {word: at for at, word in enumerate(request[3:TRACED_WORDS_MAX], 3)}
        self._trace: Final[list[tuple[bytes | int, ...]]] = []
        self._ahead: Final = ReadAhead()
        self._trace_bytes = self._reads = 0
        self._used_keys: Final[set[bytes]] = set()

    async def result(self, key_count: int) -> Reply:
        call = self._call
        session = self._call.session
        words = self._request[3:]
        await call.store.start()
        await self._prefetch(set(words[:key_count]) - {b""})
        keys = list(map(call.database.name_of, words[:key_count]))
        inputs: list[Reply] = [keys, words[key_count:], call.services.cursors.random.getrandbits(31)]
        store = call.store
        left_s = session.timer.left_s()
        try:
            reply = await call.services.lua.run(
                session.login.name, session.share, left_s, self._script, inputs, self._answer, store.used_keys
            )
        finally:  # charge only undeclared keys to the user's rate, because the session has charged the declared keys
            if undeclared := self._used_keys.difference(words[:key_count]):
                session.login.charge_rate(len(undeclared), int(monotonic() * 1000))
        self._script.trace = self._trace
        return reply

    async def _prefetch(self, keys: set[bytes]) -> None:
        """Read in one round trip what the script will need if it calls the same commands as in its last run.

        Only commands on the declared `keys` count, because the permissions for these keys are checked, and the
        transaction has read them anyway.
        """
        words = dict(enumerate(self._request[:TRACED_WORDS_MAX]))
        requests = [
            [words.get(word, b"") if isinstance(word, int) else word for word in one] for one in self._script.trace
        ]
        await self._call.services.prefetch(
            self._call.store, [one for one in requests if keys.issuperset(COMMAND_INFO[one[0]].keys_of(one))]
        )

    async def _read_ahead(self, request: Request) -> None:
        """Read together what the next repetitions of a request will need."""
        store = self._call.store
        predicted = self._ahead.after(request)
        # Errors are ignored, because they concern predicted keys that the script may never use.
        with suppress(CommandError, nokv.UsageError, nokv.LimitError):
            permitted = list(filter(self._is_permitted, predicted))
            await store.load_ahead(key for one in permitted for key in COMMAND_INFO[one[0]].keys_of(one))
            await self._call.services.prefetch(store, permitted)

    async def _answer(self, question: bytes, words: Request) -> Answer:
        session = self._call.session
        protocol = 3 if question == b"call3" else 2
        if not session.timer.left_s():
            raise TimeoutError
        self._call.store.advance(1)
        request = with_prefix([words[0].upper(), *words[1:]], self._call.database)
        # Change the protocol version in a copy of the session, because published messages that arrive meanwhile need
        # the version of the connection.
        if session.protocol != protocol:
            self._call = self._call._replace(session=copy(session))
            self._call.session.protocol = protocol
        try:
            if question == b"check":
                return Answer(self._is_permitted(request), protocol)
            return Answer(await self._execute(request, words[0]), protocol)
        except PermissionRefusedError as error:
            session.login.log(request[0], error)
            return Answer(ErrorReply(error), protocol)
        except CommandError as error:
            return Answer(ErrorReply(error), protocol)

    def _is_permitted(self, request: Request) -> int:
        if request[0] not in COMMAND_INFO:
            raise CommandError("ERR Invalid command passed to redis.acl_check_cmd()")
        if not COMMAND_INFO[request[0]].accepts(request):
            raise CommandError("ERR Wrong number of args for redis.acl_check_cmd()")
        try:
            self._call.session.login.check(request, self._call.database)
        except PermissionRefusedError:
            return 0
        return 1

    async def _execute(self, request: Request, sent_name: bytes) -> Reply:
        call = self._call
        name = request[0]
        if (info := COMMAND_INFO.get(name)) is None or info.lacks_subcommand(request):
            raise CommandError("ERR Unknown Redis command called from script")
        if not info.accepts(request):
            raise CommandError("ERR Wrong number of args calling Redis command from script")
        if name in _FORBIDDEN:
            raise CommandError("ERR This Redis command is not allowed from script")
        if call.session.login.users.login_required:
            call.session.login.check(request, call.database)
            self._used_keys.update(info.keys_of(request))
        if self._is_read_only and ("write" in info.flags or name.endswith(b"PUBLISH")):
            raise CommandError("ERR Write commands are not allowed from read-only scripts.")
        if name in (b"XREAD", b"XREADGROUP") and _has_block_option(request):
            raise CommandError(f"ERR {sent_name.decode()} command is not allowed with BLOCK option from scripts")
        if name == b"SELECT":  # a SELECT in a script does not change the database of the connection
            self._call = call._replace(database=database_of(request[1]))
            return OK
        read_keys = call.store.read_keys
        reply = await call.services.run(call, request)
        self._record(request)
        if call.store.read_keys > read_keys:
            self._reads += 1
            if self._reads > PLAIN_READS:
                await self._read_ahead(request)
        await self._ahead.learn(call, request, reply)
        return reply

    def _record(self, request: Request) -> None:
        if len(request) > 1 and request[1] in self._positions and self._trace_bytes < TRACE_BYTES_MAX:
            traced = (request[0], *[self._positions.get(word, word) for word in request[1:]])
            self._trace_bytes += sum(OBJECT_BYTES + (len(word) if isinstance(word, bytes) else 0) for word in traced)
            if self._trace_bytes <= TRACE_BYTES_MAX:
                self._trace.append(traced)


def _has_block_option(request: Request) -> bool:
    at = 1
    lengths = {b"GROUP": 3, b"COUNT": 2, b"NOACK": 1}
    while at + 1 < len(request) and (option := request[at].upper()) in lengths:
        if option == b"COUNT":
            number_in(request[at + 1])  # Redis reports the first invalid option
        at += lengths[option]
    return at + 1 < len(request) and request[at].upper() == b"BLOCK"


def _is_read_only(request: Request) -> bool:
    return request[0].upper().endswith(b"_RO")


async def _load(call: Call, text: bytes) -> Script:
    """Compile a script and put it into the cache."""
    session = call.session
    loaded = Script(text)
    reply = await call.services.lua.run(session.login.name, session.share, session.timer.left_s(), loaded, [])
    if isinstance(reply, ErrorReply):
        raise CommandError(reply)
    call.services.scripts.add(session.login.name, loaded)
    return loaded


# ---- commands -------------------------------------------------------------------------------------------------------


async def evaluate(call: Call, request: Request) -> Reply:
    """EVAL, EVALSHA and their read-only forms."""
    key_count = number_in(request[2])
    if key_count > len(request) - 3:
        raise CommandError("ERR Number of keys can't be greater than number of args")
    if key_count < 0:
        raise CommandError("ERR Number of keys can't be negative")
    has_text = b"SHA" not in request[0].upper()
    sha = sha_of(request[1]) if has_text else request[1].lower()
    if (builtin := SCRIPTS.get(sha.decode("latin-1"))) is not None:
        if key_count != 1 or not request[3] or len(request) < 4 + builtin.arguments:
            raise CommandError("ERR wrong number of keys or arguments for this script")
        if _is_read_only(request):
            raise CommandError("ERR Write commands are not allowed from read-only scripts.")
        # All built-in scripts read and write their key, so they need the same permissions as GETDEL.
        call.session.login.check((b"GETDEL", request[3]), call.database)
        return await builtin.run(call, request[3], request[4:])
    cache = call.services.scripts
    user = call.session.login.name
    found = cache.get(user, sha) or await (_load(call, request[1]) if has_text else cache.find(user, sha))
    if found is None:
        raise CommandError("NOSCRIPT No matching script. Please use EVAL.")
    if _is_read_only(request) and found.flags is not None and b"no-writes" not in found.flags:
        raise CommandError("ERR Can not execute a script with write flag using *_ro command.")
    return await _Run(call, found, request).result(key_count)


async def script(call: Call, request: Request) -> Reply:
    """SCRIPT and its subcommands."""
    cache = call.services.scripts
    user = call.session.login.name
    match request[1].upper(), request[2:]:
        case b"EXISTS", [_, *_] as names:
            found: list[Reply] = []
            for sha in map(bytes.lower, names):
                is_known = sha.decode("latin-1") in SCRIPTS or cache.get(user, sha)
                found.append(int(bool(is_known or (call.session.timer.left_s() and await cache.find(user, sha)))))
            return found
        case b"LOAD", [text]:
            if (sha := sha_of(text)).decode() not in SCRIPTS:
                if cache.get(user, sha) is None:
                    await _load(call, text)
                await cache.share(user, text)
            return sha
        case b"FLUSH", options:
            if [option.upper() for option in options] not in ([], [b"SYNC"], [b"ASYNC"]):
                raise CommandError("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
            await cache.flush(user)
            return OK
        case b"KILL", []:
            if not call.services.lua.kill(user):
                raise CommandError("NOTBUSY No scripts in execution right now.")
            return OK
        case b"HELP", []:
            return list(map(Status, _HELP))
    raise subcommand_error(request, (b"EXISTS", b"LOAD", b"KILL", b"HELP"))


COMMANDS: Final = {
    **dict.fromkeys((b"EVAL", b"EVALSHA", b"EVAL_RO", b"EVALSHA_RO"), Command(evaluate)),
    b"SCRIPT": Command(script, scope=Scope.CLUSTER),
}
