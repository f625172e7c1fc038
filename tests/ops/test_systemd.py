"""A node runs under every restriction of the systemd unit, which the Debian package installs unchanged."""

import os
import platform
import shlex
import shutil
import socket
import subprocess
import sys
import tempfile
from pathlib import Path
from select import select

import pytest

from tests.ops.sandbox import CALLS, NOT_RESTRICTIONS, RESTRICTIONS, service_of

ROOT = Path(__file__).parents[2]
UNIT = ROOT / "ops/systemd/nokv.service"
UNSHARE = ("unshare", "--mount", "--net")


def test_the_sandbox_of_the_tests_knows_every_restriction_of_the_unit() -> None:
    assert service_of(UNIT).keys() - NOT_RESTRICTIONS == RESTRICTIONS.keys()


@pytest.mark.processes
def test_a_node_starts_serves_and_stops_under_the_restrictions_of_the_unit() -> None:
    if platform.machine() not in CALLS or not all(map(shutil.which, ("unshare", "nsenter", "mount", "ip"))):
        pytest.skip("needs util-linux and iproute2 on x86_64 or aarch64")
    if subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("needs the right to make namespaces")
    with tempfile.TemporaryDirectory(dir="/tmp") as folder, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        state, runtime, settings = Path(folder, "state"), Path(folder, "run"), Path(folder, "nokv.toml")
        state.mkdir(0o700)
        runtime.mkdir(0o700)
        settings.write_text("[node]\nstore_id = 1\nworkers = 1\n")
        systemd.bind(f"{folder}/notify")
        start = service_of(UNIT)["ExecStart"].replace("/etc/nokv/nokv.toml", str(settings))
        _program, *arguments = shlex.split(start.replace("${STATE_DIRECTORY}", str(state)))
        sandbox = (*UNSHARE, sys.executable, "-m", "tests.ops.sandbox", UNIT, folder)
        environ = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "NOTIFY_SOCKET": f"{folder}/notify"}
        environ |= {"STATE_DIRECTORY": str(state), "RUNTIME_DIRECTORY": str(runtime)}

        with subprocess.Popen([*sandbox, sys.executable, "-m", "nokv.cli.node", *arguments], env=environ) as node:
            try:
                while not select([systemd], [], [], 0.1)[0] or b"READY=1" not in systemd.recv(4096):
                    assert node.poll() is None
                beside = ("nsenter", f"--net=/proc/{node.pid}/ns/net", sys.executable, "-m", "nokv.cli.data")
                put = subprocess.run([*beside, "put", "a", "1", "--timeout", "60"], env=environ, check=False)
            finally:
                node.terminate()

    assert (put.returncode, node.returncode) == (0, 0)
