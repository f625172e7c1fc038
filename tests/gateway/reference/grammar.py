"""Builds random requests from commands.txt. Few keys and members are used, so that commands meet each other's data."""

import re
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from nokv.gateway.command_info import COMMAND_INFO
from nokv.gateway.commands import sort
from nokv.gateway.data.collection import PAGE_PAIRS_MAX
from nokv.gateway.data.keyspace import SMALL_LENGTH_MAX
from nokv.gateway.data.layout import NAME_BYTES_MAX, PLAIN_BYTES_MAX

Request = list[bytes]

KEYS: Final = {
    kind: [*[kind.encode()] * 3, kind.encode() + b"\0", kind.encode() + b":long"]
    for kind in ("string", "hash", "list", "set", "zset", "stream")
}
PLAIN: Final = b"m" * PLAIN_BYTES_MAX
MEMBERS: Final = [b"a", b"b", b"ab", b"", b"1", b"20", b"\xff\r\n", PLAIN, PLAIN + b"a", PLAIN + b"b", PLAIN * 6]
SCRIPTS: Final = [
    b"redis.call('RPUSH', KEYS[1], ARGV[1]) return redis.call('LRANGE', KEYS[1], 0, -1)",
    b"local job = redis.call('LPOP', KEYS[1]) return job and redis.call('ZADD', KEYS[2], ARGV[2], job)",
    b"redis.call('DEL', KEYS[1]) redis.call('LPUSH', KEYS[1], 1.5, 2) return redis.call('INCR', KEYS[1])",
    b"return cjson.encode(redis.call('ZRANGE', KEYS[2], 0, -1, 'WITHSCORES'))",
    b"return {cmsgpack.pack(ARGV), cmsgpack.unpack(cmsgpack.pack(KEYS)), cjson.decode(cjson.encode(ARGV))}",
    b"return {struct.pack('>i2', #ARGV), bit.bxor(#ARGV, 5), redis.sha1hex(ARGV[1] or '')}",
    b"return {1.9, true, false, {ok = 'FINE'}, redis.error_reply('MY fault'), nil, 1}",
]
WORDS: Final = KEYS | {
    "key": [key for keys in KEYS.values() for key in keys],
    # These three keys never get a value of another type.
    "queue": [b"queue"],
    "lexical": [b"lexical"],
    "decimal": [b"decimal"],
    "member": MEMBERS,
    "value": [b"", b"0", b"7", b"-3", b"01", b"text", b"\0\xff", b"9223372036854775807", b"v" * 40],
    "integer": b"0 1 -1 12 9223372036854775807 -9223372036854775808".split(),
    "fraction": b"0.5 -1.25 3 1e2 inf".split(),  # exact both in binary and in decimal
    "index": b"0 0 1 2 5 -1 -1 -2 -4 100 -100 9223372036854775807".split(),
    "count": b"0 1 1 2 2 3 10 -1".split(),
    "offset": b"0 1 7 8 13 100 #1".split(),
    "width": b"u1 u8 i5 i16 u63 i64".split(),
    "side": [b"LEFT", b"right"],
    "score": b"0 1 1 1 2 -1 -2.5 0.1 1e30 inf -inf".split(),
    "bound": b"-inf -inf +inf +inf (-inf (inf 0 (0 1 (1 2 -2.5".split(),
    "edge": [b"-", b"+"] * 6 + [bracket + member for bracket in (b"[", b"(") for member in MEMBERS],
    "pattern": b"* a* ? *s* [a-l]*".split(),
    "id": b"0 0-1 1 2-0 2-1 3 4-30 4-200 5-0 5-1 5-2".split(),
    "position": b"- + 0 2 (2 2-1 (2-1 5 (5-0 (0-0".split(),
    "group": [b"g", b"g", b"g", PLAIN * 2],
    "consumer": [b"c", b"c", b"d", PLAIN * 2],
    "script": SCRIPTS,
    "timeout": [b"0.001"],
    # No time is near the present, so the results do not depend on the speed of the test.
    "seconds": b"100000 200000 300000 0".split(),
    "ms": b"100000000 200000000 300000000 -1".split(),
    "time": b"2700000000 2800000000 2800000000 1".split(),
    "time_ms": b"2700000000000 2800000000000 2800000000000 1".split(),
    "idle": b"0 0 100000000".split(),
}
HUGE: Final = b"-99999999999999999999"
INVALID: Final = [b"x", b"", b"-1", b"nan", b"1 ", b"(", b"NX", b"COUNT", HUGE]
EXTRA_ELEMENTS: Final = [0] * 15 + [SMALL_LENGTH_MAX + 8] * 4 + [PAGE_PAIRS_MAX + 8]
"""Some collections are so large that the sweeper removes them, or that a scan has several pages."""
WRONG_TYPE_SHARE: Final = 0.06
INVALID_SHARE: Final = 0.12
REPETITIONS: Final = {"(": (1, 1), "[": (0, 1), "{": (1, 4)}


class Group(NamedTuple):
    """A part of the grammar in brackets."""

    bracket: str
    choices: list[list[str | Group]]


def _parse(tokens: Iterator[str], bracket: str = "(") -> Group:
    group = Group(bracket, [[]])
    for token in tokens:
        if token in ")]}":
            break
        if token == "|":
            group.choices.append([])
        else:
            group.choices[-1].append(_parse(tokens, token) if token in REPETITIONS else token)
    return group


GRAMMAR: Final = Path(__file__).with_name("commands.txt").read_text()
SUBJECTS: Final = {
    subject: _parse(iter(re.findall(r"[][(){}|]|[^][(){}| ]+", "|".join(lines.splitlines()))))
    for subject, lines in re.findall(r"^(\w+):\n((?:.+\n)+)", GRAMMAR, re.MULTILINE)
}


def _words(part: str | Group, random: Random) -> Iterator[bytes]:
    if isinstance(part, Group):
        for _ in range(random.randint(*REPETITIONS[part.bracket])):
            for inner in random.choice(part.choices):
                yield from _words(inner, random)
    elif part.islower():
        yield random.choice(WORDS["key" if part in KEYS and random.random() < WRONG_TYPE_SHARE else part])
    else:
        yield part.encode()


def random_request(subject: str, random: Random) -> Request:
    """A request, in which sometimes a word is invalid, missing or superfluous."""
    while True:
        request = list(_words(SUBJECTS[subject], random))
        if random.random() < INVALID_SHARE:
            at = random.randint(1, len(request))
            request[at:] = [random.choice(INVALID), *request[at + 1 :]] if random.random() < 0.7 else []
        if _is_comparable(request):
            return request


def _is_comparable(request: Request) -> bool:
    """Whether Redis defines the effect of a request, and the request meets no documented difference."""
    name, info = request[0], COMMAND_INFO[request[0]]
    if not info.accepts(request):
        return True
    if name == b"SPOP" and len(request) == 2:
        return False
    if name.endswith(b"FLOAT") and (HUGE in request or b"decimal" not in request):
        return False  # Redis rounds in binary
    if name.endswith(b"SCAN") and (b"1000" not in request or b"0" not in request):
        return False  # pages and cursors differ
    if request[:2] == [b"ZADD", b"lexical"] and set(request[2::2]) != {b"0"}:
        return False  # see commands.txt
    keys = request[3:5] if name.startswith(b"EVAL") else [*info.keys_of(request)]
    keys += sort.destinations(request) if name == b"SORT" else ()
    return all(0 < len(key) < NAME_BYTES_MAX and key not in INVALID for key in keys)


def initial_requests(random: Random) -> list[Request]:
    """Requests that create a value of each type."""
    numbers = [b"%d" % number for number in range(random.choice(EXTRA_ELEMENTS))]
    members = random.sample(MEMBERS, 7) + numbers
    entries = [b"1-0", b"2-0", b"2-1", b"3-0", *(b"4-" + number for number in numbers)]

    def pairs(firsts: list[bytes]) -> Request:
        return [word for member in members for word in (random.choice(firsts), member)]

    return [
        [b"SET", b"string", b"10"],
        [b"HSET", b"hash", *reversed(pairs(WORDS["value"]))],
        [b"RPUSH", b"list", *members, *members[:3]],
        [b"SADD", b"set", *members],
        [b"ZADD", b"zset", *pairs(WORDS["score"])],
        [b"ZADD", b"lexical", *pairs([b"0"])],
        *([b"XADD", b"stream", entry, b"field", entry] for entry in entries),
        b"XGROUP CREATE stream g 0".split(),
        b"XREADGROUP GROUP g c COUNT 2 STREAMS stream >".split(),
    ]
