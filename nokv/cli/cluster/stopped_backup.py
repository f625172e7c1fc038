"""`nokv-node backup --data-dir`: backs up stopped nodes, and reports what the backup lacks."""

import errno
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import click

from nokv.backup.dump import Progress
from nokv.backup.index import BackupIndex
from nokv.backup.locations.location import Location
from nokv.backup.stopped import FINDINGS_SHOWN_MAX, back_up_stopped, salvage_stopped
from nokv.cli.common.entry import CommandError
from nokv.cli.common.output import range_text
from nokv.cli.common.questions import warn
from nokv.cli.recover.text import describe_transactions
from nokv.manifest.identity import IdentityError
from nokv.proto.key_text import escaped
from nokv.recovery.plan import Loss, Plan, RecoveryRefusedError
from nokv.recovery.report import time_of
from nokv.recovery.salvage.sources import Salvage
from nokv.runtime.exit_codes import EXIT_DATA_DIR, EXIT_DEGRADED
from nokv.storage.datadir import DamagedDataError, DataDirLockedError, DataDirRefusedError, MissingDataError
from nokv.storage.engine import REJOIN_REMEDY, CorruptionError, StorageError

SKIP_REMEDY: Final = "; to save the intact data, repeat this backup with --skip-damaged"


def read_stopped(
    data_dirs: Sequence[Path], folder: Location, progress: Progress, *, with_users: bool
) -> tuple[BackupIndex, Plan]:
    """Like `back_up_stopped`, but raises CommandError for the faults of data directories."""
    with _explained_faults(if_damaged=SKIP_REMEDY):
        return back_up_stopped(data_dirs, folder, progress, with_users=with_users, warn=warn)


def read_damaged(
    data_dirs: Sequence[Path], folder: Location, progress: Progress, *, with_users: bool
) -> tuple[BackupIndex, Salvage]:
    """Like `salvage_stopped`, but raises CommandError for the faults of data directories."""
    with _explained_faults(if_damaged=""):
        return salvage_stopped(data_dirs, folder, progress, with_users=with_users, warn=warn)


@contextmanager
def _explained_faults(*, if_damaged: str) -> Iterator[None]:
    """Turn the faults of data directories into a CommandError. `if_damaged` is appended to a message about damage."""
    try:
        yield
    except RecoveryRefusedError as error:
        raise CommandError(str(error), EXIT_DEGRADED) from error
    except DataDirLockedError as error:
        text = f"the node in {error.path} is running: stop it, or back up the cluster without --data-dir"
        raise CommandError(text, EXIT_DATA_DIR) from error
    except (DataDirRefusedError, IdentityError, StorageError) as error:
        raise CommandError(f"{error}{if_damaged if _is_damage(error) else ''}", EXIT_DATA_DIR) from error


def _is_damage(error: Exception) -> bool:
    is_unreadable = isinstance(error.__cause__, OSError) and error.__cause__.errno == errno.EIO
    if isinstance(error, MissingDataError):  # it is also raised for a wrong path, or for missing permissions
        return REJOIN_REMEDY in error.reason
    return is_unreadable or isinstance(error, CorruptionError | DamagedDataError)


def print_salvage(index: BackupIndex, salvage: Salvage) -> None:
    """Print the damage, and what the backup lacks or may lack."""
    for text in salvage.findings[:FINDINGS_SHOWN_MAX]:
        warn(text)
    if len(salvage.findings) > FINDINGS_SHOWN_MAX:
        warn(f"and {len(salvage.findings) - FINDINGS_SHOWN_MAX:,} more findings, which --json lists")

    for keys in index.missing:
        click.echo(f"missing: {range_text(keys.start, keys.end)}")
    for start, end in salvage.doubtful:
        click.echo(f"doubtful, may lack writes: {range_text(start, end)}")
    for lock in salvage.locks:
        click.echo(f"undecided: the lock on {escaped(lock.key)}, whose primary is {escaped(lock.primary)}")
    if salvage.control is None:
        click.echo("missing: the settings, users and roles")
    if not index.missing and not salvage.doubtful:
        click.echo("the backup has every acknowledged write")


def print_losses(plan: Plan) -> None:
    """Print what the backup lacks or may lack."""
    affected = [planned for planned in plan.ranges if planned.loss is not Loss.NONE]
    for planned in affected:
        keys = range_text(planned.region.start, planned.region.end)
        if planned.loss is Loss.ALL:
            click.echo(f"missing, because no directory has them: {keys}")
        else:
            after = f" after {time_of(planned.complete_until)}" if planned.complete_until else ""
            click.echo(f"may lack writes{after}: {keys}")
    click.echo("\n".join(describe_transactions(plan)) if affected else "the backup has every acknowledged write")
