"""The interface between the services of the manifest and the requests of clients.

A service offers a Handler for each kind of frame that it answers. `ClientRequests` (client_requests.py) checks and
decodes a request, calls its handler, and sends or proposes the outcome.
"""

from collections.abc import Callable
from typing import Any, Final, Protocol

import msgspec
from msgspec import Struct

from nokv.access.rights import Caller
from nokv.proto.control import ControlCommand
from nokv.proto.errors import ErrorDetail
from nokv.proto.frame import Frame
from nokv.workers.base.effects import Effects


class ClientCall(Struct, frozen=True):
    """The sender and the circumstances of one request. `now_ms` is monotonic."""

    address: bytes
    frame: Frame
    effects: Effects
    now_ms: int
    caller_at: Callable[[bytes], Caller]

    @property
    def caller(self) -> Caller:
        """The sender and its permissions. They are looked up on demand, because timestamps need neither."""
        return self.caller_at(self.address)


class Proposal(Struct, frozen=True):
    """An outcome: group 0 applies the command, and the client gets its result. REQUIRES: this replica leads."""

    command: ControlCommand


class RecordChange(Struct, frozen=True):
    """An outcome: the leader of group 0 changes cluster records."""

    changes: dict[str, bytes | None] | ErrorDetail
    """The new values, or the refusal by the current records. Only the leader is sure to have the current records, so
    another replica answers NotLeader in both cases."""


Outcome = Proposal | RecordChange | ErrorDetail | Struct | None
"""Any other Struct is the reply. None means that the handler has sent the reply, or has queued the request."""


class Handler[R]:
    """The type of a request, and the function that handles it."""

    def __init__(self, request_type: type[R], handle: Callable[[ClientCall, R], Outcome]) -> None:
        self.decode: Final = msgspec.msgpack.Decoder(request_type).decode
        self.handle: Final = handle


Handlers = dict[int, Handler[Any]]
"""Handlers by the kind of their frames."""


class Service(Protocol):
    """A part of the manifest that answers requests of clients."""

    def client_handlers(self) -> Handlers: ...
