"""Keeps a library from applying a part of a pipeline twice. After TRYAGAIN or CLUSTERDOWN for one command, a library
may repeat all commands of the pipeline. So if a repetition would do harm, a pipeline gets such a reply or commits, but
never both.

The protocol does not mark the end of a pipeline. It has ended when all its requests have replies, unless it is so long
that the library or the network may have divided it. Then the next requests may be its next part, or new work. They wait
for the cluster instead of failing early, which is right in both cases.
"""

from collections.abc import Sequence
from enum import Enum
from typing import Final

from nokv.gateway.commands.info import COMMAND_INFO
from nokv.gateway.resp import ClusterError, Reply

Request = Sequence[bytes]

READS: Final = 1
WRITES: Final = 2
HARMFUL: Final = READS | WRITES
"""Requests with both effects would read their own writes if their client repeated them."""
PART_BYTES_MIN: Final = 512
"""Fewer bytes fit into any TCP segment, and into the send buffer of any library."""
_REPEATABLE: Final = frozenset({b"SETEX", b"PSETEX", b"MSET", b"FLUSHDB", b"FLUSHALL"})


class Stage(Enum):
    """What a repetition of the current pipeline would do."""

    UNAPPLIED = "no harm so far"
    INVITED = "a reply has invited a repetition, so no harmful write may start"
    APPLIED = "it would apply a write twice, so no reply may invite it"
    CONTINUED = "like APPLIED, if these requests continue the previous requests"


class Pipeline:
    """The requests that the client of one connection may repeat together."""

    def __init__(self) -> None:
        self.stage = Stage.UNAPPLIED
        self.effects = 0
        """The `effects_of` all its received requests."""
        self.received_bytes = 0
        self._commands = 0
        """The answered commands. A MULTI block counts as one."""

    def refuses(self, requests: Sequence[Request]) -> bool:
        """Whether requests must not start, because the client will repeat them."""
        return self.stage is Stage.INVITED and self._do_harm(requests)

    def answered(self, requests: Sequence[Request], replies: Sequence[Reply]) -> Sequence[Reply]:
        """Record the replies of requests that have run together, and return the replies to send."""
        self._commands += len(replies)
        if ClusterError in map(type, replies) and any(map(invites_repetition, replies)):
            if self.stage in (Stage.APPLIED, Stage.CONTINUED):
                return list(map(_without_invitation, replies))
            self.stage = Stage.INVITED
        elif self.stage is not Stage.APPLIED and self._do_harm(requests):
            self.stage = Stage.APPLIED
        return replies

    def drained(self, *, is_watching: bool) -> None:
        """Record that all received requests have their replies. A client repeats all steps from its WATCH on."""
        may_continue = self.received_bytes >= PART_BYTES_MIN and self._commands > 1
        self.stage = (
            Stage.CONTINUED if may_continue and self.stage in (Stage.APPLIED, Stage.CONTINUED) else Stage.UNAPPLIED
        )
        self.effects = READS if is_watching else 0
        self.received_bytes = 0
        self._commands = 0

    def _do_harm(self, requests: Sequence[Request]) -> bool:
        return self.effects == HARMFUL and any(effects_of(request) & WRITES for request in requests)


def invites_repetition(reply: Reply) -> bool:
    """Whether a reply says that its command may be repeated."""
    return isinstance(reply, ClusterError) and reply.startswith(("TRYAGAIN", "CLUSTERDOWN"))


def _without_invitation(reply: Reply) -> Reply:
    if not invites_repetition(reply):
        return reply
    cause = str(reply).partition(" ")[2]
    return ClusterError(f"ERR {cause} (do not repeat the pipeline: its earlier commands may have been applied)")


def can_repeat(request: Request) -> bool:
    """Whether a client that repeats the request gets the same result, even if it was applied before."""
    name = request[0].upper()
    if name == b"SET":
        return all(word.upper() not in (b"NX", b"XX", b"GET") for word in request[3:])
    return "readonly" in COMMAND_INFO[name].flags or name in _REPEATABLE


def effects_of(request: Request) -> int:
    """READS, WRITES, both or 0."""
    name = request[0].upper()
    flags = COMMAND_INFO[name].flags if name in COMMAND_INFO else ()
    if "write" in flags or name in (b"EVAL", b"EVALSHA", b"PUBLISH"):
        return WRITES if can_repeat(request) else HARMFUL
    return READS if "readonly" in flags else 0
