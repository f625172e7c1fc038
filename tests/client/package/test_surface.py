"""The package as a whole: imports, exported names, types, and the generated client."""

import inspect
import subprocess
import sys
from pathlib import Path

import pytest

import nokv
from nokv.runtime.variant import COMPILED_LIBRARY
from nokv.testing import MemoryClient
from ops import unasync

ALLOWED = {"zmq", "msgspec", "sortedcontainers", "cython_runtime", "typing_extensions"}
"""The last two come with pyzmq."""
ROOT = Path(__file__).parents[3]


def modules_after(code: str) -> set[str]:
    """The top-level packages that are loaded after running `code` in a new interpreter."""
    script = f"{code}\nimport sys\nprint(' '.join(sys.modules))"
    done = subprocess.run([sys.executable, "-c", script], check=True, capture_output=True, text=True, timeout=30)
    return {name.partition(".")[0] for name in done.stdout.split()}


def third_party(names: set[str]) -> set[str]:
    """Without the standard library, `nokv`, and packages that the interpreter loads at its start."""
    private = {name for name in names if name.startswith("_")}
    return names - set(sys.stdlib_module_names) - private - modules_after("") - {"nokv", COMPILED_LIBRARY}


@pytest.mark.slow
def test_importing_nokv_loads_few_modules() -> None:
    """The client needs only pyzmq and msgspec."""
    assert third_party(modules_after("import nokv")) == set()
    everything = modules_after("import nokv\nfor name in dir(nokv): getattr(nokv, name)")
    assert third_party(everything) <= ALLOWED


def test_every_exported_name_exists() -> None:
    for name in dir(nokv):
        assert getattr(nokv, name) is not None
    with pytest.raises(AttributeError, match="no_such_thing"):
        nokv.no_such_thing  # noqa: B018


def test_a_star_import_brings_all_names_but_hides_no_builtin() -> None:
    """`except TimeoutError` catches ours, too, because it is a subclass."""
    names: dict[str, object] = {}
    exec("from nokv import *", names)
    assert names.keys() >= {"Client", "AsyncClient", "transactional", "Json", "NokvError"}
    assert {name for name in dir(nokv) if not name.startswith("_")} - names.keys() == {"TimeoutError"}


@pytest.mark.slow
def test_tools_can_inspect_all_public_names_in_a_new_interpreter() -> None:
    """In this process, other tests have already performed the lazy imports."""
    program = Path(__file__).with_name("inspect_names.py")
    done = subprocess.run([sys.executable, "-P", program], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
def test_a_client_for_threads_does_not_load_asyncio() -> None:
    assert "asyncio" not in modules_after("import nokv\nnokv.Client('nokv://127.0.0.1:1').close()")


def test_texts_of_objects_show_address_and_state() -> None:
    db = MemoryClient()
    users = db.space(b"user:", key=nokv.Utf8(), value=nokv.Json(int))
    assert repr(db) == "<MemoryClient nokv://memory:6658 not connected>"
    assert repr(users) == f'<Space "user:" key=Utf8, value=Json of {db!r}>'
    assert repr(db.locks) == "<Locks of nokv://memory:6658>"
    snapshot = db.snapshot()
    assert repr(snapshot) == "<Snapshot nokv://memory:6658 not entered>"
    with snapshot, db.begin() as tx:
        assert repr(snapshot) == f"<Snapshot nokv://memory:6658 at {snapshot.ts}>"
        tx.put(b"secret", b"secret")
        assert repr(tx) == f"<Txn nokv://memory:6658 open, started at {tx.start_ts}, 1 keys written>"
    assert "committed" in repr(tx)
    assert "connected" in repr(db)
    db.close()
    assert repr(db) == "<MemoryClient nokv://memory:6658 closed>"


def test_numbers_of_a_wrong_type_are_refused_with_a_clear_error() -> None:
    with MemoryClient() as db:
        with pytest.raises(TypeError, match="timestamp must be an int, not str"):
            db.snapshot("5")  # type: ignore[arg-type]
        with pytest.raises(TypeError, match="max_attempts must be an int, not str"):
            db.attempts(max_attempts="5")  # type: ignore[arg-type]
        with pytest.raises(TypeError, match="timeout must be a number of seconds or a timedelta, not str"):
            db.begin(timeout="5")  # type: ignore[arg-type]


def test_the_blocking_client_is_up_to_date_with_its_source() -> None:
    done = subprocess.run([sys.executable, unasync.__file__, "--check"], capture_output=True, text=True, timeout=30)
    assert done.returncode == 0, done.stderr


@pytest.mark.soak
def test_the_generator_detects_and_repairs_differences(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(unasync, "TARGET", tmp_path / "_sync")
    assert unasync.main([]) == 0
    assert unasync.main(["--check"]) == 0
    (tmp_path / "_sync" / "reads.py").write_text("edited by hand")
    (tmp_path / "_sync" / "stranger.py").write_text("")
    assert unasync.main(["--check"]) == 1
    assert capsys.readouterr().err.count("differs") == 2
    assert unasync.main([]) == 0
    assert unasync.main(["--check"]) == 0


def test_the_generator_replaces_only_whole_words() -> None:
    source = "async with a: await b()\nx = AsyncClient\ny = MyAsyncClient\nz = awaited\n"
    assert unasync.blocking(source) == "with a: b()\nx = Client\ny = MyAsyncClient\nz = awaited\n"


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("AsyncClient", "Client"),
        ("AsyncSnapshot", "Snapshot"),
        ("AsyncTxn", "Txn"),
        ("AsyncTxnScan", "TxnScan"),
        ("AsyncAttempts", "Attempts"),
        ("AsyncLoader", "Loader"),
        ("AsyncTable", "Table"),
    ],
)
def test_both_clients_have_the_same_methods(one: str, other: str) -> None:
    def surface(kind: type) -> dict[str, list[str]]:
        return {
            name: list(inspect.signature(member).parameters)
            for name, member in inspect.getmembers(kind, callable)
            if not name.startswith("_") or name == "__init__"
        }

    assert surface(getattr(nokv, one)) == surface(getattr(nokv, other))


def test_both_watches_have_the_same_methods() -> None:
    def surface(kind: type) -> set[str]:
        return {name for name in dir(kind) if not name.startswith("_")}

    assert surface(nokv.AsyncWatch) == surface(nokv.Watch) == {"close", "decoded", "position", "request_progress"}


@pytest.mark.slow
def test_type_checkers_see_exact_types() -> None:
    files = [f"tests/{subject}/typed_surface.py" for subject in ("client/package", "tables", "recipes")]
    command = [
        sys.executable,
        "-m",
        "mypy",
        "--strict",
        "--warn-unused-ignores",
        *files,
        "ops/examples/order_service.py",
    ]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stdout


def test_public_signatures_have_no_any() -> None:
    """No `Any` in a public signature of either client."""
    for kind in (nokv.Client, nokv.AsyncClient, nokv.Snapshot, nokv.AsyncSnapshot, nokv.Txn, nokv.AsyncTxn):
        for name, member in inspect.getmembers(kind, inspect.isfunction):
            if not name.startswith("_"):
                assert "Any" not in str(inspect.signature(member)), f"{kind.__name__}.{name}"
