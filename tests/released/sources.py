"""Finds the top-level statements that each test needs, through names, imports and fixtures, without importing anything.

Most files mix tests of the public interface with tests of internals. So the unit is a statement: a file is written
again with only the statements that the chosen tests need, and then imports no private module. Lines keep their numbers.
"""

import ast
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from symtable import symtable

from tests.released.interface import TUNING_FIXTURES, Interface

Function = ast.FunctionDef | ast.AsyncFunctionDef
IMPLICIT = ("", "pytestmark", "pytest_plugins")
"""Names of the statements that apply to a whole module."""


@dataclass(eq=False)
class Statement:
    """A top-level statement, or one name of an import."""

    path: Path
    node: ast.stmt
    names: list[str]
    """The names that it defines or changes."""
    imported: str = ""

    @cached_property
    def nodes(self) -> list[ast.AST]:
        return list(ast.walk(self.node))

    @cached_property
    def code(self) -> str:
        """The code without comments and docstrings, and without the name of a test."""
        return re.sub(r'(?s)(?<=:)\n +""".*?"""|(?<=def test_)\w+', "", ast.unparse(self.node))

    @property
    def decorators(self) -> str:
        return " ".join(map(ast.unparse, getattr(self.node, "decorator_list", ())))

    @property
    def is_test(self) -> bool:
        return self.names[0].startswith(("test_", "Test")) and not self.imported

    def global_names(self) -> set[str]:
        """The names that it reads from its module."""
        names: set[str] = set()
        scopes = [] if self.imported else [symtable(ast.unparse(self.node), self.path.name, "exec")]
        while scopes:
            scope = scopes.pop()
            scopes += scope.get_children()
            names |= {one.get_name() for one in scope.get_symbols() if one.is_global() and one.is_referenced()}
        return names

    def fixtures(self) -> set[str]:
        """The names of the fixtures that it may request."""
        calls = [one for one in self.nodes if isinstance(one, ast.Call)]
        calls = [one for one in calls if getattr(one.func, "attr", "") in ("usefixtures", "getfixturevalue")]
        names = {str(one.value) for call in calls for one in call.args if isinstance(one, ast.Constant)}
        if isinstance(self.node, Function) and (self.is_test or "fixture" in self.decorators):
            names |= {one.arg for one in (*self.node.args.args, *self.node.args.kwonlyargs)}
        return names


class Sources:
    """The directory `tests` of a release."""

    def __init__(self, root: Path, interface: Interface) -> None:
        self._root = root
        self._interface = interface
        self._modules = {path: _definitions(path) for path in sorted((root / "tests").rglob("*.py"))}
        self._modules.pop(root / "tests/conftest.py", None)  # the current file replaces it
        self._facts: dict[Statement, tuple[str, list[Statement], set[str]]] = {}

    def tests(self) -> Iterator[tuple[str, Statement]]:
        """All tests, with their names for pytest."""
        for path, definitions in self._modules.items():
            for name, (first, *_changes) in definitions.items():
                if path.name.startswith("test_") and first.is_test:
                    yield f"{path.relative_to(self._root)}::{name}", first

    def needs(self, test: Statement) -> tuple[list[Statement], str]:
        """The statements that a test needs, up to the first internal name that it uses, and that name or ""."""
        paths = [test.path, *(parent / "conftest.py" for parent in test.path.parents)]
        scopes = [self._modules[path] for path in paths if path in self._modules]
        found = [test, *(one for scope in scopes for name in IMPLICIT for one in scope.get(name, ()))]
        for statement in found:
            if statement not in self._facts:
                used = list(self._used_by(statement))
                self._facts[statement] = next(self._internals(statement), ""), used, statement.fixtures()
            internal, used, fixtures = self._facts[statement]
            if internal:
                return found, internal
            for name in sorted(fixtures):  # a fixture may request the fixture that it overrides
                candidates = (scope[name] for scope in scopes if name in scope and statement not in scope[name])
                used = [*used, *next(candidates, ())]
            found.extend(one for one in used if one not in found)  # the list is the queue
        return found, ""

    def fingerprint(self, statements: Iterable[Statement]) -> frozenset[str]:
        """A value that is equal for tests with the same code. Tests that read files of their release differ."""
        texts = (self._interface.current_name(one.imported) or "" if one.imported else one.code for one in statements)
        return frozenset(text.replace("__file__", str(self._root)) for text in texts)

    def keep_only(self, statements: set[Statement]) -> None:
        """Remove all other statements from the files of these statements, and from each conftest.py."""
        for path in {one.path for one in statements} | {one for one in self._modules if one.name == "conftest.py"}:
            old = path.read_text().split("\n")
            new = [""] * len(old)
            for statement in (one for one in statements if one.path == path):
                node = statement.node
                first = min(one.lineno for one in (node, *getattr(node, "decorator_list", ()))) - 1
                if statement.imported:
                    new[first] += f"{self._import_line(statement)}; "
                else:
                    new[first : node.end_lineno] = old[first : node.end_lineno]
            path.write_text("\n".join(new))

    def _import_line(self, statement: Statement) -> str:
        if isinstance(statement.node, ast.Import):
            return ast.unparse(statement.node)
        module, _, name = (self._interface.current_name(statement.imported) or statement.imported).rpartition(".")
        return f"from {module} import {name} as {statement.names[0]}"

    def _used_by(self, statement: Statement) -> Iterator[Statement]:
        for name in sorted({*statement.global_names(), *statement.names} - {""}):
            yield from self._modules[statement.path].get(name, ())
        for dotted in _imports_of(statement):
            if dotted.startswith("tests.") and not self._interface.current_name(dotted):
                path = self._root.joinpath(*dotted.split("."))
                yield from self._modules.get(path.parent.with_suffix(".py"), {}).get(path.name, ())
                for statements in self._modules.get(path.with_suffix(".py"), {}).values():
                    yield from statements

    def _is_import(self, path: Path, name: str) -> bool:
        return any(one.imported for one in self._modules[path].get(name, ()))

    def _internals(self, statement: Statement) -> Iterator[str]:
        dotted = [name for name in _imports_of(statement) if not name.startswith("tests.")]
        for node in statement.nodes:
            match node:
                case ast.Attribute(ast.Name("nokv"), name):
                    dotted.append(f"nokv.{name}")
                case ast.Attribute(ast.Name("entry"), name) if self._is_import(statement.path, "entry"):
                    dotted.append(f"nokv.cli.common.entry.{name}")
                case ast.Attribute(owner, name) if re.fullmatch(r"_(?!_|exit$|replace$|asdict$)\w+", name):
                    if ast.unparse(owner) != "self":
                        yield f"the private attribute {name}"
                case ast.Constant(str(text)) if re.fullmatch(r"nokv(\.\w+){2,}", text):  # patched, or run as a module
                    dotted.append(text)
                case ast.Constant(str(text)):  # the code of another process
                    dotted += map(".".join, re.findall(r"\bfrom (nokv[\w.]*) import (\w+)", text))
        yield from (name for name in dotted if not self._interface.current_name(name))


def _definitions(path: Path) -> dict[str, list[Statement]]:
    """The statements of a module by their names. The name "" has those that take effect without being named."""
    definitions = defaultdict(list)
    for node in ast.parse(path.read_text()).body:
        for statement in _statements_of(path, node):
            for owner in re.findall(r"^(\w+)\.", statement.decorators):  # @app.get(...) changes app
                if owner in definitions and not definitions[owner][0].imported:
                    statement.names.append(owner)
            is_implicit = "autouse=True" in statement.decorators or statement.imported.startswith("__future__")
            is_implicit &= TUNING_FIXTURES.isdisjoint(statement.names)
            for name in [*statement.names, ""] if is_implicit else statement.names:
                definitions[name].append(statement)
    return dict(definitions)


def _statements_of(path: Path, node: ast.stmt) -> Iterator[Statement]:
    match node:
        case ast.Import() | ast.ImportFrom():
            for alias in node.names:
                yield Statement(path, node, [alias.asname or alias.name.partition(".")[0]], _dotted(node, alias))
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
            yield Statement(path, node, [node.name])
        case ast.Assign(targets=[target]) | ast.AnnAssign(target=target) | ast.AugAssign(target=target):
            yield Statement(path, node, [one.id for one in ast.walk(target) if isinstance(one, ast.Name)])
        case ast.Expr(ast.Constant()):
            pass
        case _:
            yield Statement(path, node, [""])


def _imports_of(statement: Statement) -> list[str]:
    if statement.imported:
        return [statement.imported]
    imports = [one for one in statement.nodes if isinstance(one, ast.Import | ast.ImportFrom)]
    return [_dotted(node, alias) for node in imports for alias in node.names]


def _dotted(node: ast.Import | ast.ImportFrom, alias: ast.alias) -> str:
    return alias.name if isinstance(node, ast.Import) else f"{node.module}.{alias.name}"
