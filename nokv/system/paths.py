"""Tests of paths in which only "no such file" means absent.

`Path.exists`, `Path.is_dir`, `Path.glob` and their relatives in `os.path` report a path as absent after any error, such
as wrong permissions or a failing disk. A program would then call intact data missing, or begin without them.
"""

import os
import stat
from fnmatch import fnmatchcase
from pathlib import Path


def is_missing(path: str | os.PathLike[str]) -> bool:
    """Whether the path certainly does not exist. After any other error, the caller's use of the path reports it."""
    try:
        return not exists(path)
    except OSError:
        return False


def exists(path: str | os.PathLike[str]) -> bool:
    """Whether the path exists. Raises OSError if that is unknown."""
    return _mode(path) is not None


def is_directory(path: str | os.PathLike[str]) -> bool:
    """Whether the path is a directory. Raises OSError if that is unknown."""
    return stat.S_ISDIR(_mode(path) or 0)


def is_file(path: str | os.PathLike[str]) -> bool:
    """Whether the path is a regular file. Raises OSError if that is unknown."""
    return stat.S_ISREG(_mode(path) or 0)


def matching(directory: Path, pattern: str = "*") -> list[Path]:
    """The sorted entries whose names match a pattern of the shell. A missing directory has none. Raises OSError."""
    try:
        names = os.listdir(directory)
    except FileNotFoundError:
        return []
    return [directory / name for name in sorted(names) if fnmatchcase(name, pattern)]


def _mode(path: str | os.PathLike[str]) -> int | None:
    try:
        return os.stat(path).st_mode
    except FileNotFoundError:
        return None
