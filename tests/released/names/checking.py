"""Finds the public names of a release that the imported package has lost. It starts no process and reads no manual, so
the result does not depend on timing, or on what the current manual calls public."""

import dis
import enum
import inspect
import pkgutil
import re
from collections.abc import Iterable, Iterator
from functools import cache
from importlib import import_module
from inspect import Parameter, Signature
from pathlib import Path
from typing import Final

import click

import nokv
from nokv.cli.data import data
from nokv.cli.node import node
from nokv.config import NodeConfig
from nokv.gateway.command_info import COMMAND_INFO
from nokv.runtime import exit_codes
from nokv.settings.values import flatten
from nokv.status.metrics import NodeCollector
from nokv.status.node_monitor import NodeMonitor
from nokv.status.server.api import STREAM_PATH, Api

PACKAGE: Final = Path(nokv.__file__).parent
POSITIONAL: Final = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
NAMED: Final = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
VARIADIC: Final = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


def broken(lines: Iterable[str]) -> list[str]:
    """The lines of a list that no longer hold, each with the reason."""
    present = set(operator_names(with_hidden=True))
    faults = []
    for line in lines:
        kind, _, name = line.partition(" ")
        if kind == "python":
            fault = python_fault(name)
        elif kind == "subclass":
            derived, base = map(find, name.split())
            fault = None if base in getattr(derived, "__mro__", ()) else "is no subclass"
        else:
            fault = None if line in present else "is missing"
        if fault:
            faults.append(f"{line}: {fault}")
    return faults


# ---- names for programs ----------------------------------------------------------------------------------------------


def python_fault(entry: str) -> str | None:
    """Why an entry such as `nokv.Client.get(key, default=...)` no longer holds, or None."""
    path, parenthesis, parameters = entry.partition("(")
    home, _, name = path.rpartition(".")
    owner = find(home)
    if not hasattr(owner, name) and not (inspect.isclass(owner) and name in instance_attributes(owner)):
        return "is missing"
    if not parenthesis:
        return None

    current = signature_of(path)
    if current is None:
        return "cannot be called"
    released = inspect.signature(eval(f"lambda {parameters.removesuffix(')')}: None"))
    return next(refused_calls(released, current), None)


@cache
def find(path: str) -> object:
    """The module, class or function with this dotted name, or None."""
    home, _, name = path.rpartition(".")
    if found := getattr(find(home), name, None) if home else None:
        return found
    try:
        return import_module(path)
    except ModuleNotFoundError:
        return None


@cache
def instance_attributes(kind: type) -> set[str]:
    """The attributes that a class and its bases declare, or that their methods assign."""
    names = set(inspect.get_annotations(kind)).union(*map(instance_attributes, kind.__bases__))
    for method in filter(inspect.isfunction, vars(kind).values()):
        names |= {one.argval for one in dis.get_instructions(method) if one.opname == "STORE_ATTR"}
    return names


def signature_of(path: str) -> Signature | None:
    """The parameters of a function, method or constructor of the package, without `self`. None for other objects."""
    home, _, name = path.rpartition(".")
    owner = find(home)
    found = getattr(owner, name, None)
    if not (inspect.isclass(found) or inspect.isroutine(found)) or isinstance(found, enum.EnumType):
        return None
    try:
        signature = inspect.signature(found)
    except ValueError:  # an exception without its own constructor
        return None
    if inspect.isclass(owner) and inspect.isfunction(inspect.getattr_static(owner, name)):
        return signature.replace(parameters=list(signature.parameters.values())[1:])
    return signature


def refused_calls(released: Signature, current: Signature) -> Iterator[str]:
    """The reasons why a call that fits the released signature may fail now, or mean something else."""
    kinds = {one.kind for one in current.parameters.values()}
    positional = [one for one in current.parameters.values() if one.kind in POSITIONAL]
    named = {one.name: one for one in current.parameters.values() if one.kind in NAMED}
    always_passed = set()
    for position, old in enumerate(released.parameters.values()):
        if old.kind in VARIADIC:
            if old.kind not in kinds:
                yield f"{old} is missing"
            continue

        by_position = positional[position] if position < len(positional) else None
        new = by_position if old.kind is Parameter.POSITIONAL_ONLY else named.get(old.name)
        if new is None:
            yield f"the parameter {old.name} is missing"
        elif old.kind in POSITIONAL and new is not by_position:
            yield f"the parameter {old.name} has moved"
        elif old.default is old.empty:
            always_passed.add(new.name)

    for new in current.parameters.values():
        if new.default is new.empty and new.kind not in VARIADIC and new.name not in always_passed:
            yield f"the parameter {new.name} is now required"


# ---- names for operators ---------------------------------------------------------------------------------------------


def operator_names(*, with_hidden: bool) -> Iterator[str]:
    """A line for each name outside Python. A hidden command or option still works, but is no new promise."""
    yield from command_lines(click.Context(data, info_name="nokv"), with_hidden=with_hidden)
    yield from command_lines(click.Context(node, info_name="nokv-node"), with_hidden=with_hidden)
    yield from (f"exit-code {name} {code}" for name, code in vars(exit_codes).items() if name.startswith("EXIT_"))
    yield from (f"setting {path}" for path in flatten(NodeConfig()))
    yield from (f"metric {one.name} {one.type}" for one in NodeCollector(NodeMonitor(workers=1), None).collect())
    yield from (f"http {path}" for path in http_paths())
    yield from (f"redis {info.name.decode()}" for info in COMMAND_INFO.values())
    yield from (f"event {name}" for name in event_names())


def command_lines(context: click.Context, *, with_hidden: bool) -> Iterator[str]:
    """A command and all commands below it, with their options, the positions of their arguments, and their choices."""
    command = context.command
    yield f"command {context.command_path}"
    arguments = [one for one in command.params if isinstance(one, click.Argument)]
    for parameter in command.params:
        if isinstance(parameter, click.Argument):
            spellings = [f"ARGUMENT{arguments.index(parameter) + 1}"]
        elif with_hidden or not parameter.hidden:
            value = "" if parameter.is_flag or parameter.count else " VALUE"
            spellings = [name + value for name in (*parameter.opts, *parameter.secondary_opts)]
        else:
            continue
        for spelling in spellings:
            line = f"command {context.command_path} {spelling}"
            yield line
            yield from (f"{line}={choice}" for choice in getattr(parameter.type, "choices", ()))

    for name in command.list_commands(context) if isinstance(command, click.Group) else ():
        inner = command.get_command(context, name)
        if with_hidden or not inner.hidden:
            yield from command_lines(click.Context(inner, info_name=name, parent=context), with_hidden=with_hidden)


def http_paths() -> Iterator[str]:
    """The paths that the status server answers. It has no table of routes, so the candidates come from its sources."""
    api = Api({})
    yield STREAM_PATH
    for source in (PACKAGE / "status").rglob("*.py"):
        candidates = re.findall(r'"(/[\w/]*)"', source.read_text(encoding="utf-8"))
        yield from (path for path in candidates if api.get(path).status != 404)


def event_names() -> Iterator[str]:
    """The names of the log events."""
    for module in pkgutil.iter_modules([str(PACKAGE / "events")], "nokv.events."):
        for value in vars(import_module(module.name)).values():
            members = value if isinstance(value, tuple) else (value,)
            yield from (one.name for one in members if type(one).__name__ == "EventType")
