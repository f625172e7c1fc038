"""Finds the control groups of a process, which limit its CPU time and memory, and reads its CPU quota.

Some machines use both cgroup v1 and cgroup v2.
"""

from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final

from nokv.system.host import PROC, read_kernel_file, unescape_path

PROC_SELF: Final = PROC / "self"


def directories(process: Path, controller: str) -> Iterator[Path]:
    """The directories of the process's cgroup and of all its visible parents, for cgroup v1 and v2."""
    # Names may contain any character but the separators, so `splitlines` and `split()` would cut some of them.
    memberships = [line for line in read_kernel_file(process / "cgroup").split("\n") if line]
    for mount in filter(None, read_kernel_file(process / "mountinfo").split("\n")):
        # 36 27 0:32 ROOT MOUNT_POINT rw,relatime shared:1 - TYPE SOURCE OPTIONS, see proc(5)
        place, _, kind = mount.partition(" - ")
        root, point = map(unescape_path, place.split(" ")[3:5])
        version = kind.partition(" ")[0]
        options = kind.rpartition(" ")[2]
        for membership in memberships:
            _number, controllers, path = membership.split(":", 2)
            if version == "cgroup2":
                belongs = not controllers
            else:
                belongs = (
                    version == "cgroup" and controller in controllers.split(",") and controller in options.split(",")
                )
            if belongs:
                yield from _upwards(PurePosixPath(root), Path(point), PurePosixPath(path))


def _upwards(root: PurePosixPath, point: Path, path: PurePosixPath) -> Iterator[Path]:
    """The directories from `path` up to the mount point, which shows the part of the hierarchy below `root`."""
    inside = path.relative_to(root) if path.is_relative_to(root) else PurePosixPath()
    if ".." in inside.parts:  # the process is in another cgroup namespace than the mount
        inside = PurePosixPath()
    yield point / inside
    for parent in inside.parents:
        yield point / parent


def read_quota(process: Path = PROC_SELF) -> float | None:
    """The CPU quota of a process, in CPUs.

    Returns None if there is no limit or it cannot be read. `process` is the directory of the process in /proc.

    A quota is the time that the process may use, whatever CPUs it runs on. It can be set for the cgroup of the process
    and for each of its parents: a container, its pod, a systemd slice. The lowest quota applies. Both versions of
    cgroups are read, because some machines use both.
    """
    found = [quota for directory in directories(process, "cpu") if (quota := _quota_of(directory)) is not None]
    return min(found, default=None)


def parse_quota(text: str) -> float | None:
    """The quota in a cgroup v2 file cpu.max, such as "200000 100000", in CPUs; None: no limit."""
    quota, _, period = text.strip().partition(" ")
    if not quota.isdigit() or not period.isdigit() or int(period) == 0:
        return None
    return int(quota) / int(period)


def _quota_of(directory: Path) -> float | None:
    """The quota of one cgroup, from cpu.max (cgroup v2) or from the two files of cgroup v1."""
    if text := read_kernel_file(directory / "cpu.max"):
        return parse_quota(text)
    quota, period = (read_kernel_file(directory / name) for name in ("cpu.cfs_quota_us", "cpu.cfs_period_us"))
    return parse_quota(f"{quota} {period}")
