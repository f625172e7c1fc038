"""Writes signatures as a caller needs them: without `self`, and with the values of constants."""

import re
from collections.abc import Iterator
from typing import Final

import griffe

from ops.docs.api.contents import EXPLAINED_ONCE, SHOWN_AS
from ops.docs.api.sources import find, is_type_variable, members, referenced

WIDTH: Final = 88
"""A longer signature has one line for each parameter, so that the site shows it without scrolling."""


def parameters(function: griffe.Function) -> list[griffe.Parameter]:
    """The parameters that a caller passes."""
    return [one for one in function.parameters if one.name not in ("self", "cls") and not one.name.startswith("_")]


def signature(name: str, function: griffe.Function, *, has_result: bool = True) -> str:
    """The call of a function under this name."""
    kinds = griffe.ParameterKind
    parts: list[str] = []
    for one in parameters(function):
        stars = {kinds.var_positional: "*", kinds.var_keyword: "**"}.get(one.kind, "")
        if one.kind is kinds.keyword_only and not any(part.startswith("*") for part in parts):
            parts.append("*")
        default = f" = {value(one.default)}" if one.default is not None and not stars else ""
        parts.append(f"{stars}{one.name}: {annotation(one.annotation)}{default}")
    if count := sum(one.kind is kinds.positional_only for one in parameters(function)):
        parts.insert(count, "/")
    return laid_out(name, parts, f" -> {result(function)}" if has_result else "")


def laid_out(name: str, parts: list[str], end: str = "") -> str:
    """A call on one line if it fits."""
    line = f"{name}({', '.join(parts)}){end}"
    return line if len(line) <= WIDTH else "".join([f"{name}(\n", *(f"    {part},\n" for part in parts), f"){end}"])


def result(function: griffe.Function) -> str:
    """The type that the caller gets, which a decorator may have changed."""
    text = annotation(function.returns)
    if any(str(one.value).endswith("contextmanager") for one in function.decorators):
        return re.sub(r"^(Async)?(?:Iterator|Generator)\[([^,]+).*\]$", r"\1ContextManager[\2]", text)
    return text


def annotation(expression: griffe.Expr | str | None) -> str:
    """A type. A private alias is replaced by its definition."""
    text = str(expression)
    for name, definition in referenced(expression):
        if name in SHOWN_AS:
            text = re.sub(rf"\b{name}\b(\[.*?\])?", SHOWN_AS[name], text)
        elif name.startswith("_") and definition.is_attribute:
            text = re.sub(rf"\b{name}\b", annotation(definition.value), text)
    return re.sub(r"\bAbstract(?=\w*ContextManager)", "", text).replace("'", '"')


def field_type(field: griffe.Attribute) -> griffe.Expr | str | None:
    """The declared type of an attribute, or else the type that its first value shows. None: it is not known."""
    declared = field.annotation
    if isinstance(declared, griffe.ExprSubscript) and str(declared.left) in ("Final", "ClassVar"):
        return declared.slice
    if declared is not None and str(declared) != "Final":
        return declared
    if isinstance(field.value, griffe.ExprCall):
        called = next((found for _name, found in referenced(field.value.function)), None)
        return called and (field.value.function if called.is_class else getattr(called, "returns", None))
    constructor = members(field.parent).get("__init__")
    if constructor and str(field.value) in constructor.parameters:
        return constructor.parameters[str(field.value)].annotation
    return {"0": "int", "0.0": "float", "''": "str"}.get(str(field.value))


def value(expression: griffe.Expr | str | None) -> str:
    """A default. A constant is replaced by its value, and a private marker for "not given" by three dots."""
    if isinstance(expression, griffe.ExprName):
        for name, definition in referenced(expression):
            if definition.is_attribute:
                return "..." if name.startswith("_") else value(definition.value)
    return str(expression).replace("'", '"')


def types(definition: griffe.Object) -> Iterator[griffe.Object]:
    """The types of the package that the signature of a function or an attribute names."""
    if definition.is_function:
        expressions = [*(one.annotation for one in parameters(definition)), definition.returns]
    else:
        expressions = [field_type(definition)]
    while expressions:
        for name, found in referenced(expressions.pop(0)):
            if name in SHOWN_AS:
                yield from (find(f"nokv.{one}") for one in SHOWN_AS[name].split(" | "))
            elif name.startswith("_") and found.is_attribute:
                expressions.append(found.value)
            elif not is_type_variable(found) and name not in EXPLAINED_ONCE:
                yield found
