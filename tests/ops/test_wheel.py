"""`./run wheel`: modules are compiled unless mypyc would change them, and users see which variant they have."""

import ast
import os
import subprocess
import sys
from functools import cache
from importlib import invalidate_caches
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from zipfile import ZipFile

import pytest

import nokv
from nokv.runtime.variant import COMPILED_LIBRARY, variant
from ops.wheel.modules import CLIENT, COLD, PACKAGES, compiled_modules, python_only
from tests.sim.runner import Job, one

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
HOT = """
client/_async/request_sender client/batching/async_coalescer client/calls/call_context client/connections/async_net
mvcc/key_state mvcc/one_phase mvcc/reader mvcc/records/encoding mvcc/scan mvcc/validate
proto/replication/command proto/frame raft/core raft/log raft/node
router/dispatch router/loop storage/lmdb_engine/engine storage/lmdb_engine/reads storage/wal/log workers/admission
workers/loop workers/replica/proposals workers/replica/replica workers/state/state_machine workers/replica_host
storage/wal/groups storage/wal/records storage/wal/entry_cache storage/keys storage/raft_log storage/sizes/buckets
mvcc/conditions mvcc/evaluate proto/replication/link raft/messages raft/replication raft/peers/progress
region/route_table router/frames router/guard router/link router/queues router/timestamps
workers/base/effects workers/base/meter workers/fairness/arrivals workers/fairness/large_requests
workers/hibernation/hibernation workers/metrics/load_watch workers/region_host workers/replica/lease
workers/replica/pending_sync workers/replica/reads workers/timestamps/write_timestamps workers/transport/connections
workers/policies/contention workers/policies/space workers/policies/timestamps workers/worker_state
workers/transport/raft_sender workers/worker mvcc/footprint raft/sizes status/buckets workers/metrics/key_samples
commits/machine storage/lmdb_engine/writes storage/lmdb_engine/file_format/checksums
workers/transactions/coordinator workers/transactions/relay workers/timestamps/oracle_requests
"""
"""Modules that each request passes through."""
BASE = ast.parse("from msgspec import Struct\nclass Message(Struct): ...")


@cache
def compiled() -> list[str]:
    return compiled_modules(ROOT)


@pytest.mark.parametrize(
    "source",
    [
        "class Peer(Struct, frozen=True): ...",
        "class Peer(msgspec.Struct): ...",
        "class Peer(Struct, Generic[T]): ...",
        "class Peer(Message): ...",
        "class Peer(Base, gc=False): ...",
        "class Peer(bytes): ...",
        "@dataclass\nclass Peer:\n    id: Final[int]",
    ],
)
def test_a_module_with_a_class_that_mypyc_would_change_stays_python(source: str) -> None:
    source = f"import msgspec\nfrom msgspec import Struct\nfrom nokv.messages import Message\n{source}"
    trees = {
        "nokv.one": ast.parse(source),
        "nokv.messages": ast.parse("from nokv.base import Message"),
        "nokv.base": BASE,
    }
    assert python_only(trees, trees.keys()) == {"nokv.one", "nokv.base"}


@pytest.mark.parametrize(
    "bases", ["", "()", "(ABC, metaclass=ABCMeta)", "(NamedTuple)", "(IntEnum)", "(ValueError)", "(Reader, Protocol)"]
)
def test_other_modules_are_compiled(bases: str) -> None:
    trees = {"nokv.one": ast.parse(f"class Message{bases}: ..."), "nokv.base": BASE}
    assert python_only(trees, trees.keys()) == {"nokv.base"}


def test_a_module_whose_class_is_inherited_in_a_python_module_stays_python() -> None:
    trees = {
        "nokv.engine": ast.parse("class Engine: ..."),
        "nokv.disk": ast.parse("class Disk: ..."),
        "nokv.slow_engine": ast.parse("from nokv import engine\nclass Slow(engine.Engine): ..."),
        "nokv.slow_disk": ast.parse("from elsewhere import Disk\nclass Slow(Disk): ..."),
    }
    assert python_only(trees, {"nokv.engine", "nokv.disk"}) == {"nokv.engine", "nokv.slow_engine", "nokv.slow_disk"}


@pytest.mark.parametrize("engine", ["Engine: __slots__ = ('a',)", "Base: __slots__ = ('a',)\nclass Engine(Base): ..."])
def test_a_module_that_inherits_the_slots_of_a_python_class_stays_python(engine: str) -> None:
    trees = {
        "nokv.engine": ast.parse(f"class {engine}"),
        "nokv.overlay": ast.parse("from nokv.engine import Engine\nclass Overlay(Engine): ..."),
    }
    assert python_only(trees, {"nokv.overlay"}) == {"nokv.engine", "nokv.overlay"}
    assert python_only(trees, trees.keys()) == set()


def test_the_modules_that_each_request_passes_through_are_compiled() -> None:
    """A Struct belongs in a module without much code. Small counters can be dataclasses."""
    assert [name for name in HOT.split() if f"nokv/{name}.py" not in compiled()] == []
    assert not any(file.endswith(("__init__.py", "__main__.py")) for file in compiled())


def test_the_lists_of_modules_name_existing_modules() -> None:
    """A renamed module would stay Python without an error."""
    paths = [ROOT / "nokv" / name.replace(".", "/") for name in PACKAGES + COLD]
    assert [
        path for path in paths if not (path / "__init__.py").exists() and not path.with_suffix(".py").exists()
    ] == []


def test_mypyc_accepts_the_compiled_modules() -> None:
    run_in(ROOT, "-m", "ops.wheel.check", *compiled())


def test_code_that_mypy_accepts_and_mypyc_refuses_is_reported(tmp_path: Path) -> None:
    (tmp_path / "nested.py").write_text("def make() -> None:\n    class Inner: ...\n")
    with pytest.raises(AssertionError, match=r"nested\.py:2: error: Nested class"):
        run_in(tmp_path, "-m", "ops.wheel.check", "nested.py")


def test_no_compiled_statement_assigns_a_name_and_reads_its_old_value() -> None:
    """In `value, rest = None, value`, mypyc takes the second `value` for None and raises an error."""
    found = [
        f"{file}:{node.lineno}: {ast.unparse(node)}"
        for file in compiled()
        for node in ast.walk(ast.parse((ROOT / file).read_bytes()))
        if isinstance(node, ast.Assign) and reads_what_it_assigned(node)
    ]
    assert found == []


def reads_what_it_assigned(statement: ast.Assign) -> bool:
    """Whether a tuple assignment uses the old value of a name after its place in the tuple."""
    (target, *_), value = statement.targets, statement.value
    if not isinstance(target, ast.Tuple) or not isinstance(value, ast.Tuple):
        return False
    return any(
        ast.unparse(part) == ast.unparse(name)
        for at, name in enumerate(target.elts, 1)
        for later in value.elts[at:]
        for part in ast.walk(later)
        if isinstance(part, ast.expr)
    )


def test_an_assignment_that_reads_an_old_value_is_found() -> None:
    (bad,), (good,) = (ast.parse(text).body for text in ("a, b = None, f(a)", "b, a = a, None"))
    assert isinstance(bad, ast.Assign) and isinstance(good, ast.Assign)
    assert reads_what_it_assigned(bad) and not reads_what_it_assigned(good)


def test_public_classes_of_the_client_are_not_compiled() -> None:
    """Programs may extend and patch them."""
    public = {getattr(getattr(nokv, name), "__module__", "") for name in nokv.__all__}
    inside = tuple(f"nokv.{name}." for name in CLIENT)
    assert [module for module in public if f"{module}.".startswith(inside)] == []


@pytest.mark.parametrize(
    ("file", "wanted"),
    [
        (f"nokv__mypyc{EXTENSION_SUFFIXES[0]}", "compiled"),
        ("nokv__mypyc.cpython-39-x86_64-linux-gnu.so", "pure Python"),
    ],
)
def test_the_variant_is_compiled_if_python_would_load_the_library(
    file: str, wanted: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / file).touch()
    monkeypatch.setattr(sys, "path", [str(tmp_path)])
    monkeypatch.delitem(sys.modules, COMPILED_LIBRARY, raising=False)  # the tests may run with compiled modules
    invalidate_caches()
    assert variant() == wanted


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A wheel in which raft, mvcc and the inner modules of the client are compiled."""
    folder = tmp_path_factory.mktemp("wheel")
    packages = ("raft", "mvcc", *CLIENT)
    subprocess.run([sys.executable, ROOT / "ops/wheel/build.py", folder, "--packages", *packages], check=True)
    (wheel,) = folder.glob("nokv-*.whl")
    with ZipFile(wheel) as archive:
        archive.extractall(folder)
    return folder


@pytest.mark.soak
@pytest.mark.timeout(1200)
def test_the_simulator_gives_identical_runs_with_compiled_modules(unpacked: Path) -> None:
    program = (
        "from nokv.raft import core; from tests.sim.runner import Job, one;"
        "print(core.__file__); print(*(one(seed, Job(seconds=8)).describe() for seed in (3, 4)), sep='\\n')"
    )
    file, *runs = run_in(unpacked, "-c", program).splitlines()
    assert file.endswith(EXTENSION_SUFFIXES[0])
    assert runs == [one(seed, Job(seconds=8)).describe() for seed in (3, 4)]


@pytest.mark.soak
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("tests", ["server/raft/paper", "server/mvcc", "client/connections/test_forks.py"])
def test_the_tests_of_raft_transactions_and_forks_pass_with_compiled_modules(unpacked: Path, tests: str) -> None:
    """They are run outside the project, so that Python finds the compiled modules first."""
    options = ("-q", "-p", "no:cacheprovider", f"--rootdir={ROOT}", "-c", str(ROOT / "pyproject.toml"))
    run_in(unpacked, "-m", "pytest", *options, "-m", "not soak", str(ROOT / "tests" / tests))


@pytest.mark.soak
@pytest.mark.timeout(1200)
def test_a_node_says_that_its_modules_are_compiled(unpacked: Path) -> None:
    assert "modules: compiled" in run_in(unpacked, "-m", "nokv.cli.node", "version")


def run_in(folder: Path, *arguments: str) -> str:
    """Run Python with the package nokv in `folder`."""
    environ = os.environ | {"PYTHONPATH": f"{folder}{os.pathsep}{ROOT}"}
    command = [sys.executable, *arguments]
    done = subprocess.run(command, cwd=folder, env=environ, check=False, stdout=subprocess.PIPE, text=True)
    assert done.returncode == 0, done.stdout
    return done.stdout
