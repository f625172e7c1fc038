"""The router follows changes of the allow files, and a file that is being rewritten locks out no client."""

from pathlib import Path

import pytest

from nokv.router.allow_lists import AllowLists
from nokv.router.curve import CLIENTS_ALLOW, allow, make_node_dir
from nokv.runtime.key_files import new_pair

EMPTIED = pytest.mark.parametrize("empty", [lambda path: path.write_text(""), Path.unlink], ids=["emptied", "removed"])


@pytest.fixture
def file(tmp_path):
    make_node_dir(tmp_path)
    allow(tmp_path / CLIENTS_ALLOW, new_pair().public.decode(), note="old")
    return tmp_path / CLIENTS_ALLOW


@pytest.fixture
def lists(file):
    made = AllowLists(str(file.parent))
    made.refresh()
    return made


def notes_after_a_check(lists):
    lists.refresh()
    return [entry.note for entry in lists.entries[CLIENTS_ALLOW]]


def test_unchanged_files_are_not_read_again(lists):
    assert not lists.refresh()


@EMPTIED
def test_the_old_keys_stay_valid_while_a_file_is_rewritten(lists, file, empty):
    empty(file)
    assert notes_after_a_check(lists) == ["old"]
    allow(file, new_pair().public.decode(), note="new")
    assert notes_after_a_check(lists) == ["new"]


@EMPTIED
def test_a_file_that_stays_empty_withdraws_all_keys(lists, file, empty):
    empty(file)
    lists.refresh()
    assert notes_after_a_check(lists) == []
    assert not lists.refresh()


def test_a_damaged_file_changes_nothing_and_is_logged_once(lists, file, caplog):
    file.write_text("garbage\n")
    assert notes_after_a_check(lists) == notes_after_a_check(lists) == ["old"]
    assert caplog.text.count("not changed") == 1
