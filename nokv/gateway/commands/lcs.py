"""LCS: the longest common subsequence of two values.

Redis computes a table with the LCS length for each pair of prefixes of the two values. Here each row of that table is
one integer, whose bits mark where the length grows. So a row takes a few operations on integers instead of a loop.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from nokv.gateway.arguments import SYNTAX_ERROR, CommandError, number_in
from nokv.gateway.call import Call, Command, Request
from nokv.gateway.data.layout import Kind
from nokv.gateway.resp import Reply

LCS_BYTES_MAX: Final = 16 * 1024
"""Maximum size of both values together. The calculation takes up to 8 MiB and 25 ms, and other clients wait
meanwhile."""


class Match(NamedTuple):
    """A run of bytes that both values contain. It starts at offset `first` in the first value and at `second` in the
    second."""

    first: int
    second: int
    length: int


async def lcs(call: Call, request: Request) -> Reply:
    """LCS: the subsequence itself, its length (LEN), or the positions of its parts (IDX)."""
    if any(call.store.kind(key) not in (None, Kind.STRING) for key in request[1:3]):
        raise CommandError("ERR The specified keys must contain string values")
    first, second = [await call.store.get(key) or b"" for key in request[1:3]]
    flags: set[bytes] = set()
    length_min = 0
    words = iter(request[3:])
    for word in words:
        option = word.upper()
        if option == b"MINMATCHLEN" and (number := next(words, None)) is not None:
            length_min = number_in(number)
        elif option in (b"LEN", b"IDX", b"WITHMATCHLEN"):
            flags.add(option)
        else:
            raise CommandError(SYNTAX_ERROR)
    if flags >= {b"LEN", b"IDX"}:
        raise CommandError("ERR If you want both the length and indexes, please just use IDX.")
    if (size := len(first) + len(second)) > LCS_BYTES_MAX:
        raise CommandError(f"ERR String too long for LCS: both have {size} bytes, the limit is {LCS_BYTES_MAX}")
    matches = matches_of(first, second)
    length = sum(match.length for match in matches)
    if b"LEN" in flags:
        return length
    if b"IDX" not in flags:
        return b"".join(first[match.first : match.first + match.length] for match in reversed(matches))
    shown = [_positions(match, b"WITHMATCHLEN" in flags) for match in matches if match.length >= length_min]
    return {b"matches": shown, b"len": length}


def _positions(match: Match, with_length: bool) -> list[Reply]:
    ranges: list[Reply] = [[start, start + match.length - 1] for start in match[:2]]
    return [*ranges, match.length] if with_length else ranges


def matches_of(first: bytes, second: bytes) -> Sequence[Match]:
    """The parts of the longest common subsequence, the last one first. If several subsequences have this length, the
    function chooses the same one as Redis."""
    rows = _growth(first, second)
    matches: list[Match] = []
    i = len(first)
    j = len(second)
    while i and j:
        if first[i - 1] == second[j - 1]:
            end = i
            while i and j and first[i - 1] == second[j - 1]:
                i = i - 1
                j = j - 1
            matches.append(Match(i, j, end - i))
        elif rows[i][(j - 1) >> 3] >> ((j - 1) & 7) & 1:
            j -= 1
        else:
            i -= 1
    return matches


def _growth(first: bytes, second: bytes) -> list[bytes]:
    """For each prefix of `first`, a row with one bit per byte of `second` (the lowest bit first). Bit j is 0 if the
    subsequence with the first j + 1 bytes of `second` is longer than the one with the first j bytes."""
    places = dict.fromkeys(first, 0)
    for at, byte in enumerate(second):
        if byte in places:
            places[byte] |= 1 << at
    size = len(second) // 8 + 1
    mask = (1 << len(second)) - 1
    row = mask
    rows = [row.to_bytes(size, "little")]
    for byte in first:
        common = row & places[byte]
        row = ((row + common) | (row - common)) & mask
        rows.append(row.to_bytes(size, "little"))
    return rows


COMMANDS: Final = {
    b"LCS": Command(lcs),
}
