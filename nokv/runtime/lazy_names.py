"""Imports the public names of a package on their first use (PEP 562), so that a program loads only what it needs."""

from collections.abc import Mapping
from importlib import import_module


def load_name(namespace: dict[str, object], home_of: Mapping[str, str], name: str) -> object:
    """Import a name from its module in `home_of`, and store it in the `globals()` of a package.

    Raises:
        AttributeError: the package has no such name.
    """
    home = home_of.get(name)
    if home is None:
        raise AttributeError(f"module {namespace['__name__']!r} has no attribute {name!r}")
    found: object = getattr(import_module(home), name)
    namespace[name] = found
    return found
