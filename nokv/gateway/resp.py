"""The server side of RESP, the Redis protocol: parses requests and formats replies.

Existing libraries parse replies, and are not suitable for requests. They accept elements that a request must not
contain, have no limits, and cannot parse inline commands, which people type into a socket. At most one incomplete
request of REQUEST_BYTES_MAX is buffered. A larger request is read and discarded. The connection stays open, because a
client whose connection is closed repeats its whole pipeline. After a ProtocolError the connection has to be closed.

Sources: https://redis.io/docs/latest/develop/reference/protocol-spec/ and the error texts of Redis 7.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from math import inf
from typing import Final

ARGUMENTS_MAX: Final = 1 << 20
ARGUMENT_BYTES_MAX: Final = 16 << 20
"""Maximum length of an argument. Commands hold whole values in memory."""
REQUEST_BYTES_MAX: Final = 32 << 20
"""Maximum size of all arguments of one request."""
LINE_BYTES_MAX: Final = 64 << 10
"""Maximum length of an inline command, and of the header of an array or argument."""
ARGUMENTS_BEFORE_LOGIN_MAX: Final = 10
ARGUMENT_BYTES_BEFORE_LOGIN_MAX: Final = 16 << 10
"""The limits for a connection that has to log in, as in Redis."""
OBJECT_BYTES: Final = 64
"""Memory that each word of a request or reply needs in addition to its own bytes."""
SHORT_BYTES_MAX: Final = 4096
"""Number of bytes that `next_short` parses at once."""

_BREAKS_TO_SPACES: Final = bytes.maketrans(b"\r\n", b"  ")
_COUNTS: Final = {b"*%d" % count: count for count in range(1, 65)}
_LENGTHS: Final = [b"$%d" % length for length in range(SHORT_BYTES_MAX + 1)]


class ProtocolError(ValueError):
    """The client has sent invalid bytes. The text of the error is sent to the client, which is then disconnected."""


class Oversized(list[bytes]):
    """Stands for a discarded request. Its command is empty, and its argument is the error."""


class Requests:
    """Parser for the requests of one connection."""

    __slots__ = ("_arguments", "_arguments_bytes", "_at", "_buffer", "_excess", "_left", "_length", "is_interrupted")

    def __init__(self) -> None:
        self.is_interrupted = False
        self._buffer = bytearray()
        self._at = 0
        self._arguments: list[bytes] = []
        self._arguments_bytes = 0
        self._left = 0
        """Number of missing arguments of the current array."""
        self._length = -1
        """Length of the current argument. It is -1 while the header of the argument has not arrived."""
        self._excess = ""
        """The limit that the current request exceeds, if any."""

    @property
    def pending_bytes(self) -> int:
        """Number of received bytes that are not parsed yet. It can be 0 between two arguments of a request."""
        return len(self._buffer) - self._at

    @property
    def is_empty(self) -> bool:
        """Whether no part of a further request has arrived."""
        return not self._left and len(self._buffer) == self._at

    @property
    def held_bytes(self) -> int:
        """The approximate memory for requests that `next` has not returned yet."""
        return len(self._buffer) + self._arguments_bytes + OBJECT_BYTES * len(self._arguments)

    def feed(self, data: bytes) -> None:
        """Add received bytes."""
        self._buffer += data

    def next(self, *, before_login: bool = False, steps_max: float = inf) -> list[bytes] | None:
        """The next request, as the name of the command and its arguments. None if the request is incomplete, or if it
        needs more than `steps_max` further lines and arguments. `is_interrupted` tells these cases apart.

        Raises:
            ProtocolError: the bytes are invalid, or exceed a limit. The limits `before_login` are small.
        """
        self._drop_parsed()
        self.is_interrupted = False
        while not self._left:
            if (steps_max := steps_max - 1) < 0:
                self.is_interrupted = True
                return None
            line = self._line()
            if line is None:
                return None
            if line[:1] != b"*":
                words = _words(line)
                if words:
                    return words
                continue  # ignore empty lines
            self._left = max(0, _number(line, (1 << 31) - 1, "invalid multibulk length"))
            self._limit("arguments in a request", self._left, ARGUMENTS_MAX)
        if before_login and len(self._arguments) + self._left > ARGUMENTS_BEFORE_LOGIN_MAX:
            raise ProtocolError("unauthenticated multibulk length")
        while self._left:
            if (steps_max := steps_max - 1) < 0:
                self.is_interrupted = True
                return None
            argument = self._argument(before_login)
            if argument is None:
                return None
            if not self._excess:
                self._arguments.append(argument)
                self._arguments_bytes += len(argument)
            self._left -= 1
        request = Oversized([b"", self._excess.encode()]) if self._excess else self._arguments
        self._arguments = []
        self._arguments_bytes = 0
        self._excess = ""
        return request

    def next_short(self, count_max: int, bytes_max: int = SHORT_BYTES_MAX) -> list[list[bytes]]:
        """The next requests, as far as they are short arrays without a line break in an argument. It returns the same
        as `next`, several times faster (ops/bench/gateway/compare_redis.py)."""
        if self._left:
            return []
        lines = bytes(self._buffer[self._at : self._at + min(bytes_max, SHORT_BYTES_MAX)]).split(b"\r\n")
        requests: list[list[bytes]] = []
        at = 0
        while (count := _COUNTS.get(lines[at])) and (end := at + 2 * count + 1) < len(lines):
            request = lines[at + 2 : end : 2]
            if [_LENGTHS[len(word)] for word in request] != lines[at + 1 : end : 2] or len(requests) == count_max:
                break
            requests.append(request)
            at = end
        self._at += sum(map(len, lines[:at])) + 2 * at
        self._drop_parsed()
        return requests

    def _drop_parsed(self) -> None:
        if self._at * 2 >= len(self._buffer):  # moving the remaining bytes each time would take quadratic time
            del self._buffer[: self._at]
            self._at = 0

    def _argument(self, before_login: bool) -> bytes | None:
        if self._length < 0:
            line = self._line()
            if line is None:
                return None
            if line[:1] != b"$":
                raise ProtocolError(f"expected '$', got '{line[:1].decode('latin-1')}'")
            self._length = _number(line, 512 << 20, "invalid bulk length")  # Redis disconnects at this length too
            if self._length < 0:
                raise ProtocolError("invalid bulk length")
            self._limit("bytes in an argument", self._length, ARGUMENT_BYTES_MAX)
            self._limit("bytes or more in a request", self._arguments_bytes + self._length, REQUEST_BYTES_MAX)
        if before_login and self._length > ARGUMENT_BYTES_BEFORE_LOGIN_MAX:
            raise ProtocolError("unauthenticated bulk length")
        if self._excess:
            skipped = min(self._length, self.pending_bytes)
            self._at = self._at + skipped
            self._length = self._length - skipped
        end = self._at + self._length
        if len(self._buffer) < end + 2:
            return None
        argument = bytes(self._buffer[self._at : end])
        self._at = end + 2
        self._length = -1
        return argument

    def _line(self) -> bytes | None:
        end = self._buffer.find(b"\n", self._at)
        if (end if end >= 0 else len(self._buffer)) - self._at > LINE_BYTES_MAX:
            raise ProtocolError("too big inline request")
        if end < 0:
            return None
        line = bytes(self._buffer[self._at : end]).removesuffix(b"\r")
        self._at = end + 1
        return line

    def _limit(self, what: str, actual: int, limit: int) -> None:
        if actual > limit and not self._excess:
            self._excess = f"ERR {actual} {what} exceed the limit of {limit}: split the data"


def _number(line: bytes, most: int, fault: str) -> int:
    """The number after the first byte of a line."""
    digits = line[1:]
    if not digits.removeprefix(b"-").isdigit() or len(digits) > 20 or int(digits) > most:
        raise ProtocolError(fault)
    return int(digits)


_PART: Final = re.compile(rb"""\s*(?:"((?:[^"\\]|\\.)*+)"|'((?:\\'|[^'])*+)'|([^\s"']+))""", re.DOTALL)
"""A part of a word, with the spaces before it."""
_ESCAPE: Final = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|(.))", re.DOTALL)
_ESCAPED: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


def _words(line: bytes) -> list[bytes]:
    r"""The words of an inline command. "..." may have the escapes \n \r \t \b \a \xHH \" \\, and '...' only \'.

    Raises:
        ProtocolError: a quoted part does not end, or there is no space after it.
    """
    words: list[bytes] = []
    line = line.rstrip()
    at = 0
    while at < len(line):
        match = _PART.match(line, at)
        is_quoted = match is not None and match[3] is None
        if match is None or (is_quoted and line[match.end() : match.end() + 1].strip()):
            raise ProtocolError("unbalanced quotes in request")
        part = match[3]
        if match[1] is not None:
            part = _ESCAPE.sub(_unescape, match[1])
        elif match[2] is not None:
            part = match[2].replace(rb"\'", b"'")
        if at and not line[at : at + 1].isspace():  # quotes may begin inside a word
            words[-1] += part
        else:
            words.append(part)
        at = match.end()
    return words


def _unescape(match: re.Match[bytes]) -> bytes:
    return bytes.fromhex(match[1].decode()) if match[1] else _ESCAPED.get(match[2], match[2])


# ---- replies --------------------------------------------------------------------------------------------------------


class Status(str):
    """A status reply such as OK."""

    __slots__ = ()


class ErrorReply(str):
    """An error reply, whose first word is the error code."""

    __slots__ = ()


class ClusterError(ErrorReply):
    """The cluster did not respond in time, or refused the request temporarily."""

    __slots__ = ()


class Text(bytes):
    """A reply for people, such as the reply to INFO."""

    __slots__ = ()


class NoList:
    """A missing array, such as the reply of EXEC if a watched key has changed."""


class Members(list["Reply"]):
    """A reply that is a set in protocol version 3."""


class Push(list["Reply"]):
    """A message that the client has not requested, or the confirmation of a subscription."""


Reply = Status | ErrorReply | NoList | int | float | bytes | None | Sequence["Reply"] | Mapping[bytes, "Reply"]

SHORT_REPLY_BYTES_MAX: Final = 256
OK: Final = Status("OK")
NO_LIST: Final = NoList()
MAY_BE_APPLIED: Final = " (it may have been applied)"
"""The end of the error for a write whose outcome is unknown."""


def encode(reply: Reply, protocol: int) -> bytes:
    """Format a reply for protocol version 2 or 3. The versions differ in the format of missing values and maps."""
    return b"".join(encode_parts([reply], protocol))


def encode_short(replies: Iterable[Reply]) -> bytes | None:
    """Format the most frequent replies, which are the same in both versions.

    Returns None if any reply is of another kind.
    """
    parts = []
    for reply in replies:
        if type(reply) is int:
            parts.append(b":%d\r\n" % reply)
        elif type(reply) is bytes and len(reply) <= SHORT_REPLY_BYTES_MAX:
            parts.append(b"$%d\r\n%b\r\n" % (len(reply), reply))
        elif type(reply) is Status:
            parts.append(b"+%b\r\n" % reply.encode())
        else:
            return None
    return b"".join(parts)


def encode_parts(replies: Iterable[Reply], protocol: int) -> Iterator[bytes]:
    """Format replies one value at a time. A short MGET may name a large value so often that the whole reply would not
    fit into memory."""
    for reply in replies:
        match reply:
            case Text() if protocol == 3:
                yield b"=%d\r\ntxt:%b\r\n" % (len(reply) + 4, reply)
            case bytes():
                yield b"$%d\r\n%b\r\n" % (len(reply), reply)
            case None:
                yield b"$-1\r\n" if protocol == 2 else b"_\r\n"
            case NoList():
                yield b"*-1\r\n" if protocol == 2 else b"_\r\n"
            case Status():
                yield b"+%b\r\n" % reply.encode()
            case ErrorReply():  # a line break would end the reply
                yield b"-%b\r\n" % reply.encode().translate(_BREAKS_TO_SPACES).rstrip()
            case int():
                yield b":%d\r\n" % reply
            case float():
                text = b"%.17g" % reply
                yield b"$%d\r\n%b\r\n" % (len(text), text) if protocol == 2 else b",%b\r\n" % text
            case Members() | Push() if protocol == 3:
                yield b"%b%d\r\n" % (b">" if isinstance(reply, Push) else b"~", len(reply))
                yield from encode_parts(reply, protocol)
            case Mapping():
                yield b"*%d\r\n" % (2 * len(reply)) if protocol == 2 else b"%%%d\r\n" % len(reply)
                yield from encode_parts(chain.from_iterable(reply.items()), protocol)
            case _:
                yield b"*%d\r\n" % len(reply)
                yield from encode_parts(reply, protocol)


def size_of(reply: Reply) -> int:
    """The approximate memory that a reply takes, in bytes."""
    if isinstance(reply, bytes):
        return len(reply) + OBJECT_BYTES
    if isinstance(reply, dict):
        return sum(map(size_of, chain(reply, reply.values())))
    return sum(map(size_of, reply)) if isinstance(reply, list) else OBJECT_BYTES
