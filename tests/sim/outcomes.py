"""Checks that the outcome of every write is true, whatever the workload is. A history shows a wrong outcome only if a
later read happens to depend on it, so this check compares the clients' reports with what the regions have applied.

- Of the attempts of a write, only the last one may commit.
- A write that reports "not_applied" never commits, and one that reports success has committed at that timestamp.
- The same holds for the answers of `resolve`.

A start timestamp identifies an attempt. The loader gives one start timestamp to several writes, so it is not checked.
Compiled modules ignore patches, so the check needs pure Python.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final
from unittest.mock import patch

from nokv.client._async.transactions.locks import AsyncLocks
from nokv.client.outcome import Event, Progress
from nokv.client.results import TxnStatus
from nokv.proto import kv
from nokv.runtime.variant import variant
from nokv.storage.overlay_engine import OverlayEngine
from nokv.testing.checkers.finding import Anomaly
from nokv.workers.state import state_machine

FALSE_OUTCOME: Final = "false outcome"
SUCCESSES: Final = (kv.OnePhaseReply, kv.CommitReply, kv.AtomicReply, kv.SequenceReply)


class OutcomeCheck:
    """The attempts that clients have sent, and the commits that regions have applied."""

    def __init__(self) -> None:
        self._attempts: Final[dict[int, tuple[Progress, dict[int, None]]]] = {}
        """The progress of each write with the start timestamps of its requests, by the identity of the progress."""
        self._resolved: Final[list[tuple[int, TxnStatus]]] = []
        self._commits: Final[dict[int, int]] = {}
        """start_ts -> commit_ts"""
        self._overtaken: Final[dict[int, int]] = {}
        """The same for claims that have found their receipt committed, perhaps by another transaction."""

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Record the attempts and commits within the block."""
        note = Progress.note
        status = AsyncLocks._status
        evaluate = vars(state_machine)["evaluate"]  # a planted bug may have replaced it

        def noting(progress: Progress, event: Event) -> None:
            if event in (Event.SENT, Event.HANDED_OVER) and progress.start_ts:
                self._attempts.setdefault(id(progress), (progress, {}))[1][progress.start_ts] = None
            note(progress, event)

        async def asking(locks: AsyncLocks, ctx: Any, primary: bytes, start_ts: Any) -> TxnStatus:
            found = await status(locks, ctx, primary, start_ts)
            self._resolved.append((start_ts, found))
            return found

        def applying(engine: Any, request: Any, **arguments: Any) -> object:
            reply = evaluate(engine, request, **arguments)
            if not isinstance(engine, OverlayEngine):
                self._applied(request, reply)
            return reply

        with (
            patch.object(Progress, "note", noting),
            patch.object(AsyncLocks, "_status", asking),
            patch.object(state_machine, "evaluate", applying),
        ):
            yield

    def _applied(self, request: Any, reply: object) -> None:
        if isinstance(reply, kv.SequenceReply) and reply.claimed is None:
            self._overtaken[request.start_ts] = reply.commit_ts
        elif isinstance(reply, SUCCESSES) and reply.commit_ts:
            self._commits.setdefault(request.start_ts, reply.commit_ts)

    def check(self) -> list[Anomaly]:
        """Return the reports that contradict the commits."""
        if variant() != "pure Python":
            return []
        reports = [(ts, status.commit_ts or 0, "resolve") for ts, status in self._resolved if status.state != "alive"]
        for progress, sent in self._attempts.values():
            *earlier, last = sent
            reports += [(start_ts, 0, "a further attempt") for start_ts in earlier]
            if progress.state != "unknown":
                reports.append((last, progress.commit_ts, "the call"))

        found = []
        for start_ts, reported_ts, source in reports:
            commit_ts = self._commits.get(start_ts, 0)
            if reported_ts not in (commit_ts, self._overtaken.get(start_ts)):
                text = f"write {start_ts} is {_describe(commit_ts)}, but {source} takes it as {_describe(reported_ts)}"
                found.append(Anomaly(FALSE_OUTCOME, text))
        return found


def _describe(commit_ts: int) -> str:
    return f"committed at {commit_ts}" if commit_ts else "not applied"
