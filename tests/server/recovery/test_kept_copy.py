"""The copy of a data directory that a recovery keeps."""

from pathlib import Path

import pytest

from nokv.proto.ids import StoreId, Ts
from nokv.recovery import kept_copy
from nokv.recovery.kept_copy import copy_path, keep_copy
from nokv.recovery.plan import RecoveryRefusedError


def test_a_copy_keeps_holes_and_leaves_out_earlier_and_unfinished_copies(tmp_path: Path) -> None:
    (tmp_path / "before-recovery-unfinished-store-1" / "junk").mkdir(parents=True)
    with (tmp_path / "data").open("wb") as file:
        file.seek(8 << 20)
        file.write(b"value")
        file.truncate(16 << 20)
    first, second = (copy_path(tmp_path, StoreId(1), Ts(origin)) for origin in (5, 6))
    keep_copy(tmp_path, first)
    keep_copy(tmp_path, second)
    assert sorted(tmp_path.rglob("*")) == [first, first / "data", second, second / "data", tmp_path / "data"]
    assert (second / "data").read_bytes() == (tmp_path / "data").read_bytes()
    assert (second / "data").stat().st_blocks <= (tmp_path / "data").stat().st_blocks


def test_a_copy_that_does_not_fit_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kept_copy, "SPARE_BYTES", 1 << 60)
    with pytest.raises(RecoveryRefusedError, match="--keep-in"):
        keep_copy(tmp_path, copy_path(tmp_path, StoreId(1), Ts(5)))
    assert not list(tmp_path.iterdir())
