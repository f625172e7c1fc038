"""Parses replies, and removes what may differ between two correct servers: unspecified order, chance, and the clock.

Everything else is compared exactly, including error texts and the types of RESP.
"""

from io import BufferedIOBase
from typing import Any, Final

from tests.gateway.reference.grammar import Request

Parsed = Any
"""Bytes that begin with the type of RESP, or a list of this type and the elements."""

UNORDERED: Final = b"KEYS HKEYS HVALS SMEMBERS SINTER SUNION SDIFF SPOP".split()
RANDOM: Final = b"RANDOMKEY HRANDFIELD SRANDMEMBER ZRANDMEMBER".split()
INTERNAL_FIELDS: Final = (b"$radix-tree-keys", b"$radix-tree-nodes")
TIME_STEP_S: Final = 10_000
"""All times in requests are multiples of this."""
FIXED_TIME_MIN_S: Final = 2_600_000_000


def read_reply(stream: BufferedIOBase) -> Parsed:
    """The next reply."""
    line = stream.readline().removesuffix(b"\r\n")
    assert line, "the server has closed the connection"
    kind, rest = line[:1], line[1:]
    if kind in b"$=" and rest != b"-1":
        return kind + stream.read(int(rest) + 2)[:-2]
    if kind in b"*~%" and rest != b"-1":
        return [kind, *(read_reply(stream) for _ in range(int(rest) * (2 if kind == b"%" else 1)))]
    return b"null " + kind if kind in b"$*" else line


def comparable(request: Request, reply: Parsed, now_s: float) -> Parsed:
    """The part of a reply that must be equal. `now_s` is the time of the server that has sent it."""
    name = request[0]
    if reply[:1] == b"-":  # Redis quotes a key only up to a zero byte, and the gateway drops superfluous spaces
        return b" ".join(reply.replace(b"\0", b"").split())
    if name.startswith((b"Z", b"BZ", b"EVAL")):
        reply = _without_negative_zero(reply)
    if name in RANDOM:
        return _shape(reply)
    if isinstance(reply, bytes):
        is_time = name.endswith((b"TTL", b"EXPIRETIME")) and reply[1:].isdigit()
        return _expiry(name, int(reply[1:]), now_s) if is_time else reply
    if name in UNORDERED or name == b"HGETALL":
        return _sorted(reply, 2 if name == b"HGETALL" else 1)
    if name.endswith(b"SCAN"):
        return [*reply[:2], _sorted(reply[2], 2 if name in (b"HSCAN", b"ZSCAN") else 1)]
    if name == b"XPENDING" and len(request) > 3:
        return [reply[0], *([*entry[:3], _steps(entry[3]), *entry[4:]] for entry in reply[1:])]
    return _stream_info(reply, now_s) if name == b"XINFO" else reply


def _without_negative_zero(reply: Parsed) -> Parsed:
    """Whether Redis keeps the sign of the score -0 depends on the size of the sorted set."""
    if isinstance(reply, list):
        return list(map(_without_negative_zero, reply))
    return reply[:1] + b"0" if reply[1:] == b"-0" else reply.replace(b'"-0"', b'"0"')


def _shape(reply: Parsed) -> Parsed:
    return list(map(_shape, reply)) if isinstance(reply, list) else reply[:1] if reply[:1] in b"$," else reply


def _sorted(reply: Parsed, width: int) -> Parsed:
    return [reply[0], *sorted(reply[at : at + width] for at in range(1, len(reply), width))]


def _steps(reply_ms: bytes, since_s: float = 0) -> int:
    return round((int(reply_ms[1:]) / 1000 - since_s) / TIME_STEP_S)


def _expiry(name: bytes, number: int, now_s: float) -> int:
    time_s = number / (1000 if name.startswith(b"P") else 1) + (now_s if name.endswith(b"TTL") else 0)
    return round((time_s if time_s > FIXED_TIME_MIN_S else time_s - now_s) / TIME_STEP_S)


def _stream_info(reply: Parsed, now_s: float, field: Parsed = b"") -> Parsed:
    if isinstance(reply, list):
        return [_stream_info(one, now_s, before) for before, one in zip([b"", *reply], reply, strict=False)]
    if field in INTERNAL_FIELDS:
        return reply[:1]
    if field == b"$lag":  # Redis 7.0 miscounts it; see test_lag.py
        return b""
    if field == b"$idle":
        return _steps(reply)
    return _steps(reply, now_s) if reply[:1] == b":" and int(reply[1:]) > 10**12 else reply
