"""The order of a recovery: `prepare` chooses the plan, and `carry_out` rewrites the survivors' directories. Each
directory is copied and gets the plan before it is rewritten, so the same calls continue an interrupted recovery."""

import secrets
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from nokv.manifest.identity import IdentityError
from nokv.proto.ids import Ts
from nokv.recovery.directory import StoppedNode, read_node, survey_node, write_node
from nokv.recovery.kept_copy import copy_path, keep_copy
from nokv.recovery.plan import Plan, RecoveryRefusedError, make_plan
from nokv.recovery.report import SCHEMA, report_of
from nokv.recovery.rewrite import Step, begin_rewrite, check_plan, rewrite
from nokv.recovery.survey import Survey
from nokv.storage.datadir import FORMAT, PLAN_FILE, raise_format
from nokv.storage.disk import replace_file

REPORT_FILE: Final = "recovery-{origin}.json"
"""Each recovery has its own report file, because a later report does not list the losses of an earlier recovery."""


class Preparation(NamedTuple):
    """What a recovery will do with the given data directories."""

    plan: Plan
    next_steps: set[Step]
    """The steps at which the directories continue. The steps can differ after an interrupted recovery."""
    copies: dict[Path, Path]
    """Maps each directory to the path at which its content from before the recovery is kept."""


def prepare(
    paths: Sequence[Path], source: Plan | list[Survey], above: Ts, keep_in: Path | None, load: Callable[[Path], Plan]
) -> Preparation:
    """Choose the plan for the data directories `paths`, and find out how far their recovery has come.

    Args:
        source: a saved plan, or the surveys of survivors on other machines.
        load: reads the plan of a recovery that has begun.
    """
    with ExitStack() as stack:
        nodes = [stack.enter_context(read_node(path)) for path in paths]
        source = source or _begun_plan(nodes, load) or []
        if isinstance(source, Plan):
            plan = source
            steps = {check_plan(node.store, source, node.start).step for node in nodes}
        else:
            surveys = [*source, *map(survey_survivor, nodes)]
            plan = make_plan(surveys, above=above, secret=secrets.token_bytes())
            steps = {Step.SETTLE}
    copies = {node.path: copy_path(keep_in or node.path, node.identity.store_id, plan.origin) for node in nodes}
    if above >= plan.origin:
        raise RecoveryRefusedError(
            "--above cannot change a recovery that has begun: repeat the command without it, start the survivors, "
            "and call db.cluster.advance_timestamps before programs use the cluster"
        )
    return Preparation(plan, steps, copies)


def survey_survivor(node: StoppedNode) -> Survey:
    """Like `survey_node`, but raises IdentityError for a store that has left its cluster."""
    if node.identity.retired:
        raise IdentityError(
            f"store {node.identity.store_id} has left its cluster, and cannot be a survivor: leave it out. "
            "nokv-node backup --data-dir can still read its keys"
        )
    return survey_node(node)


def _begun_plan(nodes: Sequence[StoppedNode], load: Callable[[Path], Plan]) -> Plan | None:
    """Load the plan of an interrupted recovery, or return None. The plan of a finished recovery is also returned if
    `nodes` are exactly its survivors and have not run since."""
    for node in nodes:
        progress = node.progress
        if progress is None or (progress.step is Step.DONE and progress.start != node.start):
            continue
        plan = load(node.path / PLAN_FILE)
        survivors = {survivor.store_id for survivor in plan.survivors}
        is_same = plan.digest() == progress.plan_digest and survivors == {one.identity.store_id for one in nodes}
        if is_same or progress.step is not Step.DONE:
            return plan
    return None


def carry_out(plan: Plan, data_dirs: Sequence[Path], copies: Mapping[Path, Path]) -> None:
    """Rewrite the directories. Each directory in `copies` is first copied to the path given there."""
    with ExitStack() as stack:
        nodes = [stack.enter_context(write_node(path)) for path in data_dirs]
        checked = [check_plan(node.store, plan, node.start) for node in nodes]
        for node, progress in zip(nodes, checked, strict=True):
            # If the node has stored this progress already, its rewrite has begun, and it is too late for a copy.
            if node.path in copies and node.progress != progress:
                keep_copy(node.path, copies[node.path])
        report = msgspec.json.format(msgspec.json.encode({"schema": SCHEMA, **report_of(plan)}), indent=1)
        for node, progress in zip(nodes, checked, strict=True):
            # Raise the format, so that older versions of NoKV do not start on this directory. If a lost node comes
            # back, the survivors must tell it to stop, and older versions cannot do that.
            raise_format(node.path, FORMAT)
            replace_file(node.path / PLAN_FILE, msgspec.json.encode(plan))
            begin_rewrite(node.store, progress)
            # The report is written only now. Before `begin_rewrite`, the node could still start with its old data, and
            # a report would describe a recovery that never happened.
            replace_file(node.path / REPORT_FILE.format(origin=plan.origin), report + b"\n")
        for node in nodes:
            rewrite(node.store, plan)
