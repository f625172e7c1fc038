"""A worker finds a store that relays its requests to the oracle, and returns to the direct link when it works."""

import msgspec

from nokv.proto.control import PeerTsoGrant, PeerTsoRequest
from nokv.proto.frame import split
from nokv.proto.ids import Incarnation, StoreId, Term, Ts
from nokv.workers.base.effects import Effects
from nokv.workers.timestamps.oracle_requests import DIRECT_AGAIN_MS, REPEAT_MS, OracleRequests
from tests.server.workers.cluster import region

OWN, ORACLE, OTHER = StoreId(1), StoreId(2), StoreId(3)
REGION = region(1, b"", b"")


class Sent(Effects):
    """The number of the request that each store has got."""

    def __init__(self) -> None:
        super().__init__({})
        self._remote: list[tuple[StoreId, bytes]] = []

    def to_store(self, store_id: StoreId, frame: bytes) -> None:
        self._remote.append((store_id, frame))

    def numbers(self) -> dict[StoreId, int]:
        messages = [*self._remote, *((OWN, message) for _address, message in self.local)]
        return {
            store_id: msgspec.msgpack.decode(frame.body, type=PeerTsoRequest).version
            for store_id, message in messages
            for frame in split(message)
        }


def send(requests: OracleRequests, now_ms: int) -> dict[StoreId, int]:
    requests.send(REGION.id, 1, sent := Sent(), now_ms)
    return sent.numbers()


def repeat(requests: OracleRequests, now_ms: int) -> dict[StoreId, int]:
    requests.repeat(REGION, sent := Sent(), now_ms)
    return sent.numbers()


def grant(number: int) -> PeerTsoGrant:
    return PeerTsoGrant(Ts(16), Term(0), number, 1, ORACLE)


def test_a_relay_is_kept_until_the_direct_link_answers_first() -> None:
    requests = OracleRequests(OWN, Incarnation(7), Term(0), b"M")
    assert send(requests, 0).keys() == {OWN}
    assert repeat(requests, REPEAT_MS).keys() == {OWN, ORACLE}
    assert requests.accept(grant(repeat(requests, 2 * REPEAT_MS)[OTHER]))
    assert send(requests, 3 * REPEAT_MS).keys() == {OTHER}

    both = send(requests, 2 * REPEAT_MS + DIRECT_AGAIN_MS)
    assert requests.accept(grant(both[ORACLE]))
    assert not requests.accept(grant(both[OTHER]))

    assert send(requests, 3 * REPEAT_MS + DIRECT_AGAIN_MS).keys() == {ORACLE}


def test_no_way_of_an_earlier_request_answers_a_later_one() -> None:
    requests = OracleRequests(OWN, Incarnation(7), Term(0), b"M")
    send(requests, 0)
    earlier = repeat(requests, REPEAT_MS) | repeat(requests, 2 * REPEAT_MS)

    send(requests, 3 * REPEAT_MS)
    repeat(requests, 4 * REPEAT_MS)

    assert not any(requests.accept(grant(number)) for number in earlier.values())
