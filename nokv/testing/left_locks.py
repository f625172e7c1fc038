"""Find locks of dead transactions by reading all data directly from the leaders.

The client resolves every lock that it meets, so it cannot show which locks existed. This search changes nothing. Locks
that only protect a read do not block readers and are not reported.
"""

import time
from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from nokv.node.admin import Address, AdminClient, AdminError, AdminRequest
from nokv.proto.control import RegionRoute
from nokv.proto.errors import KeyIsLocked
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import StoreId, Ts, physical_ms
from nokv.proto.kv import ScanReply, ScanRequest
from nokv.proto.region import Region

PAGE: Final = 1000
ASK_TIMEOUT_MS: Final = 2000
PATIENCE_S: Final = 20.0
"""How long a region may be without an answering leader before the search fails."""
POLL_S: Final = 0.05


class LeftLock(Struct, frozen=True):
    """A lock with the age of its transaction at the time of the search."""

    key: bytes
    primary: bytes
    start_ts: Ts
    age_ms: int


def left_locks(
    admin: AdminClient, addresses: dict[StoreId, Address], routes: Sequence[RegionRoute], now: Ts
) -> list[LeftLock]:
    """Every lock that blocks a reader at timestamp `now`, in key order of each region.

    Raises:
        AdminError: no node answers for a region.
    """
    return [lock for route in routes for lock in _of_region(admin, addresses, route.region, now)]


def _of_region(admin: AdminClient, addresses: dict[StoreId, Address], region: Region, now: Ts) -> list[LeftLock]:
    found = []
    start = region.start
    while True:
        request = ScanRequest(region.epoch, start, region.end, PAGE, now, False, True)
        answer = _ask_leader(admin, addresses, region, encode_body(request))
        if isinstance(answer, KeyIsLocked):
            age_ms = physical_ms(now) - physical_ms(answer.start_ts)
            found.append(LeftLock(answer.key, answer.primary, answer.start_ts, age_ms))
            start = answer.key + b"\0"
        elif answer.more:
            start = answer.resume
        else:
            return found


def _ask_leader(
    admin: AdminClient, addresses: dict[StoreId, Address], region: Region, body: bytes
) -> ScanReply | KeyIsLocked:
    """The answer of the region's leader."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        for peer in region.peers:
            request = AdminRequest(addresses[peer.store_id], Kind.KV_SCAN, body, region.id)
            try:
                return admin.request(request, ScanReply, timeout_ms=ASK_TIMEOUT_MS)
            except AdminError as error:
                if isinstance(error.detail, KeyIsLocked):
                    return error.detail
                last = error
        if time.monotonic() >= deadline:
            raise last
        time.sleep(POLL_S)
