"""Facts about processes: memory, CPU time, state, affinity and limits.

The Linux form reads /proc itself, because workers do so often and psutil would cost each of them memory. The portable
form asks psutil, and reports as unknown what only Linux tells.
"""

import errno
import mmap
import os
import re
import resource
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from nokv.system import IS_LINUX
from nokv.system.host import read_kernel_file

CAN_PIN: Final = IS_LINUX
"""Whether a thread can be bound to CPUs."""
OPEN_FILES_UNLIMITED: Final = 1 << 30

thread_usage: Callable[[], resource.struct_rusage]
"""The resources that the calling thread has used; in the portable form, those of the process."""
get_affinity: Callable[[int], set[int]]
set_affinity: Callable[[int, Iterable[int]], None]
"""The CPUs of a thread, by its id; 0 is the calling thread. Both functions raise OSError."""

if sys.platform == "linux" and IS_LINUX:
    _STATM_BYTES_MAX: Final = 256

    thread_usage = partial(resource.getrusage, resource.RUSAGE_THREAD)
    get_affinity = os.sched_getaffinity
    set_affinity = os.sched_setaffinity

    def resident_bytes() -> int:
        """The resident memory of this process."""
        with open("/proc/self/statm", "rb") as statm:
            return int(statm.read().split()[1]) * mmap.PAGESIZE

    def resident_bytes_reader() -> Callable[[], int]:
        """A `resident_bytes` that also works while no descriptor is free."""
        fd = os.open("/proc/self/statm", os.O_RDONLY | os.O_CLOEXEC)
        return lambda: int(os.pread(fd, _STATM_BYTES_MAX, 0).split()[1]) * mmap.PAGESIZE

    def unmapped_bytes(pid: int) -> int:
        """The memory of a process without its mapped files, whose pages the kernel can free. 0 if it is unknown."""
        counts = read_kernel_file(f"/proc/{pid}/statm").split()
        return (int(counts[1]) - int(counts[2])) * mmap.PAGESIZE if counts else 0

    def thread_times_us() -> tuple[int, int]:
        """The time in which the calling thread ran, and in which it waited for a CPU. Zeros if they are unknown."""
        try:
            with open("/proc/thread-self/schedstat", "rb") as schedstat:
                running_ns, waiting_ns = schedstat.read().split()[:2]
        except OSError:  # the kernel was built without these statistics
            return 0, 0
        return int(running_ns) // 1000, int(waiting_ns) // 1000

    def cpu_s(pid: int) -> float:
        """The CPU time of a process; 0 if it has ended."""
        try:
            return time.clock_gettime(~pid << 3 | 2)  # clock_getcpuclockid(3), which Python lacks
        except OSError:
            return 0.0

    def _stat_fields(pid: int) -> list[bytes]:
        """The fields after the name of the process, see proc(5)."""
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()

    def start_time(pid: int) -> int:
        """When a process has started, in clock ticks; 0 if that is unknown. Raises OSError."""
        return int(_stat_fields(pid)[19])

    def state(pid: int) -> str:
        """The state of a process as the letter that ps shows; "" if it has ended."""
        try:
            return _stat_fields(pid)[0].decode()
        except OSError:
            return ""

    def threads(pid: int) -> list[int]:
        """The ids of the threads of a process, for `get_affinity`. Empty if they are unknown."""
        try:
            return sorted(int(entry.name) for entry in Path(f"/proc/{pid}/task").iterdir())
        except OSError:
            return []

    def open_files_max(pid: int) -> int | None:
        """The limit of open files of a process; None if it is unknown."""
        # prlimit(2) is refused for the processes of other accounts.
        found = re.search(r"open files +(\w+)", read_kernel_file(f"/proc/{pid}/limits"))
        if found is None:
            return None
        return int(found[1]) if found[1].isdigit() else OPEN_FILES_UNLIMITED

    def stderr_path(pid: int) -> Path | None:
        """The file that receives the stderr of a process; None if it is unknown or not a file."""
        try:
            target = Path(os.readlink(f"/proc/{pid}/fd/2"))
        except OSError:
            return None
        return target if target.is_file() else None

    def raise_descriptor_limit() -> None:
        """Raise the limit of open files to the maximum that the system allows. Shells often start with 1,024."""
        _soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))

else:
    import psutil

    _OPEN_MAX: Final = 10_240
    """macOS begins with 256 and reports no hard limit, but may refuse more than this."""
    _LETTERS: Final = {psutil.STATUS_STOPPED: "T", psutil.STATUS_ZOMBIE: "Z"}

    def _all_cpus(thread: int) -> set[int]:
        return set(range(os.cpu_count() or 1))

    def _refuse_affinity(thread: int, cpus: Iterable[int]) -> None:
        raise OSError(errno.ENOTSUP, "this system cannot pin processes to CPUs")

    thread_usage = partial(resource.getrusage, resource.RUSAGE_SELF)
    get_affinity = _all_cpus
    set_affinity = _refuse_affinity

    def resident_bytes() -> int:
        try:
            return psutil.Process().memory_info().rss
        except psutil.Error, OSError:
            return 0

    def resident_bytes_reader() -> Callable[[], int]:
        return resident_bytes

    def unmapped_bytes(pid: int) -> int:
        return 0

    def thread_times_us() -> tuple[int, int]:
        return 0, 0

    def cpu_s(pid: int) -> float:
        try:
            return sum(psutil.Process(pid).cpu_times()[:2])
        except psutil.Error:
            return 0.0

    def start_time(pid: int) -> int:
        return 0  # psutil shifts this time after a step of the clock, so two processes could disagree

    def state(pid: int) -> str:
        try:
            return _LETTERS.get(psutil.Process(pid).status(), "?")
        except psutil.Error:
            return ""

    def threads(pid: int) -> list[int]:
        return []

    def open_files_max(pid: int) -> int | None:
        return None

    def stderr_path(pid: int) -> Path | None:
        with suppress(psutil.Error):
            return next((Path(file.path) for file in psutil.Process(pid).open_files() if file.fd == 2), None)
        return None

    def raise_descriptor_limit() -> None:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        if soft < _OPEN_MAX:
            with suppress(ValueError, OSError):  # the node runs with fewer connections
                resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, _OPEN_MAX), hard))
