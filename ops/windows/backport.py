"""Adapts a copy of the wheel to Python 3.14, because conda-forge has no Python 3.15 for Windows.

Lazy imports must stay lazy, because some are cyclic, and others name modules that Windows lacks. So each one binds a
placeholder, which is resolved when code reads the name, or an attribute of the module.
"""

import ast
import re
from pathlib import Path
from typing import Final
from zipfile import ZipFile

VERSION: Final = "3.14"

SUPPORT_MODULE: Final = "_nokv_backport"
SUPPORT: Final = """\
import builtins, functools, sys, types


class Lazy:
    def __init__(self, importer, statement, name):
        self.statement, self.name = statement, name
        sys.modules[importer].__class__ = Module

    @functools.cache
    def resolve(self):
        names = {}
        exec(self.statement, names)
        return names[self.name]


class Module(types.ModuleType):
    def __getattribute__(self, name):
        return resolved(super().__getattribute__(name))


def resolved(value):
    return value.resolve() if type(value) is Lazy else value


class frozendict(dict):
    def __hash__(self):
        return hash(frozenset(self.items()))


class sentinel:
    def __init__(self, name):
        self.name = name


builtins._Lazy, builtins._resolved = Lazy, resolved
builtins.frozendict, builtins.sentinel, types.LazyImportType = frozendict, sentinel, Lazy
"""
"""The source of the module with the placeholder, and with stand-ins for the types that are new in Python 3.15."""


class _Placeholders(ast.NodeTransformer):
    """Replaces the lazy imports of one module."""

    def __init__(self, tree: ast.Module) -> None:
        imports = (node for node in ast.walk(tree) if isinstance(node, ast.Import | ast.ImportFrom) and node.is_lazy)
        self._names = {_bound(alias) for node in imports for alias in node.names}

    def visit_Import(self, node: ast.Import | ast.ImportFrom) -> ast.stmt | list[ast.stmt]:
        if not node.is_lazy:
            return node
        start = f"from {node.module} import" if isinstance(node, ast.ImportFrom) else "import"
        return [
            ast.parse(f"{_bound(one)} = _Lazy(__name__, '{start} {ast.unparse(one)}', '{_bound(one)}')").body[0]
            for one in node.names
        ]

    visit_ImportFrom = visit_Import

    def visit_MatchClass(self, node: ast.MatchClass) -> ast.MatchClass:
        return node  # a pattern cannot contain a call

    def visit_Name(self, node: ast.Name) -> ast.expr:
        if node.id in self._names and isinstance(node.ctx, ast.Load):
            return ast.Call(ast.Name("_resolved"), [node])
        return node


def _bound(alias: ast.alias) -> str:
    return alias.asname or alias.name.partition(".")[0]


def adapted_source(source: bytes) -> bytes:
    """A module without lazy imports."""
    if not re.search(rb"^lazy ", source, re.MULTILINE):
        return source
    tree = ast.parse(source)
    return ast.unparse(_Placeholders(tree).visit(tree)).encode()


def adapted_wheel(wheel: Path, directory: Path) -> Path:
    """Write the adapted copy of a wheel into a new directory, and return its path."""
    directory.mkdir()
    with ZipFile(wheel) as original, ZipFile(directory / wheel.name, "w") as copy:
        for name in original.namelist():
            content = original.read(name)
            if name.endswith(".py"):
                content = adapted_source(content)
            elif name.endswith(".dist-info/METADATA"):
                content = re.sub(rb"Requires-Python: .*", f"Requires-Python: >={VERSION}".encode(), content)
            copy.writestr(name, content)
        copy.writestr(f"{SUPPORT_MODULE}.py", SUPPORT)
        copy.writestr(f"{SUPPORT_MODULE}.pth", f"import {SUPPORT_MODULE}\n")
    return directory / wheel.name
