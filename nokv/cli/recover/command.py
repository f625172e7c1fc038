"""`nokv-node recover`: makes a working cluster from stopped nodes that have no majority."""

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import click
import msgspec

from nokv.cli.common.entry import CommandError, exit_on
from nokv.cli.common.options import json_option
from nokv.cli.common.output import emit_json
from nokv.cli.common.paths import CheckedPath, LocalPath
from nokv.cli.recover.text import describe
from nokv.control.leader.tso import PHYSICAL_MS_MAX
from nokv.manifest.identity import IdentityError
from nokv.node.admin import Address, AdminClient, AdminError, ConnectionFault, StalledHandshakeError, status_request
from nokv.proto.control import StatusReply
from nokv.proto.ids import Ts, ts_of
from nokv.recovery.directory import read_node
from nokv.recovery.plan import Plan, RecoveryRefusedError
from nokv.recovery.procedure import REPORT_FILE, carry_out, prepare, survey_survivor
from nokv.recovery.report import SCHEMA, report_of
from nokv.recovery.rewrite import Step
from nokv.recovery.survey import Survey
from nokv.router.curve import node_keys
from nokv.runtime.exit_codes import (
    EXIT_CONFIG,
    EXIT_DATA_DIR,
    EXIT_DEGRADED,
    EXIT_FINE,
    EXIT_INTERRUPTED,
    EXIT_UNEXPECTED,
    EXIT_USAGE,
)
from nokv.runtime.key_files import KeyFileError
from nokv.storage.datadir import DataDirLockedError, DataDirRefusedError
from nokv.storage.engine import CorruptionError, OtherVersionError, StorageError
from nokv.system.paths import exists, is_file, is_missing

_INPUT: Final = CheckedPath(exists=True, dir_okay=False, path_type=Path)
_OUTPUT: Final = LocalPath(dir_okay=False, path_type=Path)


@click.command("recover")
@click.option(
    "--data-dir",
    "data_dirs",
    multiple=True,
    type=CheckedPath(exists=True, file_okay=False, path_type=Path),
    help="Data directory of a stopped survivor; may be repeated. All nodes that are not named count as lost.",
)
@click.option("--yes", is_flag=True, help="Carry out the plan without asking.")
@click.option("--save-survey", type=_OUTPUT, help="Only write what one --data-dir has to this file.")
@click.option(
    "--survey", "surveys", multiple=True, type=_INPUT, help="Survey of a survivor on another machine; may be repeated."
)
@click.option("--save-plan", type=_OUTPUT, help="Only write the plan to this file.")
@click.option("--plan", "plan_file", type=_INPUT, help="Use this saved plan.")
@click.option(
    "--above",
    type=click.IntRange(0, ts_of(PHYSICAL_MS_MAX) - 1),
    default=0,
    metavar="TIMESTAMP",
    help="Continue above this timestamp or fencing token, if the clocks of the lost nodes were ahead.",
)
@click.option(
    "--curve-dir",
    type=CheckedPath(exists=True, file_okay=False),
    help="Keys of a node, which an encrypted cluster needs to check that no lost node still runs.",
)
@click.option(
    "--is-stopped",
    "stopped",
    multiple=True,
    type=click.IntRange(1),
    metavar="STORE",
    help="This lost node is stopped, although another program accepts connections at its address; may be repeated.",
)
@click.option(
    "--keep-in",
    type=CheckedPath(exists=True, file_okay=False, path_type=Path),
    help="Directory for the copies of the survivors from before the recovery.  [default: each data directory]",
)
@click.option("--no-keep", is_flag=True, help="Keep no copies, so that the recovery cannot be undone.")
@json_option
def recover(
    data_dirs: tuple[Path, ...],
    yes: bool,
    save_survey: Path | None,
    surveys: tuple[Path, ...],
    save_plan: Path | None,
    plan_file: Path | None,
    above: int,
    curve_dir: str | None,
    stopped: tuple[int, ...],
    keep_in: Path | None,
    no_keep: bool,
    as_json: bool,
) -> int:
    """Make a working cluster from the stopped survivors of a lost majority.

    Prints the plan first: which replicas are used, and what may be lost. Without a confirmation nothing is changed, and
    the exit code is 3. A copy of each data directory from before the recovery stays until you remove it.
    """
    _check_combination(
        data_dirs=data_dirs,
        surveys=surveys,
        above=above,
        save_survey=save_survey,
        save_plan=save_plan,
        plan_file=plan_file,
        yes=yes,
    )
    _check_paths(data_dirs, keep_in=keep_in, no_keep=no_keep, output=save_survey or save_plan)

    with _explained_failures():
        if save_survey:
            return _save_survey(data_dirs[0], save_survey, as_json=as_json)

        source = _load(plan_file, Plan) if plan_file else [_load(file, Survey) for file in surveys]
        prepared = prepare(data_dirs, source, Ts(above), keep_in, lambda file: _load(file, Plan))
        plan = prepared.plan
        if Step.SETTLE in prepared.next_steps:
            _refuse_running(plan, curve_dir or "", stopped)

        if not as_json:
            click.echo(describe(plan) + "\n")
        if save_plan:
            return _save_plan(plan, save_plan, as_json=as_json)

        if prepared.next_steps != {Step.DONE}:
            if not (yes or _is_confirmed(as_json=as_json)):
                _finish(plan, "planned", "Nothing was changed. To carry out this plan, add --yes.", as_json=as_json)
                return EXIT_DEGRADED
            with _explained_interrupt():
                carry_out(plan, data_dirs, {} if no_keep else prepared.copies)

        kept = [copy for copy in prepared.copies.values() if not is_missing(copy)]
        return _finish(plan, "recovered", _last_steps(plan, data_dirs, kept), as_json=as_json, kept=kept)


def _check_combination(
    *,
    data_dirs: Sequence[Path],
    surveys: Sequence[Path],
    above: int,
    save_survey: Path | None,
    save_plan: Path | None,
    plan_file: Path | None,
    yes: bool,
) -> None:
    makes_plan = surveys or save_plan or above
    if save_survey and (len(data_dirs) != 1 or yes or plan_file or makes_plan):
        raise click.UsageError("--save-survey needs exactly one --data-dir, and no other option")
    if plan_file and makes_plan:
        raise click.UsageError("a saved plan cannot be changed: leave out --survey, --save-plan and --above")
    if save_plan and yes:
        raise click.UsageError("--save-plan changes nothing: leave out --yes, and carry the plan out with --plan")
    if surveys and not save_plan:
        raise click.UsageError("all survivors must carry out the same plan: add --save-plan FILE")
    if not data_dirs and not surveys:
        raise click.UsageError("name the data directory of each survivor with --data-dir")


def _check_paths(data_dirs: Sequence[Path], *, keep_in: Path | None, no_keep: bool, output: Path | None) -> None:
    if len({path.resolve() for path in data_dirs}) < len(data_dirs):
        raise click.UsageError("a data directory is named twice")
    if keep_in and no_keep:
        raise click.UsageError("--keep-in and --no-keep contradict each other: give only one of them")
    if keep_in and _lies_in(keep_in, data_dirs):
        raise click.UsageError(f"{keep_in} lies in a data directory: choose another directory, or leave out --keep-in")
    if output and exists(output) and _lies_in(output, data_dirs):
        raise click.UsageError(f"{output} exists and lies in a data directory: choose another file")


def _lies_in(path: Path, directories: Sequence[Path]) -> bool:
    return any(directory.resolve() in path.resolve().parents for directory in directories)


@contextmanager
def _explained_failures() -> Iterator[None]:
    """Turn every expected failure into a CommandError."""
    try:
        yield
    except RecoveryRefusedError as error:
        raise CommandError(str(error), EXIT_DEGRADED) from error
    except DataDirLockedError as error:
        raise CommandError(f"the node in {error.path} is running: stop all survivors first", EXIT_DATA_DIR) from error
    except (DataDirRefusedError, IdentityError, CorruptionError, OtherVersionError) as error:
        raise CommandError(str(error), EXIT_DATA_DIR) from error
    except StorageError as error:
        raise CommandError(f"{error}; remove the cause and repeat the command", EXIT_UNEXPECTED) from error


@contextmanager
def _explained_interrupt() -> Iterator[None]:
    try:
        yield
    except KeyboardInterrupt as error:
        text = "the recovery was interrupted: repeat the command before you start a node"
        raise CommandError(text, EXIT_INTERRUPTED) from error


def _save_plan(plan: Plan, file: Path, *, as_json: bool) -> int:
    _save(file, plan)
    command = f"nokv-node recover --data-dir DIR --plan {file} --yes"
    return _finish(plan, "planned", f"Nothing was changed. On each survivor, run: {command}", as_json=as_json)


def _save_survey(path: Path, file: Path, *, as_json: bool) -> int:
    with read_node(path) as node:
        survey = survey_survivor(node)
    _save(file, survey)
    if as_json:
        emit_json(SCHEMA, {"state": "surveyed", "cluster_id": survey.cluster_id, "survivors": [survey.store_id]})
    else:
        click.echo(f"The survey of store {survey.store_id} is in {file}. Keep the node stopped.")
    return EXIT_FINE


def _save(file: Path, document: Survey | Plan) -> None:
    """Write a file that only its owner may read, because it has the records of the control plane."""
    try:
        file.touch(mode=0o600)
        if is_file(file):  # an existing file may have wider permissions, which `touch` keeps
            file.chmod(0o600)
        file.write_bytes(msgspec.json.encode(document))
    except OSError as error:
        raise CommandError(f"{file} cannot be written: {error.strerror}", EXIT_UNEXPECTED) from error


def _load[Document: (Survey, Plan)](file: Path, kind: type[Document]) -> Document:
    what = kind.__name__.lower()
    try:
        return msgspec.json.decode(file.read_bytes(), type=kind)
    except OSError as error:
        raise CommandError(f"the {what} in {file} cannot be read: {error.strerror}", EXIT_DATA_DIR) from error
    except msgspec.DecodeError as error:
        raise CommandError(f"{file} is not a {what} of nokv-node recover: {error}", EXIT_USAGE) from error


def _refuse_running(plan: Plan, curve_dir: str, stopped: Sequence[int]) -> None:
    """Refuse the recovery if a node that the plan treats as lost is still running. A node counts as running if it
    answers at its address, or if it refuses our key. Such a refusal identifies the node, because only a holder of the
    expected server key gets that far in the handshake. Any other program at its address may be the node too, unless the
    operator has listed the node in `stopped`."""
    with exit_on(KeyFileError, code=EXIT_CONFIG):
        keys = node_keys(curve_dir)
    if keys is None and any(store.server_key for store in plan.lost):
        raise RecoveryRefusedError(
            "the keys of a node are needed to check that the lost nodes of this cluster are stopped: give --curve-dir"
        )
    requests = {store: status_request(Address(store.client_addr, store.server_key)) for store in plan.lost}
    with AdminClient(keys) as admin:
        answers = admin.request_all(requests, StatusReply)
    for store, answer in answers.items():
        found = (answer.node.cluster_id, answer.node.store_id) if isinstance(answer, StatusReply) else None
        if found == (plan.cluster_id, store.id) or (store.server_key and _has_handshake(answer)):
            raise RecoveryRefusedError(
                f"store {store.id} is running at {store.client_addr}, but would be given up: stop it, and name it as a "
                "survivor if its data is sound"
            )
        if store.id not in stopped and isinstance(answer, AdminError) and _has_connected(answer):
            raise RecoveryRefusedError(
                f"store {store.id} may be running, because {store.client_addr} accepts connections: stop it, and name "
                f"it as a survivor if its data is sound. If another program listens there, give --is-stopped {store.id}"
            )


def _has_connected(error: AdminError) -> bool:
    is_stalled = isinstance(error, StalledHandshakeError)
    return is_stalled or error.detail is not None or error.fault not in (None, ConnectionFault.NO_NAME)


def _has_handshake(answer: StatusReply | AdminError) -> bool:
    """Whether a node has refused our key or our request. Either refusal proves that the node has the expected server
    key."""
    return isinstance(answer, AdminError) and (answer.detail is not None or answer.fault is ConnectionFault.KEY_REFUSED)


def _is_confirmed(*, as_json: bool) -> bool:
    if as_json or not sys.stdin.isatty():
        return False
    return click.confirm("The lost nodes can never return. Carry out the plan?")


def _last_steps(plan: Plan, data_dirs: Sequence[Path], kept: Sequence[Path]) -> str:
    copies = "".join(f"The data from before the recovery stay in {copy} until you remove them.\n" for copy in kept)
    others = "" if len(data_dirs) == len(plan.survivors) else "When all survivors have carried out this plan: "
    return (
        f"Recovered. The report is in {data_dirs[0] / REPORT_FILE.format(origin=plan.origin)}.\n"
        f"{copies}{others}{'start' if others else 'Start'} the survivors as usual, and add new nodes with --join."
    )


def _finish(plan: Plan, state: str, text: str, *, as_json: bool, kept: Sequence[Path] = ()) -> int:
    if as_json:
        emit_json(SCHEMA, {"state": state, **report_of(plan), "kept": list(map(str, kept))})
    else:
        click.echo(text)
    return EXIT_FINE
