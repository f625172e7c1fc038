"""The output of `nokv queue`. The command does not know the codec that the application uses, so it shows jobs as they
are stored."""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from itertools import islice
from typing import Final, NamedTuple

import click

import nokv
from nokv.cli.common.output import duration, emit_json, in_json, table
from nokv.cli.common.questions import warn
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.key_text import escaped
from nokv.recipes import Queue
from nokv.recipes._sync.jobs.schedules import count_future_jobs
from nokv.recipes.queue_layout import DELAYED, KEYED, KIND, SCHEDULED, TS_DIGITS, QueueKeys, decode_label, due_ms

_JOB_ID: Final = re.compile(rb"[0-9a-f]{%d,}" % TS_DIGITS)


def print_queue(snapshot: nokv.Snapshot, prefix: bytes, *, as_json: bool) -> None:
    """Print the number of jobs in each state, and the job that has been due for the longest time."""
    keys = QueueKeys(prefix)
    counts = dict.fromkeys(("ready", "running", "delayed"), 0)
    first = b""
    claims = iter(snapshot.scan(prefix=keys.claims))
    claim_key = b""
    claim = b""
    for key, _ in snapshot.scan(prefix=keys.jobs, keys_only=True, page=10_000):
        if _JOB_ID.fullmatch(job_id := key.removeprefix(keys.jobs)):
            while claim_key < keys.claims + job_id:  # both scans are ordered by job ID, so they advance together
                claim_key, claim = next(claims, None) or (keys.jobs, b"")
            state = _state(claim if claim_key == keys.claims + job_id else None)
            counts[state] += 1
            first = first or (b"" if state == "delayed" else job_id)
    counts["dead"] = sum(1 for _ in snapshot.scan(prefix=keys.dead_jobs, keys_only=True, page=10_000))
    with suppress(nokv.PermissionDeniedError):  # the user may have rights only for the keys of jobs
        counts["delayed"] -= count_future_jobs(snapshot, keys)
        for name, kind in (("keys", KEYED), ("schedules", SCHEDULED)):
            if count := sum(1 for _ in snapshot.scan(prefix=keys.labels + kind, keys_only=True, page=10_000)):
                counts[name] = count
    lines = [f"{state:8} {count:,}" for state, count in counts.items()]
    oldest = None
    if first:
        age_ms = max(0, physical_ms(Ts(snapshot.ts)) - due_ms(first))
        raw = snapshot.get(keys.jobs + first, b"")
        oldest = {"id": first[TS_DIGITS:].decode(), "age_ms": age_ms, "value": in_json(raw, as_hex=False)}
        lines.append(f"oldest   {oldest['id']}, due for {duration(age_ms)}: {escaped(raw)}")
    if not any(counts.values()):
        _warn_empty(keys)
    if as_json:
        emit_json("nokv.queue.show.v1", {**counts, "oldest": oldest})
    else:
        click.echo("\n".join(lines))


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
    missing = [job_id for job_id in dict.fromkeys(ids) if not queue.requeue(job_id)]
    count = len(set(ids)) - len(missing) if ids else sum(map(queue.requeue, queue.dead()))
    for job_id in missing:
        warn(f"{job_id!r:.80} is not a dead job: nokv queue dead shows the ids")
    if as_json:
        emit_json("nokv.queue.requeue.v1", {"requeued": count, "missing": missing})
    else:
        click.echo(f"{count:,} requeued")
    return not missing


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
    count = len(set(names)) - len(missing)
    if as_json:
        emit_json("nokv.queue.cancel.v1", {"cancelled": count, "missing": missing})
    else:
        click.echo(f"{count:,} cancelled")
    return not missing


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
                    _state(found.get(keys.claims + job_id)),
                    datetime.fromtimestamp(due_ms(job_id) // 1000, UTC).isoformat(),
                    found[keys.jobs + job_id],
                )


def _state(claim: bytes | None) -> str:
    if claim is None:
        return "ready"
    return "delayed" if claim == DELAYED else "running"


def _warn_if_empty(db: nokv.Client, prefix: bytes) -> None:
    keys = QueueKeys(prefix)
    if not any(list(db.scan(prefix=one, keys_only=True, limit=1)) for one in (keys.dead_jobs, keys.jobs)):
        _warn_empty(keys)


def _warn_empty(keys: QueueKeys) -> None:
    warn(f"no job begins with {escaped(keys.jobs)}: the queue is empty, or it has another prefix")
