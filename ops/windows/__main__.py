"""Runs the client for Windows under Wine, against nodes of this checkout on Linux.

    python -m ops.windows [--commit COMMIT | --wheel FILE]

The program needs Debian's packages wine and wine64, and micromamba, which installs conda-forge's CPython for Windows.
It downloads and installs the wheel as the manual describes it for a machine without a package index. Everything is
installed in a temporary directory. conda-forge has no Python 3.15 for Windows, so the program tests a copy of the wheel
that it has adapted to Python 3.14.

Wine runs the real Python and the real libzmq of Windows, but its sockets, files and consoles are those of Wine.
"""

import os
import platform
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from msgspec import Struct

from nokv.testing import LocalCluster
from ops.cluster_tests.program import Log, Program, Skipped, execute
from ops.windows import backport
from ops.windows.checks import CHECKS

ROOT: Final = Path(__file__).parents[2]
CHECKS_FILE: Final = Path(__file__).with_name("checks.py")

DISABLED_LIBRARIES: Final = "mscoree,mshtml,wbemprox,winedbg.exe,winemenubuilder.exe="
"""Wine would offer to download .NET and a browser, crash in the WMI query of `platform`, wait in its debugger after a
crash, and write menu entries."""

SITECUSTOMIZE: Final = "python/Lib/sitecustomize.py"
WITHOUT_COPY_FILE: Final = "import _winapi\n\ndel _winapi.CopyFile2\n"
"""Wine 8 lacks this function, which `venv` would call through `shutil`."""

WITHOUT_TCP_MAXRT: Final = """\
import zmq

set_option = zmq.Socket.setsockopt


def set_unless_missing(socket, option, value):
    if option != zmq.TCP_MAXRT:
        set_option(socket, option, value)


zmq.Socket.setsockopt = set_unless_missing
"""
"""Wine 8 lacks this socket option, which Windows has."""


class Options(Struct, frozen=True):
    """What is tested."""

    commit: str = ""
    wheel: str = ""
    python: str = backport.VERSION


class Report(Struct, frozen=True):
    """The tested wheel, and the checks by their results."""

    wheel: str
    succeeded: list[str]
    failed: list[str]

    @property
    def passed(self) -> bool:
        return not self.failed


class Wine:
    """A Windows of its own, in a directory."""

    def __init__(self, directory: Path, log: Log) -> None:
        self._directory = directory
        self._log = log
        inherited = {
            name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "PIP", "NOKV"))
        }
        self._environment = {
            **inherited,
            "WINEPREFIX": str(directory / "wine"),
            "WINEDEBUG": "-all",
            "WINEDLLOVERRIDES": DISABLED_LIBRARIES,
            "LC_ALL": "C.UTF-8",
            "DISPLAY": "",
        }

    def call(self, *command: str | Path) -> int:
        """Run a program of Windows, log its output, and return its exit code."""
        # Python cannot start under Wine if a standard stream is a file, so all of them are pipes.
        with subprocess.Popen(
            ["wine", *command],
            cwd=self._directory,
            env=self._environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
        ) as process:
            assert process.stdout is not None
            for line in process.stdout:
                self._log(line.rstrip())
        return process.returncode

    def run(self, *command: str | Path) -> None:
        """As `call`, but raise CalledProcessError if the program fails."""
        if code := self.call(*command):
            raise subprocess.CalledProcessError(code, command)

    def start(self) -> None:
        """Start Wine's services. They would otherwise start with each program, and keep its pipes open."""
        (self._directory / "wine").mkdir()
        self._run_quietly("wineserver", "--persistent")
        self._run_quietly("wine", "winecfg", "-v", "win10")

    def stop(self) -> None:
        """End all processes of this Windows."""
        for option in ("--kill", "--wait"):
            subprocess.run(["wineserver", option], env=self._environment, check=False)

    def _run_quietly(self, *command: str) -> None:
        nowhere = subprocess.DEVNULL
        subprocess.run(command, env=self._environment, stdin=nowhere, stdout=nowhere, stderr=nowhere, check=True)


@contextmanager
def running_wine(directory: Path, log: Log) -> Iterator[Wine]:
    """A Wine whose processes end with the block."""
    wine = Wine(directory, log)
    try:
        wine.start()
        yield wine
    finally:
        wine.stop()


def run(options: Options, log: Log) -> Report:
    """Install the client, and run all checks.

    Raises:
        Skipped: this machine cannot run Wine or micromamba.
        CalledProcessError: the installation has failed.
    """
    _check_machine()
    with tempfile.TemporaryDirectory(prefix="nokv-windows-") as name, running_wine(Path(name), log) as wine:
        directory = Path(name)
        wheel = Path(options.wheel).absolute() if options.wheel else _build_wheel(options.commit, directory)
        if options.python == backport.VERSION:
            wheel = backport.adapted_wheel(wheel, directory / "adapted")
        log(f"installing {wheel.name} for Python {options.python}")
        python = _install_python(wine, options.python, directory)
        _install(wine, python, options.python, str(wheel), directory)
        (directory / SITECUSTOMIZE).write_text(WITHOUT_COPY_FILE + WITHOUT_TCP_MAXRT)

        results = {}
        with LocalCluster(1, 1, curve=True) as cluster:
            log("with CURVE:")
            results["curve"] = wine.call(python, CHECKS_FILE, cluster.url, "blocking", "asynchronous") == 0
        with LocalCluster(1, 2) as cluster:
            log("without CURVE:")
            url = cluster.url.replace("127.0.0.1", "localhost")
            for check in CHECKS:
                if check == "uvicorn":  # the last check, so that the others have only the declared dependencies
                    _install(wine, python, options.python, "uvicorn", directory)
                results[check] = wine.call(python, CHECKS_FILE, url, check) == 0
    succeeded = [check for check, has_passed in results.items() if has_passed]
    return Report(wheel.name, succeeded, [check for check in results if check not in succeeded])


def _check_machine() -> None:
    if platform.machine() != "x86_64":
        raise Skipped(f"Python for Windows needs an x86_64 machine, not {platform.machine()}")
    if shutil.which("wine") is None:
        raise Skipped("Wine is missing: apt install wine wine64")
    if shutil.which("micromamba") is None:
        raise Skipped("micromamba is missing: it installs conda-forge's Python for Windows")


def _build_wheel(commit: str, directory: Path) -> Path:
    """Build the release of a commit or of the working tree. Returns the wheel for Windows."""
    source = ROOT
    if commit:
        source = directory / "source"
        source.mkdir()
        archive = subprocess.run(["git", "archive", commit], cwd=ROOT, stdout=subprocess.PIPE, check=True)
        subprocess.run(["tar", "-x", "-C", source], input=archive.stdout, check=True)
    _run_tool(sys.executable, source / "ops/wheel/release.py", directory / "dist")
    (wheel,) = directory.glob("dist/*win_amd64*.whl")
    return wheel


def _install_python(wine: Wine, version: str, directory: Path) -> Path:
    """Returns the interpreter of a new virtual environment."""
    base = directory / "python"
    create = "micromamba", "create", "--yes", "--quiet", "--prefix", base, "--platform", "win-64"
    _run_tool(*create, "--override-channels", "--channel", "conda-forge", f"python={version}")
    (directory / SITECUSTOMIZE).write_text(WITHOUT_COPY_FILE)
    wine.run(base / "python.exe", "-m", "venv", "venv")
    return directory / "venv/Scripts/python.exe"


def _install(wine: Wine, python: Path, version: str, package: str, directory: Path) -> None:
    """Download a package with its dependencies on Linux, and let the pip of Windows install them."""
    download = sys.executable, "-m", "pip", "download", "--quiet", "--dest", directory / "packages"
    _run_tool(*download, "--platform", "win_amd64", "--python-version", version, "--only-binary=:all:", package)
    install = python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"
    wine.run(*install, "--no-index", "--find-links", "packages", Path(package).name.partition("-")[0])


def _run_tool(*command: str | Path) -> None:
    subprocess.run(command, stdout=sys.stderr, check=True)


PROGRAM: Final = Program(
    "nokv.windows.v1",
    Options,
    run,
    __doc__,
    {
        "commit": {"help": "test the client of this commit instead of the working tree"},
        "wheel": {"help": "test this wheel for Windows, as ops/wheel/release.py builds it", "metavar": "FILE"},
        "python": {"help": "the version of Python for Windows; from 3.15 on, the wheel is tested unchanged"},
    },
)

if __name__ == "__main__":
    sys.exit(execute("python -m ops.windows", PROGRAM, sys.argv[1:]))
