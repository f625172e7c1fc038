"""Reads the CPU quota of a process: the time that it may use, in CPUs, whatever CPUs it runs on.

A quota can be set for the cgroup of the process and for each of its parents: a container, its pod, a systemd slice. The
lowest quota applies. Both versions of cgroups are read, because some machines use both.
"""

import re
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final

PROC_SELF: Final = Path("/proc/self")
_ESCAPED: Final = re.compile(r"\\([0-7]{3})")


def read_quota(process: Path = PROC_SELF) -> float | None:
    """The quota of a process, in CPUs; None: no limit, or it cannot be read. `process`: its directory in /proc."""
    found = [quota for directory in _cgroup_directories(process) if (quota := _quota_of(directory)) is not None]
    return min(found, default=None)


def parse_quota(text: str) -> float | None:
    """The quota in a cgroup v2 file cpu.max, such as "200000 100000", in CPUs; None: no limit."""
    quota, _, period = text.strip().partition(" ")
    if not quota.isdigit() or not period.isdigit() or int(period) == 0:
        return None
    return int(quota) / int(period)


def _quota_of(directory: Path) -> float | None:
    """The quota of one cgroup: the file of version 2, or the two of version 1."""
    try:
        return parse_quota((directory / "cpu.max").read_text())
    except OSError:
        pass
    try:
        quota, period = ((directory / name).read_text().strip() for name in ("cpu.cfs_quota_us", "cpu.cfs_period_us"))
    except OSError:
        return None
    return parse_quota(f"{quota} {period}")


def _cgroup_directories(process: Path) -> Iterator[Path]:
    """The directories of the process's cgroup and of all parents that can be seen, for each version."""
    try:
        memberships = (process / "cgroup").read_text().splitlines()
        mounts = (process / "mountinfo").read_text().splitlines()
    except OSError:
        return
    for mount in mounts:
        # 36 27 0:32 ROOT MOUNT_POINT rw,relatime shared:1 - TYPE SOURCE OPTIONS, see proc(5)
        place, _, kind = mount.partition(" - ")
        root, point = (_ESCAPED.sub(lambda code: chr(int(code[1], 8)), text) for text in place.split()[3:5])
        version, _source, options = kind.split(" ", 2)
        for membership in memberships:
            _number, controllers, path = membership.split(":", 2)
            if version == "cgroup2":
                belongs = not controllers
            else:
                belongs = version == "cgroup" and "cpu" in controllers.split(",") and "cpu" in options.split(",")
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
