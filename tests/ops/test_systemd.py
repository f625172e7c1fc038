"""A node and its backup run under every restriction of the systemd units, which the Debian package installs."""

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
from string import Template

import pytest

from tests.ops.sandbox import CALLS, NOT_RESTRICTIONS, RESTRICTIONS, service_of
from tests.processes.waiting import wait_until

ROOT = Path(__file__).parents[2]
UNIT = ROOT / "ops/systemd/nokv.service"
FOLLOWER, PRUNING = UNIT.with_stem("nokv-backup"), UNIT.with_stem("nokv-backup-prune")
NODE = (sys.executable, "-m", "nokv.cli.node")
UNSHARE = ("unshare", "--mount", "--net")


def test_the_sandbox_of_the_tests_knows_every_restriction_of_the_unit() -> None:
    assert service_of(UNIT).keys() - NOT_RESTRICTIONS == RESTRICTIONS.keys()


@pytest.mark.parametrize("unit", [FOLLOWER, PRUNING], ids=lambda unit: unit.stem)
def test_the_backup_has_the_restrictions_of_a_node(unit: Path) -> None:
    assert service_of(unit).keys() - NOT_RESTRICTIONS == RESTRICTIONS.keys() - {"LimitNOFILE"}


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd is not installed")
def test_the_units_of_the_backup_are_valid(tmp_path: Path) -> None:
    for unit in UNIT.parent.glob("nokv-backup*"):
        (tmp_path / unit.name).write_text(unit.read_text().replace("/usr/bin/nokv-node", sys.executable))
    done = subprocess.run(
        ["systemd-analyze", "verify", *tmp_path.iterdir()], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0 and "nokv-backup" not in done.stderr, done.stderr


def follow_and_prune(node_pid: int, folder: str) -> None:
    """Run the commands of both units beside a node, with the variables of backup.env."""
    lines = UNIT.with_name("backup.env").read_text().splitlines()
    environ = dict(line.split("=", 1) for line in lines if line and not line.startswith("#"))
    environ |= {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "TMPDIR": "/var/tmp"}
    environ |= {"BACKUP_LOCATION": f"{folder}/live", "BACKUP_OPTIONS": ""}

    def command(unit: Path) -> list[str]:
        _program, *arguments = Template(service_of(unit)["ExecStart"]).substitute(environ).split()
        beside = ("nsenter", f"--net=/proc/{node_pid}/ns/net", "unshare", "--mount")
        return [*beside, sys.executable, "-m", "tests.ops.sandbox", str(unit), folder, *NODE, *arguments]

    def is_restorable() -> bool:
        return subprocess.run([*NODE, "backup", f"{folder}/live", "--verify"], check=False).returncode == 0

    with subprocess.Popen(command(FOLLOWER), env=environ) as follower:
        try:
            wait_until(is_restorable, "the first base")
            subprocess.run(command(PRUNING), env=environ, check=True)  # the backup is younger than BACKUP_KEEP
            environ["BACKUP_KEEP"] = "1s"
            subprocess.run(command(PRUNING), env=environ, check=True)
        finally:
            follower.terminate()
    assert follower.returncode == 0 and is_restorable()


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("with_backup", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_a_node_starts_serves_and_stops_under_the_restrictions_of_the_unit(with_backup: bool) -> None:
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

        with subprocess.Popen([*sandbox, *NODE, *arguments], env=environ) as node:
            try:
                while not select([systemd], [], [], 0.1)[0] or b"READY=1" not in systemd.recv(4096):
                    assert node.poll() is None
                beside = ("nsenter", f"--net=/proc/{node.pid}/ns/net", sys.executable, "-m", "nokv.cli.data")
                put = subprocess.run([*beside, "put", "a", "1", "--timeout", "60"], env=environ, check=False)
                if with_backup:
                    follow_and_prune(node.pid, folder)
            finally:
                node.terminate()

    assert (put.returncode, node.returncode) == (0, 0)
