"""The parts of `nokv-node config` that concern the cluster: change its settings, and show those of its nodes.

Exit code 3: a node ignores a setting, or the cluster cannot store settings yet. 4: no answer. 5: invalid setting.
"""

import json
import time
from collections import defaultdict
from typing import Any, Final

import click

import nokv
from nokv.cli.common.entry import CommandError
from nokv.cli.common.output import emit_json, table
from nokv.cli.common.questions import warn
from nokv.cli.common.reach import Reach, address_of
from nokv.node.admin import AdminError, AdminRequest
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import StoreId
from nokv.proto.settings import SettingsReply, SettingsRequest
from nokv.proto.stores import StoreInfo
from nokv.runtime.exit_codes import EXIT_CONFIG, EXIT_DEGRADED, EXIT_FINE, EXIT_UNREACHABLE
from nokv.settings.values import RUN_TIME_ORIGIN

POLL_S: Final = 0.05
ANSWER_MS: Final = 1000
"""Time for which a node may be silent before it counts as down."""
GLANCE_MS: Final = 300
"""How long `config show` waits for a cluster. The time is short, because the command is also used where no cluster
runs."""

Answers = dict[StoreId, SettingsReply | AdminError]


def change(path: str, value: str | None, url: str, topology: str, timeout_s: float) -> int:
    """Change a setting of the cluster, or remove the setting if `value` is None. Then print the value that each node
    uses."""
    try:
        with nokv.Client(url, topology=topology or None, timeout=timeout_s) as db:
            stores = db.cluster.nodes()
            revision = db.cluster.change_settings({path: value})
    except nokv.UpgradeRequiredError as error:
        raise CommandError(str(error), EXIT_DEGRADED) from error
    except nokv.UsageError as error:
        raise CommandError(str(error), EXIT_CONFIG) from error
    except nokv.NokvError as error:
        unknown = f"the change of {path} may still take effect; repeat the command"
        text = unknown if error.outcome == "unknown" else f"cannot change {path}"
        raise CommandError(f"{text}: {error}", EXIT_UNREACHABLE) from error
    with Reach(url, topology) as reach:
        answers = _await_revision(reach, stores, revision, timeout_s)
    for store_id, answer in answers.items():
        click.echo(f"node {store_id}: {_use_of(path, answer, revision)}")
    return _report_conflicts(answers)


def show_nodes(url: str, topology: str, *, as_json: bool) -> int:
    """Print the settings of all running nodes with their origins."""
    with Reach(url, topology) as reach:
        answers = _ask(reach, reach.need(timeout_ms=2 * ANSWER_MS).stores, ANSWER_MS)
    replies = {store_id: answer for store_id, answer in answers.items() if isinstance(answer, SettingsReply)}
    faults = {store_id: answer.reason for store_id, answer in answers.items() if isinstance(answer, AdminError)}
    for store_id, fault in faults.items():
        click.echo(f"node {store_id}: {fault}", err=True)
    if not replies:
        raise CommandError("no node has sent its settings", EXIT_UNREACHABLE)
    if as_json:
        nodes = [{"store_id": at, "values": one.values, "origins": one.origins} for at, one in replies.items()]
        newest = max(replies.values(), key=lambda reply: reply.revision)
        emit_json("nokv.cluster_config.v1", {"cluster": newest.cluster, "nodes": nodes, "silent": list(faults)})
    else:
        click.echo(table(("SETTING", "VALUE", "ORIGIN", "NODES"), _rows(replies, len(answers))))
    return _report_conflicts(answers)


def stored_settings(url: str, topology: str) -> dict[str, Any] | None:
    """The settings of the cluster, or None if none of the given nodes sends them at once."""
    with Reach(url, topology) as reach:
        requests = {store.client_addr: _request(store) for store in reach.listed or reach.seed_stores}
        answers = reach.admin.request_all(requests, SettingsReply, timeout_ms=GLANCE_MS)
    replies = [answer for answer in answers.values() if isinstance(answer, SettingsReply)]
    return max(replies, key=lambda reply: reply.revision).cluster if replies else None


def _request(store: StoreInfo) -> AdminRequest:
    return AdminRequest(address_of(store), Kind.SETTINGS, encode_body(SettingsRequest()))


def _ask(reach: Reach, stores: tuple[StoreInfo, ...], timeout_ms: int) -> Answers:
    requests = {store.id: _request(store) for store in stores}
    return dict(sorted(reach.admin.request_all(requests, SettingsReply, timeout_ms=timeout_ms).items()))


def _await_revision(reach: Reach, stores: tuple[StoreInfo, ...], revision: int, timeout_s: float) -> Answers:
    """Wait until all nodes that answer have applied `revision`, or until the timeout. Returns the settings of the
    nodes."""
    deadline = time.monotonic() + timeout_s
    answers = Answers()
    while True:
        answers |= _ask(reach, stores, ANSWER_MS)
        stores = tuple(store for store in stores if _is_behind(answers[store.id], revision))
        if not stores or time.monotonic() >= deadline:
            return answers
        time.sleep(POLL_S)


def _is_behind(answer: SettingsReply | AdminError, revision: int) -> bool:
    return isinstance(answer, SettingsReply) and answer.revision < revision


def _use_of(path: str, answer: SettingsReply | AdminError, revision: int) -> str:
    if isinstance(answer, AdminError):
        return f"{answer.reason}; it gets the change when it returns"
    if answer.revision < revision:
        return "has not received the change yet"
    if path not in answer.values:
        return f"its version has no setting {path}"
    origin = answer.origins[path]
    remedy = f"; `nokv-node config unset {path}` on its machine takes that back" if origin == RUN_TIME_ORIGIN else ""
    return f"{path} is {json.dumps(answer.values[path])} ({origin}){remedy}"


def _report_conflicts(answers: Answers) -> int:
    replies = [(store_id, answer) for store_id, answer in answers.items() if isinstance(answer, SettingsReply)]
    conflicts = [f"node {store_id}: {conflict}" for store_id, reply in replies for conflict in reply.conflicts]
    for conflict in conflicts:
        warn(conflict)
    return EXIT_DEGRADED if conflicts else EXIT_FINE


def _rows(replies: dict[StoreId, SettingsReply], nodes: int) -> list[tuple[str, ...]]:
    """One row for each setting, or several if the nodes differ."""
    users: dict[str, dict[tuple[str, str], list[StoreId]]] = defaultdict(lambda: defaultdict(list))
    for store_id, reply in replies.items():
        for path, value in reply.values.items():
            users[path][json.dumps(value), reply.origins[path]].append(store_id)
    return [
        (path, value, origin, "all" if len(store_ids) == nodes else ",".join(map(str, store_ids)))
        for path, variants in users.items()
        for (value, origin), store_ids in variants.items()
    ]
