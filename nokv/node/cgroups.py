"""Finds the control groups of a process, which limit its CPU time and memory.

Some machines use both cgroup v1 and cgroup v2.
"""

import re
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final

PROC_SELF: Final = Path("/proc/self")
_ESCAPED: Final = re.compile(r"\\([0-7]{3})")


def read_kernel_file(path: str | Path) -> str:
    """The stripped text of a file such as those in /proc and /sys; "" if it cannot be read."""
    try:
        return Path(path).read_text().strip()
    except OSError:
        return ""


def directories(process: Path, controller: str) -> Iterator[Path]:
    """The directories of the process's cgroup and of all its visible parents, for cgroup v1 and v2."""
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
