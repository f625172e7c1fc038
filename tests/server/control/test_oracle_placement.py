"""The leadership of group 0 follows the region leaders that send nearly all requests for timestamps."""

import pytest

from nokv.control.leader.oracle_placement import COOLDOWN_MS, PERIOD_MS, REQUESTS_MIN, OraclePlacement
from nokv.proto.ids import StoreId

OWN = StoreId(1)


def after_a_period(placement: OraclePlacement, requests: dict[int, int], now_ms: int = 0) -> StoreId | None:
    for store_id, count in requests.items():
        for _ in range(count):
            placement.note_request(StoreId(store_id), now_ms)
    assert placement.tick(OWN, now_ms + PERIOD_MS - 1) is None
    return placement.tick(OWN, now_ms + PERIOD_MS)


@pytest.mark.parametrize(
    ("requests", "wanted"),
    [
        ({2: REQUESTS_MIN}, 2),
        ({2: 950, 1: 25, 3: 25}, 2),
        ({2: REQUESTS_MIN - 1}, None),
        ({2: 800, 3: 200}, None),
        ({1: 1000}, None),
    ],
)
def test_only_a_store_with_many_and_nearly_all_requests_is_chosen(requests: dict[int, int], wanted: int | None) -> None:
    assert after_a_period(OraclePlacement(OWN), requests) == wanted


def test_the_leadership_stays_for_a_while_after_it_has_changed() -> None:
    placement = OraclePlacement(OWN)
    for leader in (2, 0, OWN):
        placement.tick(StoreId(leader), 0)

    assert after_a_period(placement, {2: 1000}) is None
    assert after_a_period(placement, {2: 1000}, COOLDOWN_MS) == 2


def test_a_transfer_that_has_failed_is_not_repeated_at_once() -> None:
    placement = OraclePlacement(OWN)

    assert after_a_period(placement, {2: 1000}) == 2
    assert after_a_period(placement, {2: 1000}, PERIOD_MS) is None
