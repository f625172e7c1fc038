"""The clocks of the machine, in milliseconds. Modules without side effects get the time as an argument instead."""

import time


def boot_ms() -> int:
    """Time since boot, including suspension. Leases, deadlines and the ages of status records use this clock."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000


def monotonic_ms() -> int:
    """Time since an arbitrary moment, without suspension."""
    return time.monotonic_ns() // 1_000_000


def wall_ms() -> int:
    """Time since the epoch. This clock can jump."""
    return time.time_ns() // 1_000_000
