"""Summarises the code of a program's functions, because a table cannot store a function.

A different summary never refuses a program. It only makes the table compare the results of the code.
"""

import dis
import sys
from collections.abc import Iterator, Set, Sized
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from types import BuiltinFunctionType, CodeType, FunctionType, MethodDescriptorType, MethodType, ModuleType, NoneType
from typing import Any, Final

import msgspec

_LIBRARIES: Final = sys.stdlib_module_names | {"nokv", "msgspec", "pydantic"}
_DEPTH_MAX: Final = 16
"""Levels of helpers and nested constants. The limit keeps the walk below Python's limit of recursion."""
_ELEMENTS_MAX: Final = 1024
_DATA_BYTES_MAX: Final = 16 << 10
"""A larger container, such as a dict of all postcodes, is hashed as a whole, because the walk would take seconds."""
_CONTAINERS: Final = dict | list | tuple | set | frozenset
_WRAPPERS: Final = partial | MethodType | property | staticmethod | classmethod
_WALKED: Final = str | bytes | int | float | type | CodeType | FunctionType | _CONTAINERS | _WRAPPERS
_CONSTANTS: Final = NoneType | str | bytes | int | float | MethodDescriptorType
PURE_MODULES: Final = {"builtins", "datetime", "decimal", "json", "math", "re", "string", "unicodedata", "uuid"}
_EFFECTS: Final = {"STORE_GLOBAL", "STORE_ATTR", "IMPORT_NAME", "print", "open", "exit", "eval", "exec", "globals"}


def instructions(root: object, owner: type = object, *, with_variables: bool = True) -> list[tuple[str, str]]:
    """The operations and arguments of functions, and of the constants, helpers and methods of `owner` that they use."""
    seen: dict[int, object] = {}

    def walk(one: Any, depth: int) -> Iterator[tuple[str, str]]:
        parts: list[object] = []
        if not issubclass(type(one), _WALKED):  # isinstance would evaluate a lazy proxy, such as Django's settings
            return
        if isinstance(one, FunctionType | dict | list):
            if id(one) in seen:
                return
            seen[id(one)] = one
        if isinstance(one, str | bytes | int | float | type):
            yield "constant", one.__name__ if isinstance(one, type) else repr(one).strip("'")
        elif isinstance(one, _CONTAINERS) and (summary := _summary_if_large(one)):
            yield "data", summary
        elif isinstance(one, _CONTAINERS):
            parts = list(one.items() if isinstance(one, dict) else one)
            parts = sorted(parts, key=repr) if isinstance(one, set | frozenset) else parts
        elif isinstance(one, _WRAPPERS):
            parts = [getattr(one, name, None) for name in ("func", "args", "keywords", "__func__", "fget", "fset")]
        elif isinstance(one, CodeType):
            for step in dis.get_instructions(one):
                yield step.opname, str(step.argval) if isinstance(step.argval, str | int) else ""
            parts = list(one.co_consts)
        elif isinstance(one, FunctionType) and _is_own(one.__module__):
            yield from (own := list(walk(one.__code__, depth)))
            names = dict.fromkeys(name for _, name in own if not name.startswith("__"))
            used: list[Any] = list(map(one.__globals__.get, names))
            spaces = [*owner.__mro__, *(it if issubclass(type(it), ModuleType | type) else type(it) for it in used)]
            scopes = [one.__globals__, *(vars(it) for it in spaces if _is_own(vars(it).get("__module__", it.__name__)))]
            parts = [one.__defaults__, one.__kwdefaults__, *(scope.get(name) for scope in scopes for name in names)]
            with suppress(ValueError):  # a variable of the closure has no value yet
                parts += [cell.cell_contents for cell in one.__closure__ or ()]
            parts = parts if with_variables else list(filter(callable, parts))
        if depth < _DEPTH_MAX:
            for part in parts:
                if part is not None:
                    yield from walk(part, depth + 1)

    return list(walk(root, 0))


def is_self_contained(one: Any, seen: tuple[object, ...] = (), pure: Set[str] = PURE_MODULES) -> bool:
    """Whether a function reaches only its arguments, constants and `pure` modules, so that a call leaves no trace."""
    kind = type(one)
    if kind in (tuple, frozenset):
        return all(is_self_contained(part, seen, pure) for part in one)
    if kind is CodeType:
        used = {*one.co_names, *(step.opname for step in dis.get_instructions(one))}
        return _EFFECTS.isdisjoint(used) and is_self_contained(one.co_consts)
    if kind is FunctionType and one.__module__ not in pure:
        steps = instructions(one.__code__)
        parts = [one.__code__, one.__defaults__, *(one.__kwdefaults__ or {}).values()]
        variables = {name: one.__globals__.get(name) for operation, name in steps if operation == "LOAD_GLOBAL"}
        with suppress(ValueError):  # a variable of the closure has no value yet
            cells = (cell.cell_contents for cell in one.__closure__ or ())
            for name, value in (*variables.items(), *zip(one.__code__.co_freevars, cells, strict=True)):
                is_table = type(value) in (dict, list, set) and _only_looks_up(one.__code__, name)
                parts += [value] if not is_table else value.values() if isinstance(value, dict) else value
            assigns = any(("STORE_DEREF", name) in steps for name in one.__code__.co_freevars)
            return one in seen or (not assigns and is_self_contained(tuple(parts), (*seen, one), pure))
        return False
    if kind in (ModuleType, type, FunctionType, BuiltinFunctionType):
        return getattr(one, "__module__", one.__name__) in pure and one.__name__ not in _EFFECTS
    return issubclass(kind, _CONSTANTS | slice) or kind.__module__ in pure - {"builtins"}


def _only_looks_up(code: CodeType, name: str) -> bool:
    """Whether each use of a variable has the form `name[...]`, `name.get(...)` or `... in name`."""
    depths: list[int] = []  # the depth of the stack above each loaded value of the variable
    for step in dis.get_instructions(code):
        if depths[-1:] == [0] and step.opname in ("LOAD_METHOD", "LOAD_ATTR"):
            if step.argval != "get":
                return False
            depths.pop()
        depths = [depth + dis.stack_effect(step.opcode, step.arg) for depth in depths]
        if depths and depths[-1] <= 0:
            if step.opname not in ("BINARY_SUBSCR", "CONTAINS_OP") and step.argrepr != "[]":
                return False
            depths.pop()
        if step.opname in ("LOAD_GLOBAL", "LOAD_DEREF") and step.argval == name:
            depths.append(0)
    return all(_only_looks_up(one, name) for one in code.co_consts if isinstance(one, CodeType))


def validators(kind: type, *, of_fields: bool = True) -> list[object]:
    """The functions of a class that run when a record is decoded."""
    code = getattr(kind, "__pydantic_decorators__", None)
    groups = ["model_validators", "field_validators"] if of_fields else ["model_validators"]
    hooks = [vars(base).get(name) for base in kind.__mro__ for name in ("__post_init__", "model_post_init")]
    hooks += [getattr(hook, "__wrapped__", None) for hook in hooks]
    return hooks + [one.func for group in groups for one in getattr(code, group, {}).values()]


def may_change(owner: type, field: str, *, is_scalar: bool) -> bool:
    """Whether validators of a whole record may change a field. Code that only reads a scalar does not change it."""
    indirect = ("setattr", "__setattr__", "force_setattr", "__dict__", "vars", "model_copy")
    return any(
        name in indirect or (name == field and not (is_scalar and operation == "LOAD_ATTR"))
        for operation, name in instructions(validators(owner, of_fields=False), owner)
    )


def _summary_if_large(container: Sized) -> str:
    order: Any = "deterministic" if isinstance(container, set | frozenset) else None
    with suppress(TypeError, ValueError, OverflowError, RecursionError):  # it has more than plain data
        if len(data := msgspec.msgpack.encode(container, order=order)) > _DATA_BYTES_MAX:
            return blake2b(data, digest_size=8).hexdigest()
    return str(len(container)) if len(container) > _ELEMENTS_MAX else ""


def _is_own(module: object) -> bool:
    return str(module).partition(".")[0] not in _LIBRARIES
