"""The clocks of the machine. Modules without side effects get the time as an argument instead.

A lease must expire while the machine sleeps, and one process may check what another has measured. `time.monotonic`
stops during sleep on Linux and on macOS, so leases use the boot clock, which counts sleep and is common to all
processes.
"""

import sys
import time

from nokv.system import IS_LINUX

if sys.platform == "win32":

    def boot_s() -> float:
        """Time since boot, including sleep."""
        return time.monotonic()

    def boot_ms() -> int:
        """Time since boot, including sleep."""
        return time.monotonic_ns() // 1_000_000

else:
    if sys.platform == "linux" and IS_LINUX:
        _BOOT_CLOCK = time.CLOCK_BOOTTIME
    else:
        _BOOT_CLOCK = time.CLOCK_MONOTONIC  # it counts sleep on macOS, but not on Linux

    def boot_s() -> float:
        """Time since boot, including sleep."""
        return time.clock_gettime(_BOOT_CLOCK)

    def boot_ms() -> int:
        """Time since boot, including sleep. Leases, deadlines and the ages of status records use this clock."""
        return time.clock_gettime_ns(_BOOT_CLOCK) // 1_000_000


def monotonic_ms() -> int:
    """Time since an arbitrary moment, without sleep."""
    return time.monotonic_ns() // 1_000_000


def wall_ms() -> int:
    """Time since the epoch. This clock can jump."""
    return time.time_ns() // 1_000_000
