"""The core of a worker process whose damaged files are closed. It has no replicas, so it cannot serve, lead, vote or
send a snapshot. It asks the manifest for an order, and sends clients to other nodes."""

from contextlib import suppress
from typing import Final

from nokv.proto.errors import NotLeader, encode_error
from nokv.proto.frame import Frame, FrameError, Kind, encode, encode_body, split
from nokv.proto.ids import RegionId
from nokv.proto.placement.repairs import Action, DamageReport, decode_damage_order
from nokv.proto.replication.link import FROM_CLIENT, FROM_MANIFEST, TO_MANIFEST
from nokv.workers.environment import Link

REPORT_MS: Final = 200
"""Time between two reports to the manifest."""
MESSAGES_MAX: Final = 256
"""Messages that one pass reads."""


class Quarantine:
    """Waits for an order that the worker can follow."""

    def __init__(self, report: DamageReport, link: Link) -> None:
        self._report: Final = report
        self._link: Final = link
        self._next_report_ms = 0
        self.action = Action.WAIT

    def run_once(self, now_ms: int) -> None:
        """Handle the messages that have arrived. Call this at least every REPORT_MS while `action` is WAIT."""
        if now_ms >= self._next_report_ms:
            self._next_report_ms = now_ms + REPORT_MS
            self._link.send([TO_MANIFEST, encode(Kind.DAMAGE, 0, 0, encode_body(self._report))])
        for parts in self._link.receive(MESSAGES_MAX):
            for address, message in zip(parts[::2], parts[1::2], strict=False):
                with suppress(FrameError):
                    for frame in split(message):
                        self._receive(address, frame)

    def _receive(self, address: bytes, frame: Frame) -> None:
        origin = address[0] if address else 0
        if origin == FROM_CLIENT:
            refusal = encode_error(NotLeader(RegionId(frame.region_id)))
            self._link.send([address, encode(Kind.ERROR, frame.request_id, frame.region_id, refusal)])
        elif origin == FROM_MANIFEST and frame.kind == Kind.DAMAGE:
            order = decode_damage_order(frame.body)
            can_follow = self._report.is_usable or order.action is Action.REPLACE
            if order.incarnation == self._report.incarnation and can_follow:
                self.action = order.action
