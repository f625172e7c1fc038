"""`nokv-node backup` and `nokv-node restore`: copy all keys at one timestamp to a directory, and write them back (see
nokv.backup).

Progress goes to stderr. An interrupted command continues when it is repeated soon. Exit code 3: the backup is damaged
or was refused. Exit code 4: the cluster or the S3 server did not answer. Exit code 5: the bucket, the credentials or
an extra is missing or wrong.
"""

import asyncio
import errno
import os
import re
import signal
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import click

import nokv
from nokv.backup.continuous.archive import Archive
from nokv.backup.continuous.moments import parse_moment, time_of
from nokv.backup.dump import back_up
from nokv.backup.errors import BackupDamagedError, BackupRefusedError, StorageConfigError, StorageUnavailableError
from nokv.backup.files import Directory
from nokv.backup.index import LOSSES_NAME, SALVAGE_FORMAT, BackupIndex
from nokv.backup.locations.address import S3Url, open_location, parse_url, read_key
from nokv.backup.locations.location import Location
from nokv.backup.locations.threads import REPORT
from nokv.backup.renaming import UNCHANGED, Renaming
from nokv.backup.restore import carry_out, verify
from nokv.backup.restore_plan import Restored, RestorePlan, plan_restore
from nokv.backup.selection import Selection, SelectionError
from nokv.backup.setup import read_setup
from nokv.backup.setup_restore import SetupOptions, SetupPlan
from nokv.cli.cluster import continuous_backup
from nokv.cli.common.doubts import warn_of_ignored
from nokv.cli.common.entry import CommandError
from nokv.cli.common.options import NODES, json_option, listen_address, prefix_option, table_option, timeout_option
from nokv.cli.common.output import counted, duration, emit_json, key_from_argument, range_text
from nokv.cli.common.paths import LocalPath, SecretFile
from nokv.cli.common.progress import Progress
from nokv.cli.common.questions import ask_to_continue, warn, yes_option
from nokv.proto.ids import Ts
from nokv.proto.key_text import encode, escaped
from nokv.proto.stats import WALL_OFF_MS_MAX
from nokv.runtime.exit_codes import (
    EXIT_CONFIG,
    EXIT_DEGRADED,
    EXIT_FINE,
    EXIT_SALVAGED,
    EXIT_UNEXPECTED,
    EXIT_UNREACHABLE,
)
from nokv.settings.cluster import is_cluster_wide
from nokv.system import clocks
lazy from nokv.backup.stopped import losses_of, planned_losses
lazy from nokv.cli.cluster import stopped_backup

MIB = 1 << 20
url_option = click.option("--url", help=f"{NODES}  [default: $NOKV_URL, else the local node]")
jobs_option = click.option(
    "--jobs", type=click.IntRange(1, 64), default=4, show_default=True, help="Parallel requests."
)
TIME = "an ISO 8601 time (local time without a zone), an age such as 15min or 7d, or a timestamp"
FOR_REBUILD = "[default: in an administrator's full restore into another cluster without users]"
key_option = click.option(
    "--encryption-key-file",
    "key_file",
    type=SecretFile(exists=True, dir_okay=False, path_type=Path),
    help="The backup is encrypted with the key in this file.",
)


class _BackupPath(LocalPath):
    """A directory, or an s3:// URL."""

    def __init__(self, *, exists: bool) -> None:
        super().__init__(exists=exists, file_okay=False, path_type=Path)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            url = parse_url(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)
        return url or super().convert(value, param, ctx)


def _opened(address: Path | S3Url, key_file: Path | None, jobs: int) -> Location:
    REPORT.set(lambda error: warn(f"a request fails, and is repeated: {error}") if error else None)
    with explained_failures():
        return open_location(address, None if key_file is None else read_key(key_file), jobs)


def _moment(text: str) -> Ts:
    return parse_moment(text, clocks.wall_ms())


class _PruneTime(NamedTuple):
    """The value of --prune.

    An age such as 6m means minutes, but the operator may have meant months. If the number is plausible as a count of
    months, `months` holds it (6 in the example). Otherwise `months` is 0.
    """

    text: str
    months: int


def _prune_time(text: str) -> _PruneTime:
    _moment(text)  # refuse an invalid text before the archive is opened
    like_months = re.fullmatch(r"0*([1-9]|1[0-2]|18|24|36) *m *", text)
    return _PruneTime(text, int(like_months[1]) if like_months else 0)


def _selection(prefixes: Sequence[str], tables: Sequence[str], verb: str) -> Selection:
    wanted = [key_from_argument(prefix, as_hex=False) for prefix in prefixes]
    if not all(wanted):  # an empty prefix often comes from an unset shell variable
        raise click.UsageError(f"--prefix is empty: omit it to {verb} all keys")
    try:
        return Selection(wanted, tables)
    except nokv.UsageError as error:
        raise click.UsageError(f"--table: {error}") from error


def _renaming(prefixes: Sequence[str], tables: Sequence[str], to_prefix: str | None, to_table: str | None) -> Renaming:
    if to_table is not None:
        if len(tables) != 1 or prefixes or to_prefix is not None:
            raise click.UsageError("--to-table needs exactly one --table, and neither --prefix nor --to-prefix")
        try:
            return Renaming.of_table(tables[0], to_table)
        except nokv.UsageError as error:
            raise click.UsageError(f"--to-table: {error}") from error
    if to_prefix is None:
        return UNCHANGED
    if tables or len(prefixes) > 1:
        raise click.UsageError("--to-prefix replaces a single --prefix: run several commands; a table needs --to-table")
    # An empty prefix often comes from an unset shell variable.
    if not (new := key_from_argument(to_prefix, as_hex=False)):
        raise click.UsageError("--to-prefix is empty: give the new prefix, or omit the option")
    return Renaming(key_from_argument(prefixes[0], as_hex=False) if prefixes else b"", new)


@click.command("backup")
@click.argument("folder", metavar="DIRECTORY", type=_BackupPath(exists=False))
@url_option
@key_option
@click.option(
    "--since",
    type=_BackupPath(exists=True),
    help="Store only the differences from this earlier backup.",
)
@prefix_option
@table_option
@click.option(
    "--with-users/--without-users",
    default=None,
    help="Store all users and roles, with the hashes of their passwords.  [default: if this user may read them]",
)
@click.option(
    "--verify",
    "verify_only",
    is_flag=True,
    help="Only verify the checksums of DIRECTORY and of the backups that it builds on.",
)
@click.option("--follow", is_flag=True, help="Append all changes as they happen, until Ctrl-C: a continuous backup.")
@click.option("--metrics-addr", type=listen_address, metavar="HOST:PORT", help="With --follow: serve /metrics here.")
@click.option("--metrics-hosts", default="", help="Further host names for --metrics-addr, separated by commas.")
@click.option(
    "--status",
    is_flag=True,
    help="Only show which moments a continuous backup can restore. Fails if its follower or a file is missing.",
)
@click.option("--exit-zero", is_flag=True, help="With --status: show problems, but exit with 0.")
@click.option(
    "--data-dir",
    "data_dirs",
    multiple=True,
    type=LocalPath(exists=True, file_okay=False, path_type=Path),
    help="Read this directory of a stopped node instead of a cluster; may be repeated.",
)
@click.option("--skip-damaged", is_flag=True, help="With --data-dir: save the intact data, and list what may be lost.")
@click.option(
    "--prune",
    type=_prune_time,
    metavar="TIME",
    help=f"Only remove the moments before TIME from a continuous backup. TIME is {TIME}.",
)
@click.option("--dry-run", is_flag=True, help="With --prune: make all checks, and show what would be removed.")
@yes_option
@jobs_option
@timeout_option(30.0)
@json_option
def backup(
    folder: Path | S3Url,
    url: str | None,
    key_file: Path | None,
    since: Path | S3Url | None,
    prefixes: tuple[str, ...],
    tables: tuple[str, ...],
    with_users: bool | None,
    verify_only: bool,
    follow: bool,
    metrics_addr: str | None,
    metrics_hosts: str,
    status: bool,
    exit_zero: bool,
    data_dirs: tuple[Path, ...],
    skip_damaged: bool,
    prune: _PruneTime | None,
    dry_run: bool,
    yes: bool,
    jobs: int,
    timeout: float,
    as_json: bool,
) -> int:
    """Back up all keys at one timestamp into DIRECTORY while the cluster runs.

    DIRECTORY is a path or s3://BUCKET/PATH. The AWS_* variables give the server and the credentials.

    An interrupted backup continues if the command is repeated soon. After gc.lifetime_ms (10 minutes) the cluster may
    have removed the versions at that timestamp; then begin again in another directory.

    With --follow, every later moment can be restored as well. The same command continues after any interruption.

    With --data-dir, the exit code is 3 if the directories lack a majority of some region, so that writes may be
    missing. With --skip-damaged, it is 12 if damage has cost any data. Such a backup needs `restore --accept-loss`.
    """
    form = _only_form(
        {
            "--verify": verify_only,
            "--since": since is not None and not verify_only,
            "--follow": follow,
            "--status": status,
            "--prune": prune is not None,
            "--data-dir": bool(data_dirs),
        }
    )
    _check_options_of(
        form,
        has_metrics=bool(metrics_addr or metrics_hosts),
        prefixes=prefixes,
        tables=tables,
        exit_zero=exit_zero,
        dry_run=dry_run,
    )
    selection = _selection(prefixes, tables, "back up")
    _check_data_dirs(data_dirs, url, skip_damaged=skip_damaged)

    location = _opened(folder, key_file, jobs)
    archive = Archive(location)
    connect = partial(nokv.AsyncClient, url, timeout=timeout, client_name="nokv-backup")
    with explained_failures():
        if data_dirs:
            back_up_nodes = _salvage_stopped if skip_damaged else _back_up_stopped
            return back_up_nodes(location, data_dirs, with_users=with_users is not False, as_json=as_json)
        if follow:
            run_with_client(
                connect,
                lambda db: continuous_backup.run_follower(
                    db,
                    archive,
                    metrics_addr=metrics_addr or "",
                    metrics_hosts=metrics_hosts,
                    jobs=jobs,
                    with_users=with_users,
                ),
            )
        elif prune is not None:
            continuous_backup.run_pruner(
                archive, prune.text, months=prune.months, dry_run=dry_run, yes=yes, as_json=as_json
            )
        elif status or (verify_only and archive.exists()):
            code = continuous_backup.show(archive, verify=verify_only, as_json=as_json)
            return EXIT_FINE if exit_zero else code
        elif verify_only:
            return _verify(location, as_json=as_json)
        else:
            parent = None if since is None else open_location(since, location.cipher)
            work = partial(back_up, since=parent, selection=selection, with_users=with_users, jobs=jobs, warn=warn)
            began = time.monotonic()
            with Progress("backup", "keys") as progress:
                index = run_with_client(connect, partial(work, path=location, progress=progress.set_part))
            _report(location, index, began, {} if as_json else None)
    return EXIT_FINE


def _only_form(forms: dict[str, bool]) -> str | None:
    """The option that chooses what the command does, or None for a full backup. Raises UsageError for several."""
    given = [name for name, is_given in forms.items() if is_given]
    if len(given) > 1:
        raise click.UsageError(f"{given[0]} cannot be combined with {given[1]}: run two commands")
    return given[0] if given else None


def _check_options_of(
    form: str | None,
    *,
    has_metrics: bool,
    prefixes: Sequence[str],
    tables: Sequence[str],
    exit_zero: bool,
    dry_run: bool,
) -> None:
    if has_metrics and form != "--follow":
        raise click.UsageError("--metrics-addr and --metrics-hosts need --follow")
    if (prefixes or tables) and form not in (None, "--since"):
        raise click.UsageError(f"{'--prefix' if prefixes else '--table'} cannot be combined with {form}")
    if exit_zero and form != "--status":
        raise click.UsageError("--exit-zero needs --status")
    if dry_run and form != "--prune":
        raise click.UsageError("--dry-run needs --prune")
    if form in ("--verify", "--status", "--prune"):
        warn_of_ignored(f"with {form}, which uses only the files of DIRECTORY", "--url", "--since", "--with-users")


def _check_data_dirs(data_dirs: Sequence[Path], url: str | None, *, skip_damaged: bool) -> None:
    if skip_damaged and not data_dirs:
        raise click.UsageError("--skip-damaged needs --data-dir: stop the nodes, and name their directories")
    if data_dirs and url:
        raise click.UsageError("--data-dir reads no cluster: omit --url")
    if len({path.resolve() for path in data_dirs}) < len(data_dirs):
        raise click.UsageError("a data directory is named twice")


def _verify(folder: Location, *, as_json: bool) -> int:
    indexes = verify(Directory(folder))
    newest = indexes[-1][1]
    has_losses = newest.format == SALVAGE_FORMAT
    if not has_losses and (fault := read_setup(folder, newest.nokv)[1]):
        raise BackupDamagedError(f"{fault}: the keys are intact and can be restored, but not the users and settings")
    if as_json:
        chain = [index.ts for _at, index in indexes]
        emit_json("nokv.backup-verify.v1", {"folder": str(folder), "chain": chain, "has_losses": has_losses})
    else:
        verdict = (
            f"incomplete: the files are intact, but may lack the writes in {LOSSES_NAME}, so a restore needs "
            "--accept-loss"
            if has_losses
            else "sound"
        )
        click.echo(f"{folder}: {verdict}; {len(indexes)} backups, newest at timestamp {newest.ts}")
        for keys in newest.missing:
            click.echo(f"the backup lacks {range_text(keys.start, keys.end)}")
    return EXIT_DEGRADED if has_losses else EXIT_FINE


def _back_up_stopped(folder: Location, data_dirs: Sequence[Path], *, with_users: bool, as_json: bool) -> int:
    began = time.monotonic()
    with Progress("backup", "keys") as progress:
        index, plan = stopped_backup.read_stopped(data_dirs, folder, progress.set_part, with_users=with_users)
    _report(folder, index, began, planned_losses(plan) if as_json else None)
    if not as_json:
        stopped_backup.print_losses(plan)
    return EXIT_DEGRADED if index.format == SALVAGE_FORMAT else EXIT_FINE


def _salvage_stopped(folder: Location, data_dirs: Sequence[Path], *, with_users: bool, as_json: bool) -> int:
    began = time.monotonic()
    with Progress("backup", "keys") as progress:
        index, salvage = stopped_backup.read_damaged(data_dirs, folder, progress.set_part, with_users=with_users)
    _report(folder, index, began, losses_of(index, salvage) if as_json else None)
    if not as_json:
        stopped_backup.print_salvage(index, salvage)
    if index.format != SALVAGE_FORMAT:
        return EXIT_FINE
    return EXIT_SALVAGED if salvage.findings else EXIT_DEGRADED


def _report(folder: Location, index: BackupIndex, began: float, more_json: Mapping[str, object] | None) -> None:
    """Print the result of a backup as JSON with the additional fields `more_json`, or as text if `more_json` is
    None."""
    changes = sum(part.changes for part in index.parts)
    file_bytes = sum(part.file_bytes for part in index.parts)
    if more_json is not None:
        fields = {"folder": str(folder), "cluster_id": index.cluster_id, "at": index.ts, "parts": len(index.parts)}
        emit_json("nokv.backup.v1", {**fields, "changes": changes, "file_bytes": file_bytes, **more_json})
    else:
        click.echo(
            f"{folder}: {changes:,} {'changes' if index.parent else 'keys'} at timestamp {index.ts}, "
            f"{file_bytes / MIB:.1f} MiB in {len(index.parts)} parts, {time.monotonic() - began:.1f} s"
        )
        if index.format == SALVAGE_FORMAT:
            click.echo("this backup has losses, so its restore needs --accept-loss")


@click.command("restore")
@click.argument("folder", metavar="DIRECTORY", type=_BackupPath(exists=True))
@url_option
@key_option
@click.option(
    "--at",
    type=_moment,
    metavar="TIME",
    help=f"The moment of a continuous backup: {TIME}.  [default: the newest]",
)
@prefix_option
@table_option
@click.option("--to-prefix", metavar="TEXT", help="Write the keys with this prefix in place of --prefix.")
@click.option("--to-table", metavar="NAME", help="Write the table of --table under this name.")
@click.option(
    "--with-users/--without-users",
    default=None,
    help=f"Add the backup's users and roles, and enable access control if it had that.  {FOR_REBUILD}",
)
@click.option(
    "--with-settings/--without-settings",
    default=None,
    help=f"Set the backup's settings that the cluster has not set.  {FOR_REBUILD}",
)
@click.option(
    "--without-access",
    is_flag=True,
    help="Restore keys that access control has protected into a cluster without it, where every client can use them.",
)
@click.option(
    "--overwrite",
    is_flag=True,
    help="Write into a cluster that has keys, or continue an interrupted restore. Keys that the backup lacks are kept.",
)
@click.option("--replace", is_flag=True, help="Like --overwrite, but delete the keys that the backup lacks.")
@click.option(
    "--reset-clock",
    is_flag=True,
    help="Keep this cluster's time even if the backup is ahead. Timestamps and fencing tokens then decrease.",
)
@click.option("--accept-loss", is_flag=True, help="Accept a backup of stopped nodes that may lack writes.")
@click.option("--dry-run", is_flag=True, help="Make all checks, and show what would be written and deleted.")
@yes_option
@jobs_option
@timeout_option(30.0)
@json_option
def restore(
    folder: Path | S3Url,
    url: str | None,
    key_file: Path | None,
    at: Ts | None,
    prefixes: tuple[str, ...],
    tables: tuple[str, ...],
    to_prefix: str | None,
    to_table: str | None,
    with_users: bool | None,
    with_settings: bool | None,
    without_access: bool,
    overwrite: bool,
    replace: bool,
    reset_clock: bool,
    accept_loss: bool,
    dry_run: bool,
    yes: bool,
    jobs: int,
    timeout: float,
    as_json: bool,
) -> int:
    """Verify a backup and the backups that it builds on, then write them into a cluster.

    DIRECTORY is a path or s3://BUCKET/PATH. The AWS_* variables give the server and the credentials.

    On a terminal, --replace shows what it overwrites and deletes, and asks.
    """
    selection = _selection(prefixes, tables, "restore")
    renaming = _renaming(prefixes, tables, to_prefix, to_table)
    location = _opened(folder, key_file, jobs)
    if overwrite and replace:
        warn("--overwrite has no effect beside --replace, which deletes the keys that the backup lacks")
    connect = partial(nokv.AsyncClient, url, timeout=timeout, client_name="nokv-restore")

    async def check(db: nokv.AsyncClient) -> RestorePlan:
        return await plan_restore(
            db,
            files,
            Directory(location),
            at=at,
            selection=selection,
            renaming=renaming,
            setup=SetupOptions(with_users, with_settings, without_access),
            overwrite=overwrite,
            replace=replace,
            reset_clock=reset_clock,
            accept_loss=accept_loss,
            warn=warn,
        )

    def tell_unfinished() -> None:
        if progress.has_begun:
            option = "" if overwrite or replace else " with --overwrite"
            click.echo(f"the cluster may have only a part of the keys: repeat the restore{option}", err=True)

    began, files, progress = time.monotonic(), ExitStack(), Progress("restore", "keys")
    with _unless_finished(tell_unfinished, files.close), files:
        plan = run_with_client(connect, check)
        if dry_run:
            if as_json:
                _emit_restored(location, plan.expected, plan, dry_run=True)
            else:
                click.echo(f"{_plan_text(plan)}\ndry run: nothing was changed")
            return EXIT_FINE
        if replace and (plan.overwritten or plan.expected.deleted):
            asked = time.monotonic()
            ask_to_continue(f"{_plan_text(plan)}\nRestore?", yes=yes)
            began += time.monotonic() - asked
        with progress:
            done = run_with_client(connect, lambda db: carry_out(db, plan, jobs=jobs, progress=progress.set_part))
    if as_json:
        _emit_restored(location, done, plan, dry_run=False)
    else:
        _print_restored(done, _losses_text(plan), time.monotonic() - began)
        for added in _setup_texts(plan.setup):
            click.echo(f"added {added}")
        if plan.setup.enables_access:
            click.echo("enabled access control")
    return EXIT_FINE


def _setup_names(setup: SetupPlan) -> dict[str, list[str]]:
    return {"settings": list(setup.settings), "roles": setup.roles, "users": setup.users}


def _setup_texts(setup: SetupPlan) -> list[str]:
    return [f"{kind}: {', '.join(names)}" for kind, names in _setup_names(setup).items() if names]


def _losses_text(plan: RestorePlan) -> str:
    return f", but may lack the writes in {LOSSES_NAME}" if plan.source.chain[-1][1].format == SALVAGE_FORMAT else ""


def _plan_text(plan: RestorePlan) -> str:
    expected = plan.expected
    lines = [
        f"would restore the state of {time_of(expected.chain[-1])}, timestamp {expected.chain[-1]}{_losses_text(plan)}",
        f"would write {counted(expected.keys, 'key')}, of which the cluster has {plan.overwritten:,} now",
    ]
    lines += [f"would add {added}" for added in _setup_texts(plan.setup)]
    if plan.setup.enables_access:
        lines.append("would enable access control")
    if expected.expired:
        lines.append(f"would skip {counted(expected.expired, 'key')} whose values have expired")
    lines += [f"would leave alone {range_text(keys.start, keys.end)}" for keys in expected.missing]
    if expected.jump_ms:
        lines.append(f"would move the cluster's time {duration(expected.jump_ms)} forward")
    if expected.kept:
        lines.append(f"would keep {counted(expected.kept, 'key')} that the backup lacks")
    if expected.deleted:
        lines.append(f"would delete {counted(expected.deleted, 'key')} that the backup lacks:")
        lines += [f"  {escaped(key)}" for key in plan.first_deleted]
        if more := expected.deleted - len(plan.first_deleted):
            lines.append(f"  and {more:,} more")
    return "\n".join(lines)


def _emit_restored(folder: Location, done: Restored, plan: RestorePlan, *, dry_run: bool) -> None:
    fields = {"folder": str(folder), "keys": done.keys, "expired": done.expired, "chain": done.chain}
    counts = {"kept": done.kept, "deleted": done.deleted, "jump_ms": done.jump_ms}
    missing = [{"start": encode(keys.start), "end": encode(keys.end)} for keys in done.missing]  # empty end: no bound
    moment = {"at": done.chain[-1], "time": time_of(done.chain[-1]), "missing": missing}
    planned = {"overwritten": plan.overwritten, "first_deleted": list(map(encode, plan.first_deleted))}
    setup = {"added": _setup_names(plan.setup), "enabled_access": plan.setup.enables_access}
    emit_json("nokv.restore.v1", {**fields, **counts, **moment, **planned, **setup, "dry_run": dry_run})


def _print_restored(done: Restored, losses: str, took_s: float) -> None:
    gone = f", {done.expired:,} skipped because they expired" if done.expired else ""
    click.echo(f"{done.keys:,} keys, {done.value_bytes / MIB:.1f} MiB restored in {took_s:.1f} s{gone}")
    click.echo(f"the state is that of {time_of(done.chain[-1])}, timestamp {done.chain[-1]}{losses}")
    if done.lead_ms > WALL_OFF_MS_MAX:
        click.echo(f"this is the time of the backup's cluster, which was {duration(done.lead_ms)} ahead")
    for keys in done.missing:
        click.echo(f"not restored, because the backup lacks them: {range_text(keys.start, keys.end)}")
    if done.kept:
        click.echo(f"kept {counted(done.kept, 'key')} that the backup lacks; --replace deletes such keys")
    if done.deleted:
        click.echo(f"deleted {counted(done.deleted, 'key')} that the backup lacks")
    if done.jump_ms:
        click.echo(f"moved the cluster's time {duration(done.jump_ms)} forward, past the timestamps of the backup")


@contextmanager
def _unless_finished(*steps: Callable[[], None]) -> Iterator[None]:
    """Call each of `steps` if the block fails, or a signal ends the process. The signal handler calls the steps itself.
    If it raised an exception instead, asyncio would first wait for its threads, which may be reading the whole
    backup."""

    def clean_up() -> None:
        for step in steps:
            step()

    def end(number: int, _frame: object) -> None:
        # The program `timeout` sends its signal twice, and the second signal must not interrupt the clean-up.
        signal.signal(number, signal.SIG_IGN)
        try:
            clean_up()
        finally:
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)

    with ExitStack() as handlers:
        for number in (signal.SIGTERM, signal.SIGHUP):
            # An ignored signal, such as SIGHUP under nohup, stays ignored.
            if signal.getsignal(number) is signal.SIG_DFL:
                handlers.callback(signal.signal, number, signal.signal(number, end))
        try:
            yield
        except BaseException:
            clean_up()
            raise


def run_with_client[T](connect: Callable[[], nokv.AsyncClient], work: Callable[[nokv.AsyncClient], Awaitable[T]]) -> T:
    """Like `run_or_refuse`, for work that needs a new client."""

    async def connected() -> T:
        async with connect() as db:
            return await work(db)

    return run_or_refuse(connected())


def run_or_refuse[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a backup or restore, and turn every expected failure into a message and an exit code.

    Raises:
        CommandError: the backup or restore failed.
    """

    async def alone() -> T:
        try:
            return await work
        except ExceptionGroup as group:
            raise first_of(group) from None

    with explained_failures():
        return asyncio.run(alone())


@contextmanager
def explained_failures() -> Iterator[None]:
    """Turn every expected failure into a CommandError."""
    try:
        yield
    except (BackupDamagedError, BackupRefusedError, SelectionError) as error:
        raise CommandError(str(error), EXIT_DEGRADED) from error
    except StorageConfigError as error:
        raise CommandError(str(error), EXIT_CONFIG) from error
    except (nokv.ConnectError, nokv.TimeoutError, nokv.UnavailableError, StorageUnavailableError) as error:
        raise CommandError(f"{error}; repeat the command to continue", EXIT_UNREACHABLE) from error
    except nokv.LimitError as error:
        path = f"limits.{error.what}"
        remedy = f"; raise it with `nokv-node config set --cluster {path} {error.actual}` or more, then repeat"
        raise CommandError(f"{error}{remedy if is_cluster_wide(path) else ''}", EXIT_DEGRADED) from error
    except nokv.SnapshotTooOldError as error:
        raise CommandError(f"{error}; start again in another directory", EXIT_DEGRADED) from error
    except nokv.NokvError as error:
        raise CommandError(str(error), EXIT_DEGRADED) from error
    except OSError as error:
        text = str(error)
        if error.errno in (errno.ENOSPC, errno.EDQUOT) and error.filename is None:
            text += f": in a local directory of the backup, or in {os.environ.get('TMPDIR', '/tmp')} ($TMPDIR)"
        raise CommandError(text, EXIT_UNEXPECTED) from error


def first_of(group: ExceptionGroup[Exception]) -> Exception:
    """The first failure of several tasks. The others are its consequences."""
    error = group.exceptions[0]
    return first_of(error) if isinstance(error, ExceptionGroup) else error
