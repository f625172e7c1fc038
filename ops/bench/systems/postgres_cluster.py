"""PostgreSQL on this machine: a primary, and standbys of which one must have flushed each commit.

With two standbys, a commit is as durable as in three nodes of NoKV. All other settings are the defaults. Clients
connect through TCP, as those of NoKV do.
"""

import os
import pwd
import re
import shutil
import signal
import subprocess
import time
from pathlib import Path
from typing import Any, Final

from nokv.testing.ports import PortLease
from ops.bench.comparison.rounds import MissingError

DEBIAN_VERSIONS: Final = Path("/usr/lib/postgresql")
"""Debian installs each version in a directory below this one, which is not on the PATH."""
ROLE: Final = "bench"
READY_S: Final = 30.0


def find_programs() -> Path:
    """The directory with the server programs: from the PATH, or else Debian's newest version.

    Raises:
        MissingError: PostgreSQL is not installed.
    """
    if (on_path := shutil.which("initdb")) is not None:
        return Path(on_path).resolve().parent
    installed = [program.parent for program in DEBIAN_VERSIONS.glob("[0-9]*/bin/initdb")]
    if not installed:
        raise MissingError(f"initdb is neither on the PATH nor below {DEBIAN_VERSIONS}: run apt install postgresql")
    return max(installed, key=lambda programs: float(programs.parent.name))


def version(programs: Path) -> str:
    """The version of the server, such as "PostgreSQL 15.8"."""
    output = subprocess.run([programs / "postgres", "--version"], capture_output=True, text=True, check=True).stdout
    return f"PostgreSQL {re.findall(r'[0-9][0-9a-z.]*', output)[0]}"


class PostgresCluster:
    """`nodes` servers with their data in `folder`. The first is the primary."""

    def __init__(self, programs: Path, folder: Path, nodes: int) -> None:
        self._programs = programs
        self._folder = folder.absolute()
        self._lease = PortLease(nodes)
        self._processes: list[subprocess.Popen[bytes]] = []
        self._account = pwd.getpwnam("nobody") if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root
        self.url = f"postgresql://{ROLE}@127.0.0.1:{self._lease.ports[0]}/postgres"

    def start(self) -> None:
        """Start the servers, and wait until all standbys follow the primary.

        Raises:
            RuntimeError: a program has failed, or the servers are not ready after READY_S.
        """
        if self._account is not None:
            os.chown(self._folder, self._account.pw_uid, self._account.pw_gid)
        standbys = range(1, len(self._lease.ports))
        self._run("initdb", "--pgdata=node-0", f"--username={ROLE}", "--auth=trust", "--no-locale", "--encoding=UTF8")
        self._serve(0, *(["--synchronous_standby_names=ANY 1 (*)"] if standbys else []))
        self._wait_for_standbys(0)
        for at in standbys:
            self._run("pg_basebackup", f"--dbname={self.url}", f"--pgdata=node-{at}", "-R", "--checkpoint=fast")
            self._serve(at)
        self._wait_for_standbys(len(standbys))

    def stop(self) -> None:
        """End the servers without a checkpoint, and release their ports."""
        for process in reversed(self._processes):
            process.send_signal(signal.SIGQUIT)
            process.wait()
        self._lease.close()

    @property
    def pids(self) -> list[int]:
        """The main process of each server. Its children do the work."""
        return [process.pid for process in self._processes]

    def _serve(self, at: int, *settings: str) -> None:
        address = ["--listen_addresses=127.0.0.1", f"--port={self._lease.ports[at]}", "--unix_socket_directories="]
        self._processes.append(self._spawn("postgres", "-D", f"node-{at}", *address, *settings))

    def _run(self, program: str, *arguments: str) -> None:
        if self._spawn(program, *arguments).wait():
            raise self._failure(f"{program} has failed")

    def _spawn(self, program: str, *arguments: str) -> subprocess.Popen[bytes]:
        account: dict[str, Any] = {}
        if self._account is not None:
            account = {"user": self._account.pw_uid, "group": self._account.pw_gid, "extra_groups": []}
        with (self._folder / "postgres.log").open("ab") as log:
            command = [str(self._programs / program), *arguments]
            return subprocess.Popen(command, cwd=self._folder, stdout=log, stderr=log, **account)

    def _wait_for_standbys(self, count: int) -> None:
        """Wait until the primary answers, and has this many synchronous standbys."""
        query = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum' AND state = 'streaming'"
        command = [str(self._programs / "psql"), "--no-psqlrc", "--tuples-only", f"--command={query}", self.url]
        deadline = time.monotonic() + READY_S
        while subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip() != str(count):
            if any(process.poll() is not None for process in self._processes):
                raise self._failure("a server has ended")
            if time.monotonic() >= deadline:
                raise self._failure(f"the primary and {count} standbys are not ready after {READY_S:g} s")
            time.sleep(0.1)

    def _failure(self, fault: str) -> RuntimeError:
        log = (self._folder / "postgres.log").read_text(errors="replace")[-2000:]
        hint = f"It runs as the user nobody, who must be able to reach {self._folder}: see --dir."
        return RuntimeError(f"PostgreSQL did not start: {fault}. {hint if self._account else ''}\n{log}")
