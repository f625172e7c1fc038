"""Reads a value of the source in parts of bounded size. The same parts serve to write and to compare the value."""

from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from nokv.redis_copy.servers import Command, RefusedError, Server

PAGE_ITEMS: Final = 1000
PAGE_BYTES: Final = 1 << 20
"""Limits for the keys or elements that are read together: their number, and their size as the source estimates it."""
_LENGTH: Final = {b"hash": b"HLEN", b"list": b"LLEN", b"set": b"SCARD", b"zset": b"ZCARD", b"stream": b"XLEN"}


class Part(NamedTuple):
    """A part of a value. `writes` creates the part in the target. To compare the part, send `probe` to the target, and
    check that `view(reply)` equals `expected`."""

    subject: str
    writes: Sequence[Command]
    probe: Command
    expected: object
    view: Callable[[Any], object] = lambda reply: reply


async def parts_of(source: Server, key: bytes, kind: bytes, size_bytes: int) -> AsyncIterator[Part]:
    """The parts of a collection, in the order of their writes. Raises RefusedError."""
    if kind not in _LENGTH:
        raise RefusedError(f"NoKV has no type {kind.decode()}")
    (length,) = await source.ask(probe := (_LENGTH[kind], key))
    yield Part("length", [(b"DEL", key)], probe, length)
    count = max(1, min(PAGE_ITEMS, PAGE_BYTES * (length or PAGE_ITEMS) // (size_bytes + 1)))
    if kind == b"stream":
        async for part in _stream(source, key, count):
            yield part
    elif kind == b"list":
        for at in range(0, length, count):
            (page,) = await source.ask(read := (b"LRANGE", key, b"%d" % at, b"%d" % (at + count - 1)))
            yield Part("elements", _adding(b"RPUSH", key, page, 1), read, page)
    else:
        cursor = None
        scan = kind[:1].upper() + b"SCAN"
        while cursor != b"0":
            ((cursor, page),) = await source.ask((scan, key, cursor or b"0", b"COUNT", b"%d" % count))
            if page and kind == b"hash":
                yield Part("fields", _adding(b"HSET", key, page, 2), (b"HMGET", key, *page[::2]), page[1::2])
            elif page and kind == b"set":
                yield Part("members", _adding(b"SADD", key, page, 1), (b"SMISMEMBER", key, *page), True, all)
            elif page:
                writes = _adding(b"ZADD", key, page[::-1], 2)
                yield Part("members or scores", writes, (b"ZMSCORE", key, *page[::2]), _scores(page[1::2]), _scores)


def _adding(name: bytes, key: bytes, words: list[bytes], width: int) -> list[Command]:
    """Commands that add elements, each of which has `width` words. If a page is much larger than estimated, each
    element gets its own command."""
    step = width * (PAGE_ITEMS if sum(map(len, words)) <= 2 * PAGE_BYTES else 1)
    return [(name, key, *words[at : at + step]) for at in range(0, len(words), step)]


def _scores(texts: list[bytes | None]) -> list[object]:
    return [text and float(text) for text in texts]


async def _stream(source: Server, key: bytes, count: int) -> AsyncIterator[Part]:
    """The parts of a stream. Groups and consumers come first, because pending entries refer to them."""
    head, group_rows = await source.ask((b"XINFO", b"STREAM", key), (b"XINFO", b"GROUPS", key))
    names = [_fields(row)[b"name"] for row in group_rows]
    yield _stream_groups(key, group_rows)
    for name in names:
        yield await _stream_consumers(source, key, name)
    async for part in _stream_entries(source, key, _fields(head), names, count):
        yield part
    yield _stream_counters(key, head)


def _stream_groups(key: bytes, rows: list[Any]) -> Part:
    """The part that creates the empty stream and its groups. `rows` is the reply to XINFO GROUPS."""
    groups = [_fields(row) for row in rows]
    writes: list[Command] = [(b"XGROUP", b"CREATE", key, b"", b"0", b"MKSTREAM"), (b"XGROUP", b"DESTROY", key, b"")]
    for group in groups:
        read = () if group.get(b"entries-read") is None else (b"ENTRIESREAD", b"%d" % group[b"entries-read"])
        writes.append((b"XGROUP", b"CREATE", key, group[b"name"], group[b"last-delivered-id"], *read))
    view = partial(_columns, [name for group in groups[:1] for name in group if name != b"lag"])
    return Part("groups", writes, (b"XINFO", b"GROUPS", key), view(rows), view)


async def _stream_consumers(source: Server, key: bytes, group: bytes) -> Part:
    probe = (b"XINFO", b"CONSUMERS", key, group)
    (rows,) = await source.ask(probe)
    writes = [(b"XGROUP", b"CREATECONSUMER", key, group, row[1]) for row in rows]
    view = partial(_columns, [b"name"])
    return Part("consumers", writes, probe, view(rows), view)


async def _stream_entries(
    source: Server, key: bytes, info: dict[bytes, Any], names: list[bytes], count: int
) -> AsyncIterator[Part]:
    """The entries, and the pending entries of the groups `names`, in pages of at most `count`."""
    last = info[b"last-generated-id"]
    first = info[b"first-entry"] and info[b"first-entry"][0]
    start = b"-"
    end = None
    limit = b"%d" % count
    while end != last:
        probes = [(b"XPENDING", key, name, start, last, limit) for name in names]
        now, *pages = await source.ask((b"TIME",), *probes, (b"XRANGE", key, start, last, b"COUNT", limit))
        end = min([page[-1][0] for page in pages if len(page) == count], key=_id, default=last)
        *pending, entries = [[row for row in page if _id(row[0]) <= _id(end)] for page in pages]
        # A removed entry can still be pending. XCLAIM needs the entry, so a placeholder is added, and is deleted after
        # the XCLAIM.
        fields = dict(entries)
        removed = {row[0] for page in pending for row in page} - fields.keys()
        writes = [(b"XADD", key, one, *fields.get(one, (b"", b""))) for one in sorted([*fields, *removed], key=_id)]
        for name, page in zip(names, pending, strict=True):
            for one, consumer, idle_ms, deliveries in page:
                options = b"TIME %d RETRYCOUNT %d FORCE JUSTID" % (ms_of(now) - idle_ms, deliveries)
                writes.append((b"XCLAIM", key, name, consumer, b"0", one, *options.split()))
            yield Part("pending entries", (), (b"XPENDING", key, name, start, end, limit), _owners(page), _owners)
        # Remove the placeholders with XTRIM as far as possible. XDEL raises max-deleted-entry-id, which may be 0 in the
        # source, and XSETID cannot reset that id to 0.
        if removed:
            writes.append((b"XTRIM", key, b"MINID", first) if first else (b"XTRIM", key, b"MAXLEN", b"0"))
            writes.append((b"XDEL", key, *removed))
        yield Part("entries", writes, (b"XRANGE", key, start, end, b"COUNT", limit), entries)
        start = b"(" + end


def _stream_counters(key: bytes, head: list[Any]) -> Part:
    """The part that sets the last id and the counters. `head` is the reply to XINFO STREAM."""
    info = _fields(head)
    compared = [b"last-generated-id"]
    counters = []
    if b"entries-added" in info:  # since Redis 7
        compared += b"entries-added", b"max-deleted-entry-id"
        counters = [b"ENTRIESADDED", b"%d" % info[b"entries-added"], b"MAXDELETEDID", info[b"max-deleted-entry-id"]]
    view = partial(_columns, compared)
    writes = [(b"XSETID", key, info[b"last-generated-id"], *counters)]
    return Part("last id or counters", writes, (b"XINFO", b"STREAM", key), view([head]), lambda row: view([row]))


def _fields(row: list[Any]) -> dict[bytes, Any]:
    return dict(zip(row[::2], row[1::2], strict=True))


def _columns(names: list[bytes], rows: list[Any]) -> list[object]:
    return [[fields.get(name) for name in names] for fields in map(_fields, rows)]


def _owners(pending: list[Any]) -> list[object]:
    return [(entry_id, consumer, deliveries) for entry_id, consumer, _idle_ms, deliveries in pending]


def _id(text: bytes) -> list[int]:
    return [*map(int, text.split(b"-"))]


def ms_of(time: list[bytes]) -> int:
    """The reply to TIME in milliseconds."""
    return int(time[0]) * 1000 + int(time[1]) // 1000
