"""Chooses the modules that mypyc compiles.

mypyc changes some classes without a warning: `class Peer(Struct, frozen=True)` is not frozen, and a Struct forgets the
types of its fields. So modules with such classes stay Python. They are found in the syntax trees.
"""

import ast
from collections.abc import Mapping, Set
from pathlib import Path
from typing import Final

SERVER: Final = (
    "raft",
    "proto",
    "region",
    "storage",
    "mvcc",
    "commits",
    "workers",
    "router",
    "runtime.socket_events",
    "status.buckets",
    "status.registry",
)
CLIENT: Final = (
    "client.calls.call_context",
    "client.batching",
    "client.connections.async_net",
    "client.connections.link",
    *(
        f"client.{flavour}.{name}"
        for flavour in ("_async", "_sync")
        for name in (
            "transactions.commits",
            "transactions.general_protocol",
            "transactions.locking_commit",
            "transactions.one_phase",
            "transactions.background_commits",
            "twins.oracle",
            "reads",
            "request_sender",
            "writes",
        )
    ),
)
"""The inner modules of the client. Public classes stay Python, so that programs can extend and patch them, and get
clear errors for arguments of a wrong type."""
PACKAGES: Final = SERVER + CLIENT
"""Packages and modules that are compiled. Each request passes through them."""
COLD: Final = (
    "proto.key_text",
    "proto.public_keys",
    "raft.describe",
    "raft.peers.confchange",
    "raft.snapshot",
    "region.presplit",
    "region.split",
    "region.spread",
    "router.allow_lists",
    "router.client_hello",
    "router.refusals",
    "router.sockets",
    "storage.crashes",
    "storage.damage",
    "storage.lmdb_engine.file_format.file_check",
    "storage.lmdb_engine.file_format.guard",
    "storage.lmdb_engine.file_format.salvage",
    "storage.wal.check",
    "storage.wal.salvage",
    "storage.worker_files",
    "workers.compaction",
    "workers.damage.process",
    "workers.damage.quarantine",
    "workers.gc.lock_age",
    "workers.region_changes.causes",
    "workers.region_changes.membership",
    "workers.region_changes.merge_requests",
    "workers.region_changes.merges",
    "workers.region_changes.replica_removal",
    "workers.region_changes.splits",
    "workers.replica.conf_changes",
    "workers.replica.startup",
    "workers.scrub.comparisons",
    "workers.scrub.participant",
    "workers.state.merge_entries",
    "workers.status_report",
    "workers.transport.sockets",
)
"""Parts of these packages that do no work for each request or record. They stay Python, which shortens the build."""
CHANGED: Final = frozenset({"msgspec.Struct", "bytes", "int", "str", "tuple"})
"""Classes that lose something when a compiled class inherits them."""
TEST_BASES: Final = frozenset({"nokv.raft.storage", "nokv.storage.disk", "nokv.storage.memory_engine"})
"""Modules with classes that tests extend, which they could not do with compiled ones."""


def compiled_modules(root: Path, packages: tuple[str, ...] = PACKAGES) -> list[str]:
    """The files of the modules to compile, relative to `root`, which contains the directory nokv."""
    files = {
        path.relative_to(root).with_suffix("").as_posix().replace("/", ".").removesuffix(".__init__"): path
        for path in root.glob("nokv/**/*.py")
    }
    trees = {name: ast.parse(path.read_bytes()) for name, path in files.items()}
    # Package files only import, and `python -m` cannot run a compiled program.
    left_out = {name for name, path in files.items() if path.name in ("__init__.py", "__main__.py")} | TEST_BASES
    candidates = {name for name in trees.keys() - left_out if _is_in(name, packages) and not _is_in(name, COLD)}
    return sorted(str(files[name].relative_to(root)) for name in candidates - python_only(trees, candidates))


def _is_in(module: str, packages: tuple[str, ...]) -> bool:
    return any(f"{module}.".startswith(f"nokv.{package}.") for package in packages)


def python_only(trees: Mapping[str, ast.Module], candidates: Set[str]) -> set[str]:
    """The modules that have to stay Python: those that are not among the `candidates`, and those with a class that

    - has options, inherits a Struct or is a dataclass with final fields, because mypyc would change it;
    - inherits a Python class with `__slots__`, which mypyc refuses; or
    - is inherited in a module that stays Python, because Python refuses to make objects of such a class.
    """
    names = {module: _names(module, tree) for module, tree in trees.items()}
    classes = [
        (module, f"{module}.{node.name}", {_origin(names, module, ast.unparse(base)) for base in node.bases}, node)
        for module, tree in trees.items()
        for node in tree.body
        if isinstance(node, ast.ClassDef)
    ]
    changed, inherited, python = set(CHANGED), set[str](), set(trees) - candidates
    slotted: set[str] = set()  # the Python classes that declare or inherit slots
    known = -1
    while known != len(changed) + len(inherited) + len(python) + len(slotted):
        known = len(changed) + len(inherited) + len(python) + len(slotted)
        for module, name, bases, node in classes:
            if bases & changed or _is_changed(node):
                changed.add(name)
            if name in changed | inherited or bases & slotted:
                python.add(module)
            if module in python:
                inherited |= bases
                if _has_slots(node) or bases & slotted:
                    slotted.add(name)
    return python


def _is_changed(node: ast.ClassDef) -> bool:
    """Whether mypyc drops options of the class, or makes fields read-only that the `__init__` of a dataclass sets."""
    fields = (
        ast.unparse(field.annotation) for field in node.body if isinstance(field, ast.AnnAssign) and not field.value
    )
    final = any(annotation.startswith("Final") for annotation in fields)
    return (final and bool(node.decorator_list)) or any(keyword.arg != "metaclass" for keyword in node.keywords)


def _has_slots(node: ast.ClassDef) -> bool:
    """Whether the class declares attributes in `__slots__`."""
    declarations = (ast.unparse(field) for field in node.body if isinstance(field, ast.Assign))
    return any(text.startswith("__slots__ =") and text != "__slots__ = ()" for text in declarations)


def _names(module: str, tree: ast.Module) -> dict[str, str]:
    """The full name of each class that a module defines, and of everything that it imports from modules."""
    names = {}
    for node in tree.body:
        if isinstance(node, ast.ClassDef):
            names[node.name] = f"{module}.{node.name}"
        elif isinstance(node, ast.ImportFrom):
            names |= {alias.asname or alias.name: f"{node.module}.{alias.name}" for alias in node.names}
    return names


def _origin(names: Mapping[str, Mapping[str, str]], module: str, expression: str) -> str:
    """The full name of the class that an expression in a module means. Packages may import it from their modules."""
    first, dot, rest = expression.partition("[")[0].partition(".")
    name = names[module].get(first, first) + dot + rest
    owner, _, last = name.rpartition(".")
    return _origin(names, owner, last) if owner != module and last in names.get(owner, ()) else name
