"""Imports the last release from git under another name, so that its workers can share a store in memory with ours."""

import re
import sys
from importlib import import_module
from pathlib import Path
from types import ModuleType

from ops.cluster_tests.upgrade.rolling import extract
from ops.release.commits import LAST_RELEASE

NAME = "last_nokv"


def import_last_release(directory: Path) -> ModuleType:
    """The package of the last release, with `recipes` and `testing`. Raises Skipped without the git history."""
    extract(LAST_RELEASE, directory)
    package = (directory / "nokv").rename(directory / NAME)
    for path in package.rglob("*.py"):
        path.write_text(re.sub(r'(?:(?<=from )|(?<=import )|(?<="))nokv(?=\.\w| import)', NAME, path.read_text()))
    sys.path.insert(0, str(directory))
    import_module(f"{NAME}.recipes")
    import_module(f"{NAME}.testing")
    return import_module(NAME)
