"""The commands that add, list and remove the entries of a stream."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from nokv.gateway.arguments import SYNTAX_ERROR, CommandError, number_in
from nokv.gateway.call import Call, Command, Request
from nokv.gateway.data.collection import Collection
from nokv.gateway.data.layout import Kind
from nokv.gateway.resp import NO_LIST, OK, Reply
from nokv.gateway.types.streams.group import Group
from nokv.gateway.types.streams.ids import ID_MAX, SEQUENCE_BITS, first_in, id_in, id_of, last_in, text_of
from nokv.gateway.types.streams.stream import BLOCK_ENTRIES, UNKNOWN, Stream, replies_of

DEFAULT_TRIM_LIMIT: Final = 100 * BLOCK_ENTRIES


@dataclass(slots=True)
class _Options:
    """The options of XADD and XTRIM."""

    strategy: bytes = b""
    threshold: int = 0
    is_approximate: bool = False
    limit: int | None = None
    creates: bool = True
    id: int | None = None
    has_sequence: bool = True
    fields: Sequence[bytes] = ()


async def xadd(call: Call, request: Request) -> Reply:
    """Append an entry, and trim the stream."""
    options = _options(request, is_add=True)
    if not options.fields or len(options.fields) % 2:
        raise CommandError("ERR wrong number of arguments for 'xadd' command")
    if options.id == 0 and options.has_sequence:
        raise CommandError("ERR The ID specified in XADD must be greater than 0-0")
    if not options.creates and call.store.find(request[1], Kind.STREAM) is None:
        return None
    stream = Stream(call.store.open(request[1], Kind.STREAM))
    entry_id = options.id
    lowest = stream.state.last + 1
    if lowest > ID_MAX:
        raise CommandError("ERR The stream has exhausted the last possible ID, unable to add more items")
    if entry_id is None:
        entry_id = max(call.now_ms << SEQUENCE_BITS, lowest)
    elif not options.has_sequence and entry_id >> SEQUENCE_BITS == lowest >> SEQUENCE_BITS:
        entry_id = lowest
    if entry_id < lowest:
        raise CommandError("ERR The ID specified in XADD is equal or smaller than the target stream top item")
    stream.append(entry_id, options.fields)
    if options.strategy:
        await _trim(stream, options)
    stream.save()
    return text_of(entry_id)


async def xtrim(call: Call, request: Request) -> Reply:
    """Remove the oldest entries."""
    options = _options(request, is_add=False)
    if (stream := Stream.find(call, request[1])) is None:
        return 0
    if count := await _trim(stream, options):
        stream.save()
    return count


async def _trim(stream: Stream, options: _Options) -> int:
    limit = DEFAULT_TRIM_LIMIT if options.is_approximate and options.limit is None else options.limit or stream.length
    if options.strategy == b"MAXLEN":
        count = max(0, stream.length - options.threshold)
    elif options.is_approximate and not await stream.has_block_below(options.threshold):
        return 0
    else:
        count = await stream.count_below(options.threshold, limit)
    count = min(count, limit)
    if options.is_approximate and count < stream.length:
        count -= count % BLOCK_ENTRIES
    if count:
        await stream.trim(count)
    return count


def _options(request: Request, *, is_add: bool) -> _Options:
    options = _Options()
    at = 2
    while at < len(request):
        word = request[at].upper()
        at = at + 1
        if word in (b"MAXLEN", b"MINID") and at < len(request):
            if options.strategy:
                raise CommandError(f"{SYNTAX_ERROR}, MAXLEN and MINID options at the same time are not compatible")
            if request[at] in (b"~", b"=") and at + 1 < len(request):
                options.is_approximate = request[at] == b"~"
                at = at + 1
            options.threshold = id_in(request[at]) if word == b"MINID" else _count_in(request[at], "MAXLEN")
            options.strategy = word
            at = at + 1
        elif word == b"LIMIT" and at < len(request):
            options.limit = _count_in(request[at], "LIMIT")
            at = at + 1
        elif not is_add:
            raise CommandError(SYNTAX_ERROR)
        elif word == b"NOMKSTREAM":
            options.creates = False
        else:
            options.has_sequence = not word.endswith(b"-*")
            options.fields = request[at:]
            options.id = None if word == b"*" else id_in(word if options.has_sequence else word[:-1] + b"0")
            break
    if options.limit and not options.strategy:
        raise CommandError(f"{SYNTAX_ERROR}, LIMIT cannot be used without specifying a trimming strategy")
    if not is_add and not options.strategy:
        raise CommandError(f"{SYNTAX_ERROR}, XTRIM must be called with a trimming strategy")
    if options.limit is not None and not options.is_approximate:
        raise CommandError(f"{SYNTAX_ERROR}, LIMIT cannot be used without the special ~ option")
    return options


def _count_in(text: bytes, option: str) -> int:
    if (count := number_in(text)) < 0:
        raise CommandError(f"ERR The {option} argument must be >= 0.")
    return count


async def xrange(call: Call, request: Request) -> Reply:
    """XRANGE and XREVRANGE."""
    reverse = request[0].upper() == b"XREVRANGE"
    first = first_in(request[3 if reverse else 2])
    last = last_in(request[2 if reverse else 3])
    count = ID_MAX
    for at in range(4, len(request), 2):
        if request[at].upper() != b"COUNT" or at + 1 == len(request):
            raise CommandError(SYNTAX_ERROR)
        count = number_in(request[at + 1])
    if (stream := Stream.find(call, request[1])) is None:
        return []
    return await replies_of(call, await stream.scan(count, first, last, reverse=reverse)) if count > 0 else NO_LIST


async def xdel(call: Call, request: Request) -> Reply:
    """Remove entries by their ids."""
    if (stream := Stream.find(call, request[1])) is None:
        return 0
    count = await stream.delete([id_in(word) for word in request[2:]])
    stream.save()
    return count


def _deleted(collection: Collection, requests: Sequence[Request]) -> Iterable[bytes]:
    if collection.kind is not Kind.STREAM:
        return ()
    return map(Stream(collection).subkey, filter(None, (id_of(word) for one in requests for word in one[2:])))


async def xsetid(call: Call, request: Request) -> Reply:
    """Set the last id and the counters of a stream."""
    last = id_in(request[2])
    added = None
    deleted_max = 0
    too_small = "ERR The ID specified in XSETID is smaller than"
    for at in range(3, len(request), 2):
        if (word := request[at].upper()) not in (b"ENTRIESADDED", b"MAXDELETEDID") or at + 1 == len(request):
            raise CommandError(SYNTAX_ERROR)
        if word == b"ENTRIESADDED" and (added := number_in(request[at + 1])) < 0:
            raise CommandError("ERR entries_added must be positive")
        if word == b"MAXDELETEDID" and (deleted_max := id_in(request[at + 1])) > last:
            raise CommandError(f"{too_small} the provided max_deleted_entry_id")
    if (stream := Stream.find(call, request[1])) is None:
        raise CommandError("ERR no such key")
    state = stream.state
    if await stream.scan(1, last + 1):
        raise CommandError(f"{too_small} the target stream top item")
    if added is not None and added < stream.length:
        raise CommandError("ERR The entries_added specified in XSETID is smaller than the target stream length")
    if not stream.length and last < state.last:
        state.epoch += 1
    if state.groups and (added not in (None, state.added) or 0 < deleted_max < state.deleted_max or last < state.last):
        for group in await Group.all_of(stream):  # their counts of unread entries rely on the old values
            group.state.passed = UNKNOWN
            group.save()
    state.last = last
    state.block_last = 0
    state.deleted_max = deleted_max or state.deleted_max
    state.added = state.added if added is None else added
    stream.save()
    return OK


COMMANDS: Final = {
    b"XADD": Command(xadd),
    b"XTRIM": Command(xtrim),
    b"XRANGE": Command(xrange),
    b"XREVRANGE": Command(xrange),
    b"XDEL": Command(xdel, _deleted),
    b"XSETID": Command(xsetid),
}
