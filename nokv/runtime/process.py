"""The common start of all child processes of a node: checks, configuration, title, logging and signals.

Each process calls `start` before it opens anything, and ends with a code of nokv.runtime.exit_codes.

- SIGHUP: read the effective configuration again, set the log level, and call the functions passed to `on_reload`.
- SIGUSR1: print the stacks of all threads to stderr.
- Each process handles SIGTERM and SIGINT itself.
"""

import faulthandler
import json
import logging
import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Final

import msgspec
import setproctitle
import zmq

from nokv.config import ConfigError, LogSection, NodeConfig, from_json
from nokv.events import processes
from nokv.events.journal import Record, one_line
from nokv.events.writer import log_event
from nokv.runtime import installation
from nokv.runtime.console import STDERR, Console
from nokv.runtime.exit_codes import (
    CHILD_OTHER_CODE,
    EXIT_CONFIG,
    EXIT_UNEXPECTED,
)
from nokv.runtime.fault_sites import Countdown, Fault, arm, parse
from nokv.system.children import follow_parent
from nokv.system.processes import raise_descriptor_limit

LIBZMQ_MIN: Final = (4, 3, 5)
"""Earlier versions lack fixes for CURVE."""

FAULT_SITE: Final = "NOKV_FAULT_SITE"
"""Environment variable for tests: where this process crashes or stalls (nokv.runtime.fault_sites.parse). The
supervisor passes it to each child only at the child's first start, so that a restarted process does not crash again."""

ORIGINS_NAME: Final = "origins.json"
"""A file in the run directory; see `load_origins`."""

_reloaders: Final[list[Callable[[NodeConfig], None]]] = []
_reloaded: Final[list[NodeConfig]] = []
"""The configuration of the last SIGHUP, if there was one."""


class ProcessRefused(Exception):
    """A process refuses to run, and must end with `exit_code` (see nokv.runtime.exit_codes)."""

    def __init__(self, reason: str, exit_code: int = EXIT_UNEXPECTED) -> None:
        super().__init__(reason)
        self.exit_code = exit_code


def start(title: str, config_path: str) -> NodeConfig:
    """Check the interpreter, read the effective configuration, and set title, logging, signals and limits.

    Raises:
        ProcessRefused: Python runs with -O, libzmq is too old, the configuration or the fault site is invalid (exit
            code 5), or `check_code` has failed.
    """
    check_interpreter()
    config = load_effective(config_path)
    setproctitle.setproctitle(title)
    log_to_stderr(config.log, title, ConsoleHandler())
    installation.finish_imports()
    check_code(config)
    raise_descriptor_limit()
    faulthandler.enable()
    faulthandler.register(signal.SIGUSR1, all_threads=True)

    def reload(_signum: int, _frame: FrameType | None) -> None:
        try:
            now = load_effective(config_path)
        except ProcessRefused as refused:
            log_event(logging.getLogger("nokv.runtime.process"), processes.SETTINGS_UNCHANGED, cause=refused)
            return
        set_level(now.log.level)
        _reloaded[:] = [now]
        for apply in _reloaders:
            apply(now)

    signal.signal(signal.SIGHUP, reload)
    follow_parent()
    arm_fault_site(os.environ.get(FAULT_SITE, ""))
    return config


def on_reload(apply: Callable[[NodeConfig], None]) -> None:
    """Call `apply` with the effective configuration at each SIGHUP. If a SIGHUP has already arrived, for example while
    the process was opening its data, also call `apply` now.

    `apply` runs in a signal handler, between any two instructions of the main thread, so it may only replace plain
    values.
    """
    _reloaders.append(apply)
    for now in _reloaded:
        apply(now)


def load_origins(run_dir: str) -> dict[str, str]:
    """Where each value of the effective configuration comes from. Empty if the supervisor has not recorded that."""
    try:
        return msgspec.json.decode((Path(run_dir) / ORIGINS_NAME).read_bytes(), type=dict[str, str])
    except OSError, msgspec.DecodeError:
        return {}


def arm_fault_site(text: str) -> None:
    """Make this process crash or stall at the fault site that `text` describes. An empty text has no effect.

    Raises:
        ProcessRefused: the text is invalid.
    """
    if not text:
        return
    try:
        parsed = parse(text)
    except ValueError as error:
        raise ProcessRefused(f"{FAULT_SITE}: {error}", EXIT_CONFIG) from error
    log = logging.getLogger("nokv.runtime.process")
    log_event(log, processes.FAULT_SITE_ARMED, variable=FAULT_SITE, site=text)

    def fail(fault: Fault) -> None:
        log_event(log, processes.FAULT_SITE_REACHED, site=fault.site)
        if fault.stall_ms:
            time.sleep(fault.stall_ms / 1000)
        else:
            os.kill(os.getpid(), signal.SIGKILL)

    arm(Countdown(parsed, fail))


def check_interpreter() -> None:
    """Check that assertions are enabled and libzmq is new enough.

    Raises:
        ProcessRefused: assertions are disabled, or libzmq is too old.
    """
    if sys.flags.optimize:
        raise ProcessRefused("python -O disables assertions, which NoKV needs: start Python without -O")
    if zmq.zmq_version_info() < LIBZMQ_MIN:
        wanted = ".".join(map(str, LIBZMQ_MIN))
        raise ProcessRefused(f"libzmq {zmq.zmq_version()} is too old, {wanted} or later is required")


def check_code(config: NodeConfig) -> None:
    """Ensure that this process runs the same code as the other processes of its node. Call it after all imports.

    Raises:
        ProcessRefused: the supervisor has to restart the node (CHILD_OTHER_CODE), or has not recorded which code the
            node runs.
    """
    run_dir = Path(config.node.run_dir)
    if not installation.is_supervised(run_dir):
        return
    try:
        digest = installation.digest()
        running = installation.running_code(run_dir)
    except OSError as error:
        raise ProcessRefused(f"the code of the node cannot be checked: {error}") from error
    if running is None:
        raise ProcessRefused("the supervisor has no record of its code: restart the node")
    if running.digest != digest:
        raise ProcessRefused("other code was installed since the node started", CHILD_OTHER_CODE)


def load_effective(config_path: str) -> NodeConfig:
    """Read the effective configuration that the supervisor has written.

    Raises:
        ProcessRefused: the file cannot be read or is invalid.
    """
    try:
        return from_json(Path(config_path).read_bytes())
    except OSError as error:
        raise ProcessRefused(f"{config_path}: {error.strerror}", EXIT_CONFIG) from error
    except ConfigError as error:
        raise ProcessRefused(f"{config_path}: {error}", EXIT_CONFIG) from error


# ---- logging --------------------------------------------------------------------------------------------------------


def log_to_stderr(log: LogSection, process: str, handler: logging.Handler | None = None) -> None:
    """Log to stderr: as text on a terminal, otherwise as JSON lines, unless the format is set."""
    as_text = log.format == "text" or (log.format == "auto" and sys.stderr.isatty())
    handler = handler or logging.StreamHandler(sys.stderr)
    handler.setFormatter(TextLines() if as_text else JsonLines(process))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    set_level(log.level)


def set_level(level: str) -> None:
    """Set the log level by its name in the settings."""
    logging.getLogger().setLevel(level.upper())


class ConsoleHandler(logging.Handler):
    """Writes to stderr, and drops lines if the supervisor does not read them. Lines above level debug wait briefly."""

    def __init__(self, stream: int = STDERR) -> None:
        super().__init__()
        self._console: Final = Console(self._dropped_lines, stream=stream)

    def emit(self, record: logging.LogRecord) -> None:
        """See logging.Handler."""
        try:
            self._console.write(f"{self.format(record)}\n", waits=record.levelno > logging.DEBUG)
        except TypeError, ValueError, RuntimeError:  # a library's wrong arguments, or a signal during a write
            self.handleError(record)

    def flush(self) -> None:
        """Write the rest of a line, and the number of dropped lines. `logging` calls this when the process exits."""
        self._console.write("")

    def _dropped_lines(self, lines: int) -> str:
        dropped = Record(processes.LINES_DROPPED, {"count": lines})
        record = logging.LogRecord("nokv.runtime.process", logging.WARNING, "", 0, dropped.message, None, None)
        vars(record).update(event=dropped.type.name, values=dropped.fields)
        return f"{self.format(record)}\n"


class TextLines(logging.Formatter):
    """Formats records as text: `18:23:04.512 warning nokv.router  queue of worker 3 is full`."""

    def format(self, record: logging.LogRecord) -> str:
        """One line, followed by the traceback if there is one."""
        clock = time.strftime("%H:%M:%S", time.localtime(record.created))
        line = f"{clock}.{int(record.msecs):03d} {record.levelname.lower():7} {record.name}  {record.getMessage()}"
        line += "".join(one_line(f" {name}={value}") for name, value in getattr(record, "fields", {}).items())
        return f"{line}\n{self.formatException(record.exc_info)}" if record.exc_info else line


class JsonLines(logging.Formatter):
    """Formats records as JSON lines with ts (RFC 3339, UTC), level, process, logger, message and event.

    The fields of the event follow, and `error` if there is a traceback. A record of a library has the event "other".
    """

    def __init__(self, process: str) -> None:
        super().__init__()
        self.process = process

    def format(self, record: logging.LogRecord) -> str:
        """The record as JSON text without line breaks."""
        fields = {
            "ts": f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(record.created))}.{int(record.msecs):03d}Z",
            "level": record.levelname.lower(),
            "process": self.process,
            "logger": record.name,
            "message": record.getMessage(),
            "event": getattr(record, "event", "other"),
            **getattr(record, "values", {}),
            **getattr(record, "fields", {}),
        }
        if record.exc_info:
            fields["error"] = self.formatException(record.exc_info)
        return json_line(fields)


def json_line(fields: dict[str, object]) -> str:
    """An object as JSON, without characters that a reader could take for the end of a line."""
    line = json.dumps(fields, ensure_ascii=False, default=str)
    return line if line.isprintable() else json.dumps(fields, default=str)
