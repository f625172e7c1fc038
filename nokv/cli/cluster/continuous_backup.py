"""The forms of `nokv-node backup` for continuous backups: --follow, --status, --verify and --prune."""

import asyncio
import signal
import time
from contextlib import AsyncExitStack, suppress
from typing import Final

import click

import nokv
from nokv.backup.continuous.archive import Archive, covered, interval
from nokv.backup.continuous.follow import follow
from nokv.backup.continuous.metrics import FollowerMetrics
from nokv.backup.continuous.moments import last_time_up_to, parse_moment, time_of
from nokv.backup.continuous.prune import PrunePlan, plan_pruning, prune
from nokv.backup.continuous.status import SpanStatus, span_statuses, status_of, verify_archive
from nokv.cli.common.entry import CommandError
from nokv.cli.common.output import duration, emit_json
from nokv.cli.common.questions import ask_to_continue, on_terminal, warn
from nokv.proto.ids import physical_ms
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE, EXIT_PORT, EXIT_USAGE
from nokv.status.server.http import HttpServer
from nokv.system import clocks

MIB: Final = 1 << 20
DOUBTFUL_LOSS_MS: Final = 3_600_000
"""An unattended `--prune 6m` needs --yes if it would remove more history than this, because 6m means six minutes, and
the operator may have meant six months. A script that really keeps only some minutes runs often, and so removes less at
a time."""


async def run_follower(
    db: nokv.AsyncClient, archive: Archive, *, metrics_addr: str, metrics_hosts: str, jobs: int, with_users: bool | None
) -> None:
    """Follow until Ctrl-C or SIGTERM. Raises like `follow`, and CommandError if the address cannot be used."""
    stop = asyncio.Event()
    metrics = FollowerMetrics()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    async with AsyncExitStack() as stack:
        if metrics_addr:
            page = HttpServer(metrics_addr, metrics_hosts, metrics.page, hosts_setting="--metrics-hosts")
            try:
                await page.start()
            except OSError as error:
                raise CommandError(f"{error.strerror or error}: change --metrics-addr", EXIT_PORT) from error
            stack.push_async_callback(page.close)
        await follow(db, archive, stop, metrics, _log, jobs=jobs, with_users=with_users)


def _log(text: str) -> None:
    with suppress(OSError):  # stderr may be a file on the backup's full disk, which must not stop the follower
        click.echo(f"{time.strftime('%Y-%m-%dT%H:%M:%SZ', time.gmtime())} {text}", err=True)


def show(archive: Archive, *, verify: bool, as_json: bool) -> int:
    """Print the moments that can be restored, and return the exit code. With `verify`, check all files instead of
    reporting problems of the follower (the process that runs `backup --follow`).

    Raises:
        BackupRefusedError, BackupDamagedError, OSError.
    """
    if verify:
        verify_archive(archive)
    status = status_of(archive)
    problems = [] if verify else status.problems
    if as_json:
        fields = {"folder": str(archive.path), "following": status.is_followed, "lag_ms": status.lag_ms}
        shown = {"verified": verify, "file_bytes": status.size_bytes, "spans": list(map(_span_fields, status.spans))}
        emit_json("nokv.backup-status.v1", {**fields, **shown, "problems": problems})
    else:
        follower = "a follower runs" if status.is_followed else "no follower runs"
        lag = "" if status.lag_ms is None else f", lag {duration(status.lag_ms)}"
        click.echo(f"{archive.path}: {'sound; ' if verify else ''}{status.size_bytes / MIB:,.1f} MiB, {follower}{lag}")
        for span in status.spans:
            if span is not status.spans[0]:
                click.echo(f"gap: {span.gap}")
            if span.bases:
                click.echo(f"restorable: {interval(span.bases[0], span.last)}")
            else:
                click.echo(f"not restorable without a complete base: the log up to {time_of(span.last)}")
        for problem in problems:
            click.echo(f"problem: {problem}")
    return EXIT_DEGRADED if problems else EXIT_FINE


def _span_fields(span: SpanStatus) -> dict[str, object]:
    first = min(span.bases, default=None)
    last = span.last
    return {
        "first": first,
        "last": last,
        "first_time": None if first is None else time_of(first),
        "last_time": last_time_up_to(last),
        "bases": span.bases,
        "gap_before": span.gap,
    }


def _end_of_retention_ms(archive: Archive) -> int:
    """The time from which an age counts back.

    In a directory, this is at most the newest moment, so that a clock that is ahead cannot remove the whole history. A
    bucket refuses requests that are signed with such a clock. Its lifecycle rule removes objects by their real age, so
    pruning must go on while the follower is down.
    """
    if archive.locks is None:
        return clocks.wall_ms()
    with archive.reading():
        positions = archive.read_spans(lambda spans: [span.state.position for span in spans])
    return min(clocks.wall_ms(), max(map(physical_ms, positions), default=0))


def run_pruner(archive: Archive, moment: str, *, months: int, dry_run: bool, yes: bool, as_json: bool) -> None:
    """Prune and print the result.

    Args:
        moment: the first moment to keep, as a time or an age.
        months: `moment` was given as this number of minutes, which may have been meant as months.

    Raises:
        CommandError: the operator has not confirmed. Also the errors of `prune`.
    """

    def approve(plan: PrunePlan) -> None:
        lost_ms = sum(physical_ms(last) - physical_ms(first) for first, last in plan.lost)
        if months and lost_ms > DOUBTFUL_LOSS_MS and not (yes or on_terminal()):
            text = f"--prune {months}m is ambiguous and would remove {duration(lost_ms)}, so nothing was removed"
            raise CommandError(text, EXIT_USAGE)
        if plan.files or plan.lost:
            ask_to_continue(f"{_plan_text(plan)}\nPrune?", yes=yes)

    if months:
        unit = "minute" if months == 1 else "minutes"
        warn(f"--prune {months}m keeps {months} {unit}: write {months}min for minutes, or {31 * months}d for months")
    archive.index()
    before = parse_moment(moment, _end_of_retention_ms(archive))

    if dry_run:
        with archive.reading():
            _print_plan(archive, plan_pruning(archive, before, clocks.wall_ms()), as_json=as_json)
        return
    size_before = archive.size_bytes()
    prune(archive, before, clocks.wall_ms(), approve)
    with archive.reading():
        spans = archive.spans()
        size_bytes = archive.size_bytes()
        if as_json:
            sizes = {"folder": str(archive.path), "file_bytes_before": size_before, "file_bytes": size_bytes}
            emit_json("nokv.backup-prune.v1", {**sizes, "spans": list(map(_span_fields, span_statuses(spans)))})
        else:
            sizes_text = f"{size_before / MIB:,.1f} MiB before, {size_bytes / MIB:,.1f} MiB now"
            click.echo(f"{archive.path}: {sizes_text}; covers {covered(spans)}")


def _print_plan(archive: Archive, plan: PrunePlan, *, as_json: bool) -> None:
    if as_json:
        moments = {
            name: [{"first": first, "last": last} for first, last in intervals]
            for name, intervals in (("removed", plan.lost), ("kept", plan.kept))
        }
        files = [str(file) for file, _size in plan.files]
        emit_json("nokv.backup-prune-plan.v1", {"folder": str(archive.path), **moments, "files": files})
    else:
        click.echo(f"{_plan_text(plan)}\ndry run: nothing was changed")


def _plan_text(plan: PrunePlan) -> str:
    size_bytes = sum(size for _file, size in plan.files)
    lines = [
        f"would remove the moments from {time_of(first)} to {time_of(last)} "
        f"({duration(physical_ms(last) - physical_ms(first))})"
        for first, last in plan.lost
    ]
    lines.append(f"would remove {len(plan.files):,} files with {size_bytes / MIB:,.1f} MiB")
    lines += [f"would keep {interval(first, last)}" for first, last in plan.kept]
    return "\n".join(lines)
