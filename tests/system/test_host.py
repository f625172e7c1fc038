"""A node needs no fact that a sandbox or an unusual host may lack."""

import os
import sysconfig
from pathlib import Path

import pytest

from nokv.node.startup.preflight import slow_checksums_remedy, warn_of_network_file_systems
from nokv.storage.datadir import DirectoryKind, begin_start, inspect
from nokv.system import cgroups, host

ODD_NAMES = [b"Donn\xe9es", "a\u2028b\u00a0c".encode(), b"a\x1cb\rc"]
"""Not UTF-8, and characters that Python takes for the end of a line or a word."""


@pytest.mark.parametrize("name", ODD_NAMES)
def test_a_mount_may_have_any_name(name: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "self").mkdir()
    (tmp_path / "self/mounts").write_bytes(b"/dev/a / ext4 rw 0 0\n//%s /mnt/%s\\040x cifs rw 0 0\n" % (name, name))
    monkeypatch.setattr(host, "PROC", tmp_path)
    point = f"/mnt/{os.fsdecode(name)} x"

    assert host.mounts() == [("/", "ext4"), (point, "cifs")]
    assert len(warn_of_network_file_systems([Path("/data"), Path(point) / "data"])) == 1


@pytest.mark.parametrize("name", ODD_NAMES)
def test_a_cgroup_is_found_whatever_its_name_and_those_of_other_mounts(name: bytes, tmp_path: Path) -> None:
    (tmp_path / "cgroup").write_bytes(b"0::/%s\n" % name)
    mounts = b"1 0 0:1 / /mnt/%s rw - tmpfs  rw\n2 0 0:2 / /groups rw - cgroup2 none rw\n"
    (tmp_path / "mountinfo").write_bytes(mounts % name)

    assert list(cgroups.directories(tmp_path, "cpu")) == [Path("/groups") / os.fsdecode(name), Path("/groups")]


@pytest.mark.parametrize(
    ("boot_ids", "has_ended"), [(("a", "a"), True), (("a", "b"), False), (("", ""), False), (("a", ""), False)]
)
def test_only_the_same_boot_id_proves_that_the_previous_run_has_ended(
    boot_ids: tuple[str, str], has_ended: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host, "boot_id", iter(boot_ids).__next__)

    first, second = begin_start(tmp_path), begin_start(tmp_path)

    assert (first.previous, second.count) == (b"", 2)
    assert second.previous == (first.token if has_ended else b"")


def test_a_directory_that_the_finder_has_shown_counts_as_empty(tmp_path: Path) -> None:
    (tmp_path / ".DS_Store").touch()

    assert inspect(tmp_path, DirectoryKind.NODE) is None


def test_facts_are_unknown_without_the_files_of_the_kernel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host, "PROC", tmp_path)

    assert (host.boot_id(), host.mounts(), host.cpu_ticks()) == ("", [], [])


@pytest.mark.parametrize(
    ("build", "remedy"),
    [
        ({"HOST_GNU_TYPE": "x86_64-pc-linux-gnu"}, "pip install --force-reinstall"),
        ({"HOST_GNU_TYPE": "aarch64-alpine-linux-musl"}, "a system with glibc"),
        ({"HOST_GNU_TYPE": "x86_64-pc-linux-gnu", "Py_GIL_DISABLED": 1}, "a Python with the GIL"),
    ],
)
def test_slow_checksums_ask_for_a_wheel_only_if_it_exists(
    build: dict[str, object], remedy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sysconfig, "get_config_var", build.get)

    assert remedy in slow_checksums_remedy()
