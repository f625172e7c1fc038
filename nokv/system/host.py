"""Facts about this machine. A sandbox, an unusual host or another system may hide each of them, so no function fails
because a fact is missing.

Names in the kernel's files are bytes. Those that are not UTF-8 are decoded like file names.
"""

import ctypes
import os
import re
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from nokv.system import IS_LINUX

PROC: Final = Path("/proc")
SYSFS: Final = Path("/sys/devices/system")
"""Arguments for `read_kernel_file`."""

_ESCAPED: Final = re.compile(r"\\([0-7]{3})")


def unescape_path(text: str) -> str:
    """A path in a table of mounts, where white space and the backslash are octal numbers."""
    return _ESCAPED.sub(lambda code: chr(int(code[1], 8)), text)


if sys.platform == "linux" and IS_LINUX:
    _TIME_ERROR: Final = 5
    """Return value of adjtimex(2): the clock is not synchronised."""

    def read_kernel_file(path: str | Path) -> str:
        """The stripped text of a file such as those in /proc and /sys; "" if it cannot be read."""
        try:
            return os.fsdecode(Path(path).read_bytes().strip())
        except OSError:
            return ""

    def boot_id() -> str:
        """A text that differs for each machine and each boot; "" if it is unknown."""
        text = read_kernel_file(PROC / "sys/kernel/random/boot_id")
        return text if text.isascii() else ""

    def mounts() -> list[tuple[str, str]]:
        """The mount point and the type of each mounted file system, in the order in which they were mounted."""
        rows = (line.split(" ") for line in read_kernel_file(PROC / "self/mounts").split("\n"))
        return [(unescape_path(row[1]), row[2].encode(errors="replace").decode()) for row in rows if len(row) > 2]

    def is_clock_synchronised() -> bool | None:
        """Whether a service such as NTP sets the wall clock; None if that is unknown."""
        timex = ctypes.create_string_buffer(512)  # larger than struct timex; its field modes is 0, so nothing changes
        state: int = ctypes.CDLL(None).adjtimex(timex)
        return None if state < 0 else state != _TIME_ERROR

else:
    import psutil

    def read_kernel_file(path: str | Path) -> str:
        return ""

    def boot_id() -> str:
        sysctl = getattr(ctypes.CDLL(None), "sysctlbyname", None)
        text = ctypes.create_string_buffer(64)
        size = ctypes.c_size_t(len(text))
        if sysctl is None or sysctl(b"kern.bootsessionuuid", text, ctypes.byref(size), None, ctypes.c_size_t(0)):
            return ""
        return text.value.decode(errors="replace")

    def mounts() -> list[tuple[str, str]]:
        with suppress(OSError, UnicodeError):
            return [(mount.mountpoint, mount.fstype) for mount in psutil.disk_partitions(all=True)]
        return []

    def is_clock_synchronised() -> bool | None:
        return None


def mount_of(path: Path, mounted: list[tuple[str, str]]) -> tuple[Path, str] | None:
    """The mount point and the type of the file system that contains an absolute path, by a result of `mounts`."""
    kinds = {Path(point): kind for point, kind in mounted}  # the last mount at a mount point is the visible one
    return next(((parent, kinds[parent]) for parent in (path, *path.parents) if parent in kinds), None)


def numa_nodes(sysfs: Path = SYSFS) -> list[Path]:
    """The directory of each NUMA node."""
    return sorted((sysfs / "node").glob("node[0-9]*")) if IS_LINUX else []


def cpu_ticks() -> list[int]:
    """How all CPUs have spent their time since boot, see /proc/stat in proc(5). The eighth value is the time that a
    hypervisor has taken. Empty if it is unknown."""
    return [int(text) for text in read_kernel_file(PROC / "stat").partition("\n")[0].split()[1:9]]


def container() -> str:
    """The kind of container in which this process runs, or ""."""
    if Path("/.dockerenv").exists():
        return "a Docker container"
    if os.environ.get("KUBERNETES_SERVICE_HOST"):
        return "a Kubernetes pod"
    name = read_kernel_file("/run/systemd/container")
    return f"a {name} container" if name else ""
