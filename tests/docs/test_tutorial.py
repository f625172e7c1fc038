"""The tutorial works as it is written, with real nodes and servers, and builds the service of ops/examples/shop.

- A Python block names its file in its first line. Its definitions replace those of the same name, or are added.
- A shell block after "In terminal N:" replaces the program that runs in that terminal.
- The commands of `console` blocks run in one shell. Commands that only read are repeated until they print the output.
- It also runs as on a Mac: in an interactive zsh, and without what only Linux has.
"""

import ast
import fnmatch
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from nokv.testing.ports import PortLease
from tests.docs.pages import ROOT, Block, blocks, console_steps, glob_of, prose, read, spaced
from tests.processes.waiting import wait_until
from tests.system.portable import FORMS

PAGES = [
    f"docs/tutorial/{page}"
    for page in ("README.md", *re.findall(r"^\| \d\. \[.*?\]\((.*?)\)", prose("docs/tutorial/README.md"), re.MULTILINE))
]
PORTS = ("6658", "6659", "6668", "6669", "6678", "6679", "8000", "8001")
READING = ("get ", "nokv-node status")
SHELLS = {"linux": ["bash"], "portable": ["zsh", "--no-rcs", "--interactive", "--no-zle", "--no-monitor"]}
END = "-- end of the output --"


def name_of(statement: ast.stmt) -> str:
    match statement:
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
            return statement.name
        case ast.Assign():
            return ast.unparse(statement.targets[0])
        case ast.ImportFrom():
            return f"from {'.' * statement.level}{statement.module or ''}"
    return ast.unparse(statement).partition("\n")[0]


def definitions(source: str) -> dict[str, str]:
    """The statements of a module by their names, without comments and docstrings."""
    tree = ast.parse(source)
    for node in ast.walk(tree):
        if isinstance(body := getattr(node, "body", None), list):
            body[:] = [one for one in body if not (isinstance(one, ast.Expr) and isinstance(one.value, ast.Constant))]
    return {name_of(statement): ast.unparse(statement) for statement in tree.body}


def edit(directory: Path, block: Block) -> None:
    """Apply a Python block as a reader does: a new definition goes above the next one that is replaced."""
    path = directory / block.text.partition("\n")[0].removeprefix("# ")
    old, new = definitions(path.read_text()) if path.exists() else {}, definitions(block.text)
    order, waiting = list(old), []
    for name in new:
        if name in old:
            order[order.index(name) : order.index(name)], waiting = waiting, []
        else:
            waiting.append(name)
    path.parent.mkdir(exist_ok=True)
    path.write_text("".join(f"{(old | new)[name]}\n" for name in order + waiting))


class Terminals:
    """The terminals of a reader, with free ports instead of those of the pages."""

    def __init__(self, directory: Path, ports: tuple[int, ...], stack: ExitStack, form: str) -> None:
        self.directory, self.ports, self.stack = directory, dict(zip(PORTS, map(str, ports), strict=True)), stack
        self.environment = {
            **os.environ,
            **FORMS[form],
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "NOKV_URL": self.filled("nokv://127.0.0.1:6658"),
            "NOKV_LISTEN__CLIENT": self.filled("127.0.0.1:6658"),
            "NOKV_LISTEN__PEER": self.filled("127.0.0.1:6659"),
        }
        self.programs: dict[str, subprocess.Popen[str]] = {}
        self.shell = self._start(SHELLS[form], stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def filled(self, text: str) -> str:
        return re.sub(rf"\b({'|'.join(PORTS)})\b", lambda found: self.ports[found[0]], text)

    def _start(self, command: list[str], **streams: int) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            command, cwd=self.directory, env=self.environment, text=True, start_new_session=True, **streams
        )
        self.stack.enter_context(process)
        self.stack.callback(kill_group, process.pid)
        return process

    def replace_program(self, terminal: str, block: Block) -> None:
        *preparation, command = self.filled(block.text).splitlines()
        if earlier := self.programs.get(terminal):
            earlier.terminate()
            earlier.wait()
        self.programs[terminal] = self._start(["bash", "-c", "\n".join([*preparation, f"exec {command}"])])
        if port := command.partition("--port ")[2]:
            wait_until(lambda: accepts(int(port)), f"{command} to listen")

    def output_of(self, command: str) -> str:
        print(f"{self.filled(command)}\nprintf '\\n%s\\n' '{END}'", file=self.shell.stdin, flush=True)
        return spaced("".join(iter(lambda: self.shell.stdout.readline() or f"{END}\n", f"{END}\n")))

    def check(self, command: str, expected: str) -> None:
        pattern = glob_of(spaced(self.filled(expected)))
        if command.startswith(READING):
            wait_until(lambda: fnmatch.fnmatchcase(self.output_of(command), pattern), f"{command} to print {expected}")
        else:
            shown = self.output_of(command)
            assert fnmatch.fnmatchcase(shown, pattern), f"{command} printed\n{shown}"


def accepts(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def kill_group(pid: int) -> None:
    with suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


@pytest.fixture(params=FORMS)
def terminals(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Terminals]:
    if not shutil.which(SHELLS[request.param][0]):
        pytest.skip(f"{SHELLS[request.param][0]} is not installed")
    with closing(PortLease(len(PORTS))) as lease, ExitStack() as stack:
        yield Terminals(tmp_path, lease.ports, stack, request.param)


@pytest.mark.slow
@pytest.mark.processes
def test_each_step_prints_what_the_tutorial_shows(terminals: Terminals) -> None:
    for page in PAGES:
        for block in blocks(page, "python", "sh", "console"):
            if block.language == "python":
                edit(terminals.directory, block)
            elif block.language == "console":
                for command, expected in console_steps(block):
                    terminals.check(command, expected)
            elif terminal := re.search(r"In\sterminal\s(\d):\s*$", "\n".join(read(page).split("\n")[: block.line - 2])):
                terminals.replace_program(terminal[1], block)


@pytest.mark.parametrize("page", ["README.md", "docs/README.md", "docs/installation.md", "docs/quickstart.md", *PAGES])
def test_the_first_commands_mean_the_same_in_an_interactive_zsh(page: str) -> None:
    """It has no comments, refuses a pattern that matches no file, and lists more than process ids for `jobs -p`."""
    commands = [line for block in blocks(page, "sh") for line in block.text.splitlines()]
    commands += [command for block in blocks(page, "console") for command, _output in console_steps(block)]

    unquoted = [re.sub(r"""'[^']*'|"(\\.|[^"])*"|\$!""", "", command) for command in commands]

    assert [command for command in unquoted if re.search(r"[#\[?*!]|jobs -\w*p", command)] == []


@pytest.mark.parametrize("module", ["store.py", "app.py", "worker.py"])
def test_the_tutorial_builds_the_example_service(module: str, tmp_path: Path) -> None:
    for page in PAGES:
        for block in blocks(page, "python"):
            edit(tmp_path, block)

    built, example = (definitions((root / "shop" / module).read_text()) for root in (tmp_path, ROOT / "ops/examples"))

    differing = {name for name in built | example if built.get(name) != example.get(name)}
    assert differing <= {"export_orders", "import msgspec", "from fastapi.responses"}  # only the example has an export
