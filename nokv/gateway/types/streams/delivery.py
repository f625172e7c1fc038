"""The commands that deliver entries to readers and consumers, and those on pending entries.

A read that finds nothing changes nothing. Otherwise blocked consumers would wake each other without end.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from nokv.client.limits import Limits
from nokv.gateway.arguments import SYNTAX_ERROR, CommandError, number_in
from nokv.gateway.call import Blocked, Call, Command, Request, Resumed
from nokv.gateway.command_info import COMMAND_INFO
from nokv.gateway.data.collection import Collection
from nokv.gateway.data.layout import Kind
from nokv.gateway.fairness.share import Buffer
from nokv.gateway.resp import NO_LIST, Reply, size_of
from nokv.gateway.types.streams.group import Delivery, Group
from nokv.gateway.types.streams.ids import ID_MAX, first_in, id_in, id_of, last_in, text_of
from nokv.gateway.types.streams.stream import UNKNOWN, Entry, Stream, replies_of
from nokv.proto.kv import integer_of

ATTEMPTS_FACTOR: Final = 10
"""XAUTOCLAIM examines this many pending entries for each entry that it may claim."""
CLAIM_COUNT_MAX: Final = (1 << 59) - 1
"""The largest COUNT of XAUTOCLAIM that Redis accepts."""


@dataclass(slots=True)
class _Read:
    """The arguments of XREAD and XREADGROUP."""

    keys: Sequence[bytes] = ()
    count: int = ID_MAX
    timeout_ms: int | None = None
    group: bytes | None = None
    consumer: bytes = b""
    needs_ack: bool = True


def _read_in(request: Request) -> _Read:
    read = _Read()
    has_group = request[0].upper() == b"XREADGROUP"
    at = 1
    while at < len(request) and not read.keys:
        word = request[at].upper()
        left = len(request) - at - 1
        if word == b"BLOCK" and left:
            read.timeout_ms = _timeout_in(request[at + 1])
        elif word == b"COUNT" and left:
            read.count = max(0, number_in(request[at + 1])) or ID_MAX
        elif word == b"STREAMS" and left:
            read.keys = _keys_in(request[at + 1 :])
        elif word == b"GROUP" and left >= 2:
            _check_group_option("GROUP", has_group=has_group)
            read.group, read.consumer = request[at + 1 : at + 3]
        elif word == b"NOACK":
            _check_group_option("NOACK", has_group=has_group)
            read.needs_ack = False
        else:
            raise CommandError(SYNTAX_ERROR)
        at += {b"GROUP": 3, b"NOACK": 1}.get(word, 2)

    if read.keys and has_group and read.group is None:
        raise CommandError("ERR Missing GROUP option for XREADGROUP")
    # Refuse the request if this parser has found other keys than COMMAND_INFO, because the permissions were checked
    # only for the keys of COMMAND_INFO (security/commands.py).
    if not read.keys or read.keys != COMMAND_INFO[request[0].upper()].keys_of(request):
        raise CommandError(SYNTAX_ERROR)
    return read


def _timeout_in(word: bytes) -> int:
    timeout_ms = _integer_in(word, "timeout is not an integer or out of range")
    if timeout_ms < 0:
        raise CommandError("ERR timeout is negative")
    return timeout_ms


def _keys_in(keys_and_ids: Sequence[bytes]) -> Sequence[bytes]:
    if len(keys_and_ids) % 2:
        raise CommandError("ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified.")
    return keys_and_ids[: len(keys_and_ids) // 2]


def _check_group_option(option: str, *, has_group: bool) -> None:
    if not has_group:
        raise CommandError(f"ERR The {option} option is only supported by XREADGROUP. You called XREAD instead.")


async def xread(call: Call, request: Request) -> Reply:
    """The entries of streams after the given ids."""
    read = _read_in(request)
    positions = list[tuple[Stream | None, int]]()
    for key, word in zip(read.keys, request[-len(read.keys) :], strict=True):
        is_gone = isinstance(request, Resumed) and call.store.kind(key) is not Kind.STREAM
        stream = None if is_gone else Stream.find(call, key)
        if word == b">":
            raise CommandError(
                "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option."
            )
        positions.append((stream, id_in(word) if word != b"$" else stream.state.last if stream else 0))
    results = _Results(call)
    for stream, after in positions:
        if stream is not None and (entries := await stream.scan(read.count, after + 1)):
            await results.add(stream, await replies_of(call, entries))
    return results.reply(read, [*request[: -len(read.keys)], *(text_of(after) for _, after in positions)])


async def xreadgroup(call: Call, request: Request) -> Reply:
    """Deliver new entries to a consumer, or its pending entries again."""
    read = _read_in(request)
    groups = dict[bytes, Group]()
    positions = list[int | None]()
    assert read.group is not None
    for key, word in zip(read.keys, request[-len(read.keys) :], strict=True):
        if isinstance(request, Resumed):
            if call.store.kind(key) is not Kind.STREAM:
                raise CommandError("UNBLOCKED the stream key no longer exists")
            if await Group.find(Stream.find(call, key), read.group) is None:
                raise CommandError("NOGROUP the consumer group this client was blocked on no longer exists")
        groups[key] = await _group(call, key, read.group, " in XREADGROUP with GROUP option")
        if word == b"$":
            raise CommandError(
                "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this "
                "consumer by specifying a proper ID, or use the > ID to get new messages. The $ ID would just return "
                "an empty result set."
            )
        positions.append(None if word == b">" else id_in(word))
    # Each delivery is a write. Without this limit, a consumer without COUNT could never read a long backlog.
    read.count = min(read.count, max(1, _keys_max(call) // (2 * len(read.keys))))
    results = _Results(call)
    for key, after in zip(read.keys, positions, strict=True):
        group = groups[key]
        replies = await (_deliver_new(call, group, read) if after is None else _deliver_again(call, group, read, after))
        if replies or after is not None:
            group.save()
            await results.add(group.stream, replies)
    return results.reply(read, request)


async def _deliver_new(call: Call, group: Group, read: _Read) -> list[Reply]:
    if entries := await group.stream.scan(read.count, group.state.last + 1):
        await group.touch(read.consumer, call.now_ms)
        for entry in entries:
            group.advance(entry.id)
        if read.needs_ack:
            await group.deliver({entry.id: Delivery(read.consumer, call.now_ms, 1) for entry in entries})
    return await replies_of(call, entries)


async def _deliver_again(call: Call, group: Group, read: _Read, after: int) -> list[Reply]:
    await group.touch(read.consumer, call.now_ms)
    pending = await group.pending(read.count, after + 1, consumer=read.consumer)
    entries = await group.stream.get_many(list(pending))
    await group.deliver({one: Delivery(read.consumer, call.now_ms, pending[one].count + 1) for one in entries})
    return [entries[one].reply() if one in entries else [text_of(one), NO_LIST] for one in pending]


class _RepeatedName(bytes):
    """The name of a stream that occurs again in a reply.

    In RESP3, the reply is a dict by name. This name compares unequal to all other keys of the dict, because replacing
    the earlier value would drop entries that count as delivered.
    """

    def __eq__(self, other: object) -> bool:
        return self is other

    def __hash__(self) -> int:
        return id(self)


class _Results:
    """The reply to a read. It counts the memory for a stream that the request names repeatedly."""

    def __init__(self, call: Call) -> None:
        self._call: Final = call
        self._streams: Final[list[tuple[bytes, Reply]]] = []
        self._names: Final[set[bytes]] = set()
        self._repeated_bytes = 0

    async def add(self, stream: Stream, entries: Reply) -> None:
        call = self._call
        if (name := call.database.name_of(stream.collection.name)) in self._names:
            name = _RepeatedName(name)
            self._repeated_bytes += size_of(entries)
            call.session.share.hold(Buffer.REPLIES, self._repeated_bytes)
            await call.session.share.time_slice().pause()
        self._names.add(name)
        self._streams.append((name, entries))

    def reply(self, read: _Read, request: Request) -> Reply:
        if self._streams:
            return dict(self._streams) if self._call.session.protocol == 3 else [list(one) for one in self._streams]
        if read.timeout_ms is None or not self._call.may_block:
            return NO_LIST
        return Blocked(read.keys, read.timeout_ms / 1000, request)


async def xack(call: Call, request: Request) -> Reply:
    """Acknowledge pending entries."""
    if (group := await Group.find(Stream.find(call, request[1]), request[2])) is None:
        return 0
    if count := await group.acknowledge([id_in(word) for word in request[3:]]):
        group.save()
    return count


async def xpending(call: Call, request: Request) -> Reply:
    """A summary of the pending entries, or those of an interval."""
    if not (words := request[3:]):
        return await _summary(await _group(call, request[1], request[2]))
    if not 3 <= len(words) <= 6:
        raise CommandError(SYNTAX_ERROR)
    idle_ms = 0
    if words[0].upper() == b"IDLE":
        idle_ms = number_in(words[1])
        words = words[2:]
        if len(words) < 3:
            raise CommandError(SYNTAX_ERROR)
    count = number_in(words[2])
    first = first_in(words[0])
    last = last_in(words[1])
    consumer = words[3] if len(words) > 3 else None
    until_ms = call.now_ms - idle_ms if idle_ms > 0 else None
    group = await _group(call, request[1], request[2])
    pending = await group.pending(count, first, last, consumer=consumer, until_ms=until_ms)
    return [[text_of(entry_id), one.consumer, one.idle_ms(call.now_ms), one.count] for entry_id, one in pending.items()]


async def _summary(group: Group) -> Reply:
    if not group.state.pending:
        return [0, None, None, NO_LIST]
    first = await group.outermost_pending(reverse=False)
    last = await group.outermost_pending(reverse=True)
    consumers = [[one.name, b"%d" % one.pending] for one in await group.consumers() if one.pending]
    return [group.state.pending, text_of(first), text_of(last), consumers]


async def xclaim(call: Call, request: Request) -> Reply:
    """Give pending entries to another consumer."""
    group = await _group(call, request[1], request[2])
    consumer = request[3]
    idle_ms = _integer_in(request[4], "Invalid min-idle-time argument for XCLAIM")
    ids = _leading_ids(request[5:])
    options = _claim_options(request[5 + len(ids) :], call.now_ms)
    time_ms = options[b"TIME"] if 0 <= options[b"TIME"] <= call.now_ms else call.now_ms
    if options[b"LASTID"] > group.state.last:
        group.state.last = options[b"LASTID"]
        group.state.passed = UNKNOWN
        group.save()
    entries = await group.stream.get_many(ids)
    pending = await group.deliveries(ids)
    claimed = list[int]()
    for entry_id in ids:
        old = pending.get(entry_id)
        if entry_id in entries and (old.idle_ms(call.now_ms) >= idle_ms if old else b"FORCE" in options):
            if (count := options[b"RETRYCOUNT"]) < 0:
                count = (old.count if old else 1) + (b"JUSTID" not in options)
            pending[entry_id] = Delivery(consumer, time_ms, count)
            claimed.append(entry_id)
    deleted = [one for one in pending if one not in entries]
    await _claim(call, group, consumer, {one: pending[one] for one in claimed}, deleted)
    return _claimed_reply(claimed, entries, only_ids=b"JUSTID" in options)


def _claim_options(arguments: Sequence[bytes], now_ms: int) -> dict[bytes, int]:
    options = {b"TIME": now_ms, b"RETRYCOUNT": -1, b"LASTID": 0}
    words = iter(arguments)
    for word in words:
        if (option := word.upper()) in (b"FORCE", b"JUSTID"):
            options[option] = True
        elif option not in (b"IDLE", *options) or (value := next(words, None)) is None:
            raise CommandError(f"ERR Unrecognized XCLAIM option '{word.decode(errors='replace')}'")
        elif option == b"LASTID":
            options[option] = id_in(value)
        else:
            number = _integer_in(value, f"Invalid {option.decode()} option argument for XCLAIM")
            options |= {b"TIME": now_ms - number} if option == b"IDLE" else {option: number}
    return options


async def xautoclaim(call: Call, request: Request) -> Reply:
    """Give the next idle entries to another consumer."""
    idle_ms = _integer_in(request[4], "Invalid min-idle-time argument for XAUTOCLAIM")
    first = first_in(request[5])
    consumer = request[3]
    count = 100
    only_ids = False
    words = iter(request[6:])
    for word in words:
        if word.upper() == b"JUSTID":
            only_ids = True
        elif word.upper() != b"COUNT" or (value := next(words, None)) is None:
            raise CommandError(SYNTAX_ERROR)
        elif not 0 < (count := integer_of(value) or 0) <= CLAIM_COUNT_MAX:
            raise CommandError("ERR COUNT must be > 0")
    group = await _group(call, request[1], request[2])
    count = min(count, _keys_max(call) // 2)
    pending = await group.pending(ATTEMPTS_FACTOR * count + 1, first)
    ids = list(pending)
    entries = dict[int, Entry]()
    claimed = dict[int, Delivery]()
    deleted = list[int]()
    cursor = 0
    for at, (entry_id, old) in enumerate(pending.items()):
        if at == ATTEMPTS_FACTOR * count or len(claimed) + len(deleted) == count:
            cursor = entry_id
            break
        # Read the first `count` entries, and the rest only on demand. The first entries are usually idle, and so fill
        # the reply.
        if at in (0, count):
            entries |= await group.stream.get_many(ids[count:] if at else ids[:count])
        if entry_id not in entries:
            deleted.append(entry_id)
        elif old.idle_ms(call.now_ms) >= idle_ms:
            claimed[entry_id] = Delivery(consumer, call.now_ms, old.count + (not only_ids))
    await _claim(call, group, consumer, claimed, deleted)
    return [text_of(cursor), _claimed_reply(list(claimed), entries, only_ids=only_ids), list(map(text_of, deleted))]


async def _claim(call: Call, group: Group, consumer: bytes, claimed: dict[int, Delivery], deleted: list[int]) -> None:
    if claimed:
        await group.touch(consumer, call.now_ms)
        await group.deliver(claimed)
    if await group.acknowledge(deleted) or claimed:
        group.save()


def _claimed_reply(ids: Sequence[int], entries: dict[int, Entry], *, only_ids: bool) -> Reply:
    replies = {one: text_of(one) if only_ids else entries[one].reply() for one in set(ids)}  # repeated ids share memory
    return [replies[one] for one in ids]


async def _group(call: Call, key: bytes, name: bytes, context: str = "") -> Group:
    if (group := await Group.find(Stream.find(call, key), name)) is None:
        text = b"NOGROUP No such key '%b' or consumer group '%b'" % (call.database.name_of(key), name)
        raise CommandError(text.decode(errors="replace") + context)
    return group


def _integer_in(text: bytes, fault: str) -> int:
    if (number := integer_of(text)) is None:
        raise CommandError(f"ERR {fault}")
    return number


def _leading_ids(words: Sequence[bytes]) -> list[int]:
    ids = []
    for word in words:
        if (entry_id := id_of(word)) is None:
            break
        ids.append(entry_id)
    return ids


def _named_records(collection: Collection, requests: Sequence[Request]) -> Iterator[bytes]:
    if collection.kind is not Kind.STREAM:
        return
    stream = Stream(collection)
    for request in requests:
        name = request[0].upper()
        group = Group.new(stream, request[2])
        yield group.subkey
        if name == b"XACK":
            yield from map(group.delivery_subkey, _leading_ids(request[3:]))
        elif name != b"XPENDING":
            yield group.consumer_subkey(request[3])
        if name == b"XCLAIM":
            for entry_id in _leading_ids(request[5:]):
                yield from (stream.subkey(entry_id), group.delivery_subkey(entry_id))


def _keys_max(call: Call) -> int:
    """Maximum number of stored keys that one delivery may change.

    A `txn_keys_max` below its default does not lower this number.
    """
    return min(call.store.limits.commit_keys_max, max(call.store.limits.txn_keys_max, Limits().txn_keys_max))


COMMANDS: Final = {
    b"XREAD": Command(xread),
    b"XREADGROUP": Command(xreadgroup, _named_records),
    b"XACK": Command(xack, _named_records),
    b"XPENDING": Command(xpending, _named_records),
    b"XCLAIM": Command(xclaim, _named_records),
    b"XAUTOCLAIM": Command(xautoclaim, _named_records),
}
