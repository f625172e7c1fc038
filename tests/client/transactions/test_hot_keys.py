"""A call reserves keys before its first attempt only if the last calls of its function have waited for these keys."""

from functools import partial, wraps

from nokv.client.calls.contention import MANY_KEYS, HotKeys, Reservation, identity_of
from nokv.proto.ids import Ts
from nokv.proto.waiting.reservations import RESERVED_KEYS_MAX


def waited(*keys: bytes) -> Reservation:
    reservation = Reservation(keys)
    reservation.contended.update(keys)
    return reservation


def test_only_keys_that_two_calls_have_waited_for_are_predicted() -> None:
    hot = HotKeys()
    hot.record("f", waited(b"stock", b"order1"), {b"stock", b"order1"})
    assert hot.predict("f") is None

    hot.record("f", waited(b"stock", b"order2"), {b"stock", b"order2"})

    assert hot.predict("f").keys == (b"stock",)
    assert hot.predict("g") is None


def test_a_call_without_a_wait_or_with_other_keys_ends_the_prediction() -> None:
    for reservation, written in ((Reservation([b"k"]), {b"k"}), (waited(b"k"), {b"other"}), (None, {b"k"})):
        hot = HotKeys()
        hot.record("f", waited(b"k"), {b"k"})
        hot.record("f", waited(b"k"), {b"k"})

        hot.record("f", reservation, written)

        assert hot.predict("f") is None


def test_a_write_of_given_keys_reserves_only_those_that_are_hot() -> None:
    hot = HotKeys()
    hot.record(MANY_KEYS, waited(b"a", b"b"), {b"a", b"b"})

    assert hot.predict_for({b"b", b"c"}).keys == (b"b",)
    assert hot.predict_for({b"c"}) is None


def test_one_slow_attempt_does_not_shorten_the_waits_of_all_later_calls() -> None:
    hot = HotKeys()
    hot.record(MANY_KEYS, waited(b"k"), {b"k"}, attempt_s=2.0)

    hot.record_timeout(MANY_KEYS)
    after_timeout = hot.predict_for({b"k"})
    after_timeout.contended.add(b"k")
    hot.record(MANY_KEYS, after_timeout, {b"k"}, attempt_s=0.01)

    assert (after_timeout.attempt_s, hot.predict_for({b"k"}).attempt_s) == (1.0, 0.01)


def test_a_reservation_keeps_its_age_and_has_all_written_keys() -> None:
    reservation, written = Reservation(), [b"%05d" % at for at in reversed(range(20_000))]

    reservation.add_conflict(b"19000", written, Ts(16), 0.1)
    reservation.add_conflict(b"18000", written, Ts(32), 0.1)

    assert reservation.priority == 16
    assert reservation.keys == tuple(sorted(written))
    assert reservation.parts == len(written) // RESERVED_KEYS_MAX


def test_closures_partials_and_wrappers_have_the_identity_of_their_function() -> None:
    def make(amount):
        return lambda tx: amount

    assert identity_of(make(1)) == identity_of(partial(make(2))) == identity_of(wraps(make(3))(lambda tx: 0))
    assert identity_of(make(1)) != identity_of(make)
