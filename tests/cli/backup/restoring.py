"""A restore in one call. The command has a question between the two steps."""

from contextlib import ExitStack
from typing import Any

import nokv
from nokv.backup.dump import Progress
from nokv.backup.files import Directory
from nokv.backup.restore import carry_out
from nokv.backup.restore_plan import Restored, plan_restore


async def restore(
    db: nokv.AsyncClient, directory: Directory, *, jobs: int = 8, progress: Progress | None = None, **options: Any
) -> Restored:
    """Write the keys and values of a backup into a cluster. `options` are those of `plan_restore`."""
    with ExitStack() as files:
        plan = await plan_restore(db, files, directory, **options)
        return await carry_out(db, plan, jobs=jobs, progress=progress)
