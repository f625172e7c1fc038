"""The behaviour of known client libraries, which the gateway looks up by the name in CLIENT SETINFO.

The protection after a stall (stalls.py) does not depend on the library.
"""

import re
from typing import Final, NamedTuple


class Library(NamedTuple):
    """What the gateway knows about a client library. The defaults are for unknown libraries."""

    may_half_close: bool = True
    """Whether the library may close only its sending side. If it never does, a close means that it has given up."""
    skips_pushes: bool = False
    """Whether the library ignores unknown push messages, so that the gateway can send them as signs of life."""
    takes_notices: bool = False
    """Whether the library takes any number of maintenance notices (signs.py), if it has asked for them."""
    repeats_pipelines: bool = True
    """Whether an error of one command may make the library repeat all commands that it has sent together."""
    checks_role: bool = False
    """Whether the library refuses a server if the role in its first INFO is not the role that was requested from a
    sentinel.
    """


LIBRARIES: Final = {
    rb"redis-py\S* (8\.[2-9]|8\.\d\d|9|\d\d)": Library(may_half_close=False, skips_pushes=True, takes_notices=True),
    rb"redis-py\S* ([89]|\d\d)": Library(may_half_close=False, skips_pushes=True),
    rb"redis-py": Library(may_half_close=False),
    rb"ioredis": Library(repeats_pipelines=False, checks_role=True),
    rb"node-redis": Library(repeats_pipelines=False),
}
"""The known libraries. Each key is a pattern for the beginning of "NAME VERSION", and the first match counts."""


def library_of(name: bytes, version: bytes) -> Library:
    """The library with this name and version."""
    return next(
        (library for pattern, library in LIBRARIES.items() if re.match(pattern, name + b" " + version)), Library()
    )
