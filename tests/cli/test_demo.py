"""The output of the demo for its user. tests/testing/test_cluster.py runs the demo itself."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from nokv.cli.local.demo import PORT, program, wait_for_interrupt
from nokv.testing.cluster import LocalCluster

ROOT = Path(__file__).parents[2]


def keep_running(monkeypatch: pytest.MonkeyPatch, port: int) -> list[str]:
    """The lines that are printed for a cluster whose nodes end one after the other."""
    running = [1, 2, 3]
    nodes = [
        SimpleNamespace(is_running=lambda number=number: number in running, client_addr=f"127.0.0.1:{port}")
        for number in running
    ]
    a_node_ends = SimpleNamespace(sleep=lambda _seconds: running.pop())
    monkeypatch.setattr("nokv.cli.local.demo.time", a_node_ends)
    said: list[str] = []
    wait_for_interrupt(cast("LocalCluster", SimpleNamespace(nodes=nodes, url="nokv://h")), said.append)
    assert running == []
    return said


def test_demo_with_keep_runs_until_the_last_node_has_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    assert keep_running(monkeypatch, PORT)[0].startswith("running     nokv://h")


@pytest.mark.parametrize(("port", "flag"), [(PORT, ""), (7000, " --url nokv://127.0.0.1:7000")])
def test_the_printed_commands_reach_the_cluster(monkeypatch: pytest.MonkeyPatch, port: int, flag: str) -> None:
    commands = [line.strip() for line in keep_running(monkeypatch, port)[1:]]
    assert [command.partition("/bin/")[2] or command for command in commands] == [
        f"nokv put hello world{flag}",
        f"nokv get hello{flag}",
        f"nokv-node status{flag}",
    ]


def test_a_program_that_the_shell_does_not_find_is_printed_with_its_path(monkeypatch: pytest.MonkeyPatch) -> None:
    own = Path(sys.executable).parent
    monkeypatch.setenv("PATH", "/nowhere")
    assert program("nokv-node") == str(own / "nokv-node")
    monkeypatch.setenv("PATH", str(own))
    assert program("nokv-node") == "nokv-node"


def test_the_demo_installs_no_test_tools(tmp_path: Path) -> None:
    """The programs in the fake environment only record their arguments."""
    (tmp_path / ".venv" / "bin").mkdir(parents=True)
    for name in ("python", "nokv-node", "pytest"):
        file = tmp_path / ".venv" / "bin" / name
        file.write_text(f'#!/bin/sh\necho "{name} $*" >>"{tmp_path}/calls"\n')
        file.chmod(0o755)
    for name in ("run", "pyproject.toml", "constraints.txt"):
        shutil.copy(ROOT / name, tmp_path)

    def calls(task: str) -> list[str]:
        (tmp_path / "calls").write_text("")
        subprocess.run([tmp_path / "run", task], check=True, capture_output=True, env=os.environ)
        lines = (tmp_path / "calls").read_text().splitlines()
        return [line.split()[-1] for line in lines if "compileall" not in line]

    assert calls("demo") == [".[node]", "demo"]
    assert calls("demo") == ["demo"]
    assert calls("test")[0] == ".[dev]"
    assert calls("demo") == ["demo"]
    (tmp_path / "constraints.txt").write_text("ruff==1.0\n")
    assert calls("demo") == [".[node]", "demo"]
