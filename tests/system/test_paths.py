"""Only "no such file" means absent. A loop of links stands for other errors, because permissions do not stop root."""

import errno
import os
from pathlib import Path

import click
import pytest

from nokv.cli.common.paths import CheckedPath, SecretFile
from nokv.config import ConfigError
from nokv.node.settings import load
from nokv.node.startup.separate_recovery import PLAN_FILE, last_recovery
from nokv.router.allow_lists import AllowLists
from nokv.router.curve import CLIENTS_ALLOW, allow, make_node_dir
from nokv.runtime.process import ProcessRefused
from nokv.storage.datadir import absent_files
from nokv.system.paths import exists, is_directory, is_file, is_missing, matching

CAUSE = os.strerror(errno.ELOOP)


def unreadable(path: Path) -> Path:
    path.symlink_to(path.name)
    return path


def test_a_missing_path_is_absent(tmp_path: Path) -> None:
    path = tmp_path / "none"
    assert is_missing(path)
    assert (exists(path), is_directory(path), is_file(path), matching(path)) == (False, False, False, [])


def test_an_unreadable_path_is_not_absent(tmp_path: Path) -> None:
    path = unreadable(tmp_path / "loop")
    assert not is_missing(path)
    for test in (exists, is_directory, is_file, matching):
        with pytest.raises(OSError, match=CAUSE):
            test(path)


@pytest.mark.parametrize("name", ["lmdb", "wal"])
def test_unreadable_files_of_a_worker_are_not_called_missing(tmp_path: Path, name: str) -> None:
    unreadable(tmp_path / name)
    if name == "wal":
        (tmp_path / "lmdb").mkdir()
        (tmp_path / "lmdb/data.mdb").touch()

    fault = absent_files(tmp_path)

    assert fault.startswith(str(tmp_path / name))
    assert fault.endswith(f"cannot be read: {CAUSE}")


def test_the_keys_stay_in_force_while_their_directory_is_unreadable(tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    make_node_dir(keys)
    allow(keys / CLIENTS_ALLOW, "a" * 40)
    lists = AllowLists(str(keys))
    lists.refresh()
    keys.rename(tmp_path / "aside")
    unreadable(keys)

    for _ in range(3):
        lists.refresh()

    assert len(lists.entries[CLIENTS_ALLOW]) == 1


def test_a_node_does_not_start_with_defaults_if_its_settings_are_unreadable(tmp_path: Path) -> None:
    unreadable(tmp_path / "nokv.toml")
    with pytest.raises(ConfigError, match=f"{CAUSE}.*start in a directory"):
        load(config_path=None, environ={}, flags={}, sets=(), cwd=tmp_path)


def test_a_node_does_not_skip_the_check_of_an_unreadable_recovery_plan(tmp_path: Path) -> None:
    unreadable(tmp_path / PLAN_FILE)
    with pytest.raises(ProcessRefused, match=f"{CAUSE}.*make it readable"):
        last_recovery(tmp_path)


@pytest.mark.parametrize("kind", [CheckedPath, SecretFile])
def test_a_command_names_why_it_cannot_read_an_argument(tmp_path: Path, kind: type[click.Path]) -> None:
    with pytest.raises(click.BadParameter, match=CAUSE):
        kind(exists=True).convert(str(unreadable(tmp_path / "loop")), None, None)
