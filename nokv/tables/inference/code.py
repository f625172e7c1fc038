"""Reads the bytecode of a program's functions. A table cannot store a function, so it stores a hash of a summary.

All three answers of this module are estimates. A wrong answer has these costs:

`instructions`: has the code changed?
    If the summary differs although the behaviour is the same, `create` reads the records again to compare the results
    of the code. A different summary alone never refuses a program. If the summary misses a change, for example in a
    library, `create` skips that comparison.
`is_self_contained`: may made_up.py call a migration with made-up records?
    A wrong True is the dangerous answer: the side effects of the migration, such as a write to another system, happen
    with made-up values. After a wrong False, the migration is tried only on the stored records. The trial may then miss
    that the migration was edited, or that it changes an indexed value which no record has yet.
`may_change`: may a validator change an indexed field?
    A wrong False is the dangerous answer: the annex says that the stored value is the indexed value, so programs may
    compute different entries, and `create` does not compare them. Lookups may then miss records until the index is
    built again; `Table.check` shows the differences. After a wrong True, only the record type can read the field. So
    `create` compares the index with the records, and a program whose type lacks the field cannot write.

A new version of Python
-----------------------
The summaries change with the bytecode, which costs the comparison described above. But an operation with a new name
can cause a dangerous answer without any error. Read the changes in the documentation of `dis`, and check that:

- `_EFFECTS` has all operations that import a module, or assign to a global or an attribute;
- LOAD_GLOBAL and LOAD_DEREF still read all outer variables, and STORE_DEREF still assigns to those of a closure;
- `_only_looks_up` recognises `x[key]`, `x.get(key)` and `key in x`. Python 3.14 has BINARY_OP for BINARY_SUBSCR;
- LOAD_ATTR only reads, and `argval` is still the name of the attribute or variable;
- `_CONSTANTS` and `slice` cover the simple values in `co_consts`. Python 3.14 stores slices there;
- literals are still in `co_consts`, where made_up.py finds values to try. Python 3.14 loads small integers with
  LOAD_SMALL_INT instead, so made_up.py misses them.

Then run test_code.py, test_trials.py and test_releases.py of tests/tables with the new version.
"""

import dis
import sys
from collections.abc import Iterable, Iterator, Mapping, Set, Sized
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from types import BuiltinFunctionType, CodeType, FunctionType, MethodDescriptorType, MethodType, ModuleType, NoneType
from typing import Any, Final

import msgspec

_LIBRARIES: Final = sys.stdlib_module_names | {"nokv", "msgspec", "pydantic"}
_DEPTH_MAX: Final = 16
"""The levels of helpers and nested constants that a summary follows, to stay below Python's recursion limit."""
_ELEMENTS_MAX: Final = 1024
_DATA_BYTES_MAX: Final = 16 << 10
"""A container above one of these limits, such as a dict of all postcodes, gets a single line in the summary.

Visiting each of its elements would take seconds.
"""
_CONTAINERS: Final = dict | list | tuple | set | frozenset
_WRAPPERS: Final = partial | MethodType | property | staticmethod | classmethod
_WALKED: Final = str | bytes | int | float | type | CodeType | FunctionType | _CONTAINERS | _WRAPPERS
_CONSTANTS: Final = NoneType | str | bytes | int | float | MethodDescriptorType
PURE_MODULES: Final = {"builtins", "datetime", "decimal", "json", "math", "re", "string", "unicodedata", "uuid"}
_EFFECTS: Final = {
    *("STORE_GLOBAL", "DELETE_GLOBAL", "STORE_ATTR", "DELETE_ATTR", "IMPORT_NAME"),
    *("print", "open", "exit", "eval", "exec", "globals", "setattr", "delattr", "__import__"),
}
"""The operations and built-in functions that count as side effects.

No such list is complete. A program avoids calls with made-up records by declaring `changes` in all its migrations.
"""

_Line = tuple[str, str]
"""A line of a summary: an operation with its argument, ("constant", text), or ("data", hash or length)."""


def instructions(root: object, owner: type = object, *, with_variables: bool = True) -> list[_Line]:
    """Summarise functions, together with the constants and helpers that they use.

    Tables store hashes of the result, so its lines and their order must stay the same between versions of NoKV.

    Args:
        root: a function, a code object, or a container of functions.
        owner: the class in which to look for the methods that the functions call.
        with_variables: whether to include default arguments, and the outer variables that are not callable.
    """
    return list(_Summary(owner, with_variables=with_variables).walk(root, 0))


class _Summary:
    """One call of `instructions`. It has a method for each kind of value."""

    def __init__(self, owner: type, *, with_variables: bool) -> None:
        self._owner = owner
        self._with_variables = with_variables
        self._seen: dict[int, object] = {}
        """The functions, dicts and lists that were visited, by `id`, so that the walk does not follow a cycle.

        The dict keeps each value alive, because Python could otherwise reuse its `id`.
        """

    def walk(self, value: Any, depth: int) -> Iterator[_Line]:
        """The lines for a value. Functions of `_LIBRARIES` and objects of unknown classes have no lines."""
        if not issubclass(type(value), _WALKED):  # isinstance would evaluate a lazy proxy, such as Django's settings
            return
        if isinstance(value, FunctionType | dict | list):
            if id(value) in self._seen:
                return
            self._seen[id(value)] = value
        if isinstance(value, str | bytes | int | float | type):
            yield self._constant(value)
        elif isinstance(value, _CONTAINERS):
            yield from self._container(value, depth)
        elif isinstance(value, _WRAPPERS):
            yield from self._wrapper(value, depth)
        elif isinstance(value, CodeType):
            yield from self._code(value, depth)
        elif isinstance(value, FunctionType) and _is_own(value.__module__):
            yield from self._function(value, depth)

    @staticmethod
    def _constant(value: object) -> _Line:
        """The text "open" gives ("constant", "open"), and the class `Decimal` gives ("constant", "Decimal")."""
        if isinstance(value, type):
            return "constant", value.__name__
        return "constant", repr(value).strip("'")

    def _container(self, container: Any, depth: int) -> Iterator[_Line]:
        """`{"new": "open"}` gives the lines of "new" and "open". A large container gives one "data" line."""
        if summary := _summary_if_large(container):
            yield "data", summary
        elif isinstance(container, dict):
            yield from self._parts(list(container.items()), depth)
        elif isinstance(container, set | frozenset):  # the order of a set differs between processes
            yield from self._parts(sorted(container, key=repr), depth)
        else:
            yield from self._parts(list(container), depth)

    def _wrapper(self, wrapper: object, depth: int) -> Iterator[_Line]:
        """`partial(scale, 100)` gives the lines of `scale` and 100. A method or property gives those of its code."""
        attributes = ("func", "args", "keywords", "__func__", "fget", "fset")
        return self._parts([getattr(wrapper, name, None) for name in attributes], depth)

    def _code(self, code: CodeType, depth: int) -> Iterator[_Line]:
        """`user.email + "!"` gives operations such as ("LOAD_ATTR", "email"), and then ("constant", "!")."""
        for step in dis.get_instructions(code):
            yield step.opname, str(step.argval) if isinstance(step.argval, str | int) else ""
        yield from self._parts(code.co_consts, depth)

    def _function(self, function: FunctionType, depth: int) -> Iterator[_Line]:
        """`lambda row: clean(row, LIMIT)` gives the lines of its own code, of `clean`, and of the value of LIMIT."""
        lines = list(self._code(function.__code__, depth))
        yield from lines
        names = list(dict.fromkeys(name for _, name in lines if not name.startswith("__")))
        parts: list[object] = [function.__defaults__, function.__kwdefaults__]
        for scope in self._scopes(function, names):
            parts += map(scope.get, names)
        with suppress(ValueError):  # a variable of the closure has no value yet
            parts += _closure(function).values()
        if not self._with_variables:
            parts = list(filter(callable, parts))
        yield from self._parts(parts, depth)

    def _scopes(self, function: FunctionType, names: Iterable[str]) -> list[Mapping[str, object]]:
        """The namespaces in which the names of a function may be defined.

        The summary does not track to which object an attribute belongs. So for `helpers.clean(row)`, it looks for
        `clean` in the globals, in the class `owner`, and in each module or class that the function uses as a global.
        """
        spaces: list[Any] = list(self._owner.__mro__)
        for value in map(function.__globals__.get, names):
            is_namespace = issubclass(type(value), ModuleType | type)
            spaces.append(value if is_namespace else type(value))
        own = [vars(space) for space in spaces if _is_own(vars(space).get("__module__", space.__name__))]
        return [function.__globals__, *own]

    def _parts(self, parts: Iterable[object], depth: int) -> Iterator[_Line]:
        if depth < _DEPTH_MAX:
            for part in parts:
                if part is not None:
                    yield from self.walk(part, depth + 1)


def is_self_contained(value: Any, seen: tuple[object, ...] = (), pure: Set[str] = PURE_MODULES) -> bool:
    """Whether a function reaches only its arguments, constants and `pure` modules, so that it has no side effects.

    In doubt the answer must be False; the module docstring says why.

    Args:
        value: the function, or any value that a function reaches.
        seen: the functions whose check is in progress. They are not checked again, so that recursion ends.
        pure: the names of the modules that are trusted to have no side effects.
    """
    kind = type(value)
    if kind in (tuple, frozenset):
        return all(is_self_contained(part, seen, pure) for part in value)
    if kind is CodeType:
        return _is_pure_code(value)
    if kind is FunctionType and value.__module__ not in pure:
        return _is_pure_function(value, seen, pure)
    if kind in (ModuleType, type, FunctionType, BuiltinFunctionType):
        return _is_pure_import(value, pure)
    return _is_pure_data(kind, pure)


def _is_pure_code(code: CodeType) -> bool:
    """Whether code and its nested functions avoid `_EFFECTS`. `row["n"] = 1` does, but `print(row)` does not."""
    operations = {step.opname for step in dis.get_instructions(code)}
    return _EFFECTS.isdisjoint({*code.co_names, *operations}) and is_self_contained(code.co_consts)


def _is_pure_function(function: FunctionType, seen: tuple[object, ...], pure: Set[str]) -> bool:
    """Whether the code, the default arguments and the outer variables of a function are all self-contained.

    `lambda row: clean(row)` passes if `clean` passes. A function that assigns to a `nonlocal` variable fails.
    """
    if function in seen:
        return True
    code = function.__code__
    lines = instructions(code)
    if any(("STORE_DEREF", name) in lines for name in code.co_freevars):
        return False
    used_globals = {name: function.__globals__.get(name) for operation, name in lines if operation == "LOAD_GLOBAL"}
    parts = [code, function.__defaults__, *(function.__kwdefaults__ or {}).values()]
    try:
        for name, value in (*used_globals.items(), *_closure(function).items()):
            parts += _reachable_values(code, name, value)
        return all(is_self_contained(part, (*seen, function), pure) for part in parts)
    except ValueError:  # a variable of the closure has no value yet
        return False


def _is_pure_import(value: Any, pure: Set[str]) -> bool:
    """Whether a module, class or library function is trusted. `math` and `Decimal` are, but not `os` or `print`."""
    module = getattr(value, "__module__", value.__name__)
    return module in pure and value.__name__ not in _EFFECTS


def _is_pure_data(kind: type, pure: Set[str]) -> bool:
    """Whether the objects of a class count as constants. `str` and `re.Pattern` do, but not `list` or `Logger`."""
    return issubclass(kind, _CONSTANTS | slice) or kind.__module__ in pure - {"builtins"}


def _reachable_values(code: CodeType, name: str, value: Any) -> list[object]:
    """The values that must be self-contained for code to use the outer variable `name`.

    Code that only reads `STATES[key]` cannot change the dict, so only the values in the dict matter. With
    `STATES.pop(key)`, the result is the dict itself, which is mutable and so is not self-contained.
    """
    is_lookup_table = type(value) in (dict, list, set) and _only_looks_up(code, name)
    if not is_lookup_table:
        return [value]
    if isinstance(value, dict):
        return list(value.values())
    return list(value)


def _closure(function: FunctionType) -> dict[str, object]:
    """The variables of a function's closure by name. Raises ValueError if a variable has no value yet."""
    contents = [cell.cell_contents for cell in function.__closure__ or ()]
    return dict(zip(function.__code__.co_freevars, contents, strict=True))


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
    """Whether validators of a whole record may change a field. Code that only reads a scalar does not change it.

    In doubt the answer must be True; the module docstring says why. `_is_plain` in records/field_types.py uses it.
    """
    indirect = ("setattr", "__setattr__", "force_setattr", "__dict__", "vars", "model_copy")
    return any(
        name in indirect or (name == field and not (is_scalar and operation == "LOAD_ATTR"))
        for operation, name in instructions(validators(owner, of_fields=False), owner)
    )


def _summary_if_large(container: Sized) -> str:
    order: Any = "deterministic" if isinstance(container, set | frozenset) else None
    with suppress(TypeError, ValueError, OverflowError, RecursionError):  # the container holds arbitrary objects
        if len(data := msgspec.msgpack.encode(container, order=order)) > _DATA_BYTES_MAX:
            return blake2b(data, digest_size=8).hexdigest()
    return str(len(container)) if len(container) > _ELEMENTS_MAX else ""


def _is_own(module: object) -> bool:
    return str(module).partition(".")[0] not in _LIBRARIES
