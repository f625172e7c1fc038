"""The output of `nokv queue`. The command does not know the codec that the application uses, so it shows jobs as they
are stored."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from itertools import islice
from typing import NamedTuple

import click

import nokv
from nokv.cli.common.entry import CommandError
from nokv.cli.common.output import duration, emit_json, in_json, table
from nokv.cli.common.questions import warn
from nokv.proto.key_text import escaped
from nokv.recipes import DeadJob, Queue, QueueCollector
from nokv.recipes._sync.jobs.inspection import count_jobs, count_keys
from nokv.recipes.jobs.states import JobState, state_of
from nokv.recipes.queue_layout import KEYED, KIND, SCHEDULED, TS_DIGITS, QueueKeys, decode_label, due_ms
from nokv.runtime.exit_codes import EXIT_PORT, EXIT_USAGE


def print_queue(snapshot: nokv.Snapshot, prefix: bytes, limit: int | None, *, as_json: bool) -> None:
    """Print the number of jobs in each state, and the job that has been due for the longest time."""
    keys = QueueKeys(prefix)
    stats, oldest_id = count_jobs(snapshot, keys, limit)
    counts = {name: getattr(stats, name) for name in ("ready", "running", "delayed", "dead")}
    lower_bounds = set(stats.lower_bounds)
    with suppress(nokv.PermissionDeniedError):  # the user may have rights only for the keys of jobs
        for name, kind in (("keys", KEYED), ("schedules", SCHEDULED)):
            count, has_more = count_keys(snapshot, keys.labels + kind, limit)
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
        oldest = {"id": oldest_id[TS_DIGITS:].decode(), "age_ms": age_ms, "value": in_json(raw, as_hex=False)}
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


def print_jobs(db: nokv.Client, prefix: bytes, state: JobState | None, limit: int | None, *, as_json: bool) -> None:
    """Print one line for each job."""
    jobs = Queue(db, prefix, nokv.Raw()).jobs(state, limit)
    _warn_if_empty(db, prefix)
    rows = []
    for job in jobs:
        time = job.time.isoformat(timespec="seconds")
        if as_json:
            due = job.due and job.due.isoformat(timespec="seconds")
            fields = {"id": job.id, "state": job.state, "key": job.key, "time": time, "due": due}
            value = in_json(job.raw, as_hex=False)
            emit_json("nokv.queue.list.v1", {**fields, "attempts": job.attempts, "error": job.error, "value": value})
        else:
            key, error = (escaped((text or "-").encode()) for text in (job.key, job.error))
            rows.append([escaped(job.id.encode()), job.state, key, time, job.attempts, error, escaped(job.raw)])
    if not as_json:
        header = ["ID", "STATE", "KEY", "TIME", "ATTEMPTS", "ERROR", "VALUE"]
        click.echo(table(header, rows) if rows else f"no {state + ' ' if state else ''}jobs", err=not rows)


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


class _KeyedJob(NamedTuple):
    key: str
    id: str
    state: str
    due: str
    value: bytes


def _keyed_jobs(snapshot: nokv.Snapshot, keys: QueueKeys) -> Iterator[_KeyedJob]:
    """The jobs with keys, in the order in which they are due."""
    labelled = (key.removeprefix(keys.label_times) for key, _ in snapshot.scan(prefix=keys.label_times))
    keyed = (job_id for job_id in labelled if job_id[KIND] == KEYED)
    while page := list(islice(keyed, 256)):
        found = snapshot.get_many(key for one in page for key in (keys.jobs + one, keys.claims + one, keys.label(one)))
        for job_id in page:
            if keys.jobs + job_id in found:
                yield _KeyedJob(
                    decode_label(found[keys.label(job_id)]).name,
                    job_id[TS_DIGITS:].decode(),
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
