"""Summarises the functions of a program, with the helpers and values that they reach. A table cannot store a function,
so it stores a hash of its summary.

The summary lists what it understands, and everything else makes it incomplete: an operation of a later Python, an
object that does not show its state, an import inside a function, or a library that reads files or the environment. An
incomplete summary proves nothing, so its code counts as edited at every start, and as able to change every field.

A name is not tracked to the object that has it. For `helpers.clean(row)`, the summary looks for `clean` in each module
and class that the code reaches.
"""

import builtins
import copyreg
import dis
import sys
from collections.abc import Container, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from functools import cache, partial
from hashlib import blake2b
from itertools import pairwise
from operator import methodcaller
from types import (
    BuiltinFunctionType,
    ClassMethodDescriptorType,
    CodeType,
    EllipsisType,
    FunctionType,
    GetSetDescriptorType,
    LazyImportType,
    MappingProxyType,
    MemberDescriptorType,
    MethodDescriptorType,
    MethodType,
    ModuleType,
    NoneType,
    NotImplementedType,
    WrapperDescriptorType,
)
from typing import Any, Final, NamedTuple

import msgspec

from nokv.client.errors import CodecError
from nokv.tables.errors import call_program

_LIBRARIES: Final = sys.stdlib_module_names | {
    *("nokv", "msgspec", "pydantic", "pydantic_core", "annotated_types", "typing_extensions"),
    *("pytest", "_pytest"),  # in a test module, each `assert` calls them
}
"""The packages whose code a summary does not follow."""
_PURE_LIBRARIES: Final = (_LIBRARIES - sys.stdlib_module_names) | {
    *("abc", "base64", "binascii", "bisect", "builtins", "calendar", "cmath", "codecs", "collections", "contextlib"),
    *("copy", "copyreg", "dataclasses", "datetime", "decimal", "difflib", "email", "enum", "fnmatch", "fractions"),
    *("functools", "hashlib", "heapq", "hmac", "html", "ipaddress", "itertools", "json", "logging", "math", "numbers"),
    *("operator", "re", "statistics", "string", "struct", "textwrap", "types", "typing", "unicodedata", "urllib"),
    *("uuid", "warnings", "zlib", "zoneinfo", "blake2", "md5", "sha1", "sha2", "sha3", "sre"),
}
"""The libraries whose results count as determined by their arguments. `_struct` counts as `struct`."""
_SOURCES: Final = {"time", "random", "secrets", "os", "posix", "nt", "platform", "socket", "getpass"}
"""The libraries that give varying results, but change no record."""
_VARYING: Final = {"now", "utcnow", "today", "uuid1", "uuid4", "uuid6", "uuid7", "uuid8", "next", "__next__"}
"""The functions in `_PURE_LIBRARIES` whose results vary."""
_DYNAMIC_BUILTINS: Final = {"open", "input", "eval", "exec", "globals", "locals", "__import__"}
_INDIRECT_WRITES: Final = {
    *("setattr", "__setattr__", "force_setattr", "delattr", "__delattr__", "__dict__", "vars"),
    *("__setstate__", "__replace__", "model_copy", "model_construct"),
}
"""The names with which code can change a field without naming it."""
_OPERATIONS: Final = frozenset(
    """
    BINARY_OP BINARY_SLICE BUILD_INTERPOLATION BUILD_LIST BUILD_MAP BUILD_SET BUILD_SLICE BUILD_STRING BUILD_TEMPLATE
    BUILD_TUPLE CALL CALL_FUNCTION_EX CALL_INTRINSIC_1 CALL_KW CHECK_EG_MATCH CHECK_EXC_MATCH CLEANUP_THROW COMPARE_OP
    CONTAINS_OP CONVERT_VALUE COPY COPY_FREE_VARS DELETE_ATTR DELETE_DEREF DELETE_FAST DELETE_SUBSCR DICT_MERGE
    DICT_UPDATE END_FOR END_SEND EXTENDED_ARG FORMAT_SIMPLE FORMAT_WITH_SPEC FOR_ITER GET_ITER GET_LEN IMPORT_FROM
    IMPORT_NAME IS_OP JUMP_BACKWARD JUMP_BACKWARD_NO_INTERRUPT JUMP_FORWARD LIST_APPEND LIST_EXTEND LOAD_ATTR
    LOAD_COMMON_CONSTANT LOAD_CONST LOAD_DEREF LOAD_FAST LOAD_FAST_AND_CLEAR LOAD_FAST_BORROW
    LOAD_FAST_BORROW_LOAD_FAST_BORROW LOAD_FAST_CHECK LOAD_FAST_LOAD_FAST LOAD_GLOBAL LOAD_SMALL_INT LOAD_SPECIAL
    LOAD_SUPER_ATTR MAKE_CELL MAKE_FUNCTION MAP_ADD MATCH_CLASS MATCH_KEYS MATCH_MAPPING MATCH_SEQUENCE NOP NOT_TAKEN
    POP_EXCEPT POP_ITER POP_JUMP_IF_FALSE POP_JUMP_IF_NONE POP_JUMP_IF_NOT_NONE POP_JUMP_IF_TRUE POP_TOP PUSH_EXC_INFO
    PUSH_NULL RAISE_VARARGS RERAISE RESUME RETURN_GENERATOR RETURN_VALUE SEND SET_ADD SET_FUNCTION_ATTRIBUTE SET_UPDATE
    STORE_ATTR STORE_DEREF STORE_FAST STORE_FAST_LOAD_FAST STORE_FAST_STORE_FAST STORE_GLOBAL STORE_SLICE STORE_SUBSCR
    SWAP TO_BOOL UNARY_INVERT UNARY_NEGATIVE UNARY_NOT UNPACK_EX UNPACK_SEQUENCE WITH_EXCEPT_START YIELD_VALUE
    """.split()  # noqa: SIM905
)
"""The operations that a summary understands. Each names all variables, attributes and constants that it uses."""

_DEPTH_MAX: Final = 48
"""The levels of helpers and nested values that a summary follows, to stay below Python's recursion limit."""
_LINES_MAX: Final = 20_000
"""A summary of this length takes a fraction of a second."""
_ELEMENTS_MAX: Final = 256
"""A larger container, such as a dict of all postcodes, gets a single line with a hash of its content."""
_SCALARS: Final = (NoneType, bool, int, float, complex, bytes, EllipsisType, NotImplementedType, range, sentinel)
_CONTAINERS: Final = (dict, frozendict, MappingProxyType, list, tuple, set, frozenset)
_WRAPPERS: Final = (partial, MethodType, property, staticmethod, classmethod)
_CACHED_FUNCTION: Final[type] = type(cache(len))
_DESCRIPTORS: Final = (
    *(MethodDescriptorType, ClassMethodDescriptorType, WrapperDescriptorType),
    *(MemberDescriptorType, GetSetDescriptorType),
)
_CONSTANT_NAMES: Final = (["LOAD_CONST", "CALL"], ["LOAD_CONST", "LOAD_COMMON_CONSTANT"])
"""What follows the object in `getattr(user, "email")` and in `getattr(user, "email", None)`."""
_IMMUTABLE_CLASS: Final = 1 << 8
"""The flag of a class that is written in C."""

type _Line = tuple[str, str]
"""An operation with its argument, or a kind of value with its text."""


class Summary(NamedTuple):
    """The lines for some code. They are equal in all processes of one program and Python, and empty without code."""

    lines: list[_Line]
    is_complete: bool


def summary(
    roots: Iterable[object],
    owners: Sequence[type] = (),
    *,
    with_variables: bool = True,
    with_sources: bool = False,
    program: str | None = None,
) -> Summary:
    """Summarise functions. Roots that are None are skipped.

    Args:
        owners: the classes of the records, in which the methods that the functions call are looked up.
        with_variables: whether to include the data in default arguments and outer variables, and the code of other
            installed packages. Without them, only an edit of the program's code changes the summary, which then skips
            what it does not understand.
        with_sources: whether code that reads the clock, random numbers or the environment counts as understood.
        program: a module of the program, whose package is followed even if it is installed. By default, this is the
            module of the first function.
    """
    libraries = _PURE_LIBRARIES | _SOURCES if with_sources else _PURE_LIBRARIES
    walk = _Walk(owners, libraries, program and _package_of(program), with_variables=with_variables)
    try:
        for root in roots:
            if root is not None:
                walk.add(root, 0)
        walk.add_attributes()
    except _NotUnderstoodError:
        # The lines so far may have the state of an object such as a connection, which differs in each process.
        return Summary([("unknown", "")], is_complete=False)
    return Summary(walk.lines, is_complete=True)


class _NotUnderstoodError(Exception):
    """Ends a walk."""


class _Walk:
    """One call of `summary`. It has a method for each kind of value."""

    def __init__(
        self, owners: Sequence[type], libraries: Container[str], package: str | None, *, with_variables: bool
    ) -> None:
        self.lines: Final[list[_Line]] = []
        self._libraries = libraries
        self._with_variables = with_variables
        self._owners = {base for owner in owners for base in owner.__mro__}
        self._namespaces: dict[Any, None] = {
            base: None for owner in owners for base in owner.__mro__ if _is_own(base.__module__)
        }
        """The program's modules and classes that the code reaches."""
        self._names: dict[str, None] = {}
        """The attributes that the code uses, and its texts, which it may pass to `getattr`."""
        self._computes_names = False
        self._seen: dict[int, tuple[int, object]] = {}
        """The number of each visited value, by `id`. It keeps the value alive, so that Python cannot reuse the `id`."""
        self._package = package
        """The package that counts as the program even if it is installed. The first function decides if it is None."""

    def add(self, value: Any, depth: int) -> None:
        """Add the lines of any value."""
        kind = type(value)  # isinstance would evaluate a lazy proxy, such as Django's settings
        if depth > _DEPTH_MAX or len(self.lines) > _LINES_MAX:
            self._unknown()
        elif kind is str:
            self.lines.append(("str", value))
        elif kind in _SCALARS:
            self.lines.append(("constant", repr(value)))
        elif kind in _CONTAINERS:
            self._container(value, depth + 1)
        elif kind is CodeType:
            self._code(value, depth + 1)
        elif kind is FunctionType:
            self._function(value, depth + 1)
        elif kind in _WRAPPERS:
            names = ("func", "args", "keywords", "__func__", "fget", "fset")
            self._add_all([getattr(value, name) for name in names if hasattr(value, name)], depth + 1)
            bound = getattr(value, "__self__", None)
            if not any(bound is owner for owner in self._owners):  # a subclass of a record inherits the same validator
                self._variable(bound, depth + 1)
        elif kind is BuiltinFunctionType or kind in _DESCRIPTORS:
            self._builtin(value, depth + 1)
        elif issubclass(kind, ModuleType):
            self._module(value)
        elif issubclass(kind, type):
            self._class(value)
        else:
            self._object(value, depth + 1)

    def add_attributes(self) -> None:
        """Add the attributes of the reached modules and classes that the code may use, until no further one appears."""
        done = set[tuple[object, str]]()
        while waiting := [
            (space, name) for space in self._namespaces for name in self._used_names(space) if (space, name) not in done
        ]:
            done.update(waiting)
            for space, name in waiting:
                self._variable(vars(space)[name], 0)

    def _used_names(self, space: Any) -> list[str]:
        if isinstance(space, ModuleType) and "__getattr__" not in vars(space):
            for name in list(self._names):
                try:  # this imports a lazy submodule, which `vars` does not list before
                    call_program(partial(hasattr, space), name)
                except CodecError:
                    self._unknown()

        # Operators and calls use special methods without naming them. Those of a record only construct and compare it.
        has_operators = isinstance(space, type) and space not in self._owners
        names = []
        for name, value in list(vars(space).items()):
            if not name.startswith("__"):
                is_used = name in self._names or (self._computes_names and not name.startswith("_abc_"))
            else:
                is_used = has_operators and _is_written_method(name, value)
            if is_used:
                names.append(name)
        return sorted(names)

    def _unknown(self) -> None:
        """Give up. A summary without variables goes on, because it only has to show edits of the code that it has."""
        if self._with_variables:
            raise _NotUnderstoodError

    def _add_all(self, values: Iterable[object], depth: int) -> None:
        for value in values:
            self.add(value, depth)

    def _is_new(self, value: object) -> bool:
        """Whether the walk meets a value for the first time. Otherwise this adds a line that refers to it."""
        if id(value) in self._seen:
            self.lines.append(("again", str(self._seen[id(value)][0])))
            return False
        self._seen[id(value)] = len(self._seen), value
        return True

    def _variable(self, value: Any, depth: int, counters: Iterable[str] = ()) -> None:
        """Add the value of an outer variable. `counters` are its attributes that the code itself increments."""
        if type(value) is LazyImportType:
            try:
                value = call_program(LazyImportType.resolve, value)
            except CodecError:
                self._unknown()
                return
        kind = type(value)
        if not self._with_variables and not callable(value) and not issubclass(kind, (ModuleType, *_WRAPPERS)):
            self._reach(kind)
        elif counters and not issubclass(kind, type | ModuleType) and _has_attributes(kind):
            self._class(kind)
            self.add({name: one for name, one in vars(value).items() if name not in counters}, depth)
        else:
            self.add(value, depth)

    def _container(self, container: Any, depth: int) -> None:
        if isinstance(container, dict | list) and not self._is_new(container):
            return
        if fingerprint := _hash_if_large(container):
            self.lines.append(("data", fingerprint))
            return
        self.lines.append((type(container).__name__, str(len(container))))
        if isinstance(container, Mapping):
            self._add_all([part for item in list(container.items()) for part in item], depth)
        elif isinstance(container, set | frozenset):  # the order of a set differs between processes
            self._add_all(sorted(container, key=repr), depth)
        else:
            self._add_all(list(container), depth)

    def _code(self, code: CodeType, depth: int) -> None:
        """`user.email + "!"` gives lines such as ("LOAD_ATTR", "email") and ("str", "!").

        Comments, docstrings and the names of local variables have no effect.
        """
        steps = list(dis.get_instructions(code))
        for at, step in enumerate(steps):
            if step.opname not in _OPERATIONS:
                self._unknown()
            if step.opcode in dis.hasconst or step.opname == "LOAD_COMMON_CONSTANT":
                self.add(step.argval, depth)
            elif step.opcode in dis.hasname:
                self.lines.append((step.opname, step.argval))
            else:
                self.lines.append((step.opname, f"#{step.arg}"))

            if step.opname == "IMPORT_NAME":
                self._library(step.argval)
            elif step.opname == "LOAD_GLOBAL":
                has_constant_name = [one.opname for one in steps[at + 2 : at + 4]] in _CONSTANT_NAMES
                self._computes_names |= step.argval == "getattr" and not has_constant_name
            elif step.opname in ("LOAD_ATTR", "LOAD_SUPER_ATTR", "STORE_ATTR", "LOAD_CONST"):
                self._names |= dict.fromkeys(_texts(step.argval))
        self.lines.append(("handlers", code.co_exceptiontable.hex()))

    def _function(self, function: FunctionType, depth: int) -> None:
        """`lambda row: clean(row, LIMIT)` gives the lines of its own code, of `clean`, and of the value of LIMIT."""
        if not self._is_new(function):
            return
        module = function.__globals__.get("__name__")
        if not self._is_followed(module):
            self.lines.append(("library", function.__name__))
            self._library(module)
            # A decorator of a library may call the program's functions.
            self._add_all(
                [vars(function)[name] for name in ("__wrapped__", "registry") if name in vars(function)], depth
            )
            return

        self._package = self._package or _package_of(module)
        self._code(function.__code__, depth)
        for default in (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()):
            self._variable(default, depth)

        names, counters = _outer_variables(function.__code__)
        for name in names:
            if name in function.__globals__:
                self._variable(function.__globals__[name], depth, counters.get(name, ()))
            elif name in _DYNAMIC_BUILTINS or not hasattr(builtins, name):
                self._unknown()
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            try:
                value = cell.cell_contents
            except ValueError:  # the variable has no value yet
                self._unknown()
            else:
                self._variable(value, depth, counters.get(name, ()))

    def _builtin(self, function: Any, depth: int) -> None:
        """A function in C, such as `str.lower`, `math.floor` or `RATES.get`."""
        self.lines.append(("library", function.__name__))
        owner = getattr(function, "__objclass__", getattr(function, "__self__", None))
        if issubclass(type(owner), ModuleType):
            self._library(owner.__name__)  # type: ignore[union-attr]
            if function.__name__ in _DYNAMIC_BUILTINS:
                self._unknown()
        else:
            self._variable(owner, depth)

    def _module(self, module: ModuleType) -> None:
        self.lines.append(("module", module.__name__))
        if not self._is_followed(module.__name__):
            self._library(module.__name__)
            return
        self._namespaces[module] = None
        if "__getattr__" in vars(module):
            self._unknown()

    def _class(self, kind: type) -> None:
        self.lines.append(("class", kind.__name__))
        self._reach(kind)
        is_compiled = kind.__flags__ & _IMMUTABLE_CLASS
        if is_compiled or not self._is_followed(kind.__module__):
            self._library(kind.__module__)

    def _reach(self, kind: type) -> None:
        self._namespaces |= {base: None for base in kind.__mro__ if self._is_followed(base.__module__)}

    def _library(self, module: object) -> None:
        """Note that the code uses a module that the walk does not enter."""
        if _package_of(module).lstrip("_") not in self._libraries:
            self._unknown()

    def _object(self, value: Any, depth: int) -> None:
        """Any other object gives the lines of its class and of its state, as pickle would store it."""
        kind = type(value)
        if not self._is_new(value):
            return
        if kind is _CACHED_FUNCTION:  # its stored results are no part of the code
            self.add(value.__wrapped__, depth)
        elif self._with_variables:
            self._state(value, depth)
        else:
            self._class(kind)

    def _state(self, value: Any, depth: int) -> None:
        kind = type(value)
        if any("__class__" in vars(base) for base in kind.__mro__[:-1]):  # a proxy, which any access would evaluate
            raise _NotUnderstoodError
        try:
            reduced: Any = call_program(copyreg.dispatch_table.get(kind, methodcaller("__reduce_ex__", 4)), value)
        except CodecError as error:
            raise _NotUnderstoodError from error
        self._class(kind)
        if isinstance(reduced, str):  # only the name of a global, which suffices for a constant such as UNSET
            self.lines.append(("global", reduced))
            self._library(kind.__module__)
        else:
            self._add_all([*reduced[1:3], *(list(items or ()) for items in reduced[3:5])], depth)

    def _is_followed(self, module: object) -> bool:
        if not _is_own(module):
            return False
        if self._with_variables or self._package in (None, _package_of(module)):
            return True
        file = str(getattr(sys.modules.get(str(module)), "__file__", ""))
        return "site-packages" not in file and "dist-packages" not in file


def validators(kind: type, fields: Set[str] | None = None) -> list[object]:
    """The functions of a class that run when a record is decoded. `fields` restricts the validators of fields."""
    code = getattr(kind, "__pydantic_decorators__", None)
    decorated = [one for group in ("model_validators", "root_validators") for one in getattr(code, group, {}).values()]
    of_fields = [one for group in ("field_validators", "validators") for one in getattr(code, group, {}).values()]
    decorated += [one for one in of_fields if fields is None or (fields and {"*", *fields} & set(one.info.fields))]
    names = ["__post_init__", "__attrs_post_init__", "model_post_init"]
    if getattr(kind, "__pydantic_custom_init__", False):
        names.append("__init__")
    hooks = [vars(base).get(name) for base in kind.__mro__ if _is_own(base.__module__) for name in names]
    # pydantic wraps the functions of its deprecated decorators in a shim.
    found = [*hooks, *(getattr(kind, one.cls_var_name) if one.shim else one.func for one in decorated)]
    # For private attributes, pydantic adds a hook of its own, which may wrap that of the program.
    return [one for one in found if one is not None and not is_of_library(one)]


def is_of_library(function: object) -> bool:
    """Whether a validator belongs to pydantic, and not to the program."""
    inner = function.func if isinstance(function, partial) else function
    return _package_of(getattr(inner, "__module__", "")) == "pydantic"


def may_change(owner: type, field: str, *, is_scalar: bool) -> bool:
    """Whether validators of a whole record may change a field."""
    return writes(summary(validators(owner, set()), [owner], with_sources=True), field, is_scalar=is_scalar)


def writes(code: Summary, field: str, *, is_scalar: bool) -> bool:
    """Whether code may change a field of a record. Code that only reads a scalar does not change it."""
    return not code.is_complete or any(
        name in _INDIRECT_WRITES or (name == field and not (is_scalar and operation == "LOAD_ATTR"))
        for operation, name in code.lines
    )


def returns_argument(validator: object) -> bool:
    """Whether the validator of a field certainly returns the object that it gets, unless it raises an error."""
    if not isinstance(validator, FunctionType | MethodType):
        return False
    code = validator.__code__
    position = 1 if isinstance(validator, MethodType) else 0  # the first parameter of a method is `cls`
    if code.co_argcount <= position:
        return False

    argument = code.co_varnames[position]
    for before, step in pairwise(dis.get_instructions(code)):
        if "STORE_FAST" in step.opname and argument in _texts(step.argval):
            return False
        loads_argument = before.opname.startswith("LOAD_FAST") and before.argval == argument
        if step.opname == "RETURN_VALUE" and (step.is_jump_target or not loads_argument):
            return False
    return True


def may_vary(factory: object) -> bool:
    """Whether a `default_factory` may give another value tomorrow."""
    lines, is_complete = summary([factory])
    return not is_complete or any(name in _VARYING and operation != "str" for operation, name in lines)


def _outer_variables(code: CodeType) -> tuple[list[str], dict[str, set[str]]]:
    """The globals that code and its nested functions read, and the counters of each variable, as in `calls.n += 1`."""
    names: dict[str, None] = {}
    counters: dict[str, set[str]] = {}
    waiting = [code]
    while waiting:
        steps = list(dis.get_instructions(current := waiting.pop()))
        waiting += [one for one in current.co_consts if isinstance(one, CodeType)]
        for at, step in enumerate(steps):
            if step.opname == "LOAD_GLOBAL":
                names[step.argval] = None
            is_outer = step.opname in ("LOAD_GLOBAL", "LOAD_DEREF")
            if is_outer and [one.opname for one in steps[at + 1 : at + 3]] == ["COPY", "LOAD_ATTR"]:
                counters.setdefault(step.argval, set()).add(steps[at + 2].argval)
    return list(names), counters


def _is_written_method(name: str, value: object) -> bool:
    """Whether an attribute of a class is a method that neither Python nor `dataclass` has generated."""
    if type(value) is FunctionType:
        return "annotate" not in name and name != "__repr__" and "__create_fn__" not in value.__code__.co_qualname
    return type(value) in (staticmethod, classmethod)


def _has_attributes(kind: type) -> bool:
    return any("__dict__" in vars(base) for base in kind.__mro__)


def _texts(constant: object) -> list[str]:
    """The texts in a constant, split at dots as `attrgetter` does."""
    if isinstance(constant, tuple | frozenset):
        return [text for part in constant for text in _texts(part)]
    return constant.split(".") if isinstance(constant, str) else []


def _hash_if_large(container: Any) -> str:
    order: Any = "deterministic" if isinstance(container, set | frozenset) else None
    if len(container) > _ELEMENTS_MAX:
        with suppress(TypeError, ValueError, OverflowError, RecursionError):  # the container holds arbitrary objects
            return blake2b(msgspec.msgpack.encode(container, order=order), digest_size=8).hexdigest()
    return ""


def _package_of(module: object) -> str:
    return str(module).partition(".")[0]


def _is_own(module: object) -> bool:
    return _package_of(module) not in _LIBRARIES
