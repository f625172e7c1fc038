"""Installs libraries into a cache directory. Their requirements conflict, so they stay out of the project's .venv."""

import fcntl
import os
import shutil
import subprocess
import sys
import venv
from pathlib import Path
from typing import Literal

from msgspec import Struct

from ops.cluster_tests.program import Skipped, log_to_stderr

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache").absolute() / "nokv" / "redis-programs"


class Libraries(Struct, frozen=True):
    """Packages that are installed together, in the directory `name` of the cache."""

    name: str
    installer: Literal["pip", "npm"]
    packages: str

    def install(self, cache: Path) -> dict[str, str]:
        """Install the packages unless the cache has them. Returns the environment variables that select them.

        Raises:
            Skipped: npm is needed and missing.
            CalledProcessError: the installer has failed.
        """
        if self.installer == "npm" and shutil.which("npm") is None:
            raise Skipped("npm is missing: apt install npm")
        directory = cache / self.name
        directory.mkdir(parents=True, exist_ok=True)
        stamp, wanted = directory / "installed", f"{self.packages}\n{sys.version}\n"
        with stamp.open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if stamp.read_text() != wanted:
                log_to_stderr(f"installing {self.packages} into {directory}")
                self._run_installer(directory)
                stamp.write_text(wanted)
        if self.installer == "npm":
            return {"NODE_PATH": str(directory / "node_modules")}
        return {"PATH": f"{directory / 'bin'}{os.pathsep}{os.environ['PATH']}"}

    def _run_installer(self, directory: Path) -> None:
        if self.installer == "npm":
            command = ["npm", "install", "--prefix", str(directory), "--ignore-scripts", "--no-audit", "--no-fund"]
        else:
            shutil.rmtree(directory / "bin", ignore_errors=True)  # its links may lead to another Python
            venv.create(directory, symlinks=True)
            command = [sys.executable, "-m", "pip", "--python", str(directory / "bin" / "python"), "install"]
            command += ["--upgrade", "--quiet", "--no-compile", "--disable-pip-version-check"]
        subprocess.run([*command, *self.packages.split()], stdout=sys.stderr, check=True)
