"""The client on Windows and macOS, where packages and modules that only nodes need are missing."""

import errno
import os
import runpy
import subprocess
import sys
import tomllib
from email import message_from_bytes
from pathlib import Path
from zipfile import ZipFile

import pytest
from packaging.requirements import Requirement

from nokv.cli.common.entry import is_closed_pipe
from nokv.system.support import NODE_MODULES
from nokv.testing import LocalCluster
from tests.client.fakes.fake_nodes import FakeNodes
from tests.client.package.imports import client_imports

ROOT = Path(__file__).parents[3]

CLIENT = """
# These modules of the standard library choose their imports by os.name, which stays "posix" here.
import asyncio, os, pathlib, shutil, socket, subprocess, sys, threading

missing = set(sys.argv[2].split(","))
for name in missing:
    sys.modules.pop(name, None)
for name in ("fork", "register_at_fork", "getuid", "geteuid", "sched_getaffinity", "eventfd", "uname"):
    delattr(os, name)
del socket.AF_UNIX


class Missing:
    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] in missing:
            raise ModuleNotFoundError(name)


sys.meta_path.insert(0, Missing())
import nokv

for name in dir(nokv):
    getattr(nokv, name)
with nokv.Client(sys.argv[1]) as db:
    db.put_many({b"a": b"1", b"z": b"1"})
    print(db.run(lambda tx: tx.get(b"a")))

from nokv.testing import MemoryClient

with MemoryClient() as db:
    db.put(b"a", b"2")
    print(db.get(b"a"))
"""
UNIX_ONLY = ("fcntl", "grp", "posix", "pty", "pwd", "resource", "syslog", "termios", "tty")


def packages(system: str) -> set[str]:
    """The packages that NoKV requires on a system."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    required = [Requirement(text) for text in project["dependencies"]]
    return {one.name for one in required if one.marker is None or one.marker.evaluate({"sys_platform": system})}


@pytest.mark.slow
@pytest.mark.parametrize("system", ["win32", "darwin"])
def test_the_client_needs_only_the_packages_that_its_system_has(nodes: FakeNodes, system: str) -> None:
    missing = {name.replace("-", "_") for name in packages("linux") - packages(system)}
    assert {"google_crc32c", "lmdb", "uvloop"} <= missing
    command = [sys.executable, "-c", CLIENT, nodes.url, ",".join((*missing, *UNIX_ONLY))]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert (done.stdout, done.stderr) == ("b'1'\nb'2'\n", "")


def modules(system: str) -> set[str]:
    """The top-level modules that an installation of NoKV has on Windows or macOS."""
    installed = {"zmq" if name == "pyzmq" else name for name in packages(system)}
    return {"nokv", *installed, *sys.stdlib_module_names} - set(UNIX_ONLY)


@pytest.mark.slow
def test_no_path_of_the_client_or_of_a_command_imports_a_package_that_windows_lacks() -> None:
    """The exceptions are documented, and `nokv queue metrics` names its package."""
    present = modules("win32")
    lacking = {(file.name, name) for file, names in client_imports().items() for name in names - present}
    assert lacking == {
        ("otel.py", "opentelemetry"),
        ("prometheus.py", "prometheus_client"),
        ("queue_reports.py", "prometheus_client"),
    }


ONLY_MODULES = """
import sys


class Missing:
    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] not in {present} and not name.startswith("_sysconfigdata"):
            raise ModuleNotFoundError(f"No module named {{name!r}}", name=name)


sys.meta_path.insert(0, Missing())
"""


@pytest.mark.slow
@pytest.mark.processes
def test_every_command_works_in_a_terminal_with_the_packages_of_macos(tmp_path: Path) -> None:
    present = {*modules("darwin"), *UNIX_ONLY, "app"}
    (tmp_path / "sitecustomize.py").write_text(ONLY_MODULES.format(present=present))
    environment = {**os.environ, "PYTHONPATH": str(tmp_path)}

    with LocalCluster(1, 1) as cluster:
        command = [sys.executable, ROOT / "ops/windows/checks.py", cluster.url, "terminal"]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stdout + done.stderr


def test_the_client_asks_for_no_more_sockets_than_its_libzmq_allows() -> None:
    code = (
        "import zmq; get = zmq.Context.get; "
        "zmq.Context.get = lambda self, option: 16_383 if option == zmq.SOCKET_LIMIT else get(self, option); "
        "from nokv.client.connections.zmq_socket import shared_context; print(shared_context().get(zmq.MAX_SOCKETS))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False, timeout=60)
    assert (done.stdout, done.stderr) == ("16383\n", "")


# ---- wheels ---------------------------------------------------------------------------------------------------------


def test_the_wheel_for_windows_and_macos_requires_the_packages_of_the_client(tmp_path: Path) -> None:
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    wheel = tmp_path / "nokv-1-py3-none-any.whl"
    with ZipFile(wheel, "w") as file:
        lines = [f"Requires-Dist: {Requirement(text)}\n" for text in dependencies]
        file.writestr("nokv-1.dist-info/METADATA", "".join(["Name: nokv\n", *lines, "\nRequires-Dist: no\n"]))
        file.writestr("nokv-1.dist-info/WHEEL", "Wheel-Version: 1.0\nTag: py3-none-any\n")
        file.writestr("nokv-1.dist-info/RECORD", "")
    path = runpy.run_path(str(ROOT / "ops/wheel/release.py"))["client_wheel"](wheel)
    with ZipFile(path) as file:
        metadata = message_from_bytes(file.read("nokv-1.dist-info/METADATA"))
        tags = message_from_bytes(file.read("nokv-1.dist-info/WHEEL")).get_all("Tag")
    assert path.name == f"nokv-1-py3-none-{'.'.join(tag.removeprefix('py3-none-') for tag in tags)}.whl"
    assert {Requirement(text).name for text in metadata.get_all("Requires-Dist")} == packages("win32")
    assert packages("win32") == packages("darwin")


@pytest.fixture(scope="module")
def wheels(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder with the wheels of a release."""
    folder = tmp_path_factory.mktemp("wheels")
    done = subprocess.run(
        [sys.executable, ROOT / "ops/wheel/release.py", folder], capture_output=True, text=True, check=False
    )
    if done.returncode and "No matching distribution found for hatchling" in done.stderr:
        pytest.skip("no package index can be reached")
    assert done.returncode == 0, done.stderr
    return folder


@pytest.mark.soak
@pytest.mark.xdist_group("wheels")
@pytest.mark.parametrize(
    "platform",
    [
        "win_amd64",
        pytest.param("macosx_11_0_arm64", marks=pytest.mark.soak),
        pytest.param("macosx_11_0_x86_64", marks=pytest.mark.soak),
    ],
)
def test_pip_on_linux_downloads_the_client_for_other_systems(wheels: Path, tmp_path: Path, platform: str) -> None:
    command = [sys.executable, "-m", "pip", "download", "--quiet", "--find-links", wheels, "--dest", tmp_path]
    options = ["--platform", platform, "--python-version", "3.15", "--only-binary=:all:", "nokv"]
    done = subprocess.run([*command, *options], capture_output=True, text=True, check=False, timeout=120)
    assert done.returncode == 0, done.stderr
    names = {path.name.partition("-")[0] for path in tmp_path.iterdir()}
    rich_dependencies = "markdown_it_py", "mdurl", "pygments"
    assert names == {"nokv", *packages("win32"), *rich_dependencies}


@pytest.mark.soak
@pytest.mark.xdist_group("wheels")
@pytest.mark.parametrize("platform", ["macosx_12_0_arm64", "macosx_12_0_x86_64"])
def test_each_package_of_a_node_has_a_wheel_for_macos(wheels: Path, tmp_path: Path, platform: str) -> None:
    command = [sys.executable, "-m", "pip", "download", "--quiet", "--find-links", wheels, "--dest", tmp_path]
    options = ["--platform", platform, "--python-version", "3.15", "--only-binary=:all:", "nokv[node]"]
    done = subprocess.run([*command, *options], capture_output=True, text=True, check=False, timeout=120)
    assert done.returncode == 0, done.stderr
    assert {path.name.partition("-")[0] for path in tmp_path.iterdir()} >= {"nokv", *NODE_MODULES}


@pytest.mark.parametrize("system", ["win32", "linux"])
def test_an_invalid_argument_means_a_closed_pipe_only_on_windows(system: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", system)
    closed = [is_closed_pipe(OSError(number, "")) for number in (errno.EPIPE, errno.EINVAL, errno.ENOSPC)]
    assert closed == [True, system == "win32", False]


@pytest.mark.parametrize("system", ["win32", "darwin"])
def test_nokv_node_names_the_alternatives_where_it_cannot_run(system: str) -> None:
    code = f"import sys; sys.platform = {system!r}; sys.modules['lmdb'] = None; from nokv.cli.linux_only import main"
    done = subprocess.run([sys.executable, "-c", f"{code}; main()"], capture_output=True, text=True, timeout=60)
    assert done.returncode == 2
    assert "needs Linux" in done.stderr and "container" in done.stderr
    assert ("nokv[node]" in done.stderr) == (system == "darwin")


def test_the_extra_for_macos_has_the_packages_that_linux_installs_for_nodes() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extra = [Requirement(text) for text in project["optional-dependencies"]["node"]]
    of_linux = [one for one in map(Requirement, project["dependencies"]) if one.marker is not None]

    assert [(one.name, one.specifier) for one in extra] == [(one.name, one.specifier) for one in of_linux]
    assert tuple(one.name.replace("-", "_") for one in extra) == NODE_MODULES
    assert all(one.marker.evaluate({"sys_platform": "darwin"}) for one in extra)
    assert not any(one.marker.evaluate({"sys_platform": "win32"}) for one in extra)


@pytest.mark.parametrize("name", ["LocalCluster", "LocalNode", "Harness"])
def test_real_test_clusters_name_the_alternatives_where_they_cannot_run(name: str) -> None:
    missing = dict.fromkeys(("psutil", "lmdb", "google_crc32c", "fcntl"))
    code = f"import sys, asyncio, zmq; sys.platform = 'darwin'; sys.modules.update({missing}); import nokv.testing"
    command = [sys.executable, "-c", f"{code}; nokv.testing.{name}"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    message = done.stderr.splitlines()[-2]  # in the last line, Python names the lazy import
    assert "need Linux: use MemoryClient" in message
    assert "nokv[node]" in message
