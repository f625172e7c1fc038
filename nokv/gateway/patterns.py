r"""The patterns of KEYS, SCAN, CONFIG GET and COMMAND LIST: `*`, `?`, `[ab]`, `[a-z]`, `[^a]` and `\*`.

A pattern becomes a regular expression that never backtracks over a star: each part between two stars takes its first
match, which leaves the most for the later parts. So a match takes at most len(name) * len(name) steps.
"""

import re
from typing import Final

from nokv.gateway.arguments import CommandError
from nokv.gateway.data.layout import LONG_NAME_BYTES_MAX

PATTERN_BYTES_MAX: Final = 16 << 10
"""Maximum length of a pattern. Translating it takes up to 20 ms, and other clients wait meanwhile."""

_SET_PART: Final = rb"\\(.)|([^\]])-(.)|([^\]])"  # as in Redis, "]" may be the end of a range
_SET_PARTS: Final = re.compile(_SET_PART, re.DOTALL)
_PARTS: Final = re.compile(
    rb"(?P<stars>\*+)|\[(?P<negated>\^?)(?P<set>(?:%b)*)\]?|(?P<any>\?)|\\?(?P<byte>.)" % _SET_PART, re.DOTALL
)
NO_NAME: Final = re.compile(b"(?!)")


def pattern_of(glob: bytes, name_bytes_max: int = LONG_NAME_BYTES_MAX) -> re.Pattern[bytes]:
    """The regular expression for `fullmatch` on names of up to `name_bytes_max` bytes.

    Raises:
        CommandError: the pattern is too long.
    """
    if len(glob) > PATTERN_BYTES_MAX:
        raise CommandError(f"ERR the pattern has {len(glob)} bytes, the limit is {PATTERN_BYTES_MAX}")
    parts = [b""]
    needed_bytes = 0
    for match in _PARTS.finditer(glob):
        if match["stars"]:
            parts.append(b"")
            continue
        needed_bytes += 1
        if needed_bytes > name_bytes_max:
            return NO_NAME
        if match["set"] is not None:
            parts[-1] += _set_of(match["set"], negated=bool(match["negated"]))
        else:
            parts[-1] += b"." if match["any"] else re.escape(match["byte"])
    first, *others = parts
    middle = b"".join(b"(?>.*?%b)" % part for part in others[:-1])
    return re.compile(first + middle + (b".*" + others[-1] if others else b""), re.DOTALL)


def literal_prefix(glob: bytes) -> bytes:
    """The bytes with which every match of a pattern begins."""
    prefix = re.match(rb"[^*?\[\\]*", glob)
    assert prefix is not None
    return prefix[0]


def _set_of(content: bytes, *, negated: bool) -> bytes:
    """A set as disjoint ranges, because `re` takes time for each byte of each range."""
    members = bytearray(256)
    for escaped, first, last, single in _SET_PARTS.findall(content):
        low, high = sorted((first[0], last[0])) if first else (escaped or single) * 2
        members[low : high + 1] = b"\1" * (high + 1 - low)
    runs = re.finditer(b"\0+" if negated else b"\1+", members)
    ranges = b"".join(rb"\x%02x-\x%02x" % (run.start(), run.end() - 1) for run in runs)
    return b"[%b]" % ranges if ranges else NO_NAME.pattern
