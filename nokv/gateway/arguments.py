"""Parses command arguments: numbers, expiry times, and the options of SET, GETEX, EXPIRE and SCAN.

Errors have the same texts as in Redis, because some clients compare them.
"""

from collections.abc import Container, Iterator, Sequence
from math import isnan, nan
from typing import Final

from msgspec import Struct

from nokv.proto.kv import INTEGER_MAX, INTEGER_MIN, integer_of

EXPIRY_OPTIONS: Final = {b"EX": (1000, False), b"PX": (1, False), b"EXAT": (1000, True), b"PXAT": (1, True)}
"""Option -> (milliseconds per unit, whether the number is a time since 1970 and not a duration)."""
TTL_MS_MAX: Final = INTEGER_MAX - (1 << 42)
"""The longest time to live. As in Redis, its sum with the current time must fit into 64 bits."""
SYNTAX_ERROR: Final = "ERR syntax error"


class CommandError(ValueError):
    """The command is refused and has no effect. The text of this exception is the error reply without its dash."""


def wrong_number(*names: bytes) -> CommandError:
    """The error for a known command, or its subcommand, with too few or too many arguments."""
    return CommandError(f"ERR wrong number of arguments for '{b'|'.join(names).decode().lower()}' command")


def subcommand_error(request: Sequence[bytes], known: Container[bytes] = ()) -> CommandError:
    """The error for a request that fits no subcommand: it names an unknown one, or has a wrong number of arguments."""
    if request[1].upper() in known:
        return wrong_number(*request[:2])
    shown = request[1][:128].decode(errors="replace")
    return CommandError(f"ERR unknown subcommand '{shown}'. Try {request[0].upper().decode()} HELP.")


def subcommand_syntax_error(request: Sequence[bytes]) -> CommandError:
    """The error for invalid arguments of a known subcommand."""
    command = request[0].upper().decode()
    name = request[1].decode()
    return CommandError(f"ERR unknown subcommand or wrong number of arguments for '{name}'. Try {command} HELP.")


class SetOptions(Struct, frozen=True):
    """The options of SET and GETEX.

    `ttl_ms` is the time until the value expires. It is None if the value does not expire, and 0 or less if the value
    has already expired. `is_time` is true if the option gave a time since 1970 instead of a duration.
    """

    ttl_ms: int | None = None
    if_absent: bool = False
    if_present: bool = False
    get: bool = False
    keep_ttl: bool = False
    persist: bool = False
    is_time: bool = False


class ScanOptions(Struct, frozen=True):
    """The options of SCAN. `type` is in lower case."""

    pattern: bytes = b"*"
    count: int = 10
    type: bytes | None = None


def number_in(text: bytes) -> int:
    """Parse a signed 64-bit integer in canonical decimal form.

    Raises:
        CommandError: the text is not such an integer.
    """
    number = integer_of(text)
    if number is None:
        raise CommandError("ERR value is not an integer or out of range")
    return number


def timeout_in(text: bytes) -> float:
    """Parse the timeout of a blocking command, in seconds. 0 means no timeout.

    Raises:
        CommandError: the text is no such number.
    """
    try:
        seconds = float.fromhex(text.decode()) if b"x" in text else float(text)
    except ValueError, OverflowError:
        seconds = nan
    if isnan(seconds) or text != text.strip() or b"_" in text:
        raise CommandError("ERR timeout is not a float or out of range")
    if not 0 <= seconds * 1000 < -INTEGER_MIN:
        raise CommandError("ERR timeout is negative" if seconds < 0 else "ERR timeout is out of range")
    return seconds


def ttl_ms_of(number: int, unit_ms: int, command: str, *, since_ms: int = 0) -> int:
    """A time to live in milliseconds. A time in the past gives a time to live of zero or less.

    `since_ms` is the current time if `number` is a time since 1970, and otherwise 0.

    Raises:
        CommandError: the time to live is above the maximum, or the number is out of range.
    """
    ttl_ms = number * unit_ms - since_ms
    if not INTEGER_MIN <= number * unit_ms <= (INTEGER_MAX if since_ms else TTL_MS_MAX):
        raise invalid_expiry(command)
    return ttl_ms


def invalid_expiry(command: str) -> CommandError:
    """The error for an expiry time that the command does not accept."""
    return CommandError(f"ERR invalid expire time in '{command}' command")


def set_options(arguments: Sequence[bytes], now_ms: int, command: str = "set") -> SetOptions:
    """Parse the options of SET or GETEX, in any order. `now_ms` is the current time.

    Raises:
        CommandError: an option is unknown, incomplete, or contradicts another one.
    """
    allowed = (b"NX", b"XX", b"GET", b"KEEPTTL") if command == "set" else (b"PERSIST",)
    given: set[bytes] = set()
    number = None
    words = iter(arguments)
    for word in words:
        option = word.upper()
        if option in EXPIRY_OPTIONS:
            number = _next(words)
        elif option not in allowed:
            raise CommandError(SYNTAX_ERROR)
        given.add(option)
    expiry = given & (EXPIRY_OPTIONS.keys() | {b"KEEPTTL", b"PERSIST"})
    if len(expiry) > 1 or given >= {b"NX", b"XX"}:
        raise CommandError(SYNTAX_ERROR)
    ttl_ms = None
    is_time = False
    if number is not None:
        unit_ms, is_time = EXPIRY_OPTIONS[expiry.pop()]
        if (count := number_in(number)) <= 0:
            raise invalid_expiry(command)
        ttl_ms = ttl_ms_of(count, unit_ms, command, since_ms=now_ms if is_time else 0)
    return SetOptions(
        ttl_ms,
        if_absent=b"NX" in given,
        if_present=b"XX" in given,
        get=b"GET" in given,
        keep_ttl=b"KEEPTTL" in given,
        persist=b"PERSIST" in given,
        is_time=is_time,
    )


def expire_conditions(arguments: Sequence[bytes]) -> frozenset[bytes]:
    """Parse the options of EXPIRE: NX, XX, GT and LT.

    Raises:
        CommandError: an option is unknown or contradicts another one.
    """
    for word in arguments:
        if word.upper() not in (b"NX", b"XX", b"GT", b"LT"):
            raise CommandError(f"ERR Unsupported option {word.decode('utf-8', 'replace')}")
    given = frozenset(word.upper() for word in arguments)
    if b"NX" in given and len(given) > 1:
        raise CommandError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if given >= {b"GT", b"LT"}:
        raise CommandError("ERR GT and LT options at the same time are not compatible")
    return given


def scan_options(arguments: Sequence[bytes]) -> ScanOptions:
    """Parse the options of SCAN.

    Raises:
        CommandError: an option is unknown, incomplete or invalid.
    """
    options = {b"MATCH": b"*", b"COUNT": b"10"}
    words = iter(arguments)
    for word in words:
        if word.upper() not in (b"MATCH", b"COUNT", b"TYPE"):
            raise CommandError(SYNTAX_ERROR)
        options[word.upper()] = _next(words)
        if number_in(options[b"COUNT"]) < 1:
            raise CommandError(SYNTAX_ERROR)
    kind = options[b"TYPE"].lower() if b"TYPE" in options else None
    return ScanOptions(options[b"MATCH"], int(options[b"COUNT"]), kind)


def _next(words: Iterator[bytes]) -> bytes:
    value = next(words, None)
    if value is None:
        raise CommandError(SYNTAX_ERROR)
    return value
