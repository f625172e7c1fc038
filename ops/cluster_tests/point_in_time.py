"""Restores to random moments equal the snapshots taken at those moments, although the follower and nodes were killed.

Three nodes with default settings run a bank. Each transfer also writes a receipt, some of them large or with a ttl, and
receipts are deleted by range. `backup --follow` runs as a process. Meanwhile regions change, and the follower and nodes
are killed in turn. Each moment is then restored into another cluster; the later half after pruning the earlier half.

The run passes if all restores equal their snapshots, the backup is sound and has no gap, and the lag stays below 2 s.
While a node is down, the time for which the bank itself stood still is added to this limit. After a restart of the
follower, its lag must be below the limit again within 10 s.

With --s3, the backup is encrypted and lies in a SeaweedFS server, which is killed, too. A pruner runs beside the
follower. The lag is only reported, because it depends on the server, and the follower has 120 s to catch up.
"""

import asyncio
import json
import secrets
import subprocess
import sys
import time
import urllib.request
from contextlib import closing, nullcontext, suppress
from datetime import datetime
from hashlib import sha256
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

import uvloop
from msgspec import Struct

import nokv
from nokv.backup.continuous.moments import time_of
from nokv.testing.cluster import ClusterError, LocalCluster
from nokv.testing.ports import PortLease
from ops.cluster_tests.program import Log, Program
from ops.cluster_tests.s3_server import BUCKET, S3Server, s3_server
from ops.cluster_tests.watching.damage import Damage

NOKV_NODE: Final = (sys.executable, "-m", "nokv.cli.node")
BALANCE: Final = 100
LAG_S_MAX: Final = 2.0
CATCH_UP_S_MAX: Final = 10.0
S3_CATCH_UP_S_MAX: Final = 120.0
FIRST_BASE_S_MAX: Final = 120.0
COMMAND_S: Final = 200.0
POLL_S: Final = 0.05

Place = tuple[str, ...]
"""The arguments that name the backup and its key."""


class Options(Struct, frozen=True):
    """Options of a run."""

    moments: int = 20
    seconds: float = 40.0
    kills: int = 2
    accounts: int = 200
    writers: int = 8
    keys: int = 10_000
    value_bytes: int = 100
    seed: int = 1
    s3: bool = False


class Report(Struct):
    """The result of a run."""

    transfers: int
    faults: dict[str, int]
    equal_restores: int
    lag_s_max: float
    lag_s_max_without_a_node: float
    standstill_s_max: float
    """The longest time that a transfer took while a node was down."""
    catch_up_s_max: float
    """From the start of a new follower until its lag was below the limit."""
    findings: list[str]

    @property
    def passed(self) -> bool:
        """Whether there are no findings."""
        return not self.findings


class Moment(NamedTuple):
    """A snapshot. `text` is the argument for --at."""

    text: str
    digests: dict[bytes, bytes]
    """Of each key with its value. The loaded keys have one digest together."""
    total: int


class Follower:
    """The process of `backup --follow`."""

    def __init__(self, url: str, place: Place, port: int) -> None:
        self._command: Final = [*NOKV_NODE, "backup", *place, "--follow", "--url", url, "--metrics-addr"]
        self._address: Final = f"127.0.0.1:{port}"
        self._process = subprocess.Popen([*self._command, self._address])

    def metric(self, name: str) -> float | None:
        """The value of a metric; None if the follower does not answer."""
        try:
            with urllib.request.urlopen(f"http://{self._address}/metrics", timeout=CATCH_UP_S_MAX) as reply:
                return next(float(line.split()[1]) for line in reply if line.startswith(name.encode()))
        except OSError:
            return None

    def restart(self) -> None:
        """Kill the process and start a new one."""
        self.kill()
        self._process = subprocess.Popen([*self._command, self._address])

    def stop(self) -> int:
        """End the process gracefully, and return its exit code."""
        self._process.terminate()
        return self._process.wait(COMMAND_S)

    def kill(self) -> None:
        """Kill the process."""
        self._process.kill()
        self._process.wait()


class Run:
    """The load, the faults and the measurements."""

    def __init__(self, cluster: LocalCluster, db: nokv.AsyncClient, options: Options, log: Log) -> None:
        self._db: Final = db
        self._options: Final = options
        self._log: Final = log
        self._random: Final = Random(options.seed)
        self._damage: Final = Damage(cluster, db, options.seed, log, prefix=b"bank/")
        self._phase = "steady"
        self.report: Final = Report(0, {}, 0, 0.0, 0.0, 0.0, 0.0, [])

    async def prepare(self) -> None:
        """Open the accounts, and load the other keys."""
        options, random = self._options, self._random
        await self._db.cluster.split(_account(options.accounts // 3), _account(options.accounts // 2), b"data/")
        await self._db.put_many({_account(at): b"%d" % BALANCE for at in range(options.accounts)})
        pairs = ((b"data/%09d" % at, random.randbytes(options.value_bytes)) for at in range(options.keys))
        await self._db.loader(pairs).run()

    async def follow(self, follower: Follower, server: S3Server | None) -> list[Moment]:
        """Run the bank and the faults. Returns the snapshots."""
        async with asyncio.TaskGroup() as group:
            endless = [group.create_task(self._transfers()) for _ in range(self._options.writers)]
            async with asyncio.timeout(FIRST_BASE_S_MAX):
                while not await self._has_base(follower):
                    await asyncio.sleep(POLL_S)
            endless.append(group.create_task(self._measure_lag(follower)))
            moments, _ = await asyncio.gather(self._snapshots(), self._faults(follower, server))
            for task in endless:
                task.cancel()
        return moments

    async def _transfers(self) -> None:
        random, report = self._random, self.report

        async def transfer(tx: nokv.AsyncTxn) -> None:
            source, target = map(_account, random.sample(range(self._options.accounts), 2))
            balances, amount = await tx.get_many([source, target]), random.randint(1, 10)
            await tx.put(source, b"%d" % (int(balances[source]) - amount))
            await tx.put(target, b"%d" % (int(balances[target]) + amount))
            receipt = random.randbytes(random.choices((20, 400, 200_000), (900, 99, 1))[0])
            await tx.put(b"receipt/%04d" % random.randrange(5000), receipt, ttl=random.choice((None, 3600)))

        while True:
            began = time.monotonic()
            with suppress(nokv.NokvError):
                if random.random() < 0.005:
                    await self._db.delete_range(prefix=b"receipt/%02d" % random.randrange(50))
                await self._db.run(transfer)
                report.transfers += 1
            if self._phase == "node":
                report.standstill_s_max = max(report.standstill_s_max, time.monotonic() - began)

    async def _snapshots(self) -> list[Moment]:
        """Half of the moments are times, the others timestamps."""
        began, moments = time.monotonic(), list[Moment]()
        for offset in sorted(self._random.uniform(0, self._options.seconds) for _ in range(self._options.moments)):
            await asyncio.sleep(began + offset - time.monotonic())
            ts = await self._db.now()
            if len(moments) % 2:
                while time_of(await self._db.now()) == time_of(ts):  # later commits can still get this time
                    await asyncio.sleep(POLL_S)
                moments.append(await moment_of(self._db, time_of(ts), datetime.fromisoformat(time_of(ts))))
            else:
                moments.append(await moment_of(self._db, str(ts), ts))
        return moments

    async def _faults(self, follower: Follower, server: S3Server | None) -> None:
        pause_s = self._options.seconds / (3 * self._options.kills + 1)
        for _ in range(self._options.kills):
            await self._damage.change_regions()
            await asyncio.sleep(self._random.uniform(0.5, 1.5) * pause_s)
            self._phase = "follower"
            self._log("kill the follower")
            await asyncio.to_thread(follower.restart)
            await self._catch_up(follower)
            if server is not None:
                self._log("kill the S3 server")
                await asyncio.to_thread(server.restart)
                await self._catch_up(follower)
            await asyncio.sleep(LAG_S_MAX / 2)
            self._phase = "steady"
            await asyncio.sleep(self._random.uniform(0.5, 1.5) * pause_s)
            self._phase = "node"
            await self._damage.hurt("kill leader")
            await asyncio.sleep(LAG_S_MAX)
            self._phase = "steady"
        self.report.faults = {**self._damage.done, "kill follower": self._options.kills}
        if server is not None:
            self.report.faults["kill S3 server"] = self._options.kills

    async def _catch_up(self, follower: Follower) -> None:
        began, limit_s = time.monotonic(), S3_CATCH_UP_S_MAX if self._options.s3 else CATCH_UP_S_MAX
        # A follower that has not opened the backup yet has no base, and does not know its lag.
        while (await self._lag_s(follower) or LAG_S_MAX) >= LAG_S_MAX or not await self._has_base(follower):
            if time.monotonic() > began + limit_s:
                self.report.findings.append(f"the follower has not caught up in {limit_s:g} s")
                break
        self.report.catch_up_s_max = max(self.report.catch_up_s_max, time.monotonic() - began)

    async def _has_base(self, follower: Follower) -> bool:
        return bool(await asyncio.to_thread(follower.metric, "nokv_backup_restorable"))

    async def _lag_s(self, follower: Follower) -> float | None:
        await asyncio.sleep(POLL_S)
        return await asyncio.to_thread(follower.metric, "nokv_backup_lag_seconds")

    async def _measure_lag(self, follower: Follower) -> None:
        report = self.report
        while True:
            lag_s = await self._lag_s(follower) or 0.0
            if self._phase == "steady":
                report.lag_s_max = max(report.lag_s_max, lag_s)
            elif self._phase == "node":
                report.lag_s_max_without_a_node = max(report.lag_s_max_without_a_node, lag_s)


def _account(number: int) -> bytes:
    return b"bank/%06d" % number


async def moment_of(db: nokv.AsyncClient, text: str, at: int | datetime | None) -> Moment:
    """Read all keys of a cluster at a moment."""
    digests, total = dict[bytes, bytes](), 0
    async with db.snapshot(at=at) as snapshot:
        async for pair in snapshot.scan():
            name = b"data/" if pair.key.startswith(b"data/") else pair.key
            content = b"%d %d " % (len(pair.key), bool(pair.expire_ms)) + pair.key + pair.value
            digests[name] = sha256(digests.get(name, b"") + content).digest()
            total += int(pair.value) if pair.key.startswith(b"bank/") else 0
    return Moment(text, digests, total)


def nokv_node(*arguments: object) -> str:
    """Run a command and return its output. Raises ClusterError if it fails."""
    done = subprocess.run([*NOKV_NODE, *map(str, arguments)], capture_output=True, text=True, timeout=COMMAND_S)
    if done.returncode:
        raise ClusterError(f"nokv-node {arguments} ended with {done.returncode}: {done.stderr}")
    return done.stdout


async def _back_up(
    cluster: LocalCluster, place: Place, server: S3Server | None, options: Options, log: Log
) -> tuple[Report, list[Moment]]:
    async with nokv.AsyncClient(cluster.url, timeout=30) as db:
        run = Run(cluster, db, options, log)
        await run.prepare()
        with closing(PortLease(1)) as lease:
            follower = Follower(cluster.url, place, lease.ports[0])
            try:
                moments = await run.follow(follower, server)
                if server is not None:
                    await asyncio.to_thread(nokv_node, "backup", *place, "--prune", moments[0].text)
                    log(await asyncio.to_thread(nokv_node, "backup", *place, "--status"))
                if code := await asyncio.to_thread(follower.stop):
                    run.report.findings.append(f"the follower ended with exit code {code}")
            finally:
                follower.kill()
    return run.report, moments


async def _restore(url: str, place: Place, moments: list[Moment], report: Report, total: int) -> None:
    async with nokv.AsyncClient(url, timeout=30) as db:
        for number, moment in enumerate(moments):
            if number == len(moments) // 2:
                await asyncio.to_thread(nokv_node, "backup", *place, "--prune", moment.text)
            await asyncio.to_thread(nokv_node, "restore", *place, "--at", moment.text, "--replace", "--url", url)
            if (restored := await moment_of(db, moment.text, None)) == moment and moment.total == total:
                report.equal_restores += 1
            else:
                keys = sorted({key for key, _digest in moment.digests.items() ^ restored.digests.items()})
                report.findings.append(f"at {moment.text}, the total is {restored.total}, and these differ: {keys[:9]}")


def run(options: Options, log: Log) -> Report:
    """Run the program."""
    with TemporaryDirectory(prefix="nokv-backup-") as directory, s3_server() if options.s3 else nullcontext() as server:
        place: Place = (directory,)
        if server is not None:
            (key_file := Path(directory, "key")).write_text(secrets.token_hex())
            place = (f"s3://{BUCKET}/live", f"--encryption-key-file={key_file}")
        with LocalCluster(nodes=3, workers=2, fixed_layout=False) as cluster:
            report, moments = uvloop.run(_back_up(cluster, place, server, options, log))
            report.findings += cluster.complaints()
        if len(spans := json.loads(nokv_node("backup", *place, "--verify", "--json"))["spans"]) != 1:
            report.findings.append(f"the backup has gaps: {spans}")
        log("restore")
        with LocalCluster(nodes=1, workers=1, fixed_layout=False) as target:
            uvloop.run(_restore(target.url, place, moments, report, options.accounts * BALANCE))
    if options.s3:
        return report
    if report.lag_s_max >= LAG_S_MAX:
        report.findings.append(f"the lag reached {report.lag_s_max:.2f} s")
    if report.lag_s_max_without_a_node >= LAG_S_MAX + report.standstill_s_max:
        report.findings.append(f"the lag reached {report.lag_s_max_without_a_node:.2f} s while a node was down")
    return report


PROGRAM: Final = Program(
    "nokv.point-in-time.v1",
    Options,
    run,
    __doc__,
    {"kills": {"help": "of the follower, and as many of a node"}, "keys": {"help": "besides those of the bank"}},
)
