"""Parses the count and cursor arguments of commands on collections, and divides long loops into chunks."""

from collections.abc import AsyncIterator, Sequence
from typing import Final

from nokv.gateway.arguments import SYNTAX_ERROR, CommandError, ScanOptions, number_in, scan_options
from nokv.gateway.call import Call, Request
from nokv.proto.kv import INTEGER_MAX, INTEGER_MIN, integer_of

CHUNK_ITEMS: Final = 256
"""Number of items that a loop handles before it checks whether it must pause for other connections."""
SMALL_LENGTH_MAX: Final = 512
"""Redis keeps hashes and sets of integers up to this length in one piece, in order, and scans them in one step."""
SCAN_ELEMENTS_MAX: Final = 10_000
"""The limit for COUNT in HSCAN, SSCAN and ZSCAN, so that the command ends before its deadline."""
REPEATED_DRAWS_MAX: Final = 1 << 18
"""Maximum number of random elements that a negative count may request.

Such a count allows repeated elements, so the size of the collection does not limit the reply.
"""
NO_KEYS: Final = "ERR numkeys should be greater than 0"


async def chunks[T](call: Call, items: Sequence[T], size: int = CHUNK_ITEMS) -> AsyncIterator[Sequence[T]]:
    """The items in chunks, between which other connections run."""
    time_slice = call.session.share.time_slice()
    for at in range(0, len(items), size):
        if at and time_slice.is_over:
            await time_slice.pause()
        yield items[at : at + size]


def count_in(text: bytes, least: int = 0, error: str = "ERR value is out of range, must be positive") -> int:
    """Parse an integer of at least `least`. Raises CommandError with the text `error`."""
    if (count := integer_of(text)) is None or count < least:
        raise CommandError(error)
    return count


def signed_count_in(text: bytes) -> int:
    """Parse a count whose sign selects a mode. Raises CommandError."""
    if (count := number_in(text)) == INTEGER_MIN:
        raise CommandError(f"ERR value is out of range, value must between {-INTEGER_MAX} and {INTEGER_MAX}")
    return count


async def random_indexes(call: Call, length: int, count: int) -> list[int]:
    """At most `count` distinct indexes, or `-count` indexes that may repeat. Raises CommandError."""
    random = call.services.cursors.random
    if count >= 0:
        return list(range(length)) if count >= length else random.sample(range(length), count)
    if -count > REPEATED_DRAWS_MAX:
        raise CommandError(f"ERR value is out of range: the count is {count}, the limit is {-REPEATED_DRAWS_MAX}")
    return [at async for chunk in chunks(call, range(-count)) for at in random.choices(range(length), k=len(chunk))]


def cursor_in(text: bytes) -> int:
    """Parse a cursor as C's strtoul does. Raises CommandError."""
    digits = text[1:] if text[:1] in (b"+", b"-") else text or b"0"
    if not digits.isdigit() or len(digits) > 20 or int(digits) >> 64:
        raise CommandError("ERR invalid cursor")
    return int(text or b"0") % (1 << 64)


def element_scan_options(arguments: Sequence[bytes]) -> ScanOptions:
    """Parse the options of HSCAN and SSCAN. Raises CommandError."""
    options = scan_options(arguments)
    if options.type is not None:
        raise CommandError(SYNTAX_ERROR)
    return ScanOptions(options.pattern, min(options.count, SCAN_ELEMENTS_MAX))


def draw_arguments(request: Request, option: bytes) -> tuple[int, bool]:
    """The count of HRANDFIELD or ZRANDMEMBER, and whether the request has `option` (WITHVALUES or WITHSCORES). Raises
    CommandError."""
    count = signed_count_in(request[2]) if len(request) > 2 else 1
    has_option = len(request) > 3
    if len(request) > 4 or (has_option and request[3].upper() != option):
        raise CommandError(SYNTAX_ERROR)
    if has_option and abs(count) > INTEGER_MAX // 2:
        raise CommandError("ERR value is out of range")
    return count, has_option


def multi_pop_arguments(request: Request, ends: tuple[bytes, bytes]) -> tuple[Sequence[bytes], bytes, int]:
    """The keys, the end and the count of LMPOP, ZMPOP or their blocking forms. Raises CommandError."""
    number, *words = request[2 if request[0].upper().startswith(b"B") else 1 :]
    key_count = count_in(number, 1, NO_KEYS)
    if key_count >= len(words) or (end := words[key_count].upper()) not in ends:
        raise CommandError(SYNTAX_ERROR)
    options = words[key_count + 1 :]
    count = 1
    if len(options) >= 2 and options[0].upper() == b"COUNT":
        count = count_in(options[1], 1, "ERR count should be greater than 0")
        options = options[2:]
    if options:
        raise CommandError(SYNTAX_ERROR)
    return words[:key_count], end, count
