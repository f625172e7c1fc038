"""Group 0 changes its cluster records atomically, and only in a cluster whose nodes all know them."""

from nokv.control.replicated.state import ControlState
from nokv.proto.errors import FormatTooLow, LimitExceeded, ServerIsBusy
from nokv.proto.formats import RaiseFormat
from nokv.proto.replication.cluster_records import RECORDS_BYTES_MAX, RECORDS_FORMAT, ChangeRecords, RecordsChanged
from nokv.storage.memory_engine import MemoryEngine


def state_of(engine: MemoryEngine) -> ControlState:
    state = ControlState(engine)
    state.apply(RaiseFormat(RECORDS_FORMAT, ()))
    return state


def test_changed_records_are_stored() -> None:
    engine = MemoryEngine()
    state = state_of(engine)
    assert state.apply(ChangeRecords(0, {"a/x": b"1", "a/y": b"2", "b/x": b"3"})) == RecordsChanged(1)
    assert state.apply(ChangeRecords(1, {"a/x": None})) == RecordsChanged(2)
    records = ControlState(engine).records
    assert (records.revision, records.under("a/"), records.under("b/")) == (2, {"y": b"2"}, {"x": b"3"})


def test_a_change_without_an_effect_keeps_the_revision() -> None:
    assert state_of(MemoryEngine()).apply(ChangeRecords(0, {"a/x": None})) == RecordsChanged(0)


def test_a_change_that_was_checked_against_older_records_is_refused() -> None:
    state = state_of(MemoryEngine())
    state.apply(ChangeRecords(0, {"a/x": b"1"}))
    assert isinstance(state.apply(ChangeRecords(0, {"a/y": b"2"})), ServerIsBusy)
    assert state.records.values == {"a/x": b"1"}


def test_records_above_the_limit_are_refused() -> None:
    state = state_of(MemoryEngine())
    refusal = state.apply(ChangeRecords(0, {"a": bytes(RECORDS_BYTES_MAX)}))
    assert refusal == LimitExceeded("cluster_records_bytes", RECORDS_BYTES_MAX, RECORDS_BYTES_MAX + 1)
    assert not state.records.values


def test_records_need_their_data_format() -> None:
    assert ControlState(MemoryEngine()).apply(ChangeRecords(0, {"a": b""})) == FormatTooLow(RECORDS_FORMAT)
