"""Tells which variant of NoKV is installed: with compiled modules, as `./run wheel` builds it, or pure Python.

Both have the same features. The compiled one needs less CPU time.
"""

from importlib.util import find_spec
from typing import Final, Literal

COMPILED_LIBRARY: Final = "nokv__mypyc"
"""The library with the code of all compiled modules. Python finds it only if it was built for this Python version."""


def variant() -> Literal["compiled", "pure Python"]:
    """How the modules of this installation run."""
    return "pure Python" if find_spec(COMPILED_LIBRARY) is None else "compiled"
