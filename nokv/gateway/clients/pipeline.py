"""Keeps a library from applying a part of a pipeline twice.

After TRYAGAIN or CLUSTERDOWN for one command, a library may repeat all commands of the pipeline. So if a repetition
would do harm, the gateway either sends such an error or commits writes of the pipeline, but never both.

The protocol does not mark the end of a pipeline. The gateway considers a pipeline ended when all received requests have
replies. But a library sends a long pipeline in parts, and the gateway may answer one part before the next part arrives.
So several commands that follow a long pipeline together count as its next part. A single command or a MULTI block
counts as a new call of the program, which must be able to repeat it.

Such a presumed part is usually a new pipeline. Its client must not repeat it. With `--hold-pipelines`, the gateway
repeats its failed requests instead, if signs of life can keep the client waiting. That is an option, because the wait
outlasts the client's timeout, and a client whose connection ends during the wait repeats the committed parts.
"""

from collections.abc import Sequence
from enum import Enum
from typing import Final

from nokv.gateway.command_info import COMMAND_INFO
from nokv.gateway.resp import MAY_BE_APPLIED, ClusterError, Reply, Requests

Request = Sequence[bytes]

READS: Final = 1
WRITES: Final = 2
HARMFUL: Final = READS | WRITES
"""Requests with both effects would read their own writes if their client repeated them."""
AWAITED: Final = 4
"""Marks a request that is harmless to repeat, but whose client still gets signs of life (signs.py)."""
PART_GAP_S_MAX: Final = 30.0
"""After a silence of more than this time, requests begin a new pipeline instead of continuing the previous pipeline.

Refused parts do not end the silence. A library reports the first error of a pipeline, so it ignores a later invitation.
"""
PART_BYTES_MIN: Final = 6000
"""redis-py and valkey-py collect this many bytes of a pipeline before they send a part."""
FAILED_KEYS_MAX: Final = 256
"""A pipeline remembers no further failed keys once it has this many, which limits its memory and its probes."""
_REPEATABLE: Final = frozenset({b"SETEX", b"PSETEX", b"MSET", b"FLUSHDB", b"FLUSHALL"})
_EXPIRIES: Final = frozenset({b"EXPIRE", b"PEXPIRE", b"EXPIREAT", b"PEXPIREAT"})
_EFFECTS: Final = {
    **{name: READS for name, info in COMMAND_INFO.items() if "readonly" in info.flags},
    **{name: HARMFUL for name, info in COMMAND_INFO.items() if "write" in info.flags},
    **dict.fromkeys((b"EVAL", b"EVALSHA", b"PUBLISH"), HARMFUL),
    **dict.fromkeys(_REPEATABLE, WRITES),
}


class Stage(Enum):
    """What a repetition of the current pipeline would do."""

    UNAPPLIED = "no harm so far"
    INVITED = "a reply has invited a repetition, so no harmful write may start"
    APPLIED = "it would apply a write twice, so no reply may invite it"
    CONTINUED = "a long pipeline was applied and answered, and its next part may follow"
    PRESUMED = "these requests may be that next part, so no reply may invite a repetition"
    WAITING = "a request of the presumed part has failed, and the gateway repeats it"
    REFUSED = "a reply has told the client not to repeat the pipeline"


_UNREPEATABLE: Final = (Stage.APPLIED, Stage.PRESUMED, Stage.WAITING, Stage.REFUSED)


class Pipeline:
    """The requests that the client of one connection may repeat together."""

    def __init__(self) -> None:
        self.stage = Stage.UNAPPLIED
        self.effects = 0
        """The combined results of `effects_of` for all received requests of the pipeline."""
        self.unparsed: Requests | None = None
        """The received bytes that the connection has not yet parsed."""
        self.has_failed_while_sent = False
        """Whether the client has continued to send during the wait of a request that has then failed."""
        self.failed_keys: Final[set[bytes]] = set()
        """Keys of failed requests, whose regions have not answered a probe since."""
        self.open_until_s = 0.0
        """When the failed requests would have ended if each had waited for its full time after the previous one.

        An outage of single regions keeps the pipeline open only until then. Otherwise one failed read would stop all
        writes of a shared connection for the whole outage.
        """
        self._received_bytes = 0
        self._commands = 0
        """The answered commands. A MULTI block counts as one."""
        self._previous = Stage.UNAPPLIED
        """The stage in which the previous pipeline or part has ended."""
        self._gap_s = 0.0
        """The silence that PART_GAP_S_MAX limits."""

    @property
    def needs_signs(self) -> bool:
        """Whether the client should be kept from timing out."""
        return self.effects == HARMFUL or bool(self.effects & AWAITED)

    @property
    def is_invited(self) -> bool:
        """Whether this pipeline or the previous one was invited to repeat, and a repetition still does no harm."""
        return self.stage is Stage.INVITED or (self.stage is Stage.UNAPPLIED and self._previous is Stage.INVITED)

    @property
    def may_be_incomplete(self) -> bool:
        """Whether a long pipeline was invited to repeat during its upload, so that further parts may follow."""
        return self.has_failed_while_sent and self.stage is Stage.INVITED and self._received_bytes >= PART_BYTES_MIN

    def received(self, size_bytes: int, quiet_s: float) -> None:
        """Record that `size_bytes` have arrived after a silence of `quiet_s` seconds."""
        self._received_bytes += size_bytes
        self._gap_s = self._gap_s + quiet_s if self._previous is Stage.REFUSED else quiet_s
        if self._gap_s > PART_GAP_S_MAX and self.stage is Stage.CONTINUED:
            self.stage = Stage.UNAPPLIED

    def parsed(self, requests: Sequence[Request]) -> None:
        """Record requests that have arrived together, before the first of them starts."""
        for request in requests:
            self.effects |= effects_of(request)
        if self.stage is Stage.CONTINUED and len(requests) > 1:
            begins_with_block = not self._commands and requests[0][0].upper() == b"MULTI"
            self.stage = Stage.UNAPPLIED if begins_with_block else Stage.PRESUMED

    def failed(self, keys: Sequence[bytes]) -> None:
        """Record the keys of requests that have failed together."""
        if len(self.failed_keys) < FAILED_KEYS_MAX:
            self.failed_keys.update(keys[:FAILED_KEYS_MAX])

    def refuses(self, requests: Sequence[Request]) -> bool:
        """Whether requests must not start, because the client will repeat them."""
        return self.effects & HARMFUL == HARMFUL and self.stage is Stage.INVITED and _has_write(requests)

    def waits_after(self, reply: Reply) -> bool:
        """Decide whether the gateway repeats a request instead of sending this reply."""
        if not invites_repetition(reply) or str(reply).endswith(MAY_BE_APPLIED) or not self._is_presumed_part():
            return False
        self.stage = Stage.WAITING
        return True

    def answered(self, requests: Sequence[Request], replies: Sequence[Reply]) -> Sequence[Reply]:
        """Record the replies of requests that have run together, and return the replies to send."""
        # Requests that run together fail together, so the first reply stands for all replies.
        if isinstance(replies[0], ClusterError) and invites_repetition(replies[0]):
            if self.stage in _UNREPEATABLE or self._is_presumed_part():
                self.stage = Stage.REFUSED
                replies = list(map(_without_invitation, replies))
            else:
                self.stage = Stage.INVITED
        elif self.effects & HARMFUL == HARMFUL and _has_write(requests):
            self.stage = Stage.APPLIED
            self._gap_s = 0.0
        self._commands += len(replies)
        return replies

    def drained(self, *, is_watching: bool) -> None:
        """Record that all received requests have their replies.

        A client that watches keys repeats all steps from its WATCH on, including its reads. So its next pipeline begins
        with the effect READS, and any write makes that pipeline harmful to repeat.
        """
        may_continue = self._received_bytes >= PART_BYTES_MIN and self._commands > 1
        self._previous = self.stage
        if may_continue and self.stage not in (Stage.UNAPPLIED, Stage.INVITED):
            self.stage = Stage.CONTINUED
        else:
            self.stage = Stage.UNAPPLIED
        self.effects = READS if is_watching else 0
        self.has_failed_while_sent = False
        self.failed_keys.clear()
        self.open_until_s = 0.0
        self._received_bytes = 0
        self._commands = 0

    def _is_presumed_part(self) -> bool:
        if self.stage is Stage.CONTINUED:  # the request has arrived alone, so look for others before and behind it
            return self._commands > 0 or (self.unparsed is not None and not self.unparsed.is_empty)
        return self.stage in (Stage.PRESUMED, Stage.WAITING)


def invites_repetition(reply: Reply) -> bool:
    """Whether a reply says that its command may be repeated."""
    return isinstance(reply, ClusterError) and reply.startswith(("TRYAGAIN", "CLUSTERDOWN"))


def _has_write(requests: Sequence[Request]) -> bool:
    for request in requests:  # noqa: SIM110 - every command passes here, and any() takes three times as long
        if _EFFECTS.get(request[0].upper(), 0) & WRITES:
            return True
    return False


def _without_invitation(reply: Reply) -> Reply:
    cause = str(reply).partition(" ")[2]
    return ClusterError(f"ERR {cause} (do not repeat the pipeline: its earlier commands may have been applied)")


def can_repeat(request: Request) -> bool:
    """Whether a client that repeats the request gets the same result, even if it was applied before."""
    name = request[0].upper()
    if name == b"SET":
        return all(word.upper() not in (b"NX", b"XX", b"GET") for word in request[3:])
    return "readonly" in COMMAND_INFO[name].flags or name in _REPEATABLE


def effects_of(request: Request) -> int:
    """A combination of READS, WRITES and AWAITED."""
    name = request[0].upper()
    if name == b"SET":
        return WRITES if len(request) == 3 or can_repeat(request) else HARMFUL
    if name in _EXPIRIES and len(request) == 3:
        return WRITES | AWAITED
    return _EFFECTS.get(name, 0)
