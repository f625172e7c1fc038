"""Finds the modules that the client and the command `nokv` can import, in any function and on any path."""

import ast
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[3]
PACKAGES = ("nokv.client", "nokv.tables", "nokv.recipes", "nokv.testing.memory")
"""Programs load the modules of these packages by their names."""
ENTRIES = ("nokv.cli.data", "nokv.otel")


def file_of(module: str) -> Path | None:
    """The source of a module of NoKV, or None if the name is no module."""
    path = ROOT.joinpath(*module.split("."))
    return next((file for file in (path.with_suffix(".py"), path / "__init__.py") if file.is_file()), None)


@cache
def client_imports() -> dict[Path, set[str]]:
    """Each file that the client or the command can load, with the top-level packages that it imports."""
    waiting = [*ENTRIES]
    for package in PACKAGES:
        files = ROOT.joinpath(*package.split(".")).rglob("*.py")
        waiting += [".".join(file.relative_to(ROOT).with_suffix("").parts) for file in files]

    found: dict[Path, set[str]] = {}
    while waiting:
        module = waiting.pop()
        file = file_of(module)
        if file is None or file in found or module == "nokv.testing":  # it only exports, also the classes for nodes
            continue
        names = set(_imported(ast.parse(file.read_bytes())))
        found[file] = {name.partition(".")[0] for name in names}
        waiting += [name for name in (*names, module.rpartition(".")[0]) if name.partition(".")[0] == "nokv"]
    return found


def _imported(node: ast.AST) -> Iterator[str]:
    """The names in all import statements, except those for type checkers, and those of the standard library that a
    test of `sys.platform` guards."""
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        yield f"{node.module}"
        yield from (f"{node.module}.{alias.name}" for alias in node.names)
    elif isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
        for child in node.orelse:
            yield from _imported(child)
    elif isinstance(node, ast.If) and "sys.platform" in ast.unparse(node.test):
        for child in (*node.body, *node.orelse):
            yield from (name for name in _imported(child) if name.partition(".")[0] not in sys.stdlib_module_names)
    else:
        for child in ast.iter_child_nodes(node):
            yield from _imported(child)
