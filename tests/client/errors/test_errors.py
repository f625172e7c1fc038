"""The exceptions: one for every refusal, and all of them can be pickled."""

import builtins
import pickle
from typing import get_args

import pytest

import nokv
from nokv.client import errors
from nokv.client.errors import NokvError, error_of
from nokv.proto import errors as wire
from nokv.proto.ids import PeerId, RegionId, StoreId, Ts

DETAILS: list[wire.ErrorDetail] = [
    wire.NotLeader(RegionId(1), StoreId(2), PeerId(3)),
    wire.EpochNotMatch(RegionId(1)),
    wire.StaleCommand(RegionId(1)),
    wire.ServerIsBusy("queue", 30),
    wire.DeadlineExceeded("queue"),
    wire.DiskFull(StoreId(1), 1, 2),
    wire.ShuttingDown(StoreId(1)),
    wire.ChangeRefused(RegionId(1), 3, "store 4 lacks 900 entries"),
    wire.StoreRefused(StoreId(4), 3, "store 2 is reached at 127.0.0.1:7000"),
    wire.OutcomeUnknown(RegionId(1)),
    wire.InvalidArgument("ts", "is 0"),
    wire.MalformedFrame("short"),
    wire.ProtocolMismatch(2, 1),
    wire.UnknownKind(99),
    wire.LimitExceeded("key_bytes_max", 400, 401),
    wire.EntryTooLarge(RegionId(1), 10, 11),
    wire.DuplicateRequest(7),
    wire.ClusterMismatch(2, 1),
    wire.ServerFault("bad", "worse"),
    wire.FormatTooLow(2, (StoreId(1),), (StoreId(3),)),
    wire.KeyIsLocked(b"k", b"p", Ts(5), 1500, 0, Ts(0)),
    wire.WriteConflict(b"k", b"p", Ts(5), Ts(6), Ts(7)),
    wire.AlreadyExists(b"k"),
    wire.LockNotFound(b"k", Ts(5)),
    wire.RolledBack(b"k", Ts(5)),
    wire.AlreadyCommitted(b"k", Ts(5), Ts(6)),
    wire.CommitTsTooLow(b"k", Ts(5), Ts(6), Ts(7)),
    wire.TxnNotFound(b"p", Ts(5)),
    wire.SnapshotTooOld(Ts(5), Ts(6)),
    wire.TypeMismatch(b"k", "no integer"),
    wire.ReadConflict(b"k", Ts(5), Ts(6)),
    wire.OutOfBounds(b"k", 1, -2, 0),
]


def test_the_examples_cover_all_refusals() -> None:
    assert {type(detail) for detail in DETAILS} == set(get_args(wire.ErrorDetail))


@pytest.mark.parametrize("detail", DETAILS, ids=lambda detail: type(detail).__name__)
def test_every_refusal_has_an_exception_that_can_be_pickled(detail: wire.ErrorDetail) -> None:
    error = error_of(detail)
    error.attempts, error.elapsed, error.region = 3, 1.25, 9
    for twin in (pickle.loads(pickle.dumps(error)), error.copy()):
        assert type(twin) is type(error)
        assert str(twin) == str(error)
        assert twin.args == error.args
        assert vars(twin) == vars(error)
    assert error.code
    assert error.outcome in ("not_applied", "unknown")


def test_exceptions_have_the_fields_of_the_refusal() -> None:
    locked = error_of(wire.KeyIsLocked(b"k", b"p", Ts(5), 1500, 0, Ts(0)))
    assert isinstance(locked, nokv.LockedError)
    assert (locked.key, locked.ttl_left) == (b"k", 1.5)
    conflict = error_of(wire.WriteConflict(b"k", b"p", Ts(5), Ts(6), Ts(7)))
    assert isinstance(conflict, nokv.ConflictError)
    assert conflict.other_ts == 7
    busy = error_of(wire.ServerIsBusy("queue", 30))
    assert isinstance(busy, nokv.BusyError)
    assert busy.retry_after == 0.03
    limit = error_of(wire.LimitExceeded("key_bytes_max", 400, 401))
    assert isinstance(limit, nokv.LimitError)
    assert (limit.what, limit.limit, limit.actual) == ("key_bytes_max", 400, 401)
    mismatch = error_of(wire.ProtocolMismatch(ours=2, theirs=1))
    assert isinstance(mismatch, nokv.ProtocolError)
    assert (mismatch.ours, mismatch.theirs) == (1, 2), "seen from our side"
    assert error_of(wire.OutcomeUnknown(RegionId(1))).outcome == "unknown"


def test_refused_joins_and_decommissions_have_a_reason_code() -> None:
    taken = error_of(wire.StoreRefused(StoreId(4), 3, "store 2 is reached at 127.0.0.1:7000"))
    assert (type(taken), taken.code, str(taken)) == (
        nokv.StoreRefusedError,
        "address_taken",
        "store 2 is reached at 127.0.0.1:7000",
    )
    assert error_of(wire.StoreRefused(StoreId(4), 99, "of a newer version")).code == "reason_99"


def test_refused_membership_changes_have_a_reason_code() -> None:
    waits = error_of(wire.ChangeRefused(RegionId(1), 3, "store 4 lacks 900 entries"))
    assert (waits.code, waits.retryable, waits.region) == ("not_caught_up", True, 1)
    never = error_of(wire.ChangeRefused(RegionId(1), 1, "no voter would be left"))
    assert (never.code, never.retryable) == ("impossible", False)
    newer = error_of(wire.ChangeRefused(RegionId(1), 99, "of a newer version"))
    assert (newer.code, newer.retryable) == ("reason_99", True)


def test_exceptions_have_the_documented_base_classes() -> None:
    assert issubclass(nokv.TimeoutError, builtins.TimeoutError)
    assert issubclass(nokv.ConnectError, builtins.ConnectionError)
    assert issubclass(nokv.AuthError, nokv.ConnectError)
    assert issubclass(nokv.UsageError, ValueError)
    for usage in ("ClientClosedError", "ClientForkedError", "WrongThreadError", "TxnClosedError", "WrongTypeError"):
        assert issubclass(getattr(nokv, usage), nokv.UsageError)
    for transient in ("ConflictError", "LockedError", "BusyError"):
        assert issubclass(getattr(nokv, transient), nokv.TransientError)
        assert getattr(nokv, transient)("x").retryable
    assert not nokv.AuthError("x").retryable


def test_one_class_catches_all_errors_of_a_cluster_that_cannot_be_reached_now() -> None:
    for name in ("ConnectError", "UnavailableError", "TimeoutError", "BusyError"):
        assert issubclass(getattr(nokv, name), errors.UnreachableError)
        assert getattr(nokv, name)("x").retryable
    for name in ("ConflictError", "LockedError", "UsageError", "CommitUnknownError", "ProtocolError", "ServerError"):
        assert not issubclass(getattr(nokv, name), errors.UnreachableError), "these need more than a repetition"


def test_a_transaction_that_was_given_up_says_how_often_and_how_long_it_was_tried() -> None:
    error = nokv.ConflictError("key k has a newer commit", key=b"k")
    error.gave_up(7, 9.8123)
    assert str(error) == "key k has a newer commit; gave up after 7 attempts in 9.81 s"
    assert (error.attempts, error.elapsed, error.key) == (7, 9.8123, b"k")
    assert str(pickle.loads(pickle.dumps(error))) == str(error)


def test_all_public_errors_are_exported() -> None:
    defined = {name for name, kind in vars(errors).items() if isinstance(kind, type) and issubclass(kind, NokvError)}
    assert defined <= set(dir(nokv))


def test_keys_in_error_texts_are_escaped() -> None:
    assert "hex:00ff" in str(error_of(wire.AlreadyExists(b"\x00\xff")))
