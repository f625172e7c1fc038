"""A sender repeats its complete state after growing pauses, even if the state has not changed."""

from itertools import pairwise

from nokv.control.stores.resync_backoff import RESYNC_MS, RESYNC_MS_MAX, ResyncBackoff


def times(backoff: ResyncBackoff, until_ms: int, changes: tuple[int, ...] = ()) -> list[int]:
    """The times at which the complete state is sent, if the sender checks once a second. `changes` has the times at
    which the state changes."""
    sent = []
    for now_ms in range(0, until_ms, 1000):
        if now_ms in changes:
            backoff.changed(now_ms)
        if backoff.due(now_ms):
            backoff.sent(now_ms)
            sent.append(now_ms)
    return sent


def test_pauses_double_while_nothing_changes() -> None:
    sent = times(ResyncBackoff(), 400_000)
    pauses = [after - before for before, after in pairwise(sent)]
    assert pauses == [5000, 10_000, 20_000, 40_000, RESYNC_MS_MAX, RESYNC_MS_MAX, RESYNC_MS_MAX, RESYNC_MS_MAX]


def test_pauses_are_short_again_after_a_change() -> None:
    sent = times(ResyncBackoff(), 200_000, changes=(100_000,))
    assert [at for at in sent if at >= 100_000] == [105_000, 110_000, 120_000, 140_000, 180_000]


def test_constant_changes_lead_to_constant_pauses() -> None:
    sent = times(ResyncBackoff(), 30_000, changes=tuple(range(0, 30_000, 1000)))
    assert sent == list(range(0, 30_000, RESYNC_MS))


def test_a_restarted_receiver_gets_the_complete_state_at_once() -> None:
    backoff = ResyncBackoff()
    backoff.sent(0)
    backoff.reset()
    assert backoff.due(1)
