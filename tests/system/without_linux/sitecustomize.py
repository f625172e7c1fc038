"""Hides what only Linux has from NoKV's own code, in every Python process that has this directory in PYTHONPATH.

NoKV then binds its portable forms, and any other use of a hidden name or file fails as it would on macOS. Libraries
keep everything. A call of the standard library counts for the code that has made it.
"""

import errno
import os
import resource
import select
import socket
import sys
import sysconfig
import time
from types import ModuleType

NAMES = {
    os: """eventfd eventfd_read eventfd_write EFD_CLOEXEC EFD_NONBLOCK fdatasync posix_fallocate posix_fadvise
        POSIX_FADV_DONTNEED POSIX_FADV_RANDOM POSIX_FADV_WILLNEED sched_getaffinity sched_setaffinity O_DIRECT O_NOATIME
        O_PATH O_TMPFILE pipe2 memfd_create pidfd_open copy_file_range sendfile splice getxattr setxattr""",
    select: "epoll EPOLLIN EPOLLOUT POLLRDHUP",
    time: "CLOCK_BOOTTIME",
    resource: "RUSAGE_THREAD prlimit",
    socket: "TCP_INFO TCP_USER_TIMEOUT SOCK_CLOEXEC SOCK_NONBLOCK SO_PEERCRED",
}
C_FUNCTIONS = {"prctl", "fallocate", "adjtimex"}
DIRECTORIES = ("/proc/", "/sys/")

_STANDARD = sysconfig.get_path("stdlib")


def is_nokv(frame):
    return (frame.f_globals.get("__package__") or "").partition(".")[0] == "nokv"


def is_called_by_nokv():
    """Whether the nearest caller outside the standard library is NoKV. The code of an import counts for itself."""
    frame = sys._getframe(1)
    while frame is not None and frame.f_code.co_name != "_find_and_load":
        file = frame.f_code.co_filename
        is_standard = file.startswith(("<frozen", _STANDARD)) and "-packages" not in file
        if not is_standard and file != __file__:
            return is_nokv(frame)
        frame = frame.f_back
    return False


def hidden(module, name):
    def get(_module):
        if name not in vars(module) or is_nokv(sys._getframe(1)):
            raise AttributeError(name)
        return vars(module)[name]

    return property(get, lambda _module, value: vars(module).update({name: value}))


def refuse_path(path):
    if not isinstance(path, int | None) and f"{os.fsdecode(path)}/".startswith(DIRECTORIES) and is_called_by_nokv():
        raise FileNotFoundError(errno.ENOENT, "hidden by the test", os.fspath(path))


def audit(event, arguments):
    if event in ("open", "os.listdir", "os.scandir"):
        refuse_path(arguments[0])
    elif event == "ctypes.dlsym" and arguments[1] in C_FUNCTIONS and is_called_by_nokv():
        raise AttributeError(arguments[1])


def readlink(path, *, real=os.readlink, **options):
    refuse_path(path)
    return real(path, **options)


for module, names in NAMES.items():
    module.__class__ = type("WithoutLinux", (ModuleType,), {name: hidden(module, name) for name in names.split()})
os.readlink = readlink
sys.addaudithook(audit)
