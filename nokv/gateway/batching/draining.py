"""Decides which commands may use the reserve of a full quota or disk (nokv.access.draining).

Three kinds of commands may use it: commands that Redis accepts when its memory is full, commands that move elements,
and writes of the records that the workers of job queues keep about their jobs. Such a worker loses its job or exits if
a record is refused. The worker writes the records on other connections than its pops, and also before its first pop, so
the gateway can recognise these records only by their key names (`redis.worker_keys`).
"""

import re
from collections.abc import Sequence
from typing import Final

from nokv.gateway.command_info import COMMAND_INFO

_TAKING: Final = frozenset(
    b"LPOP RPOP BLPOP BRPOP LMPOP BLMPOP LMOVE BLMOVE RPOPLPUSH BRPOPLPUSH LREM HDEL SPOP SREM SMOVE "
    b"ZPOPMIN ZPOPMAX BZPOPMIN BZPOPMAX ZMPOP BZMPOP ZREM XACK XDEL".split()
)


def records_popped_task(request: Sequence[bytes]) -> bool:
    """Whether a valid request stores a task that a Celery worker has popped.

    Such a request holds the only copy of the task.
    """
    return request[0].upper() == b"HSET" and request[1].endswith(b"unacked")


def growth_of(request: Sequence[bytes], worker_keys: re.Pattern[bytes]) -> int:
    """1 if a valid request adds data, -1 if it takes elements out of a collection, otherwise 0."""
    name = request[0].upper()
    if name in _TAKING:
        return -1
    info = COMMAND_INFO[name]
    return int("denyoom" in info.flags and not all(map(worker_keys.search, info.keys_of(request))))
