"""Commands about the connection and the server: client libraries send them when they connect, and monitoring tools use
them."""

import os
import re
from collections.abc import Collection, Iterable, Mapping
from itertools import product
from typing import Final

import psutil

import nokv
from nokv.gateway.arguments import SYNTAX_ERROR, CommandError, number_in, subcommand_error, subcommand_syntax_error
from nokv.gateway.call import Call, Command, Request, Scope, SessionState
from nokv.gateway.clients.libraries import library_of
from nokv.gateway.command_info import COMMAND_INFO
from nokv.gateway.commands import sort
from nokv.gateway.databases import DATABASES, database_of
from nokv.gateway.fairness.share import Buffer
from nokv.gateway.patterns import pattern_of
from nokv.gateway.resp import ARGUMENT_BYTES_MAX, NO_LIST, OK, ErrorReply, Reply, Status, Text
from nokv.gateway.types.counts import chunks
from nokv.gateway.types.streams.stream import BLOCK_ENTRIES
from nokv.proto.kv import integer_of

REDIS_VERSION: Final = "7.0.0"
"""The version whose commands and replies the gateway follows. Client libraries choose their commands according to the
version of Redis that a server reports."""
LAYOUT_SETTINGS: Final = {
    **{
        b"%b-max-%b-%b" % words: b"0"
        for words in product((b"hash", b"zset"), (b"listpack", b"ziplist"), (b"entries", b"value"))
    },
    b"list-compress-depth": b"0",
    b"list-max-listpack-size": b"1",
    b"list-max-ziplist-size": b"1",
    b"set-max-intset-entries": b"0",
    b"stream-node-max-entries": b"%d" % BLOCK_ENTRIES,
}
"""Settings that tell Redis how to pack elements in memory. The gateway stores each element separately, so CONFIG SET
ignores them."""
SETTINGS: Final = {
    **LAYOUT_SETTINGS,
    b"appendonly": b"yes",
    b"databases": b"%d" % DATABASES,
    b"maxmemory": b"0",
    b"maxmemory-policy": b"noeviction",
    b"notify-keyspace-events": b"",
    b"proto-max-bulk-len": b"%d" % ARGUMENT_BYTES_MAX,
    b"requirepass": b"",
    b"save": b"",
    b"timeout": b"0",
}
"""Settings of Redis that describe the gateway, for CONFIG GET."""
SENTINEL_HOSTS_MAX: Final = 1 << 17
"""Bounds the memory for the hosts of Sentinel clients to about 15 MiB."""
_NAME_BYTES_MAX: Final = max(map(len, (*SETTINGS, *COMMAND_INFO)))
_COMMAND_REPLIES: Final = {name: entry.reply() for name, entry in COMMAND_INFO.items()}
_NAME: Final = re.compile(rb"[!-~]*")


async def ping(_call: Call, request: Request) -> Reply:
    if len(request) > 2:
        raise CommandError("ERR wrong number of arguments for 'ping' command")
    return request[1] if len(request) == 2 else Status("PONG")


async def echo(_call: Call, request: Request) -> Reply:
    return request[1]


async def time(call: Call, _request: Request) -> Reply:
    """TIME: seconds since 1970, and microseconds."""
    seconds, ms = divmod(call.now_ms, 1000)
    return [b"%d" % seconds, b"%d" % (ms * 1000)]


async def select(call: Call, request: Request) -> Reply:
    call.session.database = database_of(request[1])
    return OK


async def unwatch(_call: Call, _request: Request) -> Reply:
    """UNWATCH between MULTI and EXEC, where it has no effect. Outside a MULTI block, `Session._unwatch` executes the
    command."""
    return OK


async def config(call: Call, request: Request) -> Reply:
    """CONFIG GET and CONFIG SET.

    CONFIG SET changes nothing: it accepts only the current value of a setting, or any integer for one of
    LAYOUT_SETTINGS.
    """
    match request[1].upper(), request[2:]:
        case b"GET", [_, *_] as patterns:
            return await _settings(call, patterns)
        case b"SET", [_, _, *_] as words:
            await _check_settings(call, words)
            return OK
    return _help(request)


async def _check_settings(call: Call, words: Request) -> None:
    if len(words) % 2:
        raise CommandError(SYNTAX_ERROR)
    async for [word, value] in chunks(call, words, 2):
        name = word.lower()
        if SETTINGS.get(name) != value.lower() and not (name in LAYOUT_SETTINGS and integer_of(value) is not None):
            # The error says "unknown command", because libraries already handle that text from hosted servers that
            # disable CONFIG.
            shown = word[:128].decode(errors="replace")
            raise CommandError(f"ERR unknown command 'CONFIG' with these arguments: the gateway cannot set '{shown}'")


async def _settings(call: Call, patterns: Request) -> Reply:
    found: set[bytes] = set()
    async for word in call.session.share.time_slice().paced(patterns):
        found.update(filter(pattern_of(word.lower(), _NAME_BYTES_MAX).fullmatch, SETTINGS))
    return {name: value for name, value in SETTINGS.items() if name in found}


async def function(_call: Call, request: Request) -> Reply:
    """FUNCTION FLUSH and LIST, with which programs reset and inspect a server. No function can be loaded."""
    match [word.upper() for word in request[1:4]]:
        case [b"FLUSH"] | [b"FLUSH", b"SYNC" | b"ASYNC"]:
            return OK
        case [b"FLUSH", _]:
            raise CommandError("ERR FUNCTION FLUSH only supports SYNC|ASYNC option")
        case [b"FLUSH", *_]:
            raise subcommand_syntax_error(request)
        case [b"LIST", *_]:
            unused = {b"WITHCODE", b"LIBRARYNAME"}
            words = iter(request[2:])
            for word in words:
                if (option := word.upper()) not in unused:
                    raise CommandError(f"ERR Unknown argument {word[:128].decode(errors='replace')}")
                if option == b"LIBRARYNAME" and next(words, None) is None:
                    raise CommandError("ERR library name argument was not given")
                unused.remove(option)
            return []
        case [b"HELP"]:
            return _help(request)
    raise CommandError("ERR unknown command 'FUNCTION' with these arguments: functions are not supported; use EVAL")


async def acl(call: Call, request: Request) -> Reply:
    """ACL WHOAMI. Users and permissions are managed in the cluster."""
    match request[1].upper(), request[2:]:
        case b"WHOAMI", []:
            return call.session.login.name.encode()
        case b"WHOAMI" | b"HELP", _:
            return _help(request)
    raise CommandError("ERR unknown command 'ACL' with these arguments: manage users with `nokv-node access`")


# ---- CLIENT ---------------------------------------------------------------------------------------------------------


async def client(call: Call, request: Request) -> Reply:
    """CLIENT: the name of a connection, and the list of connections."""
    session = call.session
    match request[1].upper(), request[2:]:
        case b"ID", []:
            return session.id
        case b"GETNAME", []:
            return session.name or None
        case b"SETNAME", [name]:
            session.name = checked_name(name, "Client names")
        case b"SETINFO", [option, value]:
            if option.upper() == b"LIB-NAME":
                session.library_name = checked_name(value, "lib-name")
            elif option.upper() == b"LIB-VER":
                session.library_version = checked_name(value, "lib-ver")
            else:
                raise CommandError(f"ERR Unrecognized option '{option.decode('utf-8', 'replace')}'")
            session.library = library_of(session.library_name, session.library_version)
        case b"INFO", []:
            return Text(session.description(call.now_ms))
        case b"LIST", options:
            found = _listed(_visible_to(session), [word.upper() for word in options])
            return await _descriptions(call, list(found))
        case b"UNBLOCK", [number, *reason] if len(reason) < 2:
            return _unblock(session, number, reason[0].upper() if reason else b"TIMEOUT")
        case b"NO-EVICT" | b"NO-TOUCH", [switch]:  # the store never evicts keys
            if switch.upper() not in (b"ON", b"OFF"):
                raise CommandError(SYNTAX_ERROR)
        case b"REPLY", [switch] if switch.upper() == b"ON":
            pass
        case b"MAINT_NOTIFICATIONS", [switch, *_]:
            # The gateway announces no maintenance, so it refuses. redis-py handles notices nevertheless.
            session.wants_notices = switch.upper() == b"ON"
            return _help(request)
        case _:
            return _help(request, b"NO-EVICT", b"NO-TOUCH")
    return OK


def _unblock(session: SessionState, word: bytes, reason: bytes) -> int:
    """CLIENT UNBLOCK, for the connections of the same user."""
    if reason not in (b"TIMEOUT", b"ERROR"):
        raise CommandError("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
    other = session.sessions.get(number_in(word))
    login = session.login
    if other is None or other.unblock is None or (login.users.login_required and not login.is_same_user(other.login)):
        return 0
    other.unblock(NO_LIST if reason == b"TIMEOUT" else ErrorReply("UNBLOCKED client unblocked via CLIENT UNBLOCK"))
    return 1


async def _descriptions(call: Call, sessions: Iterable[SessionState]) -> Text:
    lines = bytearray()
    async for session in call.session.share.time_slice().paced(sessions):
        lines += session.description(call.now_ms)
        call.session.share.hold(Buffer.REPLIES, len(lines))
    return Text(lines)


def _visible_to(session: SessionState) -> Mapping[int, SessionState]:
    """All connections for a user who may monitor, otherwise those of the same user."""
    if session.login.rights.monitor:
        return session.sessions
    return {number: other for number, other in session.sessions.items() if session.login.is_same_user(other.login)}


def _listed(sessions: Mapping[int, SessionState], options: Request) -> Collection[SessionState]:
    """The connections that CLIENT LIST shows: all, those of a type, or those with the given ids."""
    match options:
        case []:
            return sessions.values()
        case [b"TYPE", kind]:
            if kind not in (b"NORMAL", b"MASTER", b"REPLICA", b"SLAVE", b"PUBSUB"):
                raise CommandError(f"ERR Unknown client type '{kind.decode('utf-8', 'replace').lower()}'")
            return [one for one in sessions.values() if kind == (b"PUBSUB" if one.subscriber.topics else b"NORMAL")]
        case [b"ID", _, *_]:
            ids = [number for word in options[1:] if (number := integer_of(word)) is not None]
            if len(ids) < len(options) - 1:
                raise CommandError("ERR Invalid client ID")
            return [sessions[number] for number in dict.fromkeys(ids) if number in sessions]
    raise CommandError(SYNTAX_ERROR)


def checked_name(name: bytes, what: str) -> bytes:
    """Validate a name for CLIENT LIST, whose format allows no spaces. Return the name.

    Raises:
        CommandError: the name has other characters.
    """
    if not _NAME.fullmatch(name):
        raise CommandError(f"ERR {what} cannot contain spaces, newlines or special characters.")
    return name


# ---- COMMAND, INFO and SENTINEL -------------------------------------------------------------------------------------


async def command(_call: Call, request: Request) -> Reply:
    """COMMAND: information about the supported commands."""
    if len(request) == 1:
        return list(_COMMAND_REPLIES.values())
    subcommand = request[1].upper()
    names = [word.upper() for word in request[2:]]
    match subcommand, names:
        case b"COUNT", []:
            return len(COMMAND_INFO)
        case b"LIST", []:
            return [name.lower() for name in COMMAND_INFO]
        case b"INFO", _:
            return [_COMMAND_REPLIES.get(name) for name in names or COMMAND_INFO]
        case b"LIST", [b"FILTERBY", kind, word]:
            return [name.lower() for name in _filtered(kind, word)]
        case b"LIST", _:
            raise CommandError(SYNTAX_ERROR)
        case b"GETKEYS", [name, _, *_]:
            entry = COMMAND_INFO.get(name)
            if entry is None:
                raise CommandError("ERR Invalid command specified")
            if not entry.accepts(request[2:]):
                raise CommandError("ERR Invalid number of arguments specified for command")
            if not (found := entry.keys_of(request[2:])) and "movablekeys" not in entry.flags:
                raise CommandError("ERR The command has no key arguments")
            return [*found, *(sort.destinations(request[2:]) if name == b"SORT" else ())]
    return _help(request)


def _filtered(kind: bytes, word: bytes) -> Iterable[bytes]:
    """The commands that COMMAND LIST FILTERBY shows."""
    if kind == b"PATTERN":
        return filter(pattern_of(word, _NAME_BYTES_MAX).fullmatch, COMMAND_INFO)
    if kind == b"ACLCAT":
        category = word.decode("latin-1").lower()
        return (name for name, entry in COMMAND_INFO.items() if category in entry.categories)
    if kind != b"MODULE":
        raise CommandError(SYNTAX_ERROR)
    return ()


async def info(call: Call, request: Request) -> Reply:
    """INFO: all sections, or the requested ones. The counters of all connections need the permission to monitor."""
    session = call.session
    identity = call.services.identity
    metrics = session.metrics
    process = psutil.Process()
    rss = process.memory_info().rss
    cpu = os.times()
    clients_max = session.share.resources.connections.size
    uptime_s = (call.now_ms - call.services.started_ms) // 1000
    sections: dict[str, dict[str, object]] = {
        "Server": {
            "redis_version": REDIS_VERSION,
            "redis_mode": "standalone",
            "server_name": "nokv",
            "nokv_version": nokv.__version__,
            "arch_bits": 64,
            "tcp_port": session.server_address[1],
            "uptime_in_seconds": uptime_s,
            "uptime_in_days": uptime_s // 86_400,
        },
        "Clients": {"connected_clients": metrics.active, "blocked_clients": metrics.blocked, "maxclients": clients_max},
        "Memory": {
            "number_of_cached_scripts": call.services.scripts.count(session.login.name),
            "maxmemory": 0,
            "maxmemory_policy": "noeviction",
        },
        "Persistence": {"loading": 0, "aof_enabled": 1, "rdb_bgsave_in_progress": 0, "aof_rewrite_in_progress": 0},
        "Stats": {
            "total_connections_received": metrics.accepted,
            "total_commands_processed": metrics.commands.total(),
            "rejected_connections": metrics.refused,
            "total_error_replies": metrics.errors,
            "evicted_keys": 0,
            "keyspace_hits": metrics.lookups[True],
            "keyspace_misses": metrics.lookups[False],
        },
        "Replication": {"role": "master", "connected_slaves": 0},
        "CPU": {"used_cpu_sys": cpu.system, "used_cpu_user": cpu.user},
        "Cluster": {"cluster_enabled": 0},
        "Keyspace": {},
    }
    if session.login.rights.monitor:
        sections["Server"].update(process_id=process.pid, run_id=identity.run_id)
        sections["Memory"].update(used_memory=rss, used_memory_human=f"{rss / (1 << 20):.2f}M", used_memory_rss=rss)
    else:
        del sections["Clients"], sections["Stats"], sections["CPU"], sections["Keyspace"]
    is_ready_check = session.library.checks_role and len(request) == 1 and not session.has_sent_info
    if is_ready_check and (identity.sentinels or session.client_host in identity.sentinel_hosts):
        del sections["Replication"]["role"]
    session.has_sent_info = True
    wanted = {word.decode("latin-1").lower() for word in request[1:]}
    if wanted and wanted.isdisjoint(("all", "default", "everything")):
        sections = {name: fields for name, fields in sections.items() if name.lower() in wanted}
    if "Keyspace" in sections:
        sections["Keyspace"] = await call.services.key_counts.fields()
    return Text(
        "\r\n".join(
            f"# {name}\r\n" + "".join(f"{field}:{value}\r\n" for field, value in fields.items())
            for name, fields in sections.items()
        ).encode()
    )


async def role(call: Call, _request: Request) -> Reply:
    """ROLE, with which Sentinel clients verify a master.

    A gateway without a quorum replies as a disconnected replica, so that these clients look for another gateway.
    """
    return [b"master", 0, []] if call.session.login.users.reaches_quorum else [b"slave", b"?", 0, b"connect", -1]


async def sentinel(call: Call, request: Request) -> Reply:
    """SENTINEL.

    A gateway that reaches a quorum names itself as the master. A gateway without a quorum offers no working master, so
    clients ask the next sentinel of their list.
    """
    identity = call.services.identity
    is_up = call.session.login.users.reaches_quorum
    if is_up and len(identity.sentinel_hosts) < SENTINEL_HOSTS_MAX:
        identity.sentinel_hosts.add(call.session.client_host)

    address = identity.address_for(call.session)
    # Without other gateways, this gateway lists itself as a replica, because some clients never read from a master.
    replicas = (identity.replicas or [address]) if is_up else []
    state = _master_state(call, address, len(replicas), is_up=is_up)
    masters: dict[bytes, Reply] = {name: {b"name": name, **state} for name in map(str.encode, identity.sentinel_names)}

    match request[1].upper(), request[2:]:
        case b"MASTERS", []:
            return list(masters.values())
        case b"GET-MASTER-ADDR-BY-NAME", [name]:
            return [state[b"ip"], state[b"port"]] if is_up and name in masters else NO_LIST
        case b"MASTER" | b"REPLICAS" | b"SLAVES" | b"SENTINELS", [name] if name not in masters:
            raise CommandError("ERR No such master with that name")
        case b"MASTER", [name]:
            if not is_up:  # node-redis asks its next address only after an error
                raise CommandError("CLUSTERDOWN the gateway reaches no quorum: ask another gateway")
            return masters[name]
        case b"REPLICAS" | b"SLAVES", [_]:
            return [_instance(*replica, b"slave") for replica in replicas]
        case b"SENTINELS", [_]:
            return [_instance(*other, b"sentinel") for other in identity.sentinels if other != address]
    return _help(request, b"SLAVES")


def _master_state(call: Call, address: tuple[str, int], replicas: int, *, is_up: bool) -> dict[bytes, bytes]:
    host, port = address
    # The nodes are reported as sentinels, because they form the quorum.
    nodes = len(call.services.channels.db.cluster.known_nodes())
    fields = {
        "ip": host,
        "port": port,
        "runid": call.services.identity.run_id,
        "flags": "master" if is_up else "s_down,master",
        "num-slaves": replicas,
        "num-other-sentinels": max(0, nodes - 1),
        "quorum": nodes // 2 + 1,
    }
    return {name.encode(): str(value).encode() for name, value in fields.items()}


def _instance(host: str, port: int, flags: bytes) -> Reply:
    return {b"name": f"{host}:{port}".encode(), b"ip": host.encode(), b"port": b"%d" % port, b"flags": flags}


SUBCOMMANDS: Final = {
    b"ACL": ("WHOAMI",),
    b"CLIENT": (
        "GETNAME",
        "ID",
        "INFO",
        "LIST [ID id ... | TYPE type]",
        "SETINFO option value",
        "SETNAME name",
        "UNBLOCK id [TIMEOUT | ERROR]",
    ),
    b"COMMAND": ("COUNT", "GETKEYS command ...", "INFO [command ...]", "LIST [FILTERBY ACLCAT | PATTERN word]"),
    b"CONFIG": ("GET pattern ...", "SET name value ..."),
    b"FUNCTION": ("FLUSH [ASYNC | SYNC]", "LIST"),
    b"SENTINEL": ("GET-MASTER-ADDR-BY-NAME name", "MASTER name", "MASTERS", "REPLICAS name", "SENTINELS name"),
}
"""The subcommands that HELP names."""


def _help(request: Request, *unlisted: bytes) -> Reply:
    """Answer HELP, and refuse any other request that no subcommand has accepted."""
    usages = SUBCOMMANDS[name := request[0].upper()]
    if len(request) > 2 or request[1].upper() != b"HELP":
        raise subcommand_error(request, {b"HELP", *unlisted, *(usage.split()[0].encode() for usage in usages)})
    return [Status(f"{name.decode()} {usage}") for usage in usages]


COMMANDS: Final = {
    b"UNWATCH": Command(unwatch, scope=Scope.LOCAL),
    b"PING": Command(ping, scope=Scope.LOCAL),
    b"ECHO": Command(echo, scope=Scope.LOCAL),
    b"SELECT": Command(select, scope=Scope.LOCAL),
    b"CLIENT": Command(client, scope=Scope.LOCAL),
    b"ACL": Command(acl, scope=Scope.LOCAL),
    b"INFO": Command(info, scope=Scope.LOCAL),
    b"COMMAND": Command(command, scope=Scope.LOCAL),
    b"CONFIG": Command(config, scope=Scope.LOCAL),
    b"FUNCTION": Command(function, scope=Scope.LOCAL),
    b"ROLE": Command(role, scope=Scope.LOCAL),
    b"SENTINEL": Command(sentinel, scope=Scope.LOCAL),
    b"TIME": Command(time, scope=Scope.LOCAL),
}
