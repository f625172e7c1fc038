"""`nokv-node compact`: make nodes return free disk space now, and wait for the result.

Exit code 3: a worker could not compact its file. Exit code 4: a node or a worker does not answer.
"""

import secrets
import time
from contextlib import suppress
from typing import Final

import click
from msgspec import Struct
from msgspec.structs import asdict, replace

from nokv.cli.common.entry import CommandError
from nokv.cli.common.options import json_option, reach_options, timeout_option
from nokv.cli.common.output import emit_json, table
from nokv.cli.common.reach import Reach, address_of
from nokv.config import MIB
from nokv.node.admin import AdminClient, AdminError, AdminRequest
from nokv.proto.access import is_denial
from nokv.proto.control import StoreInfo
from nokv.proto.errors import ServerIsBusy
from nokv.proto.frame import Kind, encode_body
from nokv.proto.placement.compaction import CompactionReport, CompactionStage, CompactReply, CompactRequest
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_DENIED, EXIT_FINE, EXIT_UNREACHABLE
from nokv.status.holds import blocking_holds, described

POLL_S: Final = 0.1
PROGRESS_S: Final = 5.0
"""Time between two lines about the progress."""
PROGRESS_TEXTS: Final = {
    CompactionStage.WAITING: "waits for another worker, or for disk space",
    CompactionStage.COPYING: "{percent} % copied",
    CompactionStage.FREEING: "frees disk space, as soon as no replica is sent from the old file",
}


class Result(Struct, frozen=True):
    """The outcome for one worker, or for a whole node if `worker_id` is None. Sizes are None if they are unknown."""

    store_id: int
    worker_id: int | None
    before_bytes: int | None = None
    after_bytes: int | None = None
    error: str = ""
    exit_code: int = EXIT_FINE


@click.command("compact")
@click.argument("stores", type=click.IntRange(min=1), nargs=-1, metavar="[NODE]...")
@reach_options
@timeout_option(30.0)
@json_option
def compact(stores: tuple[int, ...], url: str, topology: str, timeout: float, as_json: bool) -> int:
    """Return free disk space of nodes now, while they serve.

    This shrinks the data files and logs of each NODE, or of all nodes. One worker at a time copies its records into a
    new file, and needs free disk space for them. The command waits as long as that takes; --timeout limits how long a
    node or worker may be silent. Ctrl-C cancels the copy. Deleted keys take space until garbage collection has removed
    them.
    """
    with Reach(url, topology) as reach:
        known = reach.need_nodes(stores, timeout_ms=int(min(timeout, 5) * 1000))
        chosen = sorted(set(stores) or known)
        results = [one for id in chosen for one in NodeCompaction(reach.admin, known[id], timeout).run()]
        answers = reach.statuses(tuple(known.values()), regions=False, timeout_ms=1000).values()
    for hold in blocking_holds(answer.node.gc for answer in answers if not isinstance(answer, str)):
        click.echo(f"note: {described(hold)}; see nokv-node ctl holds", err=True)
    if as_json:
        rows = [{name: value for name, value in asdict(one).items() if name != "exit_code"} for one in results]
        emit_json("nokv.compact.v1", {"workers": rows})
    else:
        print_results(results)
    return max(one.exit_code for one in results)


def print_results(results: list[Result]) -> None:
    """Print a table of the sizes, their sums, and the errors."""
    sizes = [(one, one.before_bytes, one.after_bytes) for one in results if one.before_bytes and one.after_bytes]
    if sizes:
        rows = [
            (one.store_id, one.worker_id, before // MIB, after // MIB, "failed" if one.error else "compacted")
            for one, before, after in sizes
        ]
        click.echo(table(("NODE", "WORKER", "BEFORE MiB", "AFTER MiB", "RESULT"), rows))
        before = sum(size[1] for size in sizes)
        after = sum(size[2] for size in sizes)
        click.echo(f"data files and logs: {before // MIB:,} MiB before, {after // MIB:,} MiB after")
    for one in results:
        if one.error:
            worker = "" if one.worker_id is None else f"worker {one.worker_id} of "
            click.echo(f"error: {worker}node {one.store_id} was not compacted: {one.error}", err=True)


class NodeCompaction:
    """Compacts one node. The request is repeated until each worker has finished its compaction or stops answering."""

    def __init__(self, admin: AdminClient, store: StoreInfo, timeout_s: float) -> None:
        self._admin: Final = admin
        self._store: Final = store
        self._timeout_s: Final = timeout_s
        self._id: Final = secrets.randbits(63)
        self._reports: Final[dict[int, CompactionReport]] = {}
        self._heard_at: Final[dict[int, float]] = {}

    def run(self) -> list[Result]:
        """Wait for the results of all workers. If some results do not arrive, or after Ctrl-C, the unfinished
        compactions are cancelled."""
        try:
            self._wait()
        except AdminError as error:
            if is_denial(error.detail):
                raise CommandError(error.reason, EXIT_DENIED) from error
            code = EXIT_UNREACHABLE if _may_pass(error) else EXIT_DEGRADED
            return [Result(self._store.id, None, error=error.reason, exit_code=code)]
        finally:
            if not self._heard_at or not all(map(self._has_ended, self._heard_at)):
                with suppress(AdminError):
                    self._ask(cancel=True)
        return [self._result(worker) for worker in sorted(self._heard_at)]

    def _wait(self) -> None:
        answered_at = told_at = time.monotonic()
        while not self._heard_at or any(map(self._is_awaited, self._heard_at)):
            try:
                self._note(self._ask(cancel=False))
                answered_at = time.monotonic()
            except AdminError as error:
                if not _may_pass(error) or time.monotonic() - answered_at >= self._timeout_s:
                    raise
            if time.monotonic() - told_at >= PROGRESS_S:
                told_at = time.monotonic()
                self._tell_progress()
            time.sleep(POLL_S)

    def _ask(self, *, cancel: bool) -> CompactReply:
        request = AdminRequest(address_of(self._store), Kind.COMPACT, encode_body(CompactRequest(self._id, cancel)))
        return self._admin.request(request, CompactReply, timeout_ms=int(min(self._timeout_s, 3) * 1000))

    def _note(self, reply: CompactReply) -> None:
        for worker in range(reply.workers):
            self._heard_at.setdefault(worker, time.monotonic())
        for report in reply.reports:
            earlier = self._reports.get(report.worker_id, report)
            # Never replace a final report: a worker that restarts afterwards would report a new compaction.
            if earlier is report or not earlier.has_ended:
                before_bytes = earlier.before_bytes or report.before_bytes
                self._reports[report.worker_id] = replace(report, before_bytes=before_bytes)
                self._heard_at[report.worker_id] = time.monotonic()

    def _has_ended(self, worker: int) -> bool:
        return worker in self._reports and self._reports[worker].has_ended

    def _is_awaited(self, worker: int) -> bool:
        return not self._has_ended(worker) and time.monotonic() - self._heard_at[worker] < self._timeout_s

    def _tell_progress(self) -> None:
        for worker, report in sorted(self._reports.items()):
            if not report.has_ended:
                text = PROGRESS_TEXTS[report.stage].format(percent=report.percent)
                click.echo(f"node {self._store.id}, worker {worker}: {text}", err=True)

    def _result(self, worker: int) -> Result:
        if not self._has_ended(worker):
            silent = f"it has not answered for {self._timeout_s:g} s"
            return Result(self._store.id, worker, error=silent, exit_code=EXIT_UNREACHABLE)
        report = self._reports[worker]
        code = EXIT_DEGRADED if report.stage is CompactionStage.FAILED else EXIT_FINE
        return Result(self._store.id, worker, report.before_bytes, report.after_bytes, report.reason, code)


def _may_pass(error: AdminError) -> bool:
    """Whether the error may be temporary: the node is down, busy or restarting, and has not finally refused the
    request."""
    return not error.is_final if error.detail is None else isinstance(error.detail, ServerIsBusy)
