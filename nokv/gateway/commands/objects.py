"""MEMORY USAGE and OBJECT REFCOUNT, with which tools inspect a key. The other subcommands describe data structures of
Redis that the gateway does not have."""

from typing import Final

from nokv.gateway.arguments import SYNTAX_ERROR, CommandError, number_in
from nokv.gateway.call import Call, Command, Request
from nokv.gateway.data.collection import Collection
from nokv.gateway.data.layout import Kind, stored_keys
from nokv.gateway.resp import Reply, Status

DEFAULT_SAMPLES: Final = 5


async def memory(call: Call, request: Request) -> Reply:
    """MEMORY USAGE: the bytes of the stored keys and values. For a collection, they are estimated from samples."""
    if request[1].upper() == b"HELP":
        return [Status("MEMORY USAGE key [SAMPLES count]")]
    name, samples, words = request[2], DEFAULT_SAMPLES, iter(request[3:])
    for word in words:
        if word.upper() != b"SAMPLES" or (number := next(words, None)) is None or (samples := number_in(number)) < 0:
            raise CommandError(SYNTAX_ERROR)
    if not isinstance(value := call.store.value(name), Collection):
        return None if value is None else len(name) + len(value)
    pairs = await value.scan(limit=samples or None)
    size_bytes = sum(len(value.prefix) + len(subkey) + len(element) for subkey, element in pairs)
    count = value.length * (2 if value.kind in (Kind.SET, Kind.ZSET) else 1)  # a member has a key in two indexes
    if 0 < len(pairs) == samples < count:
        size_bytes = size_bytes * count // samples
    return len(stored_keys(name)[1]) + len(value.stored.record()) + size_bytes


async def object_(call: Call, request: Request) -> Reply:
    """OBJECT REFCOUNT. Keys never share a value."""
    if request[1].upper() == b"HELP":
        return [Status("OBJECT REFCOUNT key")]
    return None if call.store.kind(request[2]) is None else 1


COMMANDS: Final = {b"MEMORY": Command(memory), b"OBJECT": Command(object_)}
