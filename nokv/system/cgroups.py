"""Finds the control groups of a process, which limit its CPU time and memory.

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
