"""Start timestamps for single writes, fetched in blocks. Such a timestamp only identifies its write, and the region's
leader gets the time of the commit from the oracle. So the write needs one message instead of two.

- Each timestamp is given out once, whatever threads, signal handlers and forks do.
- A block is not used when it is old, because a region recognises a repeated write only if its start timestamp is above
  the safe point of garbage collection. A block is also not used after the client has made a new connection, because the
  connection may lead to a cluster that was founded again.
- A write that reconnects in the middle of its call keeps its timestamp, because an earlier attempt may have been
  applied. So if one process image is started several times, the copies may use the same timestamp, until their clocks
  show that the block is too old (docs/reference/client.md).
- A new block is fetched only when a write finds no usable block, and in the same request as that write's timestamp. So
  a client that seldom writes sends no more messages than it would without blocks.
"""

import time
from collections import deque
from collections.abc import Callable
from typing import Final

from nokv.client.base.forks import Forkable, restart_after_fork
from nokv.client.connections.link import Session
from nokv.proto.control import TsoReply
from nokv.proto.ids import Ts

BLOCK_SIZE: Final = 128
"""Timestamps in a block. A larger block would save few requests, and its timestamps would be older when they are used.
More writes would then find that their key has a commit above their start_ts, and each such write stores an additional
record (nokv.mvcc)."""
AGE_S_MAX: Final = 10.0
"""How long a block is used."""
LIFETIME_SHARE: Final = 0.1
"""A block is used for at most this share of `gc.lifetime_ms`. The rest is left for the retries of its writes."""


class Block:
    """The unused timestamps of one request, and the state of the client before the request was sent."""

    __slots__ = ("generation", "handshakes", "requested_s", "unused")

    def __init__(self, generation: object, handshakes: int, requested_s: float) -> None:
        self.generation: Final = generation
        self.handshakes: Final = handshakes
        self.requested_s: Final = requested_s
        self.unused: Final[deque[int]] = deque()


class WriteIds(Forkable):
    """The block of one client. Any thread may use it."""

    def __init__(self, session: Session, clock: Callable[[], float] | None) -> None:
        """`clock` returns the time in seconds for a client without sockets. Other clients pass None and use the wall
        clock.

        The monotonic clock would not show the age of a block. It stops while a machine is suspended, or is stored as an
        image that may be started many times.
        """
        self._session = session
        self._clock = time.time if clock is None else clock
        self._block = Block(None, 0, 0.0)
        self.begin_anew()
        restart_after_fork(self)

    def begin_anew(self) -> None:
        """See Forkable. The block belongs to the parent, and so does a block that is being fetched."""
        self._generation = object()

    def take(self, age_s_max: float = AGE_S_MAX) -> Ts:
        """An unused timestamp that was fetched in advance, or 0."""
        block = self._block
        session = self._session
        if block.generation is not self._generation or block.handshakes != session.handshakes:
            return Ts(0)
        age_s_max = min(age_s_max, session.limits.gc_lifetime_ms / 1000 * LIFETIME_SHARE)
        if not 0 <= self._clock() - block.requested_s < age_s_max:
            return Ts(0)
        try:
            return Ts(block.unused.popleft())
        except IndexError:
            return Ts(0)

    def new_block(self) -> Block:
        """An empty block for a request that is about to be sent."""
        return Block(self._generation, self._session.handshakes, self._clock())

    def fill(self, block: Block, reply: TsoReply, used: int) -> None:
        """Continue with the timestamps of a reply, except for the first `used` ones."""
        first = reply.first
        step = reply.step
        block.unused.extend(range(first + used * step, first + reply.count * step, step))
        self._block = block

    def drop(self) -> None:
        """Stop using the block."""
        self.begin_anew()
