"""Brings all processes of a node to the installed code if the supervisor is of version 0.3 or older. Such a supervisor
does not notice an installation, and cannot be told to restart the node. But it restarts each process that ends.

So the first process with new code stops all others in the order of a drain. The supervisor, which touches no data,
keeps its old code until the operator restarts the node.

- No process with new code continues before all processes with other code have ended.
- Nothing is stopped unless the installed code passes its trial.
- If the first process is killed meanwhile, the next one repeats the work.
"""

import fcntl
import logging
import os
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
import psutil

from nokv.config import NodeConfig, router_count
from nokv.runtime import installation
from nokv.runtime.installation import CODE_NAME, TRIAL_MS_MAX, RunningCode

STOP_S: Final = 3.0
"""Time that a process has to end after SIGTERM, unless it drains the node."""
POLL_S: Final = 0.02
_MODULES: Final = {"manifest": "nokv.manifest", "router": "nokv.router", "worker": "nokv.workers"}

log = logging.getLogger("nokv.runtime.process")


def replace_other_processes(config: NodeConfig, digest: str) -> str:
    """Stop the other processes of the node, unless they run the code with this digest. Returns why this process must
    not run, or "". Raises OSError."""
    run_dir = Path(config.node.run_dir)
    wanted = RunningCode(installation.process_name(os.getppid()), digest, restarts_node=False)
    record = msgspec.json.encode(wanted)
    with open(os.open(run_dir / CODE_NAME, os.O_RDWR | os.O_CREAT, 0o600), "r+b", buffering=0) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        if installation.running_code(run_dir) == wanted:
            return ""
        if failure := _trial(config, digest):
            return f"other code was installed, which cannot run this node: {failure}"
        # Take the space first. Without a record, each restarted process would stop the others again.
        file.write(b" " * len(record))
        file.truncate()
        log.warning("other code was installed: restarting all processes; restart the node to replace its supervisor")
        _stop_others(config)
        os.pwrite(file.fileno(), record, 0)
    return ""


def _trial(config: NodeConfig, digest: str) -> str:
    command = installation.trial_command(config.node.data_dir)
    try:
        done = subprocess.run(command, capture_output=True, timeout=TRIAL_MS_MAX / 1000, check=False)
    except subprocess.TimeoutExpired:
        return "its trial did not end in time"
    if installation.digest() != digest:
        return "the installation is still in progress"
    return installation.trial_failure(done.returncode, done.stderr)


def _stop_others(config: NodeConfig) -> None:
    """Stop the manifest first, which lets the workers transfer their leaderships. That needs all routers."""
    others: dict[str, list[psutil.Process]] = {kind: [] for kind in _MODULES}
    for process in psutil.Process(os.getppid()).children():
        with suppress(psutil.Error):
            words = process.cmdline()
            for kind, module in _MODULES.items():
                if process.pid != os.getpid() and (module in words or " ".join(words).startswith(f"nokv: {kind}")):
                    others[kind].append(process)
    can_drain = len(others["router"]) == router_count(config)
    _stop(others["manifest"], config.node.drain_timeout_s if can_drain else STOP_S)
    _stop(others["worker"] + others["router"], STOP_S)


def _stop(processes: Sequence[psutil.Process], timeout_s: float) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.terminate()
    kill_at_s = time.monotonic() + timeout_s
    for process in processes:
        while process.is_running():
            if time.monotonic() >= kill_at_s:
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            time.sleep(POLL_S)
