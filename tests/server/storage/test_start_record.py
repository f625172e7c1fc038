"""Each start of a node gets the next number. The number of a start is durable, even on a full disk."""

import errno
import os
import shutil
from pathlib import Path

import pytest

from nokv.proto.stores import StoreStart
from nokv.storage import datadir
from nokv.storage.datadir import DamagedDataError, begin_start, read_join_record, read_start
from nokv.storage.engine import OutOfSpaceError


def test_each_run_has_the_next_number_and_a_token_of_its_own(tmp_path: Path) -> None:
    assert read_start(tmp_path) == StoreStart()
    first, second = begin_start(tmp_path), begin_start(tmp_path)
    assert (first.count, second.count) == (1, 2)
    assert first.token != second.token == read_start(tmp_path).token
    assert second.previous == first.token


def test_a_run_on_a_copied_disk_does_not_know_the_previous_token(tmp_path: Path) -> None:
    first = tmp_path / "first"
    first.mkdir()
    begin_start(first)
    shutil.copytree(first, tmp_path / "copy")
    copied = begin_start(tmp_path / "copy")
    assert (copied.count, copied.previous) == (2, b"")


def test_a_run_can_begin_on_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    begin_start(tmp_path)

    def full(_path: Path, _data: bytes) -> None:
        raise OutOfSpaceError(os.strerror(errno.ENOSPC))

    monkeypatch.setattr(datadir, "replace_file", full)
    assert begin_start(tmp_path).count == 2
    assert read_start(tmp_path).count == 2


def test_a_damaged_record_is_refused(tmp_path: Path) -> None:
    (tmp_path / "START").write_bytes(b"{")
    with pytest.raises(DamagedDataError, match=r"START is damaged .*remove that file"):
        begin_start(tmp_path)


def test_a_damaged_join_record_is_refused(tmp_path: Path) -> None:
    (tmp_path / "JOIN").write_bytes(b"")
    with pytest.raises(DamagedDataError, match=r"JOIN is damaged .*restore the file"):
        read_join_record(tmp_path)
