"""Builds all files of a release, and tries each as a user would install it.

    DIRECTORY/index       for the package index: the source archive, and the two pure wheels
    DIRECTORY/downloads   the Debian package, the compiled wheels, and the checksums of all files

pip would prefer a compiled wheel, so these stay out of the index. The container image needs Docker, and is not built.
"""

import hashlib
import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Final
from zipfile import ZipFile

from packaging.tags import sys_tags
from packaging.utils import parse_wheel_filename

from nokv.testing.ports import PortLease
from ops.cluster_tests.program import log_to_stderr as log
from ops.release.versions import ROOT, ReleaseError, version_in
from ops.wheel.release import SYSTEMS, client_wheel, compiled_wheel

TOOLS: Final = ("build>=1.2", "twine>=6.1")
MACOS_MIN: Final = "macosx_12_0"

WITH_NODE: Final = """
import nokv
from nokv.testing import LocalCluster

with LocalCluster(1, 1) as cluster, nokv.Client(cluster.url) as db:
    db.put(b"key", b"value")
    assert db.get(b"key") == b"value"
"""
CLIENT_ONLY: Final = """
import importlib.util
from nokv.testing import MemoryClient

assert importlib.util.find_spec("lmdb") is None, "the wheel requires a package of the nodes"
with MemoryClient() as db:
    db.put(b"key", b"value")
    assert db.get(b"key") == b"value"
"""
"""Programs that an installation must run."""


def build(directory: Path, interpreters: Sequence[str]) -> list[Path]:
    """Build and check the files, with a compiled wheel for each interpreter. `directory` appears only if all are right.

    Raises:
        ReleaseError, CalledProcessError: a file cannot be built, or fails its check.
    """
    _check_needs(directory, interpreters)
    with tempfile.TemporaryDirectory(prefix="nokv-release-") as name:
        work = Path(name)
        index, downloads = work / "files/index", work / "files/downloads"
        downloads.mkdir(parents=True)

        wheel = _build_pure_files(index, work)
        _try_wheel(sys.executable, wheel, WITH_NODE, work / "pure")
        _try_client_wheel(next(index.glob(f"*{SYSTEMS[0]}*.whl")), work / "client")
        for number, interpreter in enumerate(interpreters):
            log(f"compiling for {interpreter}")
            _try_wheel(
                interpreter, compiled_wheel(interpreter, wheel, downloads), WITH_NODE, work / f"compiled-{number}"
            )
        _build_debian_package(downloads, work / "debian")

        _write_checksums(work / "files", downloads / "SHA256SUMS")
        shutil.copytree(work / "files", directory, dirs_exist_ok=True)
    return sorted(directory.glob("*/*"))


def _check_needs(directory: Path, interpreters: Sequence[str]) -> None:
    if directory.exists() and (not directory.is_dir() or any(directory.iterdir())):
        raise ReleaseError(f"{directory} is not empty, and older files must not be published: remove it")
    for program in ("dpkg-deb", "micromamba", os.environ.get("CC", "cc"), *interpreters):
        if shutil.which(program) is None:
            raise ReleaseError(f"{program} was not found: install it")


def _build_pure_files(index: Path, work: Path) -> Path:
    """Build the source archive, and the wheels from that archive. Returns the wheel for every system."""
    log("building the source archive and the pure wheels")
    python = _environment(sys.executable, work / "tools", *TOOLS)
    _run(python, "-m", "build", "--outdir", index, ROOT, is_quiet=True)
    (wheel,) = index.glob("*.whl")
    client_wheel(wheel)
    _run(python, "-m", "twine", "check", "--strict", *index.iterdir(), is_quiet=True)

    listed = subprocess.run(["git", "ls-files", "nokv"], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    with ZipFile(wheel) as archive:
        packed = {name for name in archive.namelist() if ".dist-info/" not in name}
    if differing := packed ^ set(listed.splitlines()):
        raise ReleaseError(f"the wheel and the commit have different files, such as {min(differing)}")
    return wheel


def _try_wheel(interpreter: str, wheel: Path, program: str, environment: Path) -> None:
    log(f"installing {wheel.name} in a new environment")
    python = _environment(interpreter, environment, wheel)
    _check_version(python.with_name("nokv"))
    _run(python, "-I", "-c", program)


def _try_client_wheel(wheel: Path, work: Path) -> None:
    """Resolve the dependencies for Windows and macOS, and install the wheel here under a name that pip accepts."""
    log(f"resolving the dependencies of {wheel.name}")
    download = sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check", "--only-binary=:all:"
    for system, extra in (("win_amd64", ""), (f"{MACOS_MIN}_arm64", "[node]"), (f"{MACOS_MIN}_x86_64", "[node]")):
        _run(*download, "--dest", work / system, "--platform", system, f"{wheel}{extra}")
    renamed = work / wheel.name.replace(".".join(SYSTEMS), "any")
    shutil.copy(wheel, renamed)
    _try_wheel(sys.executable, renamed, CLIENT_ONLY, work / "environment")


def _build_debian_package(downloads: Path, unpacked: Path) -> None:
    """The package takes the compiled wheel for this interpreter. If there is none, its build compiles the modules."""
    log("building the Debian package")
    fitting = [one for one in downloads.glob("*.whl") if not parse_wheel_filename(one.name)[-1].isdisjoint(sys_tags())]
    options = ("--wheel", fitting[0]) if fitting else ()
    _run(sys.executable, ROOT / "ops/debian/build.py", downloads, *options, is_quiet=True)
    (package,) = downloads.glob("*.deb")
    _run("dpkg-deb", "--extract", package, unpacked)
    _try_debian_commands(unpacked / "usr/bin", unpacked.with_name("debian-node"))


def _try_debian_commands(commands: Path, work: Path) -> None:
    """Run a node with its gateway from the unpacked package, and store a key. The PATH has no Python."""
    log("starting a node of the Debian package")
    work.mkdir()
    bare = ("env", "--ignore-environment", f"PATH={work}", f"HOME={work}")
    node, data = (*bare, commands / "nokv-node"), (*bare, commands / "nokv")
    _check_version(*node)
    _check_version(*data)
    _check_compiled(*node)

    with closing(PortLease(3)) as lease:
        client, peer, redis = (f"127.0.0.1:{port}" for port in lease.ports)
        addresses = ("--listen", client, "--peer-listen", peer, "--redis", redis)
        settings = ("--workers", "1", "--log-level", "warning", "--set=listen.http=off", "--set=redis.metrics_addr=")
        start = [*node, "start", "--data-dir", work / "data", "--run-dir", work / "run", *addresses, *settings]
        with subprocess.Popen(start, cwd="/") as process:
            try:
                _run(*node, "wait-ready", "--url", f"nokv://{client}", "--timeout", "120", is_quiet=True)
                _run(*data, "put", "--url", f"nokv://{client}", "key", "value")
            finally:
                process.terminate()
    if process.returncode:
        raise ReleaseError(f"the node of the Debian package has ended with exit code {process.returncode}")


def _check_version(*command: str | Path) -> None:
    printed = subprocess.run([*command, "--version"], stdout=subprocess.PIPE, text=True, check=True).stdout
    if version_in(ROOT) not in printed.split():
        raise ReleaseError(f"{command[-1]} prints {printed.strip()!r} instead of the version {version_in(ROOT)}")


def _check_compiled(*command: str | Path) -> None:
    printed = subprocess.run([*command, "version", "--json"], stdout=subprocess.PIPE, check=True).stdout
    if (modules := json.loads(printed)["modules"]) != "compiled":
        raise ReleaseError(f"the modules of {command[-1]} are {modules} instead of compiled")


def _write_checksums(root: Path, path: Path) -> None:
    files = sorted(root.glob("*/*"))
    path.write_text("".join(f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in files))


def _environment(interpreter: str, directory: Path, *packages: str | Path) -> Path:
    """Create a virtual environment with packages, and return its interpreter."""
    python = directory / "bin/python"
    _run(interpreter, "-m", "venv", directory)
    _run(python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-compile", *packages)
    return python


def _run(*command: str | Path, is_quiet: bool = False) -> None:
    """Run a command outside the checkout, so that it cannot import the sources. If it is quiet, its output is shown
    only after a failure."""
    output = subprocess.PIPE if is_quiet else sys.stderr
    done = subprocess.run(command, cwd="/", stdout=output, stderr=subprocess.STDOUT, text=True, check=False)
    if not done.returncode:
        return
    if is_quiet:
        log(done.stdout)
    raise ReleaseError(f"exit code {done.returncode} of {shlex.join(map(str, command))}: its output is above")
