"""Which package may import which, and which modules have no side effects.

The first table has the import rules of docs/architecture/overview.md, the second the modules without side effects. The
tests read syntax trees, so they also find lazy imports, imports inside functions and those only for type checkers.
"""

import ast
from collections.abc import Iterator
from functools import cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

from nokv.client import INTERFACE

pytestmark = pytest.mark.xdist_group("layers")  # all tests use the same syntax trees

ROOT = Path(__file__).parents[1]
SOURCE = ROOT / "nokv"

LEAVES = frozenset({"version", "system"})
"""Every module may import these, because they import no other part of NoKV."""

STATUS = frozenset({"status.status_file", "status.buckets", "status.process_status", "status.registry"})
"""Every process of a node reports its state with these modules. They import nothing else."""

SERVER = frozenset(
    {
        "proto",
        "events",
        "raft",
        "region",
        "storage",
        "mvcc",
        "control",
        "access",
        "config",
        "settings",
        "runtime",
        "router.curve",
        "router.link",
        *STATUS,
    }
)
OUTSIDE = frozenset(
    {
        "client",
        "events",
        "proto",
        "access",
        "config",
        "settings",
        "runtime",
        "router.curve",
        "node",
        "cli",
        "testing",
        "status",
        "gateway",
    }
)

ALLOWED: dict[str, frozenset[str]] = {
    "version": frozenset(),
    "system": frozenset(),
    "proto": frozenset(),
    "events": frozenset(),
    "config": frozenset({"proto"}),
    "settings": frozenset({"proto", "config"}),
    "runtime.topology": frozenset({"proto", "region"}),
    "runtime.key_files": frozenset({"proto"}),
    "runtime": frozenset({"config", "events"}),
    "raft": frozenset({"proto"}),
    "commits": frozenset({"proto"}),
    "region": frozenset({"proto"}),
    "access": frozenset({"proto", "region.structures", "settings.units"}),
    "storage": frozenset({"events", "runtime.fault_sites", "runtime.files", "proto", "raft.errors", "raft.sizes"}),
    "mvcc": frozenset({"proto", "storage.engine", "storage.expiry", "storage.keys", "storage.sizes.buckets"}),
    "control": frozenset(
        {"proto", "config", "region", "access.rights", "runtime.backoff", "storage.engine", "storage.keys"}
    ),
    "workers": SERVER | {"commits"},
    "manifest": SERVER | {"workers", "status"},
    "recovery": SERVER | {"workers", "manifest"},
    "router": frozenset(
        {
            "proto",
            "access",
            "region.route_table",
            "config",
            "events",
            "settings.values",
            "runtime.backoff",
            "runtime.files",
            "runtime.key_files",
            "runtime.socket_events",
            "runtime.ports",
            "runtime.process",
            "runtime.exit_codes",
            *STATUS,
        }
    ),
    "status": frozenset({"events", "proto", "config", "region.route_table", "region.spread", "runtime.ports"}),
    "client": frozenset(
        {
            "commits",
            "access.rights",
            "proto",
            "region.route_table",
            "region.structures",
            "runtime.topology",
            "config",
            "settings.units",
            "runtime.backoff",
            "runtime.hidden_threads",
            "runtime.io_threads",
            "runtime.ip_versions",
            "runtime.key_files",
            "runtime.socket_events",
        }
    ),
    "otel": frozenset({"client"}),
    "django": frozenset({"client", "proto", "recipes"}),
    "recipes": frozenset({"client", "proto", "runtime.backoff"}),
    "tables": frozenset({"access.rights", "client", "proto"}),
    "node": OUTSIDE | {"router.probation", "storage.crashes", "storage.datadir", "storage.engine"},
    "testing": OUTSIDE,
    "gateway": frozenset(
        {"client", "proto", "access", "events", "router.refusals", "runtime.backoff", "runtime.ports", "status"}
    ),
    "cli.doctor": OUTSIDE | {"storage", "mvcc.records", "manifest.catalog", "manifest.identity"},
    "cli.recover": OUTSIDE | {"recovery", "storage", "manifest.identity", "control.leader.tso"},
    "backup": frozenset(
        {"access", "client", "proto", "region.structures", "runtime", "settings", "status", "tables.definition"}
    ),
    "redis_copy": frozenset({"gateway.databases", "proto", "runtime.exit_codes"}),
    "exchange": frozenset({"client", "proto", "runtime.files", "runtime.text_files", "tables"}),
    "cli": OUTSIDE | {"backup", "exchange", "recipes", "redis_copy", "tables"},
}
"""What each package may import of the others: whole packages, or single modules. A part of a package can have a line of
its own, which counts instead.

`manifest` runs its replica of group 0 with the classes and the loop of workers. `router.curve` and `router.link` import
nothing of the router: all processes of a node need its keys, and both ends of a link. `node` locks the
data directory. `cli.doctor` reads the data of a stopped node."""

EXCEPTIONS: dict[str, frozenset[str]] = {
    "cli.inspect.offline": frozenset({"manifest.catalog", "manifest.identity", "storage"}),
    "backup.stopped": frozenset({"mvcc", "recovery", "storage.engine", "storage.keys"}),
    "cli.cluster.stopped_backup": frozenset({"manifest.identity", "recovery", "storage.datadir", "storage.engine"}),
    "node.startup.rehoming": frozenset({"manifest.catalog", "manifest.moves.placement", "storage"}),
    "node.start": frozenset({"manifest.identity", "manifest.moves.placement", "storage.datadir", "storage.engine"}),
    "testing.memory.leader": frozenset({"mvcc", "storage.engine"}),
    "testing.memory.store": frozenset({"control.leader.tso", "region.presplit", "storage.memory_engine"}),
}
"""Modules that may import more than their package. `offline`, `rehoming` and `start` read the catalog of a stopped
node, and a backup can read its data. The store in memory uses the rules of real nodes, so that tests with it mean
something."""

ORDER: dict[str, str] = {
    "client": """
        base errors outcome compound limits access_arguments key_range results lookup timestamps expiry_clock deadline
        priority hooks config connections background calls routing batching transactions watching spaces _async _sync
        transactional tail
    """,
    "recipes": """
        errors attempt_log queue_layout arguments local_copy leases jobs _async _sync prometheus
    """,
    "workers": """
        base environment process_setup transport fairness damage worker_state state replica waiting timestamps snapshots
        hibernation leader_eviction replica_host metrics compaction region_changes region_host gc scrub transactions
        policies admission status_report worker compactor loop __main__
    """,
    "gateway": """
        resp arguments command_info metrics progress cluster_clock outcomes notes databases fairness clients
        request_timer security lua data patterns waiting call requests types sweeping commands batching execution
        blocking session peers tcp listener server
    """,
}
"""The folders and modules of a package, from the lowest layer to the highest. The package's docstring explains them."""


WORLD = frozenset(
    {
        "asyncio",
        "fcntl",
        "lmdb",
        "multiprocessing",
        "os",
        "psutil",
        "random",
        "secrets",
        "select",
        "selectors",
        "signal",
        "socket",
        "subprocess",
        "tempfile",
        "threading",
        "time",
        "uvloop",
        "zmq",
    }
)
"""Modules with clocks, sockets, files, threads, tasks and global randomness in them."""

PURE_NAMES = frozenset({("random", "Random"), ("zmq.utils", "z85"), ("nokv.system.sockets", "UNIX_PATH_BYTES_MAX")})
"""Names of those modules that have no side effects: a generator that was handed in, a text encoding, and a limit."""

PURE = [
    "client.compound",
    "client.outcome",
    "client.transactions.protocols",
    "events.journal",
    "workers.replica.leadership_log",
    "proto",
    "commits",
    "raft",
    "mvcc",
    "region",
    "access",
    "control",
    "runtime.topology",
    "runtime.backoff",
    "runtime.exit_codes",
    "config",
    "settings",
    "runtime.fault_sites",
    "runtime.io_threads",
    "workers.admission",
    "workers.policies",
    "workers.worker_state",
    "workers.base.change_tracker",
    "workers.base.checkpoint",
    "workers.compaction.commands",
    "workers.compaction.idle_logs",
    "workers.compaction.policy",
    "workers.base.disk_reserve",
    "workers.base.effects",
    "workers.base.pending_request",
    "workers.fairness",
    "workers.gc.collector",
    "workers.state.garbage_map",
    "workers.gc.steps",
    "workers.gc.lock_age",
    "workers.hibernation.hibernation",
    "workers.hibernation.store_heartbeats",
    "workers.metrics.key_samples",
    "workers.metrics.load_watch",
    "workers.base.meter",
    "workers.metrics.region_reports",
    "workers.metrics.size_watch",
    "workers.status_report",
    "workers.timestamps.oracle_clock",
    "workers.timestamps.issued_timestamps",
    "workers.base.jobs",
    "workers.transactions.user_locks",
    "workers.base.pacing",
    "workers.state.move_record",
    "workers.region_changes.moves.moves",
    "workers.region_changes.moves.catch_up",
    "workers.region_changes.moves.source",
    "workers.region_changes.moves.target",
    "workers.replica.conf_changes",
    "workers.region_changes.coordinator",
    "workers.region_changes.membership",
    "workers.state.merge_entries",
    "workers.region_changes.merge_requests",
    "workers.region_changes.merges",
    "workers.region_changes.replica_removal",
    "workers.replica.requests",
    "workers.region_changes.scheduler_steps",
    "workers.region_changes.splits",
    "workers.state.apply_cost",
    "workers.replica.freshness",
    "workers.replica.lease",
    "workers.replica.log_retention",
    "workers.replica.pending_sync",
    "workers.replica.proposals",
    "workers.replica.reads",
    "workers.replica.replica",
    "workers.replica.startup",
    "workers.state.state_machine",
    "workers.replica.states",
    "workers.state.stored_state",
    "workers.replica.timestamp_floor",
    "workers.waiting.wait_queues",
    "workers.replica_host",
    "workers.region_host",
    "workers.timestamps.oracle_requests",
    "workers.timestamps.write_timestamps",
    "workers.scrub.comparisons",
    "workers.scrub.participant",
    "workers.scrub.replica_hash",
    "workers.snapshots.receiver",
    "workers.snapshots.sender",
    "workers.transport.raft_sender",
    "workers.transport.stalls",
    "workers.worker",
    "status.buckets",
    "status.cluster_state",
    "status.history",
    "status.node_monitor",
    "status.process_status",
    "status.registry",
    "router.auth",
    "router.dispatch",
    "router.frames",
    "router.guard",
    "router.client_hello",
    "router.queues",
    "router.refusals",
    "router.timestamps",
    "manifest.reconciliation",
    "manifest.bootstrap",
    "manifest.catalog",
    "manifest.former_voters",
    "manifest.scrub",
    "manifest.stores.founders",
    "manifest.stores.membership",
    "manifest.group_zero.access",
    "manifest.group_zero.clock_mark",
    "manifest.group_zero.grants",
    "manifest.compaction",
    "manifest.core",
    "manifest.group_zero.proposals",
    "manifest.status_reporter",
    "manifest.stores.heartbeats",
    "manifest.client_handlers",
    "manifest.heartbeat_parts",
    "manifest.client_requests",
    "manifest.group_zero.client_grants",
    "manifest.identity",
    "manifest.group_zero.state_machine",
    "manifest.moves.worker_moves",
    "manifest.processes",
    "manifest.moves.placement",
    "manifest.moves.rehoming",
    "control.stores.heartbeats",
    "manifest.group_zero.scheduling",
    "manifest.group_zero.cluster_reader",
    "manifest.status",
    "control.stores.majority_clock",
    "manifest.group_zero.oracle",
    "manifest.stores.lifecycle",
    "recovery.control_plane",
    "recovery.histories",
    "recovery.plan",
    "recovery.ranges",
    "recovery.replay",
    "recovery.report",
    "recovery.rewrite",
    "recovery.survey",
    "recovery.transactions",
    "storage.engine",
    "storage.overlay_engine",
    "storage.raft_log",
    "storage.keys",
    "storage.memory_engine",
    "storage.sizes",
    "storage.snapshot",
    "storage.wal.log",
    "storage.wal.reclaimer",
    "storage.wal.groups",
    "storage.wal.records",
    "storage.wal.segments",
    "client.calls.call_window",
    "client.calls.attempt_timeout",
    "client.base.backoff",
    "client.spaces.codecs",
    "client.transactions.precedence",
    "client.transactions.write",
    "client.transactions.lock_status",
    "client.calls.contention",
    "client.errors",
    "client.key_range",
    "client.limits",
    "client.connections.link",
    "client.results",
    "client.routing.retry",
    "client.transactions.txn_function",
    "client.transactions.write_buffer",
    "gateway.clients",
    "tables.any_of",
    "tables.cache",
    "tables.changes",
    "tables.comparison",
    "tables.definition",
    "tables.indexers",
    "tables.indexes",
    "tables.jobs",
    "tables.placement",
    "tables.records.codec",
    "tables.releases",
    "tables.schema",
    "tables.values",
    "node.supervision.log_relay",
    "node.supervision.restarts",
    "cli.bench.histogram",
    "cli.top.causes",
    "cli.top.detail",
    "cli.top.events",
    "cli.top.history",
    "cli.top.rows",
    "cli.top.views",
    "backup.blocks",
    "backup.continuous.moments",
    "backup.index",
    "cli.doctor.cluster_checks",
    "cli.doctor.data_checks",
    "cli.doctor.facts",
    "cli.doctor.finding",
    "cli.doctor.host_checks",
    "cli.doctor.record_checks",
    "status.answers",
    "status.data_format",
    "status.health",
    "status.survival",
    "status.view",
    "status.events",
    "testing.checkers",
    "testing.checkers.history",
    "testing.lost_writes.ledger",
    "testing.memory.clock",
    "testing.memory.leader",
    "testing.checkers.operations",
]
"""Packages and modules whose results depend only on their arguments."""


def modules() -> dict[str, Path]:
    """Dotted name below nokv -> file, for every module of ours."""
    found = {}
    for path in sorted(walk(SOURCE)):
        parts = path.relative_to(SOURCE).with_suffix("").parts
        name = ".".join(parts[:-1] if parts[-1] == "__init__" else parts)
        found[name] = path
    return found


def walk(folder: Path) -> Iterator[Path]:
    for entry in folder.iterdir():
        if entry.is_dir() and entry.name != "__pycache__":
            yield from walk(entry)
        elif entry.suffix == ".py":
            yield entry


MODULES = modules()


@cache
def tree_of(name: str) -> ast.Module:
    """The syntax tree of a module."""
    return ast.parse(MODULES[name].read_text(), str(MODULES[name]))


@cache
def nodes_of(name: str) -> tuple[ast.AST, ...]:
    """All nodes of a module's syntax tree."""
    return tuple(ast.walk(tree_of(name)))


def imports(name: str) -> Iterator[tuple[str, str, int]]:
    """(module, imported name or "", line) of every import in a module, with relative ones resolved."""
    for node in nodes_of(name):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield alias.name, "", node.lineno
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{name}:{node.lineno}: relative imports hide who is imported"
            for alias in node.names:
                yield node.module or "", alias.name, node.lineno


def imported_modules(name: str) -> Iterator[tuple[str, int]]:
    """Modules of ours that a module imports, as names below nokv."""
    for module, attribute, line in imports(name):
        if module != "nokv" and not module.startswith("nokv."):
            continue
        dotted = f"{module}.{attribute}".removeprefix("nokv.") if attribute else module.removeprefix("nokv.")
        while dotted and dotted not in MODULES:
            dotted = dotted.rpartition(".")[0]
        yield dotted, line


def within(name: str, place: str) -> bool:
    return name == place or name.startswith(place + ".")


def test_the_table_names_every_package() -> None:
    packages = {name.partition(".")[0] for name in MODULES} - {""}
    assert packages == {place.partition(".")[0] for place in ALLOWED}


def test_packages_import_only_what_the_table_allows() -> None:
    wrong = []
    for name in MODULES:
        package = name.partition(".")[0]
        if package:  # nokv itself exports lazily; its own test checks what that loads
            place = max((place for place in ALLOWED if within(name, place)), key=len)
            may = ALLOWED[place] | EXCEPTIONS.get(name, frozenset()) | LEAVES | {package}
            wrong += [
                f"{MODULES[name]}:{line} imports nokv.{other}"
                for other, line in imported_modules(name)
                if other and not any(within(other, place) for place in may)
            ]
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize("package", ["client", "gateway", "tables"])
def test_a_package_has_no_import_cycles(package: str) -> None:
    """The module `nokv` counts too, because it exports the classes of the client."""
    names = [name for name in MODULES if within(name, package) or not name]
    try:
        TopologicalSorter({name: [other for other, _ in imported_modules(name)] for name in names}).prepare()
    except CycleError as error:
        pytest.fail(" imports ".join(name or "nokv" for name in reversed(error.args[1])))


@pytest.mark.parametrize("package", ORDER)
def test_a_layer_of_a_package_imports_only_lower_layers(package: str) -> None:
    order = ORDER[package].split()
    layers = {name: name.split(".")[1] for name in MODULES if name.startswith(package + ".")}
    assert sorted(order) == sorted(set(layers.values()))
    wrong = [
        f"{MODULES[name]}:{line} imports nokv.{other}"
        for name, layer in layers.items()
        for other, line in imported_modules(name)
        if other in layers and order.index(layers[other]) > order.index(layer)
    ]
    assert not wrong, "\n".join(wrong)


ABOVE_CLIENT = [
    name for name in MODULES if name.partition(".")[0] in ("django", "gateway", "otel", "recipes", "tables")
]


def test_packages_above_the_client_import_only_its_interface() -> None:
    places = [f"client.{place}" for place in INTERFACE]
    assert set(places) <= MODULES.keys()
    wrong = [
        f"{MODULES[name]}:{line} imports nokv.{other}"
        for name in ABOVE_CLIENT
        for other, line in imported_modules(name)
        if within(other, "client") and not any(within(other.replace("._sync", "._async"), place) for place in places)
    ]
    assert not wrong, "\n".join(wrong)


@cache
def private_members(place: str) -> set[str]:
    """The private functions and attributes that a package or module defines."""
    found = set()
    for node in (node for name in MODULES if within(name, place) for node in nodes_of(name)):
        match node:
            case ast.FunctionDef(member) | ast.AsyncFunctionDef(member) | ast.AnnAssign(ast.Name(member)):
                found.add(member)
            case ast.Attribute(ast.Name("self"), member, ast.Store()):
                found.add(member)
    return {member for member in found if member.startswith("_") and not member.endswith("__")}


@pytest.mark.slow
def test_packages_above_the_client_use_none_of_its_private_members() -> None:
    """The test knows no types. So a name counts as the client's unless the module that uses it defines it, or imports
    it with a module of its own package."""
    wrong = []
    for name in ABOVE_CLIENT:
        neighbours = [other for other, _ in imported_modules(name) if within(other, name.partition(".")[0])]
        own = private_members(name).union(*map(private_members, neighbours))
        for node in nodes_of(name):
            if not isinstance(node, ast.Attribute) or node.attr not in private_members("client"):
                continue
            if node.attr not in own and ast.unparse(node) != "self._target":
                wrong.append(f"{MODULES[name]}:{node.lineno} uses {ast.unparse(node)}")
    assert not wrong, "\n".join(wrong)


def test_only_the_helper_starts_threads_for_clients_recipes_and_tables() -> None:
    starters = {
        name
        for name in MODULES
        if name.partition(".")[0] in ("client", "recipes", "tables")
        for node in nodes_of(name)
        if isinstance(node, ast.Call) and "Thread" in (getattr(node.func, "attr", ""), getattr(node.func, "id", ""))
    }
    assert starters == {"client.background.blocking_helper"}


def test_pure_modules_have_no_side_effects() -> None:
    wrong = []
    for name in (name for name in MODULES if any(within(name, place) for place in PURE)):
        wrong += [
            f"{MODULES[name]}:{line} imports {module}"
            for module, attribute, line in imports(name)
            if (module.partition(".")[0] in WORLD or within(module, "nokv.system"))
            and (module, attribute) not in PURE_NAMES
        ]
        wrong += [
            f"{MODULES[name]}:{node.lineno} opens a file"
            for node in nodes_of(name)
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "open"
        ]
    assert not wrong, "\n".join(wrong)


def test_the_list_of_pure_modules_contains_only_existing_ones() -> None:
    assert [place for place in PURE if place not in MODULES] == []


def test_only_the_lmdb_engine_imports_lmdb() -> None:
    users = {name for name in MODULES for module, _, _ in imports(name) if module.partition(".")[0] == "lmdb"}
    assert users <= {f"storage.lmdb_engine.{name}" for name in ("compaction", "engine", "reader", "reads", "writes")}


def test_the_file_format_of_lmdb_has_one_entry() -> None:
    place = "storage.lmdb_engine.file_format"
    users = {name for name in MODULES for other, _ in imported_modules(name) if other.startswith(place + ".")}
    assert users and all(within(name, place) for name in users)


def test_the_file_format_of_lmdb_imports_nothing_from_the_engine() -> None:
    place = "storage.lmdb_engine.file_format"
    used = {other for name in MODULES if within(name, place) for other, _ in imported_modules(name)}
    assert {other for other in used if within(other, "storage.lmdb_engine") and not within(other, place)} == set()


def test_inference_has_one_entry() -> None:
    users = {name for name in MODULES for module, _, _ in imports(name) if "tables.inference." in module}
    assert users and all(within(name, "tables.inference") for name in users)


def test_only_the_request_sender_sends_for_the_client() -> None:
    senders = {
        name
        for name in MODULES
        if within(name, "client") and not within(name, "client.connections")
        for node in nodes_of(name)
        if isinstance(node, ast.Call) and getattr(node.func, "attr", "") in ("request", "request_many")
    }
    assert senders == {"client._async.request_sender", "client._sync.request_sender"}


def test_every_module_has_a_docstring() -> None:
    silent = [
        str(path) for name, path in MODULES.items() if path.read_text().strip() and not ast.get_docstring(tree_of(name))
    ]
    assert not silent, f"without a docstring: {silent}"


THREAD_MAINS = frozenset(
    {
        "workers.environment",
        "recipes._async.worker",
        "recipes._sync.worker",
        "client.background.async_lanes",
        "client.batching.async_coalescer",
    }
)
"""Modules with the main of a thread or task, which hands every error to its owner or logs that of a job's handler."""


RUNS_PROGRAMS = frozenset({"cli.records.edits", "exchange.loop", "cli.records.program"})
"""Modules that run a user's code, and report each of its errors."""


def test_only_process_mains_catch_all_exceptions() -> None:
    """`except Exception` hides our own bugs; a process main may turn one into an exit code."""
    wrong = []
    for name in MODULES:
        for node in nodes_of(name):
            if not isinstance(node, ast.ExceptHandler):
                continue
            caught = node.type.id if isinstance(node.type, ast.Name) else ""
            raises_again = any(isinstance(inner, ast.Raise) and inner.exc is None for inner in ast.walk(node))
            everything = node.type is None or caught in ("Exception", "BaseException")
            if (
                everything
                and not raises_again
                and not (name.endswith("__main__") or name in THREAD_MAINS | RUNS_PROGRAMS)
            ):
                wrong.append(f"{MODULES[name]}:{node.lineno}")
    assert not wrong, "\n".join(wrong)


@pytest.mark.slow
def test_no_module_uses_eval_exec_pickle_or_a_shell() -> None:
    """No eval, exec, pickle or shell: each could run text that came from outside."""
    wrong = []
    for name in MODULES:
        wrong += [f"{MODULES[name]}:{line} imports pickle" for module, _, line in imports(name) if module == "pickle"]
        for node in nodes_of(name):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in ("eval", "exec"):
                wrong.append(f"{MODULES[name]}:{node.lineno} calls {node.func.id}")
            if isinstance(node, ast.keyword) and node.arg == "shell":
                wrong.append(f"{MODULES[name]}:{node.lineno} uses a shell")
    assert not wrong, "\n".join(wrong)


def test_only_module_command_starts_python_modules() -> None:
    """By nokv.node.supervision.children.module_command, which keeps the current directory out."""
    users = [name for name in MODULES for node in nodes_of(name) if _is_text(node, "-m")]
    assert users == ["node.supervision.children"]


def _is_text(node: ast.AST, text: str) -> bool:
    return isinstance(node, ast.Constant) and node.value == text


BLIND_METHODS = frozenset({"exists", "is_dir", "is_file", "is_symlink"})
BLIND_FUNCTIONS = ("os.path.exists", "os.path.lexists", "os.path.isdir", "os.path.isfile", "os.walk", "glob.glob")
MAY_OVERLOOK_FILES = ("system", "testing", "cli.local.demo", "runtime.installation")
"""In these places, an unreadable path may count as absent, because no data or keys depend on the answer."""


def _takes_errors_for_absence(node: ast.AST) -> bool:
    match node:
        case ast.Call(ast.Attribute(ast.Name("entry" | "archive"))):  # os.DirEntry and Archive raise their errors
            return False
        case ast.Call(ast.Attribute(attr="glob" | "rglob")):
            return True
        case ast.Call(ast.Attribute(attr=method), []) if method in BLIND_METHODS:
            return True
        case ast.Call(ast.Attribute(ast.Name("click"), "Path"), keywords=keywords):
            return any(keyword.arg == "exists" for keyword in keywords)
        case ast.Attribute(ast.Name("Path"), method):
            return method in BLIND_METHODS
    return isinstance(node, ast.Attribute) and ast.unparse(node) in BLIND_FUNCTIONS


def test_only_no_such_file_means_absent() -> None:
    wrong = [
        f"{MODULES[name]}:{node.lineno}: use nokv.system.paths instead of {ast.unparse(node)}"
        for name in MODULES
        if not any(within(name, place) for place in MAY_OVERLOOK_FILES)
        for node in nodes_of(name)
        if isinstance(node, ast.expr) and _takes_errors_for_absence(node)
    ]
    assert not wrong, "\n".join(wrong)
