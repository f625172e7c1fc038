"""The examples of the documentation run and print what the pages show.

- All Python blocks of a page run in order, in one namespace.
- `console` blocks have commands after "$ ", and their output. "..." stands for any text.
"""

import fnmatch
import re
import shlex
import urllib.request
from importlib.metadata import entry_points
from pathlib import Path

import pytest

import nokv
from nokv.backup.continuous.metrics import FollowerMetrics
from nokv.cli import data
from nokv.cli import node as node_cli
from nokv.cli.common import entry
from nokv.recipes import Queue, QueueCollector
from nokv.testing.cluster import LocalCluster
from tests.docs.conftest import running
from tests.docs.pages import NAMES, blocks, console_steps, glob_of, prose, spaced

pytest_plugins = ["pytester"]
pytestmark = [pytest.mark.processes, pytest.mark.xdist_group("docs")]

DEFAULT_ADDRESS = "127.0.0.1:6658"
DEFAULT_URL = f"nokv://{DEFAULT_ADDRESS}"
GROUPS = {"nokv": data.data, "nokv-node": node_cli.node}
REDIS_PORT = "port=6380"
FIXTURES = {
    "nokv_memory",
    "nokv_clock",
    "nokv_cluster",
    "nokv_session_cluster",
    "nokv_nodes",
    "nokv_workers",
    "nokv_regions",
}
RUN_BY_PYTEST = {"docs/testing.md": 4, "docs/reference/testing.md": 3}
"""Pages whose examples are tests, and the number of these tests."""
NEEDS_CURVE = "docs/operate/access.md"
HOME = "docs/README.md"
TUTORIAL = "docs/tutorial/"  # see test_tutorial.py
DJANGO = "docs/django.md"  # see tests/django/test_guide.py
PLAIN = [name for name in NAMES if name not in (HOME, NEEDS_CURVE, DJANGO) and not name.startswith(TUTORIAL)]
PLUGIN = (
    ()
    if any(one.value == "nokv.testing.pytest_plugin" for one in entry_points(group="pytest11"))
    else ("-p", "nokv.testing.pytest_plugin")
)


def test_the_example_of_the_home_page_prints_what_the_page_shows(
    node: LocalCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    program, output = blocks(HOME, "python", "text")
    exec(compile(program.text.replace(DEFAULT_URL, node.url), HOME, "exec"), {"__name__": "example"})
    with nokv.Client(node.url) as db:
        db.delete_range(b"")
    assert capsys.readouterr().out == output.text


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")  # earlier tests of the process may have left threads
@pytest.mark.parametrize("name", [name for name in PLAIN if name not in RUN_BY_PYTEST and any(blocks(name, "python"))])
def test_python_examples_run(name: str, node: LocalCluster, request: pytest.FixtureRequest) -> None:
    with nokv.Client(node.url) as db:
        db.delete_range(b"")
    known: dict[str, object] = {"__name__": "example"}
    for block in blocks(name, "python"):
        source = "\n" * (block.line - 1) + block.text.replace(DEFAULT_URL, node.url)
        if REDIS_PORT in source:
            source = source.replace(REDIS_PORT, f"port={request.getfixturevalue('redis_port')}")
        exec(compile(source, name, "exec"), known)


SHARED = """
import pytest
from nokv.testing.harness import Harness
from tests.docs import conftest

@pytest.fixture(scope="session")
def nokv_session_cluster():
    return Harness(conftest.running[0])
"""


@pytest.mark.soak
@pytest.mark.parametrize("name", RUN_BY_PYTEST)
def test_examples_of_tests_pass(name: str, node: LocalCluster, pytester: pytest.Pytester) -> None:
    """The examples share the cluster of this session. The death of a worker is the only fault in them."""
    assert node in running
    pytester.makeini("[pytest]\nasyncio_mode = auto\nasyncio_default_fixture_loop_scope = function\n")
    pytester.makeconftest(SHARED)
    pytester.makepyfile("\n".join(block.text for block in blocks(name, "python")))
    result = pytester.runpytest_inprocess(*PLUGIN, "-p", "no:cacheprovider")
    result.assert_outcomes(passed=RUN_BY_PYTEST[name])


@pytest.mark.parametrize("name", [name for name in PLAIN if any(blocks(name, "console"))])
def test_commands_print_what_the_page_shows(
    name: str, node: LocalCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("NOKV_URL", node.url)
    address = node.nodes[0].client_addr
    for block in blocks(name, "console"):
        for command, expected in console_steps(block):
            program, *arguments = shlex.split(command)
            entry.run(GROUPS[program], program, arguments)
            captured = capsys.readouterr()
            shown = spaced(captured.out + captured.err).replace(node.url, DEFAULT_URL).replace(address, DEFAULT_ADDRESS)
            assert fnmatch.fnmatchcase(shown, glob_of(spaced(expected))), f"{name}: {command} printed\n{shown}"


def test_the_examples_of_access_rights_run_on_a_node_with_curve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The blocks run in their order. Names such as SHOP_KEY stand for public keys."""
    monkeypatch.chdir(tmp_path)
    with LocalCluster(nodes=1, workers=1, regions=1, curve=True) as cluster:
        assert cluster.keys is not None
        real = {
            "nokv-1:6658": cluster.nodes[0].client_addr,
            "/etc/nokv/keys": str(cluster.keys.node_dirs[0]),
            "ops.key": str(cluster.keys.client_file),
            "NODE_KEY": cluster.keys.public[0],
            "OPS_KEY": cluster.keys.client.public.decode(),
        }

        def filled(text: str) -> str:
            return re.sub("|".join(map(re.escape, real)), lambda found: real[found[0]], text)

        for block in blocks(NEEDS_CURVE, "console", "python"):
            if block.language == "python":
                exec(compile(filled(block.text), NEEDS_CURVE, "exec"), {})
                capsys.readouterr()
            for command, expected in console_steps(block):
                program, *arguments = map(filled, shlex.split(command))
                if program == "export":
                    monkeypatch.setenv(*arguments[0].split("=", 1))
                    continue
                entry.run(GROUPS[program], program, arguments)
                captured = capsys.readouterr()
                if arguments[0] == "keygen":
                    real[expected.split()[0]] = captured.out.strip()
                shown, pattern = spaced(captured.out + captured.err), glob_of(spaced(filled(expected)))
                assert fnmatch.fnmatchcase(shown, pattern), f"{command} printed\n{shown}"


def test_metrics_and_paths_that_are_named_exist(node: LocalCluster) -> None:
    def asked(path: str) -> str:
        with urllib.request.urlopen(f"http://{node.nodes[0].http_addr}{path}", timeout=10) as reply:
            return str(reply.read().decode())

    text = "".join(prose(name) for name in NAMES)
    metrics, known = set(re.findall(r"\b(nokv_\w+_\w+)\b(?![.(])", text)), asked("/metrics")
    known += FollowerMetrics().page("/metrics", "").body.decode()
    with nokv.Client(node.url) as db:
        known += "".join(f"# HELP {one.name} " for one in QueueCollector(Queue(db, b"q:", nokv.Raw())).describe())
    assert len(metrics) > 5
    assert {name for name in metrics if f"# HELP {name} " not in known and name not in FIXTURES} == set()
    for path in {"/livez", "/readyz?verbose", *re.findall(r"`(/api/v1/\w+)", text)} - {"/api/v1/stream"}:
        assert asked(path)
