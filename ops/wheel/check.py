"""Reports code that mypyc refuses, without generating or compiling C. Start it in the root of the project.

    python -m ops.wheel.check [FILE...]      the default is all compiled modules

mypyc reports all errors while it builds its intermediate representation. Stopping there saves a third of its time, but
it has no option for that, so this program calls its first phases.
"""

import os
import sys
from pathlib import Path

from mypy.build import sorted_components
from mypy.errors import CompileError
from mypyc.build import get_mypy_config
from mypyc.codegen.emitmodule import parse_and_typecheck
from mypyc.errors import Errors
from mypyc.irbuild.main import build_ir
from mypyc.irbuild.mapper import Mapper
from mypyc.options import CompilerOptions

from ops.wheel.compiler import LIBRARY, MYPY_OPTIONS
from ops.wheel.modules import compiled_modules


def refusals(files: list[str]) -> list[str]:
    """The messages of mypyc if it refuses these files, or an empty list."""
    compiler = CompilerOptions()
    sources, _, options = get_mypy_config([*MYPY_OPTIONS, *files], None, compiler, None)
    try:
        checked = parse_and_typecheck(sources, options, compiler, [(sources, LIBRARY)])
    except CompileError as error:
        return error.messages

    errors = Errors(options)
    mapper = Mapper({source.module: LIBRARY for source in sources})
    for cycle in sorted_components(checked.graph):
        trees = [checked.graph[module].tree for module in sorted(cycle.mod_ids) if module in mapper.group_map]
        if trees:
            build_ir(trees, checked.graph, checked.types, mapper, compiler, errors)
    return errors.new_messages() if errors.num_errors else []


if __name__ == "__main__":
    messages = refusals(sys.argv[1:] or compiled_modules(Path()))
    print("\n".join(messages) or "mypyc accepts the code", flush=True)
    os._exit(1 if messages else 0)  # freeing the syntax trees would take seconds
