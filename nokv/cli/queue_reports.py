"""The output of `nokv queue`. The command does not know the codec that the application uses, so it shows jobs as they
are stored."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from itertools import chain, islice
from typing import NamedTuple

import click
import msgspec

import nokv
from nokv.cli.common.entry import CommandError
from nokv.cli.common.output import duration, emit_json, in_json, table
from nokv.cli.common.questions import warn
from nokv.client.key_range import prefix_end
from nokv.proto.key_text import escaped
from nokv.proto.lanes import USUAL
from nokv.recipes import DeadJob, JobNotFoundError, Queue, QueueCollector, QueuedJob
from nokv.recipes._sync.jobs.histories import Histories
from nokv.recipes._sync.jobs.inspection import count_jobs, count_keys
from nokv.recipes._sync.jobs.outcomes import cancel_by_id
from nokv.recipes.arguments import checked_id
from nokv.recipes.jobs.states import JobState, state_of
from nokv.recipes.queue_layout import (
    KEYED,
    NO_KEY,
    SCHEDULED,
    QueueKeys,
    decode_label,
    due_ms,
    kind_of,
    suffix_of,
)
from nokv.runtime.exit_codes import EXIT_PORT, EXIT_USAGE


def print_queue(snapshot: nokv.Snapshot, prefix: bytes, limit: int | None, *, as_json: bool) -> None:
    """Print the number of jobs in each state, and the job that has been due for the longest time."""
    keys = QueueKeys(prefix)
    stats, oldest_id = count_jobs(snapshot, keys, limit)
    counts = {name: getattr(stats, name) for name in ("ready", "running", "delayed", "dead")}
    lower_bounds = set(stats.lower_bounds)
    with suppress(nokv.PermissionDeniedError):  # the user may have permissions only for the keys of jobs
        for name, kind in (("keys", KEYED), ("schedules", SCHEDULED)):
            count, has_more = count_keys(snapshot, keys.labels + kind, limit, prefix_end(keys.labels + NO_KEY))
            if count:
                counts[name] = count
            if has_more:
                lower_bounds.add(name)
    if not any(counts.values()):
        _warn_empty(keys)

    def line(name: str, count: int) -> str:
        return f"{name:8} {count:,}{' or more' if name in lower_bounds else ''}"

    lines = [line(name, count) for name, count in counts.items()]
    oldest = None
    if oldest_id:
        age_ms = round(stats.oldest_age * 1000)
        raw = snapshot.get(keys.jobs + oldest_id, b"")
        oldest = {"id": suffix_of(oldest_id).decode(), "age_ms": age_ms, "value": in_json(raw, as_hex=False)}
        lines.append(f"oldest   {oldest['id']}, due for {duration(age_ms)}: {escaped(raw)}")
    if stats.retrying:  # last, so that the other lines keep their places
        lines.append(line("retrying", stats.retrying))
    if as_json:
        fields = {**counts, "oldest": oldest, "retrying": stats.retrying}
        if limit is not None:
            fields["lower_bounds"] = sorted(lower_bounds & fields.keys())
        emit_json("nokv.queue.show.v1", fields)
    else:
        click.echo("\n".join(lines))


def print_jobs(
    db: nokv.Client, prefix: bytes, state: JobState | None, limit: int | None, after: str | None, *, as_json: bool
) -> None:
    """Print one line for each job. The columns of priorities and results appear only if a job has one."""
    jobs = _reader(db, prefix).jobs(state, limit, after=after)
    if state not in ("finished", "cancelled"):
        _warn_if_empty(db, prefix)
    if as_json:
        for job in jobs:
            emit_json("nokv.queue.list.v1", _fields(job))
        return

    columns: dict[str, Callable[[QueuedJob[bytes]], object]] = {
        "ID": lambda job: escaped(job.id.encode()),
        "STATE": lambda job: job.state,
        "PRIORITY": lambda job: job.priority,
        "KEY": lambda job: escaped((job.key or "-").encode()),
        "TIME": lambda job: _time_text(job.ended or job.time),
        "ATTEMPTS": lambda job: job.attempts,
        "ERROR": lambda job: escaped((job.error or "-").encode()),
        "VALUE": lambda job: escaped(job.raw),
        "RESULT": lambda job: escaped(job.raw_result or b"-"),
    }
    if not any(job.priority for job in jobs):
        del columns["PRIORITY"]
    if all(job.raw_result is None for job in jobs):
        del columns["RESULT"]
    rows = [[cell(job) for cell in columns.values()] for job in jobs]
    click.echo(table(list(columns), rows) if rows else f"no {state + ' ' if state else ''}jobs", err=not rows)


def print_job(db: nokv.Client, prefix: bytes, job_id: str, *, waits: bool, as_json: bool) -> bool:
    """Print a job with its attempts. Returns whether it was found."""
    queue = _reader(db, prefix)
    job = None
    with suppress(JobNotFoundError):
        job = queue.wait(job_id) if waits else queue.job(job_id)
    if job is None:
        warn(f"the job {job_id!r:.80} is unknown: its outcome has expired, or the queue keeps no outcomes")
        return False
    if as_json:
        emit_json("nokv.queue.job.v1", {**_fields(job), "log": msgspec.to_builtins(job.log)})
        return True

    shown = _fields(job) | {"value": job.raw, "result": job.raw_result, "position": None}
    for name, field in shown.items():
        if field is not None:
            click.echo(f"{name:8} {escaped(field if isinstance(field, bytes) else str(field).encode())}")
    for attempt in job.log:
        where = f" on {attempt.worker} from {_time_text(attempt.started)}" if attempt.started else ""
        ending = attempt.error or ("finished" if attempt.ended else "running")
        for line in (f"attempt {attempt.number}{where}: {ending}", *attempt.traceback.splitlines()):
            click.echo(escaped(line.encode()))
    return True


def _reader(db: nokv.Client, prefix: bytes) -> Queue[bytes]:
    """A queue object that may read outcomes. It must not write, because the real time for `keep` is not known."""
    return Queue(db, prefix, nokv.Raw(), keep=1, result=nokv.Raw())


def _fields(job: QueuedJob[bytes]) -> dict[str, object]:
    return {
        "id": job.id,
        "state": job.state,
        "key": job.key,
        "time": _time_text(job.time),
        "due": _time_text(job.due),
        "attempts": job.attempts,
        "error": job.error,
        "value": in_json(job.raw, as_hex=False),
        "priority": job.priority,
        "ended": _time_text(job.ended),
        "result": None if job.raw_result is None else in_json(job.raw_result, as_hex=False),
        "position": job.position,
    }


def _time_text(time: datetime | None) -> str | None:
    return None if time is None else time.isoformat(timespec="seconds")


def print_dead(db: nokv.Client, prefix: bytes, limit: int | None, *, as_json: bool) -> None:
    """Print one line for each dead job."""
    jobs = Queue(db, prefix, nokv.Raw()).dead(limit)
    _warn_if_empty(db, prefix)
    if as_json:
        for job in jobs:
            fields = {"id": job.job_id, "attempts": job.attempts, "error": job.error}
            emit_json("nokv.queue.dead.v1", {**fields, "value": in_json(job.raw, as_hex=False)})
        return
    rows = [[escaped(job.job_id.encode()), job.attempts, escaped(job.error.encode()), escaped(job.raw)] for job in jobs]
    click.echo(table(["ID", "ATTEMPTS", "ERROR", "VALUE"], rows) if rows else "no dead jobs", err=not rows)


def print_requeue(db: nokv.Client, prefix: bytes, ids: Sequence[str], *, as_json: bool) -> bool:
    """Requeue the dead jobs in `ids`, or all dead jobs if `ids` is empty, and print their number. Returns whether all
    `ids` were found."""
    queue = Queue(db, prefix, nokv.Raw())
    count, missing = _for_dead_jobs(queue, queue.requeue, ids)
    return _print_count("requeue", "requeued", count, missing, as_json=as_json)


def print_discard(db: nokv.Client, prefix: bytes, ids: Sequence[str], *, as_json: bool) -> bool:
    """Like `print_requeue`, but delete the jobs."""
    queue = Queue(db, prefix, nokv.Raw())
    _warn_if_empty(db, prefix)
    count, missing = _for_dead_jobs(queue, queue.discard, ids)
    return _print_count("discard", "discarded", count, missing, as_json=as_json)


def print_retry(db: nokv.Client, prefix: bytes, ids: Sequence[str], *, as_json: bool) -> bool:
    """Make the retrying jobs in `ids` due, or all of them if `ids` is empty, and print their number. Returns whether
    all `ids` were found."""
    queue = Queue(db, prefix, nokv.Raw())
    _warn_if_empty(db, prefix)
    missing = [job_id for job_id in dict.fromkeys(ids) if not queue.retry(job_id)]
    count = len(set(ids)) - len(missing) if ids else queue.retry()
    for job_id in missing:
        warn(f"{job_id!r:.80} does not wait for a retry: nokv queue list shows the ids and states")
    if not ids and queue.dead(limit=1):
        warn("the queue also has dead jobs: nokv queue requeue runs them again")
    return _print_count("retry", "retried", count, missing, as_json=as_json)


def _for_dead_jobs(
    queue: Queue[bytes], action: Callable[[DeadJob[bytes] | str], bool], ids: Sequence[str]
) -> tuple[int, list[str]]:
    """Apply an action to the dead jobs in `ids`, or to all. Returns their number, and the ids that were not found."""
    missing = [job_id for job_id in dict.fromkeys(ids) if not action(job_id)]
    for job_id in missing:
        warn(f"{job_id!r:.80} is not a dead job: nokv queue dead shows the ids")
    return len(set(ids)) - len(missing) if ids else sum(map(action, queue.dead())), missing


def _print_count(command: str, result: str, count: int, missing: list[str], *, as_json: bool) -> bool:
    if as_json:
        emit_json(f"nokv.queue.{command}.v1", {result: count, "missing": missing})
    else:
        click.echo(f"{count:,} {result}")
    return not missing


def print_metrics(db: nokv.Client, prefixes: Sequence[bytes], limit: int, address: tuple[str, int] | None) -> None:
    """Print the metrics of queues, or serve them at an address until the process is stopped."""
    try:
        import prometheus_client
    except ImportError:
        raise CommandError(
            "this command needs the package prometheus-client: install it with pip", EXIT_USAGE
        ) from None

    registry = prometheus_client.CollectorRegistry()
    registry.register(QueueCollector([Queue(db, prefix, nokv.Raw()) for prefix in prefixes], limit=limit))
    try:
        for prefix in prefixes:
            _warn_if_empty(db, prefix)
    except nokv.UnreachableError:
        if address is None:  # a server may start before the cluster
            raise
    if address is None:
        click.echo(prometheus_client.generate_latest(registry), nl=False)
        return
    host, port = address
    try:
        _server, thread = prometheus_client.start_http_server(port, host, registry)
    except OSError as error:
        raise CommandError(f"{error.strerror or error}: change --metrics-addr", EXIT_PORT) from error
    click.echo(f"serving /metrics on port {port} of {host}", err=True)
    thread.join()


def print_keys(db: nokv.Client, prefix: bytes, limit: int | None, *, as_json: bool) -> None:
    """Print one line for each job that has a key."""
    with db.snapshot() as snapshot:
        jobs = list(islice(_keyed_jobs(snapshot, QueueKeys(prefix)), limit))
    _warn_if_empty(db, prefix)
    if as_json:
        for job in jobs:
            emit_json("nokv.queue.keys.v1", {**job._asdict(), "value": in_json(job.value, as_hex=False)})
        return
    rows = [[escaped(job.key.encode()), job.id, job.state, job.due, escaped(job.value)] for job in jobs]
    click.echo(table(["KEY", "ID", "STATE", "DUE", "VALUE"], rows) if rows else "no jobs with keys", err=not rows)


def print_schedules(db: nokv.Client, prefix: bytes, *, as_json: bool) -> None:
    """Print one line for each schedule."""
    rows = []
    _warn_if_empty(db, prefix)
    for name, cron, zone, due, raw in Queue(db, prefix, nokv.Raw()).schedules():
        fields = {"name": name, "cron": cron, "zone": zone, "due": due.isoformat(timespec="seconds")}
        if as_json:
            emit_json("nokv.queue.schedules.v1", {**fields, "value": in_json(raw, as_hex=False)})
        rows.append([*(escaped(text.encode()) for text in fields.values()), escaped(raw)])
    if not as_json:
        click.echo(table(["NAME", "CRON", "ZONE", "DUE", "VALUE"], rows) if rows else "no schedules", err=not rows)


def print_cancel(db: nokv.Client, prefix: bytes, names: Sequence[str], *, of_schedules: bool, as_json: bool) -> bool:
    """Cancel these keys or schedules, and print their number. Returns whether all of them were found."""
    queue = Queue(db, prefix, nokv.Raw())
    cancel = queue.unschedule if of_schedules else queue.cancel
    missing = [name for name in dict.fromkeys(names) if not cancel(name)]
    for name in missing:
        if of_schedules:
            warn(f"{name!r:.80} is not a schedule: nokv queue schedules shows the names")
        else:
            warn(f"no job with the key {name!r:.80} waits: see nokv queue keys, or pass --schedule for a schedule")
    return _print_count("cancel", "cancelled", len(set(names)) - len(missing), missing, as_json=as_json)


def print_cancel_ids(db: nokv.Client, prefix: bytes, ids: Sequence[str], *, as_json: bool) -> bool:
    """Cancel the jobs with these ids, and print their number. Returns whether all of them were waiting."""
    histories = Histories(db, QueueKeys(prefix))  # each job says for how long its outcome is kept
    missing = [one for one in dict.fromkeys(ids) if not db.run(cancel_by_id, histories, checked_id(one))]
    for job_id in missing:
        warn(f"the job {job_id!r:.80} does not wait, or the queue keeps no outcomes: see nokv queue job")
    return _print_count("cancel", "cancelled", len(set(ids)) - len(missing), missing, as_json=as_json)


class _KeyedJob(NamedTuple):
    key: str
    id: str
    state: str
    due: str
    value: bytes


def _keyed_jobs(snapshot: nokv.Snapshot, keys: QueueKeys) -> Iterator[_KeyedJob]:
    """The jobs with keys, in the order in which they are due. Those with priorities come first."""
    in_lanes = snapshot.scan(keys.jobs, keys.jobs + USUAL, keys_only=True)
    labelled = (key.removeprefix(keys.label_times) for key, _ in snapshot.scan(prefix=keys.label_times))
    keyed = (
        job_id
        for job_id in chain((key.removeprefix(keys.jobs) for key, _ in in_lanes), labelled)
        if kind_of(job_id) == KEYED and not suffix_of(job_id).startswith(NO_KEY)
    )
    while page := list(islice(keyed, 256)):
        found = snapshot.get_many(key for one in page for key in (keys.jobs + one, keys.claims + one, keys.label(one)))
        for job_id in page:
            if keys.jobs + job_id in found and keys.label(job_id) in found:
                yield _KeyedJob(
                    decode_label(found[keys.label(job_id)]).name,
                    suffix_of(job_id).decode(),
                    state_of(found.get(keys.claims + job_id), attempts=0),
                    datetime.fromtimestamp(due_ms(job_id) // 1000, UTC).isoformat(),
                    found[keys.jobs + job_id],
                )


def _warn_if_empty(db: nokv.Client, prefix: bytes) -> None:
    keys = QueueKeys(prefix)
    if not any(list(db.scan(prefix=one, keys_only=True, limit=1)) for one in (keys.dead_jobs, keys.jobs)):
        _warn_empty(keys)


def _warn_empty(keys: QueueKeys) -> None:
    warn(f"no job begins with {escaped(keys.jobs)}: the queue is empty, or it has another prefix")
