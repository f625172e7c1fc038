"""The run directory of a running node: sockets, pid file, status files and effective configuration.

- The directory is private (mode 0700, owned by this user, no symbolic link), because a process that can open the
  router's socket can act as a worker.
- It is not inside the data directory, because the path of a Unix socket has at most UNIX_PATH_BYTES_MAX bytes.
"""

import fcntl
import hashlib
import os
import stat
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from nokv.config import (
    COMPACTION_TURN_NAME,
    LINK_NAME,
    ORACLE_LINK_NAME,
    ROUTERS_MAX,
    ConfigError,
    link_name,
)
from nokv.node import runtime_settings
from nokv.runtime.installation import CODE_NAME
from nokv.runtime.installation import PID_NAME as PID_NAME
from nokv.runtime.process import ORIGINS_NAME
from nokv.runtime.text_files import is_utf8
from nokv.status import status_file
from nokv.storage.datadir import FOUND_FILE, JOIN_FILE
from nokv.system.sockets import UNIX_PATH_BYTES_MAX

EFFECTIVE_NAME: Final = "effective.json"


def choose(run_dir: str, data_dir: Path, environ: Mapping[str, str]) -> Path:
    """The path of the run directory: as configured, else below $RUNTIME_DIRECTORY or the temporary directory.

    The default name is derived from the data directory, so that a second node on the same data finds the directory in
    use.

    Raises:
        ConfigError: the configured path is too long for a socket.
    """
    if run_dir:
        path = Path(run_dir).absolute()
        if not _fits(path):
            reason = f"{path} is too long for a socket, whose limit is {UNIX_PATH_BYTES_MAX} bytes: set a shorter path"
            raise ConfigError("node.run_dir", reason)
        return path
    name = hashlib.blake2b(os.fsencode(data_dir.absolute()), digest_size=5).hexdigest()
    runtime = environ.get("RUNTIME_DIRECTORY", "").partition(":")[0]
    candidates = [Path(base) / f"nokv-{name}" for base in (runtime, tempfile.gettempdir(), "/tmp") if base]
    for path in candidates:
        if _fits(path) and is_utf8(str(path)):
            return path
    raise ConfigError("node.run_dir", "no temporary directory has a path short enough for a socket: set a short path")


def make(path: Path) -> int:
    """Create the directory, or take over one that an earlier run left, and lock it. Returns the descriptor that holds
    the lock.

    Raises:
        ConfigError: the directory cannot be created, is in use by another node, or is accessible to other users.
    """
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        found = path.lstat()
    except OSError as error:
        raise ConfigError("node.run_dir", f"{path}: {error.strerror}") from error
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.geteuid():
        raise ConfigError("node.run_dir", f"{path} is not a directory of user {os.geteuid()}")
    if stat.S_IMODE(found.st_mode) & 0o077:
        raise ConfigError("node.run_dir", f"{path} is accessible to other users: chmod 700 {path}")
    handle = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        # The lock also stops cleaners of temporary files from deleting the directory.
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(handle)
        raise ConfigError("node.run_dir", f"{path} is in use by another node: {error.strerror}") from error
    for name in (runtime_settings.FILE_NAME, FOUND_FILE, JOIN_FILE):
        (path / name).unlink(missing_ok=True)  # left by a run that was killed
    return handle


def clear(path: Path) -> None:
    """Remove the node's files from the run directory, and the directory if it is then empty."""
    links = map(link_name, range(ROUTERS_MAX))
    own = EFFECTIVE_NAME, ORIGINS_NAME, PID_NAME, CODE_NAME, COMPACTION_TURN_NAME, FOUND_FILE, JOIN_FILE
    for name in (*own, *links, ORACLE_LINK_NAME, runtime_settings.FILE_NAME):
        (path / name).unlink(missing_ok=True)
    status_file.clear(path)
    with suppress(OSError):  # the directory contains files of other programs
        path.rmdir()


def _fits(path: Path) -> bool:
    return len(os.fsencode(path / LINK_NAME)) <= UNIX_PATH_BYTES_MAX
