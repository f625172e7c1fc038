"""Applies Python's tools for introspection to all public names, and prints each failure."""

import inspect
import pydoc
import sys
import typing
from collections.abc import Callable, Iterator
from unittest import mock

import nokv
import nokv.otel
import nokv.recipes
import nokv.testing


def public() -> Iterator[tuple[str, object]]:
    for module in (nokv, nokv.recipes, nokv.testing):
        for name in module.__all__:
            yield f"{module.__name__}.{name}", getattr(module, name)


def functions_of(found: object) -> Iterator[Callable[..., object]]:
    """A function itself, or the public methods and properties of a class."""
    members = [found]
    if inspect.isclass(found):
        members = [one for name, one in inspect.getmembers(found) if name[0] != "_" or name.endswith("__")]
    for member in members:
        function = getattr(member, "fget", None) or getattr(member, "__func__", member)
        if inspect.isfunction(function) and function.__module__.startswith("nokv."):
            yield function


def failures() -> Iterator[str]:
    for name, found in public():
        uses = [(tool, one) for one in functions_of(found) for tool in (inspect.signature, typing.get_type_hints)]
        uses += [(pydoc.render_doc, found), (mock.create_autospec, found)]
        if inspect.isclass(found):
            uses.append((typing.get_type_hints, found))
        for tool, subject in uses:
            try:
                tool(subject)
            except (NameError, ImportError, TypeError, AttributeError) as error:
                yield f"{name}: {tool.__name__}({subject!r}): {error!r}"
    for module in (nokv, nokv.recipes, nokv.testing, nokv.otel):
        pydoc.render_doc(module)


if __name__ == "__main__":
    sys.exit("\n".join(failures()) or 0)
