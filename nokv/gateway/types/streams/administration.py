"""XGROUP and XINFO, which manage consumer groups and describe streams."""

from typing import Final

from nokv.gateway.arguments import CommandError, number_in, subcommand_syntax_error
from nokv.gateway.call import Call, Command, Request
from nokv.gateway.data.layout import Kind
from nokv.gateway.resp import OK, Reply, Status
from nokv.gateway.types.streams.group import Group
from nokv.gateway.types.streams.ids import ID_MAX, id_in, position_in, text_of
from nokv.gateway.types.streams.stream import BLOCK_ENTRIES, UNKNOWN, Stream, replies_of

FULL_COUNT: Final = 10
"""The default COUNT of XINFO STREAM FULL."""
_USAGE: Final = {
    "XGROUP": {
        "CREATE": "<key> <group> <id|$> [MKSTREAM] [ENTRIESREAD count]",
        "CREATECONSUMER": "<key> <group> <consumer>",
        "DELCONSUMER": "<key> <group> <consumer>",
        "DESTROY": "<key> <group>",
        "SETID": "<key> <group> <id|$> [ENTRIESREAD count]",
        "HELP": "",
    },
    "XINFO": {"CONSUMERS": "<key> <group>", "GROUPS": "<key>", "STREAM": "<key> [FULL [COUNT count]]", "HELP": ""},
}
"""The arguments of the subcommands, for HELP."""


def _help(command: str) -> Reply:
    lines = [Status(f"{name} {usage}".strip()) for name, usage in _USAGE[command].items()]
    return [Status(f"{command} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"), *lines]


async def _group(call: Call, stream: Stream, name: bytes) -> Group:
    if (group := await Group.find(stream, name)) is None:
        key = call.database.name_of(stream.collection.name)
        text = b"NOGROUP No such consumer group '%b' for key name '%b'" % (name, key)
        raise CommandError(text.decode(errors="replace"))
    return group


async def xgroup(call: Call, request: Request) -> Reply:
    """Create, change or remove a group or a consumer."""
    if (name := request[1].upper().decode()) == "HELP":
        return _help("XGROUP")
    creates = False
    read = UNKNOWN
    words = iter(request[5:])
    for word in words:
        if name == "CREATE" and word.upper() == b"MKSTREAM":
            creates = True
        elif word.upper() != b"ENTRIESREAD" or (value := next(words, None)) is None:
            raise subcommand_syntax_error(request)
        elif (read := number_in(value)) < UNKNOWN:
            raise CommandError("ERR value for ENTRIESREAD must be positive or -1")
    if not creates and call.store.find(request[2], Kind.STREAM) is None:
        raise CommandError(
            "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the "
            "MKSTREAM option to create an empty stream automatically."
        )
    stream = Stream(call.store.open(request[2], Kind.STREAM))
    if name == "CREATE":
        return await _create(stream, request, read)
    if name == "DESTROY":
        if (group := await Group.find(stream, request[3])) is not None:
            group.destroy()
        return int(group is not None)
    return await _change(call, await _group(call, stream, request[3]), request, read)


async def _create(stream: Stream, request: Request, read: int) -> Reply:
    if len(request) > 8:
        raise subcommand_syntax_error(request)
    last = stream.state.last if request[4] == b"$" else id_in(request[4])
    if await Group.find(stream, request[3]) is not None:
        raise CommandError("BUSYGROUP Consumer Group name already exists")
    group = Group.new(stream, request[3])
    await group.move_to(last, read)
    group.save()
    stream.state.groups += 1
    stream.save()
    return OK


async def _change(call: Call, group: Group, request: Request, read: int) -> Reply:
    name = request[1].upper()
    argument = request[4]
    reply: Reply
    if len(request) > 7:
        raise subcommand_syntax_error(request)
    if name == b"SETID":
        await group.move_to(group.stream.state.last if argument == b"$" else position_in(argument), read)
        reply = OK
    elif name == b"CREATECONSUMER" and await group.consumer(argument) is None:
        await group.touch(argument, call.now_ms)
        reply = 1
    elif name == b"DELCONSUMER" and (consumer := await group.consumer(argument)) is not None:
        await group.delete_consumer(consumer)
        reply = consumer.pending
    else:
        return 0
    group.save()
    return reply


async def xinfo(call: Call, request: Request) -> Reply:
    """Describe a stream, its groups or the consumers of a group."""
    if (name := request[1].upper().decode()) == "HELP":
        return _help("XINFO")
    if (stream := Stream.find(call, request[2])) is None:
        raise CommandError("ERR no such key")
    if name == "CONSUMERS":
        return [
            {b"name": one.name, b"pending": one.pending, b"idle": max(0, call.now_ms - one.seen_ms)}
            for one in await (await _group(call, stream, request[3])).consumers()
        ]
    if name == "GROUPS":
        return [
            {
                b"name": one.state.name,
                b"consumers": one.state.consumers,
                b"pending": one.state.pending,
                **await _offset(one),
            }
            for one in await Group.all_of(stream)
        ]
    return await _describe_stream(call, stream, request)


async def _describe_stream(call: Call, stream: Stream, request: Request) -> Reply:
    state = stream.state
    blocks = -(-stream.length // BLOCK_ENTRIES)
    reply: dict[bytes, Reply] = {
        b"length": stream.length,
        b"radix-tree-keys": blocks,
        b"radix-tree-nodes": blocks + 1,
        b"last-generated-id": text_of(state.last),
        b"max-deleted-entry-id": text_of(state.deleted_max),
        b"entries-added": state.added,
        b"recorded-first-entry-id": text_of(state.first),
    }
    match [word.upper() for word in request[3:]]:
        case []:
            reply[b"groups"] = state.groups
            for field, reverse in (b"first-entry", False), (b"last-entry", True):
                reply[field] = (await stream.scan(1, reverse=reverse))[0].reply() if stream.length else None
            return reply
        case [b"FULL"]:
            count = FULL_COUNT
        case [b"FULL", b"COUNT", text]:
            count = FULL_COUNT if number_in(text) < 0 else number_in(text) or ID_MAX
        case _:
            raise subcommand_syntax_error(request)
    reply[b"entries"] = await replies_of(call, await stream.scan(count))
    reply[b"groups"] = [await _describe_group(call, group, count) for group in await Group.all_of(stream)]
    return reply


async def _describe_group(call: Call, group: Group, count: int) -> Reply:
    consumers: list[Reply] = []
    async for consumer in call.session.share.time_slice().paced(await group.consumers()):
        own = await group.pending(count, consumer=consumer.name)
        rows: Reply = [[text_of(entry_id), one.time_ms, one.count] for entry_id, one in own.items()]
        consumers.append(
            {b"name": consumer.name, b"seen-time": consumer.seen_ms, b"pel-count": consumer.pending, b"pending": rows}
        )
    pending = await group.pending(count)
    return {
        b"name": group.state.name,
        **await _offset(group),
        b"pel-count": group.state.pending,
        b"pending": [[text_of(entry_id), one.consumer, one.time_ms, one.count] for entry_id, one in pending.items()],
        b"consumers": consumers,
    }


async def _offset(group: Group) -> dict[bytes, Reply]:
    read = None if group.state.read == UNKNOWN else group.state.read
    return {b"last-delivered-id": text_of(group.state.last), b"entries-read": read, b"lag": await group.lag()}


COMMANDS: Final = {b"XGROUP": Command(xgroup), b"XINFO": Command(xinfo)}
