"""The meter: requests by kind and outcome, their durations, and slow requests."""

from nokv.proto import errors
from nokv.proto.errors import encode_error, tag_of
from nokv.proto.frame import Kind, encode
from nokv.proto.ids import RegionId
from nokv.status.process_status import OUTCOMES
from nokv.workers.base.effects import Effects
from nokv.workers.base.meter import CONFLICTS, SLOW_KEPT_MAX, Meter, outcome_of
from nokv.workers.base.pending_request import PendingRequest


def test_the_outcome_is_read_from_the_reply_frame() -> None:
    assert outcome_of(encode(Kind.OK, 1, 1, b"\x91\x01")) == 0
    for detail in (
        errors.NotLeader(RegionId(3)),
        errors.ServerIsBusy("why"),
        errors.OutcomeUnknown(RegionId(1)),
        errors.UnknownKind(99),
        errors.InvalidArgument("field", "x" * 70_000),
    ):
        assert outcome_of(encode(Kind.ERROR, 1, 1, encode_error(detail))) == tag_of(detail)


def test_each_outcome_has_its_own_name() -> None:
    assert OUTCOMES[0] == "ok"
    assert OUTCOMES[tag_of(errors.WriteConflict)] == "write_conflict"
    assert len(set(OUTCOMES.values())) == len(OUTCOMES)
    assert {OUTCOMES[tag] for tag in CONFLICTS} == {"key_is_locked", "write_conflict"}


def test_a_request_is_counted_once_with_the_time_it_took() -> None:
    meter = Meter()
    effects = Effects(
        {(b"Cx", 1): PendingRequest(Kind.KV_GET, 1000, 0, 1), (b"Cx", 2): PendingRequest(Kind.KV_GET, 3000, 0, 1)}
    )
    reply = encode(Kind.OK, 1, 1)
    effects.reply(b"Cx", 1, reply)
    effects.reply(b"Cx", 1, reply)
    effects.reply(b"", 7, reply)
    assert set(effects.pending) == {(b"Cx", 2)}
    meter.half_done(effects.answered, 5000)
    (op,) = meter.ops()
    assert (op.kind, op.outcomes, op.latency.sum_us, op.latency.count) == (Kind.KV_GET, {0: 1}, 4000, 1)


def test_a_request_with_several_calls_counts_as_that_many() -> None:
    meter = Meter()
    meter.half_done([(PendingRequest(Kind.KV_ONE_PHASE, 1000, 0, 64), 0, 1, b"Cx")], 5000)
    (op,) = meter.ops()
    assert (op.outcomes, op.latency.sum_us, op.latency.count) == ({0: 64}, 64 * 4000, 64)


def test_refusals_before_admission_have_an_outcome_and_no_duration() -> None:
    meter = Meter()
    meter.refused(Kind.KV_ONE_PHASE, tag_of(errors.NotLeader))
    (op,) = meter.ops()
    assert op.outcomes == {tag_of(errors.NotLeader): 1}
    assert op.latency.count == 0


def test_apply_time_includes_only_passes_that_applied_entries() -> None:
    meter = Meter()
    meter.now_us = 100
    meter.half_done((), 150)
    assert meter.apply.histogram().count == 0
    meter.applied = True
    meter.half_done((), 450)
    assert meter.apply.histogram().sum_us == 300
    assert not meter.applied


def test_slow_requests_are_recorded_up_to_a_limit_and_counted_beyond_it() -> None:
    meter = Meter()
    meter.slow_us = 1000
    meter.half_done(
        [(PendingRequest(Kind.KV_GET, 0, 50 + at, 1), 0, at, b"Cx") for at in range(SLOW_KEPT_MAX + 5)], 1000
    )
    meter.half_done([(PendingRequest(Kind.KV_GET, 1000, 1, 1), 0, 99, b"Cx")], 1999)
    meter.half_done([(PendingRequest(Kind.CHANGE_PEERS, 0, 1, 1), 0, 99, b"Cx")], 1999)  # it is expected to wait
    assert meter.slow == SLOW_KEPT_MAX + 5
    told = meter.take_slow().kept
    assert len(told) == SLOW_KEPT_MAX
    assert (told[3].request_id, told[3].us, told[3].client, told[3].trace) == (3, 1000, b"Cx", 53)
    assert meter.take_slow().kept == []


def test_only_blocked_time_with_reads_counts_as_waiting_for_the_disk() -> None:
    meter, seen = Meter(), []
    cold, blocked_without_reads, computing = (800_000, 1 << 24), (800_000, 1 << 24), (-100_000, 1 << 25)
    for second, (blocked_us, read_bytes) in enumerate([cold, blocked_without_reads, computing], 1):
        meter.note_usage(second * 1000, blocked_us, read_bytes)
        seen.append((meter.disk_wait_us, meter.disk_wait_percent))
    assert seen == [(800_000, 40), (800_000, 20), (800_000, 10)]
