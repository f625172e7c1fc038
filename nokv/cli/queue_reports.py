"""The output of `nokv queue`. The command lacks the codec of the programs, so it shows jobs as they are stored."""

import re
from collections.abc import Sequence
from typing import Final

import click

import nokv
from nokv.cli.common.output import duration, emit_json, in_json, table
from nokv.cli.common.questions import warn
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.key_text import escaped
from nokv.recipes import Queue
from nokv.recipes.queue_layout import DELAYED, TS_DIGITS, QueueKeys, due_ms

_JOB_ID: Final = re.compile(rb"[0-9a-f]{%d,}" % TS_DIGITS)


def print_queue(snapshot: nokv.Snapshot, prefix: bytes, *, as_json: bool) -> None:
    """Print the number of jobs in each state, and the job that has been due for the longest time."""
    keys, counts, first = QueueKeys(prefix), dict.fromkeys(("ready", "running", "delayed"), 0), b""
    claims, claim_key, claim = iter(snapshot.scan(prefix=keys.claims)), b"", b""
    for key, _ in snapshot.scan(prefix=keys.jobs, keys_only=True, page=10_000):
        if _JOB_ID.fullmatch(job_id := key.removeprefix(keys.jobs)):
            while claim_key < keys.claims + job_id:  # both scans have the order of the IDs
                claim_key, claim = next(claims, None) or (keys.jobs, b"")
            state = "ready" if claim_key != keys.claims + job_id else "delayed" if claim == DELAYED else "running"
            counts[state] += 1
            first = first or (b"" if state == "delayed" else job_id)
    counts["dead"] = sum(1 for _ in snapshot.scan(prefix=keys.dead_jobs, keys_only=True, page=10_000))
    lines, oldest = [f"{state:9}{count:,}" for state, count in counts.items()], None
    if first:
        age_ms, raw = max(0, physical_ms(Ts(snapshot.ts)) - due_ms(first)), snapshot.get(keys.jobs + first, b"")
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
    keys = QueueKeys(prefix)
    if not any(list(db.scan(prefix=one, keys_only=True, limit=1)) for one in (keys.dead_jobs, keys.jobs)):
        _warn_empty(keys)
    if as_json:
        for job in jobs:
            fields = {"id": job.job_id, "attempts": job.attempts, "error": job.error}
            emit_json("nokv.queue.dead.v1", {**fields, "value": in_json(job.raw, as_hex=False)})
        return
    rows = [[escaped(job.job_id.encode()), job.attempts, escaped(job.error.encode()), escaped(job.raw)] for job in jobs]
    click.echo(table(["ID", "ATTEMPTS", "ERROR", "VALUE"], rows) if rows else "no dead jobs", err=not rows)


def print_requeue(db: nokv.Client, prefix: bytes, ids: Sequence[str], *, as_json: bool) -> bool:
    """Requeue these dead jobs, or all dead jobs, and print their number. Returns whether all `ids` were found."""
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


def _warn_empty(keys: QueueKeys) -> None:
    warn(f"no job begins with {escaped(keys.jobs)}: the queue is empty, or it has another prefix")
