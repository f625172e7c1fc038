"""Everything that the name in CLIENT SETINFO selects. The protection after a stall does not depend on it."""

import re
from typing import Final, NamedTuple


class Library(NamedTuple):
    """What the gateway knows about a client library. The defaults are for unknown libraries."""

    may_half_close: bool = True
    """Whether it ever closes only its sending side. Otherwise each close means that it has given up."""
    skips_pushes: bool = False
    """Whether it ignores unknown push messages, so that these can be signs of life."""
    repeats_pipelines: bool = True
    """Whether an error of one command may make it repeat all commands that it has sent together."""
    checks_role: bool = False
    """Whether it refuses a server whose first INFO has another role than it has asked a sentinel for."""


LIBRARIES: Final = {
    rb"redis-py\S* ([89]|\d\d)": Library(may_half_close=False, skips_pushes=True),
    rb"redis-py": Library(may_half_close=False),
    rb"ioredis": Library(repeats_pipelines=False, checks_role=True),
    rb"node-redis": Library(repeats_pipelines=False),
}
"""By a pattern for the beginning of "NAME VERSION". The first match counts."""


def library_of(name: bytes, version: bytes) -> Library:
    """The library with this name and version."""
    return next(
        (library for pattern, library in LIBRARIES.items() if re.match(pattern, name + b" " + version)), Library()
    )
