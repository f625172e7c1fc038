"""Requests of group 0's schedulers to the leaders of regions: transfer a leadership, split, merge, change members.

Leaders handle requests of schedulers like requests of clients, but send the reply to the store that has sent the
request. A lost reply does no harm, because the schedulers check the state of the cluster and do not rely on replies.
"""

from struct import Struct as Layout
from typing import Final

from nokv.proto.frame import DECODE_ERRORS, Frame, Kind, encode, encode_body, split
from nokv.proto.ids import GROUP_ZERO, StoreId
from nokv.proto.placement.scheduling import OperationOutcome, decode_step
from nokv.proto.replication.link import TO_OWN_STORE
from nokv.workers.base.effects import Effects

STEP_ADDRESS: Final = Layout(">cQQ")
"""The reply address of a scheduler's request, instead of a client's address: STEP_MARK, the store that waits for the
outcome, and the number of the step."""
STEP_MARK: Final = b"O"

STEP_MS: Final = 10_000
"""Time limit of a step. The scheduler repeats a step much earlier. The repeated request is refused while the first one
waits."""

ALLOWED_KINDS: Final = frozenset({Kind.TRANSFER_LEADER, Kind.SPLIT_REGION, Kind.CHANGE_PEERS, Kind.MERGE_REGION})
"""Requests that a step may contain. No request of a step reads or writes data."""


def request_in(frame: Frame) -> tuple[bytes, Frame] | None:
    """The address for the reply and the request in an OPERATION_STEP. None if the request is malformed or its kind is
    not allowed."""
    try:
        step = decode_step(frame.body)
    except DECODE_ERRORS:
        return None
    if step.kind not in ALLOWED_KINDS or not 0 < step.store_id < 1 << 63 or not 0 <= step.number < 1 << 63:
        return None
    address = STEP_ADDRESS.pack(STEP_MARK, step.store_id, step.number)
    message = encode(step.kind, step.number, frame.region_id, step.body, deadline_ms=STEP_MS)
    return address, next(split(message))


def send_outcomes(effects: Effects, own: StoreId) -> None:
    """Send the reply to each scheduler step as an outcome frame to the store that requested the step."""
    for address in tuple(effects.replies):
        if address[:1] != STEP_MARK:
            continue
        _mark, store_id, number = STEP_ADDRESS.unpack(address)
        for frame in split(b"".join(effects.replies.pop(address))):
            outcome = outcome_frame(number, frame.kind, frame.body)
            if store_id == own:
                effects.local.append((TO_OWN_STORE, outcome))
            else:
                effects.to_store(StoreId(store_id), outcome)


def outcome_frame(number: int, kind: int, body: bytes) -> bytes:
    """The frame with the reply to a step."""
    return encode(Kind.OPERATION_OUTCOME, 0, GROUP_ZERO, encode_body(OperationOutcome(number, kind, body)))
