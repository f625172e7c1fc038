"""Finds the definitions of the package in its source files, with griffe. Only the needed modules are parsed.

Texts come from the source, not from imported objects, so they are the same with every version of Python.
"""

from collections.abc import Iterator
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Final

import griffe

ROOT: Final = Path(__file__).resolve().parents[3]


@cache
def module(name: str) -> griffe.Module | None:
    """The module with this dotted name, or None if the package has no such module."""
    path = ROOT / name.replace(".", "/")
    path = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    if name.partition(".")[0] != "nokv" or not path.is_file():
        return None
    return griffe.visit(name, path, path.read_text(encoding="utf-8"))


def find(path: str) -> griffe.Object | None:
    """The definition behind a dotted name, through all imports. None if it is outside the package."""
    home, _, name = path.rpartition(".")
    owner = module(home)
    found = owner.members.get(name) if owner else None
    return find(found.target_path) if isinstance(found, griffe.Alias) else found


def path_of(definition: griffe.Object) -> str:
    """The dotted name of a definition."""
    return f"{path_of(definition.parent)}.{definition.name}" if definition.parent else definition.name


def lineage(kind: griffe.Object) -> list[griffe.Object]:
    """A class and its base classes within the package, in the order in which Python searches them."""
    classes = getattr(import_module(path_of(kind.parent)), kind.name).__mro__
    return [found for one in classes if (found := find(f"{one.__module__}.{one.__name__}"))]


def members(kind: griffe.Object) -> dict[str, griffe.Object]:
    """The members of a class, then the inherited ones. A member without a docstring yields to an inherited one."""
    found: dict[str, griffe.Object] = {}
    for owner in lineage(kind):
        for name, member in owner.members.items():
            if not member.is_alias and (name not in found or (member.docstring and not found[name].docstring)):
                found[name] = found.get(name, member) if name == "__init__" else member
    return found


def referenced(expression: griffe.Expr | str | None) -> Iterator[tuple[str, griffe.Object]]:
    """The names in an expression that the package defines, with their definitions."""
    for part in expression.iterate(flat=True) if isinstance(expression, griffe.Expr) else ():
        if isinstance(part, griffe.ExprName) and (found := find(part.canonical_path)):
            yield part.name, found


def is_type_variable(definition: griffe.Object) -> bool:
    """Whether the definition is a placeholder such as `K`."""
    return definition.is_attribute and str(definition.value).startswith(("TypeVar", "ParamSpec"))
