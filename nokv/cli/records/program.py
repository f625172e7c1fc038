"""The table object of a program, which `--app` names.

A write without that object could store a record that the program cannot read, or miss the entries of an index with a
function. The commands never call `create()`, because that would register the program as a new release.
"""

import asyncio
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial, reduce
from importlib import import_module
from types import ModuleType
from typing import Any, Final, NamedTuple

import nokv
from nokv.cli.common.entry import CommandError, client_failure
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_USAGE
from nokv.tables._async import corrections as async_corrections
from nokv.tables._async import imports as async_imports
from nokv.tables._sync import corrections, imports
from nokv.tables.records.printed import Correction, Edited, PutMode

AnyTable = nokv.Table[Any, Any] | nokv.AsyncTable[Any, Any]
Connect = Callable[[], nokv.AsyncClient]

CLUSTER_ERRORS: Final = (nokv.ConnectError, nokv.TimeoutError, nokv.UnavailableError, nokv.CommitUnknownError)


def load_table(app: str) -> AnyTable:
    """Import the table that `module:name` names. The module may lie in the working directory. Raises CommandError."""
    module, _, name = app.partition(":")
    if not module or not name:
        raise CommandError(f"--app {app!r:.80} is not module:name, such as shop.store:users", EXIT_USAGE)
    sys.path.insert(0, os.getcwd())
    try:
        found: object = reduce(getattr, name.split("."), _imported(module))
    except Exception as error:
        raise CommandError(f"--app {app}: {type(error).__name__}: {error}", EXIT_USAGE) from error
    if not isinstance(found, nokv.Table | nokv.AsyncTable):
        raise CommandError(f"--app {app} is a {type(found).__name__}, not a Table or an AsyncTable", EXIT_USAGE)
    return found


def _imported(module: str) -> ModuleType:
    """Import a module. If it needs the models of Django, set Django up first, as `manage.py` does."""
    try:
        return import_module(module)
    except Exception as error:
        if not isinstance(error, getattr(sys.modules.get("django.core.exceptions"), "AppRegistryNotReady", ())):
            raise
    import_module("django").setup()
    return import_module(module)


class Writer(NamedTuple):
    """The writes of a program's table, on the cluster of the command."""

    put: Callable[[Edited, PutMode], Correction]
    delete: Callable[[object], bool]
    put_decided: imports.Put


@contextmanager
def writer_of(table: AnyTable, db: nokv.Client, connect: Connect) -> Iterator[Writer]:
    """Blocking writes, also for an asynchronous table."""
    if isinstance(table, nokv.Table):
        yield Writer(
            partial(corrections.put_printed, table, db), table.on(db).delete, partial(imports.put_decided, table, db)
        )
        return
    with asyncio.Runner() as runner:
        twin = connect()
        try:
            yield Writer(
                lambda edited, mode: runner.run(async_corrections.put_printed(table, twin, edited, mode)),
                lambda key: runner.run(table.on(twin).delete(key)),
                lambda *batch: runner.run(async_imports.put_decided(table, twin, *batch)),
            )
        finally:
            runner.run(twin.close())


def write_failure(error: Exception) -> CommandError:
    """The message and the exit code for a failed write. The program's code may have raised any error."""
    if isinstance(error, CLUSTER_ERRORS):
        return client_failure(error)
    cause = str(error) if isinstance(error, nokv.NokvError) else f"{type(error).__name__}: {error}"
    return CommandError(cause, EXIT_DEGRADED)
