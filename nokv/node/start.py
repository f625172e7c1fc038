"""`nokv-node start`: starts a node from its settings and returns its exit code when all its processes have ended.

The order of the steps matters: nothing is written before the settings are checked, no port is tried before the data
directory is locked, and no process is started before both have succeeded. `start` raises no exceptions: it prints one
line to stderr and returns an exit code of nokv.runtime.exit_codes.
"""

import json
import os
import signal
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from random import SystemRandom
from threading import Thread
from typing import Final

import msgspec
from setproctitle import setproctitle

from nokv.config import ConfigError, LogSection, NodeConfig, check, router_count, to_json
from nokv.events import processes
from nokv.events.journal import EventType, Record
from nokv.manifest.identity import IdentityError
from nokv.manifest.moves.placement import Progress
from nokv.node import memory, pinning, rundir, runtime_settings
from nokv.node.admin import Address, AdminClient, AdminError
from nokv.node.local_nodes import title_of
from nokv.node.runtime_settings import CHANGEABLE
from nokv.node.settings import Settings, join_target, with_changes
from nokv.node.startup import joining, preflight, readmission, rehoming, separate_recovery, summary
from nokv.node.startup.other_systems import with_system_limits
from nokv.node.startup.seeds import SeedDiscovery
from nokv.node.supervision.children import ChildSpec, gateway_child, node_children
from nokv.node.supervision.code_changes import CodeChanges, node_trial, run_or_replace
from nokv.node.supervision.hanging_routers import HangingRouters
from nokv.node.supervision.service_manager import ServiceManager
from nokv.node.supervision.supervisor import Supervisor
from nokv.node.supervision.supervisor_status import SupervisorStatus
from nokv.proto.control import StatusReply
from nokv.proto.formats import NEWEST_FORMAT, SERVING_FORMAT, is_being_raised
from nokv.proto.ids import StoreId
from nokv.proto.stats import AWAITS_FOUNDERS, SERVING
from nokv.router import probation
from nokv.router.curve import check_allow_files, node_keys
from nokv.runtime import installation, process
from nokv.runtime.console import Console
from nokv.runtime.exit_codes import CHILD_OUTDATED, EXIT_CONFIG, EXIT_DATA_DIR, EXIT_FINE, EXIT_UNEXPECTED
from nokv.runtime.files import replace_file
from nokv.runtime.key_files import KeyFileError
from nokv.runtime.process import ProcessRefused
from nokv.runtime.text_files import is_utf8
from nokv.runtime.topology import TopologyError, absent_founders
from nokv.settings.values import DEFAULT_ORIGIN, DEPENDENT_ORIGIN, RUN_TIME_ORIGIN, flatten
from nokv.status.process_status import router_name, worker_name
from nokv.status.server.tokens import TokenFileError, read_tokens
from nokv.storage.datadir import ENDING_S, DataDir, DataDirRefusedError, begin_start, read_join_record, read_start
from nokv.storage.engine import CorruptionError, StorageError
from nokv.system.paths import is_missing

STATUS_TIMEOUT_MS: Final = 200
"""Timeout of the status request to a node that is starting. It is short, because the request blocks the supervisor."""
FOUNDERS_WAIT_MS: Final = 15_000
"""A node that has waited this long for the other founders (the stores of a new cluster's topology file) counts as
started. Otherwise `systemctl start` on the first machine would not return until all machines are started."""
FORMAT_WAIT_MS: Final = 10_000
"""A founding node waits at most this long for its data format to be recorded.

The wait is limited, because nodes that have joined the cluster may support only a lower format. The newer format is not
recorded while such nodes are members.
"""
GATEWAY_WAIT_MS: Final = 15_000
"""A single node waits this long for its Redis gateway before it counts as started. The wait is limited, because the
gateway may lack its user, and an administrator can add that user only when the node runs."""


def start(load: Callable[[], Settings], *, environ: Mapping[str, str], check_only: bool = False) -> int:
    """Run a node in the foreground and return its exit code. `load` is called again on SIGHUP."""
    try:
        process.check_interpreter()
        settings = with_system_limits(load())
        preflight.check_bind(settings.config)
        preflight.check_gateway(settings.config)
        installation.finish_imports()
        _check_found_without(settings)
        if settings.config.listen.http_token_file:
            read_tokens(settings.config.listen.http_token_file)
        cpus = pinning.read_cpus()
        config = resolve(settings.config, cpus, environ)
        config = joining.with_assigned_id(config, settings.origins, read_join_record(config.node.data_dir))
        settings, config = _fit_memory(settings, config)
        plan = pinning.plan(config.node.pin, config.node.workers, cpus)
        if check_only:
            check_allow_files(config.curve.dir)
            preflight.check_ports(config)
            for warning in settings.warnings:
                print(f"warning: {warning}", file=sys.stderr)
            print("configuration is sound", file=sys.stderr)
            return EXIT_FINE
        return run_or_replace(_Node(settings, config, plan, load, environ).run, sys.argv[1:])
    except (ConfigError, KeyFileError, TokenFileError) as error:
        return _refuse(str(error), EXIT_CONFIG)
    except ProcessRefused as refused:
        return _refuse(str(refused), refused.exit_code)
    except (DataDirRefusedError, IdentityError, CorruptionError) as refused:
        return _refuse(str(refused), EXIT_DATA_DIR)
    except StorageError as error:
        return _refuse(str(error), EXIT_UNEXPECTED)


def _fit_memory(settings: Settings, config: NodeConfig) -> tuple[Settings, NodeConfig]:
    """Lower the default sizes of buffers in the resolved `config`, and warn if the memory is still too small."""
    limit_bytes = config.node.memory_bytes or memory.read_limit()
    config, origins = memory.with_buffers_for(limit_bytes, config, settings.origins)
    warnings = settings.warnings
    if shortage := memory.shortage(limit_bytes, config):
        warnings += (shortage,)
    return msgspec.structs.replace(settings, origins=origins, warnings=warnings), config


def _check_found_without(settings: Settings) -> None:
    try:
        absent_founders(settings.config.node.found_without, settings.topology)
    except TopologyError as error:
        raise ConfigError("node.found_without", str(error)) from error


def resolve(config: NodeConfig, cpus: pinning.Cpus, environ: Mapping[str, str]) -> NodeConfig:
    """Complete the configuration for the child processes: absolute paths, process counts, run directory, log format.

    Raises:
        ConfigError: no run directory can be used, or a path is not UTF-8.
    """
    data_dir = Path(config.node.data_dir).absolute()
    node = msgspec.structs.replace(
        config.node,
        workers=config.node.workers or cpus.usable,
        data_dir=str(data_dir),
        run_dir=str(rundir.choose(config.node.run_dir, data_dir, environ)),
        topology=str(Path(config.node.topology).absolute()) if config.node.topology else "",
    )
    node = msgspec.structs.replace(node, routers=router_count(msgspec.structs.replace(config, node=node)))
    curve_dir = str(Path(config.curve.dir).absolute()) if config.curve.dir else ""
    curve = msgspec.structs.replace(config.curve, dir=curve_dir)
    token_file = str(Path(config.listen.http_token_file).absolute()) if config.listen.http_token_file else ""
    listen = msgspec.structs.replace(config.listen, http_token_file=token_file)
    resolved = msgspec.structs.replace(config, node=node, listen=listen, curve=curve, log=_resolve_log(config))
    for name, value in (*flatten(resolved).items(), ("node.data_dir", os.path.realpath(data_dir))):
        if isinstance(value, str) and not is_utf8(value):  # settings and paths are sent in JSON and in messages
            raise ConfigError(name, f"{os.fsencode(value)!r} is not UTF-8: rename the path, or give another value")
    return resolved


def _resolve_log(config: NodeConfig) -> LogSection:
    """Resolve the log format "auto". The children write to a pipe, so the supervisor decides whether there is a
    terminal."""
    if config.log.format != "auto":
        return config.log
    return msgspec.structs.replace(config.log, format="text" if sys.stderr.isatty() else "json")


class _Node:
    """One run of a node, from locking its directories to the end of its last process."""

    def __init__(
        self,
        settings: Settings,
        config: NodeConfig,
        plan: pinning.PinPlan,
        load: Callable[[], Settings],
        environ: Mapping[str, str],
    ) -> None:
        self._settings = settings
        self._config = config
        self._plan = plan
        self._pinned = pinning.PinnedCpus()
        self._load = load
        self._environ = environ
        self._as_text = config.log.format == "text"
        self._run_dir = Path(config.node.run_dir)
        self._effective = self._run_dir / rundir.EFFECTIVE_NAME
        keys = node_keys(config.curve.dir)
        self._server_key = keys.public.decode() if keys else ""
        self._keys = keys
        self._admin = AdminClient(keys)

        self._console = Console(self._dropped_lines)
        self._code_changes = CodeChanges(node_trial(config.node.data_dir, sys.argv[1:]), self._log)
        self._status: StatusReply | None = None
        """The status with which the node has become ready; None while it starts or waits for other founders."""
        self._refusal: ProcessRefused | None = None
        """Why the running node was told to stop."""

    def run(self) -> int:
        """Lock the directories, prepare the start, and supervise the processes until they have ended.

        Raises:
            ConfigError, DataDirRefusedError, ProcessRefused, StorageError: the node cannot start.
        """
        node = self._config.node
        data_is_new = is_missing(node.data_dir)
        # A node that joins gets the format of its cluster later.
        new_format = SERVING_FORMAT if node.join or node.hold_data_format else NEWEST_FORMAT
        data = DataDir.open(node.data_dir, wait_s=ENDING_S, new_format=new_format)
        run_dir_lock: int | None = None
        ports = ExitStack()
        try:
            probation.refuse_second_cluster(data.path)
            preflight.refuse_lost_control_plane(data)
            previous_run = read_start(data.path).count
            self._wait_for_ports()
            ports.enter_context(preflight.claimed_ports(self._config, log=self._warn))
            self._join(data)
            self._refuse_separate_recovery()
            run_dir_lock = rundir.make(self._run_dir)
            self._settle_pinning()
            self._write_effective(self._config, self._settings.origins)
            (self._run_dir / rundir.PID_NAME).write_text(f"{os.getpid()}\n")
            self._code_changes.write_record(self._run_dir)
            setproctitle(title_of(self._config.node.store_id))
            self._log_opening(data_is_new)
            self._move_regions(data)
            data.make_parts(self._config.node.workers)
            children = node_children(str(self._effective), self._plan.cpu_of, self._config.node.routers)
            if self._config.listen.redis:
                children.append(gateway_child(str(self._effective)))
            directories = [data.path, *(data.path / child.part for child in children)]
            for warning in (
                *self._settings.warnings,
                *preflight.warn_of_network_file_systems(directories),
                *preflight.warn_of_slow_checksums(),
            ):
                self._warn(warning)
            if self._config.node.found_without:
                self._log(processes.FOUND_WITHOUT_SET)
            above: int | None = 0
            while above is not None:
                preflight.refuse_missing(data, children)
                run = begin_start(data.path, above=above)
                self._record_probation(data, previous_run, run.count)
                code = self._supervise(children, data)
                probation.refuse_second_cluster(data.path)
                if self._refusal is not None:
                    raise self._refusal
                if code != CHILD_OUTDATED:
                    return code
                manager = self._service_manager()
                manager.set_phase("starting")
                above = readmission.wait(
                    self._run_dir,
                    run.token,
                    self._admin,
                    lambda text: self._log(processes.READMISSION_WAITS, cause=text),
                    manager.tick,
                )
            return EXIT_FINE
        finally:
            self._admin.close()
            if run_dir_lock is not None:
                rundir.clear(self._run_dir)
                os.close(run_dir_lock)
            ports.close()
            data.close()
            self._pinned.close()

    def _record_probation(self, data: DataDir, previous_run: int, run: int) -> None:
        is_new = data.owner() is None and self._is_only_node()
        try:
            probation.record_run(data.path, is_new=is_new, previous_run=previous_run, run=run)
        except OSError as error:
            raise StorageError(f"data directory {data.path}: {error.strerror}") from error

    def _settle_pinning(self) -> None:
        """Reserve the planned CPUs. If `auto` does not pin, for example because another node has one of these CPUs,
        record that in the effective configuration."""
        pin = self._config.node.pin
        self._plan = self._pinned.settle(pin, self._plan)
        if pin == "auto" and None in self._plan.cpu_of:
            node = msgspec.structs.replace(self._config.node, pin="none")
            self._config = msgspec.structs.replace(self._config, node=node)

    def _wait_for_ports(self) -> None:
        """Wait until the addresses can be bound: a machine that has just booted may get its address a moment later."""
        manager = self._service_manager()
        manager.set_phase("starting")
        preflight.wait_for_ports(
            self._config, log=lambda text: self._log(processes.ADDRESS_WAITS, cause=text), on_wait=manager.tick
        )

    def _join(self, data: DataDir) -> None:
        """Join a cluster if this is the first start of a store with `node.join`; see joining.py."""
        if not self._has_to_join(data):
            return
        origins = self._settings.origins
        config = self._config
        own_id = StoreId(0 if origins["node.store_id"] == DEFAULT_ORIGIN else config.node.store_id)
        record = joining.join(
            config,
            data,
            self._admin,
            server_key=self._server_key,
            own_id=own_id,
            log=lambda text: self._log(processes.JOIN_WAITS, cause=text),
        )
        self._config = joining.with_assigned_id(config, origins, record)
        self._log(processes.CLUSTER_JOINED, cluster=record.cluster_id, node=record.store_id)

    def _has_to_join(self, data: DataDir) -> bool:
        """Whether this start has to join a cluster.

        If the store is founded from a topology instead, the other stores are asked first whether it had data before.
        """
        admin = AdminClient(self._keys)
        try:
            if joining.must_join(self._config, data, admin):
                return True
            if self._config.node.join and read_join_record(data.path) is None:
                self._log(processes.JOIN_IGNORED)
            if self._settings.topology is not None:
                joining.refuse_lost_store(self._config, data, admin, self._settings.topology.stores)
            return False
        finally:
            # Closing waits until pending host name lookups have ended, so close the client in another thread.
            Thread(target=admin.close, name="ask-others", daemon=True).start()

    def _refuse_separate_recovery(self, running_at: Address | None = None) -> None:
        """Raise ProcessRefused if a store of this cluster runs that was recovered with a different plan; see
        separate_recovery.py."""
        recovery = separate_recovery.last_recovery(Path(self._config.node.data_dir))
        if recovery is None:
            return
        admin = AdminClient(self._keys)
        try:
            separate_recovery.refuse_separate_recovery(recovery, StoreId(self._config.node.store_id), admin, running_at)
        finally:
            Thread(target=admin.close, name="ask-lost", daemon=True).start()

    def _stop_beside_separate_recovery(self) -> None:
        """Repeat the check for a separate recovery while the node runs.

        If the check fails, stop the node gracefully.
        """
        try:
            self._refuse_separate_recovery(self._address())
        except ProcessRefused as refusal:
            self._refusal = refusal
            os.kill(os.getpid(), signal.SIGTERM)

    def _move_regions(self, data: DataDir) -> None:
        """Move regions between workers if the number of workers has changed; see rehoming.py."""
        before = rehoming.workers_before(self._config, data)
        if before is None:
            return
        self._log(processes.WORKER_COUNT_CHANGED, before=before, workers=self._config.node.workers)
        begin_start(data.path, relaid=True)
        manager = self._service_manager()
        manager.set_phase("starting")
        done = rehoming.run(self._config, self._effective, before, self._log_progress, manager.tick)
        self._log_lines("rehomed", summary.rehomed(done))

    def _log_progress(self, progress: Progress) -> None:
        if progress.moved < progress.regions:
            self._log(processes.REHOMING_PROGRESS, moved=progress.moved, total=progress.regions)

    def _supervise(self, children: list[ChildSpec], data: DataDir) -> int:
        """Run the processes once and return the exit code."""
        seeds = self._seed_discovery()
        seeds.start()
        try:
            return self._supervisor(children, data).run()
        finally:
            seeds.stop()

    def _seed_discovery(self) -> SeedDiscovery:
        """The thread that asks the nodes of `node.join` for new addresses; see seeds.py."""
        seeds: list[Address] = []
        if self._config.node.join:
            with suppress(ConfigError):  # a store that has joined starts even if this setting is invalid
                named = join_target(self._config.node.join)
                seeds = [Address(seed, key) for seed, key in named.keyed_seeds.items()]
        return SeedDiscovery(self._address(), seeds, self._run_dir, self._keys)

    def _supervisor(self, children: list[ChildSpec], data: DataDir) -> Supervisor:
        store_id = StoreId(self._config.node.store_id)
        names = [child.name for child in children]
        status = SupervisorStatus(self._config.node.run_dir, store_id, names, self._config.node.memory_bytes)
        if status.warning:
            self._warn(status.warning)
        return Supervisor(
            children,
            why_not_ready=self._why_not_ready,
            on_ready=self._on_ready,
            on_reload=self._on_reload,
            log=self._log,
            write=self._console.write,
            as_text=self._as_text,
            drain_timeout_s=self._config.node.drain_timeout_s,
            random=SystemRandom(),
            missing_data=partial(preflight.missing_data, data),
            status=status,
            on_crash=partial(preflight.count_crash, data),
            manager=self._service_manager(),
            hanging_routers=self._hanging_routers(),
            code_changes=self._code_changes,
        )

    def _hanging_routers(self) -> HangingRouters | None:
        config = self._config
        routers = router_count(self._config)
        return HangingRouters(config.node.run_dir, routers, config.router.stats_ms) if routers > 1 else None

    def _service_manager(self) -> ServiceManager:
        node = self._config.node
        names = ["manifest", *map(router_name, range(node.routers)), *map(worker_name, range(node.workers))]
        return ServiceManager(self._environ, self._config.node.run_dir, names)

    def _why_not_ready(self) -> str | None:
        """Why the node is not ready yet, from its own status; None if it is ready."""
        try:
            status = self._admin.status(self._address(), regions=True, summary=True, timeout_ms=STATUS_TIMEOUT_MS)
        except AdminError as error:
            return error.reason

        node = status.node
        if waits := next((problem for problem in node.problems if problem.kind == AWAITS_FOUNDERS), None):
            return waits.cause if node.uptime_ms < FOUNDERS_WAIT_MS else None
        missing = [str(worker.worker_id) for worker in node.workers if worker.state not in SERVING]
        if missing or len(node.workers) < self._config.node.workers:
            return f"workers {', '.join(missing) or '?'} are not up"
        if not all(node.router_pids):
            return "not all routers are up"
        if self._is_only_node() and (reason := _why_not_serving(status)):
            return reason

        self._status = status
        return None

    def _is_only_node(self) -> bool:
        topology = self._settings.topology
        has_joined = read_join_record(self._config.node.data_dir) is not None
        return not has_joined if topology is None else len(topology.stores) == 1

    def _address(self) -> Address:
        return Address(self._config.listen.client, self._server_key)

    def _on_ready(self, took_ms: int) -> None:
        if self._status is None:
            return
        Thread(target=self._stop_beside_separate_recovery, name="ask-lost", daemon=True).start()
        try:
            routes = self._admin.routes(self._address())
        except AdminError as error:
            self._log(processes.REGIONS_UNREADABLE, cause=error)
            return
        self._log_lines("ready", summary.ready(self._config, self._status, routes, took_ms=took_ms))

    def _on_reload(self) -> None:
        try:
            loaded = self._load()
            chosen = runtime_settings.read(self._run_dir)
            changes = {path: value for path, value in flatten(loaded.config).items() if path in CHANGEABLE}
            config = with_changes(with_changes(self._config, changes), chosen)
            check(config)
        except ConfigError as error:
            self._log(processes.SETTINGS_NOT_RELOADED, cause=error)
            return
        for warning in loaded.warnings:
            if warning not in self._settings.warnings:
                self._log(processes.SETTINGS_WARNING, warning=warning)
        origins = self._settings.origins | {path: loaded.origins[path] for path in CHANGEABLE}
        origins |= {
            path: DEPENDENT_ORIGIN for path, value in flatten(config).items() if value != changes.get(path, value)
        }
        try:
            self._write_effective(config, origins | dict.fromkeys(chosen, RUN_TIME_ORIGIN))
        except OSError as error:
            self._log(processes.SETTINGS_UNCHANGED, cause=f"{self._effective}: {error.strerror}")
            return
        before = flatten(self._config)
        self._config = config
        for path, value in flatten(config).items():
            if value != before[path]:
                origin = f"config set by {runtime_settings.author(self._run_dir)}" if path in chosen else origins[path]
                self._log(processes.NODE_SETTING_CHANGED, setting=path, value=value, before=before[path])
                self._log(processes.SETTINGS_RELOADED, setting=path, origin=origin)

    def _write_effective(self, config: NodeConfig, origins: Mapping[str, str]) -> None:
        """Atomically replace the files that the child processes read, so that no child reads a partial file."""
        described = json.dumps(
            {path: origin.encode(errors="replace").decode() for path, origin in origins.items()}
        ).encode()
        replace_file(self._run_dir / process.ORIGINS_NAME, described)
        replace_file(self._effective, to_json(config))

    # ---- log lines ----

    def _log_opening(self, data_is_new: bool) -> None:
        topology = self._settings.topology
        lines = summary.opening(
            self._config,
            pid=os.getpid(),
            sources=self._settings.sources,
            data_is_new=data_is_new,
            cpus=self._plan.note,
            stores=len(topology.stores) if topology else 0,
            joined=read_join_record(self._config.node.data_dir) is not None,
        )
        self._log_lines("starting", lines)
        if self._plan.warning:
            self._warn(self._plan.note)

    def _log_lines(self, event: str, lines: list[str]) -> None:
        """Log several lines: as text on a terminal, otherwise as one JSON object."""
        if self._as_text:
            self._console.write("".join(f"{text}\n" for text in lines))
        else:
            message = lines[0] if event == "starting" else event
            self._console.write(_json_line("info", message, event=event, lines=lines))

    def _log(self, event: EventType, /, **fields: object) -> None:
        self._console.write(self._line(Record(event, fields)))

    def _warn(self, warning: str) -> None:
        self._log(processes.START_WARNING, warning=warning)

    def _dropped_lines(self, lines: int) -> str:
        return self._line(Record(processes.LINES_DROPPED, {"count": lines}))

    def _line(self, record: Record) -> str:
        event = record.type
        if self._as_text:
            return f"[node] {event.level}: {record.message}\n"
        return _json_line(event.level, record.message, event=event.name, **record.fields)


def _why_not_serving(status: StatusReply) -> str | None:
    """Why a cluster of one node does not serve all requests yet, although its processes are up; None if it does."""
    node = status.node
    if node.regions_without_leader:
        return f"{node.regions_without_leader} regions have no leader"
    if node.uptime_ms < FORMAT_WAIT_MS and is_being_raised([node.formats]):
        return f"data format {node.formats.directory} is not recorded yet"

    gateway = None if status.summary is None else status.summary.gateway
    if node.uptime_ms < GATEWAY_WAIT_MS and gateway is not None and gateway.state not in SERVING:
        return f"the Redis gateway is {gateway.state}"
    return None


def _json_line(level: str, message: str, **more: object) -> str:
    ts = f"{time.strftime('%Y-%m-%dT%H:%M:%SZ', time.gmtime())}"
    fields = {"ts": ts, "level": level, "process": "supervisor", "message": message, **more}
    return process.json_line(fields) + "\n"


def _refuse(reason: str, exit_code: int) -> int:
    print(f"error: {reason}", file=sys.stderr)
    return exit_code
