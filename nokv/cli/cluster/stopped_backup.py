"""`nokv-node backup --data-dir`: backs up stopped nodes, and reports what the backup lacks."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

import click

from nokv.backup.dump import Progress
from nokv.backup.index import BackupIndex
from nokv.backup.locations.location import Location
from nokv.backup.stopped import back_up_stopped
from nokv.cli.common.entry import CommandError
from nokv.cli.common.output import range_text
from nokv.cli.common.questions import warn
from nokv.cli.recover.text import describe_transactions
from nokv.manifest.identity import IdentityError
from nokv.recovery.plan import Loss, Plan, RecoveryRefusedError
from nokv.recovery.report import report_of, time_of
from nokv.runtime.exit_codes import EXIT_DATA_DIR, EXIT_DEGRADED
from nokv.storage.datadir import DataDirLockedError, DataDirRefusedError
from nokv.storage.engine import StorageError

_RANGE_FIELDS: Final = ("start", "end", "stores", "loss", "complete_until_ts", "complete_until", "unconfirmed_entries")


def read_stopped(
    data_dirs: Sequence[Path], folder: Location, progress: Progress, *, with_users: bool
) -> tuple[BackupIndex, Plan]:
    """Like `back_up_stopped`, but raises CommandError for the faults of data directories."""
    try:
        return back_up_stopped(data_dirs, folder, progress, with_users=with_users, warn=warn)
    except RecoveryRefusedError as error:
        raise CommandError(str(error), EXIT_DEGRADED) from error
    except DataDirLockedError as error:
        text = f"the node in {error.path} is running: stop it, or back up the cluster without --data-dir"
        raise CommandError(text, EXIT_DATA_DIR) from error
    except (DataDirRefusedError, IdentityError, StorageError) as error:
        raise CommandError(str(error), EXIT_DATA_DIR) from error


def losses_json(plan: Plan) -> dict[str, object]:
    """The ranges and transactions, as in the report of a recovery."""
    report = report_of(plan)
    return {
        "ranges": [{name: fields[name] for name in _RANGE_FIELDS} for fields in report["ranges"]],
        "transactions": report["transactions"],
        "unlisted_until_ts": report["unlisted_until_ts"],
    }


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
