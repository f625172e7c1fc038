"""Runs a command under the restrictions of a systemd unit, on a machine where systemd does not run:

    unshare --mount --net python -m tests.ops.sandbox UNIT FOLDER COMMAND...

FOLDER stands for the state and runtime directories. Needs root, to mount.
"""

import ctypes
import errno
import os
import platform
import resource
import socket
import stat
import struct
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

CALLS = {
    "x86_64": {"socket": 41, "personality": 135, "chmod": 90, "fchmod": 91, "fchmodat": 268},
    "aarch64": {"socket": 198, "personality": 92, "fchmod": 52, "fchmodat": 53},
}
"""Numbers of system calls."""
NOT_RESTRICTIONS = {
    *("Type", "NotifyAccess", "TimeoutStartSec", "WatchdogSec", "OOMPolicy", "ExecStart", "ExecReload", "Restart"),
    *("RestartSec", "RestartPreventExitStatus", "KillMode", "TimeoutStopSec", "StateDirectory", "StateDirectoryMode"),
    *("RuntimeDirectory", "RuntimeDirectoryMode", "ConfigurationDirectory", "User", "Environment", "EnvironmentFile"),
}
LOAD, EQUAL, ANY_BIT, RETURN, ALLOW, ERRNO = 0x20, 0x15, 0x45, 0x06, 0x7FFF0000, 0x50000
PR_SET_SECCOMP, PR_CAPBSET_DROP, PR_SET_NO_NEW_PRIVS = 22, 24, 38


def service_of(unit: Path) -> dict[str, str]:
    """The settings of the section [Service]."""
    lines = unit.read_text().partition("[Service]")[2].partition("\n[")[0].splitlines()
    return dict(line.split("=", 1) for line in lines if line and not line.startswith("#"))


def prctl(*arguments: int | bytes) -> int:
    words = [ctypes.c_ulong(one) if isinstance(one, int) else one for one in (*arguments, 0, 0, 0, 0)]
    return ctypes.CDLL(None).prctl(*words[:5])


def filter_call(name: str, argument: int, test: int, values: list[int], *, allow: bool, error: int) -> None:
    """Allow a system call only if its argument matches one of the values, or only if it matches none."""
    number = CALLS[platform.machine()].get(name)
    if number is None:
        return
    unmatched, matched = (ERRNO | error, ALLOW) if allow else (ALLOW, ERRNO | error)
    steps = [(LOAD, 0, 0, 0), (EQUAL, 1, 0, number), (RETURN, 0, 0, ALLOW), (LOAD, 0, 0, 16 + 8 * argument)]
    steps += [(test, len(values) - at, 0, value) for at, value in enumerate(values)]
    steps += [(RETURN, 0, 0, unmatched), (RETURN, 0, 0, matched)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    assert prctl(PR_SET_SECCOMP, 2, struct.pack("HP", len(steps), ctypes.addressof(code))) == 0


def mount(*arguments: str) -> None:
    subprocess.run(["mount", "--no-mtab", *arguments], check=True)


def read_only(*paths: str) -> None:
    for path in filter(os.path.exists, paths):
        if not os.path.ismount(path):
            mount("--rbind", path, path)
        mount("-o", "remount,bind,ro", path)


def hide(*paths: str) -> None:
    """Cover folders with empty ones, unless they contain Python or NoKV, which a package installs in /usr."""
    needed = [Path(one) for one in (sys.prefix, sys.base_prefix, __file__)]
    needed += [one.resolve() for one in needed]  # both a link and its target
    for path in filter(os.path.isdir, paths):
        if any(one.is_relative_to(path) for one in needed):
            read_only(path)
        else:
            mount("-t", "tmpfs", "-o", "ro", "none", path)


def private_devices(_value: str) -> None:
    devices = {name: os.stat(f"/dev/{name}") for name in ("null", "zero", "full", "random", "urandom")}
    mount("-t", "tmpfs", "none", "/dev")
    for name, found in devices.items():
        os.mknod(f"/dev/{name}", found.st_mode, found.st_rdev)


def limit_files(value: str) -> None:
    limit = min(int(value), resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))


def drop_capabilities(_value: str) -> None:
    """The user stays root, because Python may be in root's home, but has no privileges after exec."""
    for capability in range(int(Path("/proc/sys/kernel/cap_last_cap").read_text()) + 1):
        assert prctl(PR_CAPBSET_DROP, capability) == 0


def restrict_families(value: str) -> None:
    families = [getattr(socket, name) for name in value.split()]
    filter_call("socket", 0, EQUAL, families, allow=True, error=errno.EAFNOSUPPORT)


def restrict_suid(_value: str) -> None:
    for name, argument in (("chmod", 1), ("fchmod", 1), ("fchmodat", 2)):
        filter_call(name, argument, ANY_BIT, [stat.S_ISUID | stat.S_ISGID], allow=False, error=errno.EPERM)


RESTRICTIONS: dict[str, Callable[[str], object]] = {
    "PrivateDevices": private_devices,
    "ProtectHome": lambda _: hide("/home", "/root", "/run/user"),
    "ProtectKernelModules": lambda _: hide("/usr/lib/modules"),
    "ProtectKernelTunables": lambda _: read_only("/proc/sys", "/sys"),
    "ProtectControlGroups": lambda _: read_only("/sys/fs/cgroup"),
    "PrivateTmp": lambda _: mount("-t", "tmpfs", "none", "/var/tmp"),  # /tmp has FOLDER, and becomes read-only
    "ProtectSystem": lambda _: read_only("/", "/tmp", "/run"),
    "LimitNOFILE": limit_files,
    "DynamicUser": drop_capabilities,
    "NoNewPrivileges": lambda _: prctl(PR_SET_NO_NEW_PRIVS, 1),
    "RestrictAddressFamilies": restrict_families,
    "RestrictSUIDSGID": restrict_suid,
    "LockPersonality": lambda _: filter_call("personality", 0, EQUAL, [0], allow=True, error=errno.EPERM),
}
"""In the order in which they can be applied."""


def main(unit: str, folder: str, *command: str) -> None:
    service = service_of(Path(unit))
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    mount("--bind", folder, folder)
    for name, restrict in RESTRICTIONS.items():
        if name in service:
            restrict(service[name])
    os.chdir("/")
    os.execvp(command[0], command)


if __name__ == "__main__":
    main(*sys.argv[1:])
