"""The CPU quota of a process, in the layouts of cgroups that machines and containers have."""

from pathlib import Path

import pytest

from nokv.system.cgroups import parse_quota, read_quota


@pytest.mark.parametrize(
    ("text", "quota"),
    [("max 100000", None), ("150000 100000", 1.5), ("-1 100000", None), ("", None), ("1 0", None)],
)
def test_quotas_are_parsed(text: str, quota: float | None) -> None:
    assert parse_quota(text) == quota


def process_in(folder: Path, cgroup: str, *mounts: str) -> Path:
    """A folder like that of a process in /proc. `mounts`: "ROOT NAME TYPE OPTIONS", mounted at folder/NAME."""
    lines = []
    for mount in mounts:
        root, name, kind, options = mount.split()
        lines.append(f"36 27 0:32 {root} {folder / name} rw,relatime shared:4 - {kind} cgroup {options}\n")
    (folder / "cgroup").write_text(cgroup)
    (folder / "mountinfo").write_text("21 1 8:1 / / rw - ext4 /dev/sda1 rw\n" + "".join(lines))
    return folder


def limit(folder: Path, cpus: float, *, version: int = 2) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    if version == 2:
        (folder / "cpu.max").write_text(f"{int(cpus * 100_000)} 100000\n")
    else:
        (folder / "cpu.cfs_quota_us").write_text(f"{int(cpus * 100_000)}\n")
        (folder / "cpu.cfs_period_us").write_text("100000\n")


def test_the_quota_of_the_own_cgroup_counts(tmp_path: Path) -> None:
    process = process_in(tmp_path, "0::/system.slice/nokv.service\n", "/ v2 cgroup2 rw")
    assert read_quota(process) is None
    limit(tmp_path / "v2/system.slice/nokv.service", 1.5)
    limit(tmp_path / "v2/system.slice/other.service", 0.5)
    assert read_quota(process) == 1.5


@pytest.mark.parametrize("version", [1, 2])
def test_the_lowest_quota_of_all_parents_counts(tmp_path: Path, version: int) -> None:
    cgroup = "0::/kubepods/pod7/nokv\n" if version == 2 else "4:memory:/elsewhere\n3:cpu,cpuacct:/kubepods/pod7/nokv\n"
    process = process_in(tmp_path, cgroup, "/ cpu cgroup2 rw" if version == 2 else "/ cpu cgroup rw,cpu,cpuacct")
    limit(tmp_path / "cpu/kubepods/pod7/nokv", 4, version=version)
    limit(tmp_path / "cpu/kubepods/pod7", 3, version=version)
    limit(tmp_path / "cpu/kubepods", 60, version=version)
    assert read_quota(process) == 3


def test_a_container_that_sees_only_its_own_cgroup_finds_its_quota(tmp_path: Path) -> None:
    """Without a cgroup namespace, the path is that of the host, and the mount begins at the container's cgroup."""
    process = process_in(tmp_path, "3:cpu:/docker/4711\n", "/docker/4711 cpu cgroup rw,cpu")
    limit(tmp_path / "cpu", 2, version=1)
    assert read_quota(process) == 2


def test_a_path_outside_the_mounted_part_is_not_followed(tmp_path: Path) -> None:
    process = process_in(tmp_path, "0::/../other\n", "/ a/v2 cgroup2 rw")
    limit(tmp_path / "a/other", 1)
    limit(tmp_path / "a/v2", 2)
    assert read_quota(process) == 2


def test_with_both_versions_the_one_that_limits_cpus_counts(tmp_path: Path) -> None:
    process = process_in(
        tmp_path, "1:cpu:/x\n0::/y\n", "/ v2 cgroup2 rw", "/ memory cgroup rw,memory", "/ v1 cgroup rw,cpu"
    )
    limit(tmp_path / "v1/x", 2, version=1)
    limit(tmp_path / "memory/x", 1, version=1)
    assert read_quota(process) == 2


def test_without_cgroups_there_is_no_quota(tmp_path: Path) -> None:
    assert read_quota(tmp_path) is None
