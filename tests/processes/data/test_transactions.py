"""Transactions on a real cluster: over several regions, with conflicts, dying clients and lost replies."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from functools import partial

import pytest

import nokv
from nokv.client.connections.connection import Connection, Endpoint, Listener
from nokv.client.connections.zmq_socket import ZmqConnection
from nokv.proto.frame import Kind, split
from nokv.proto.kv import PLAIN_KINDS
from nokv.testing.cluster import LocalCluster
from nokv.testing.lost_writes.writers import key_of

pytestmark = [
    pytest.mark.processes,
    pytest.mark.soak,
    pytest.mark.timeout(180),
    pytest.mark.xdist_group("transactions"),
]

TIMEOUTS = {"timeout": 30.0, "txn_timeout": 60.0, "connect_timeout": 20.0}
CLIENTS = 12
COUNT_EACH = 20


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """Three nodes, three regions."""
    with LocalCluster(nodes=3, workers=1, regions=3) as cluster:
        yield cluster
        assert cluster.complaints() == []


def keys_in_all_regions(cluster: LocalCluster, name: bytes) -> list[bytes]:
    """One key of each region, in key order."""
    return [route.region.start + b"!" + name for route in cluster.routes()]


async def put_all(tx: nokv.AsyncTxn, keys: list[bytes], value: bytes) -> None:
    for key in keys:
        await tx.put(key, value)


async def test_a_transaction_commits_in_three_regions(cluster: LocalCluster) -> None:
    keys = keys_in_all_regions(cluster, b"three")
    async with nokv.AsyncClient(cluster.url, **TIMEOUTS) as db:
        async with db.begin() as tx:
            await put_all(tx, keys, b"1")
        assert tx.commit_ts is not None
        assert await db.get_many(keys) == dict.fromkeys(keys, b"1")
        async with db.snapshot(tx.commit_ts - 1) as before, db.snapshot(tx.commit_ts) as after:
            assert await before.get_many(keys) == {}
            assert await after.get_many(keys) == dict.fromkeys(keys, b"1")
        async with db.begin() as tx:
            await tx.delete_many(keys[:2])
            await tx.put(keys[2], b"2")
        assert await db.get_many(keys) == {keys[2]: b"2"}
        with pytest.raises(nokv.ConflictError):
            async with db.begin() as tx:
                await put_all(tx, keys, b"3")
                await db.put(keys[1], b"first")
        assert await db.get_many(keys) == {keys[1]: b"first", keys[2]: b"2"}


def test_the_blocking_client_runs_transactions(cluster: LocalCluster) -> None:
    keys = keys_in_all_regions(cluster, b"blocking")

    @nokv.transactional
    def double(tx: nokv.Txn) -> int:
        total = sum(int(value) for value in tx.get_many(keys).values())
        for key in keys:
            tx.put(key, b"%d" % (2 * int(tx.get(key, b"0"))))
        return total

    with nokv.Client(cluster.url, **TIMEOUTS) as db:
        db.put_many(dict.fromkeys(keys, b"1"))
        assert double(db) == 3
        assert double(db) == 6
        with db.begin() as tx:
            assert [pair.value for key in keys for pair in tx.scan(prefix=key)] == [b"4"] * 3
        assert tx.outcome == "committed"


@pytest.mark.parametrize("locked", [False, True])
@pytest.mark.parametrize("over", ["one region", "two regions"])
async def test_write_skew_is_prevented_by_locking_the_keys_read(cluster: LocalCluster, over: str, locked: bool) -> None:
    """Snapshot isolation lets both doctors leave their shift. If each transaction locks what it has read, one is
    refused."""
    name = b"skew/%s/%d" % (over.encode(), locked)
    keys = keys_in_all_regions(cluster, name)
    pair = keys[:2] if over == "two regions" else [keys[0] + b"1", keys[0] + b"2"]

    async def leave(tx: nokv.AsyncTxn, who: bytes) -> bool:
        on_call = [await tx.get(key, for_update=locked) for key in pair]
        await both_have_read.wait()
        if on_call.count(b"on") < 2:
            return False
        await tx.put(who, b"off")
        return True

    both_have_read = asyncio.Barrier(2)
    async with nokv.AsyncClient(cluster.url, **TIMEOUTS) as db:
        await db.put_many(dict.fromkeys(pair, b"on"))

        async def one(who: bytes) -> bool:
            try:
                async with db.begin(isolation="snapshot") as tx:
                    return await leave(tx, who)
            except nokv.ConflictError, nokv.LockedError:
                return False

        left = await asyncio.gather(*(one(who) for who in pair))
        assert sum(left) <= 1 if locked else sum(left) == 2
        assert list((await db.get_many(pair)).values()).count(b"off") == sum(left)


@pytest.mark.parametrize("how", ["run", "add"])
async def test_a_counter_equals_the_increments_of_many_clients(cluster: LocalCluster, how: str) -> None:
    """The counter is incremented by transactions and by `add`."""
    key = b"counter/" + how.encode()

    async def increment(tx: nokv.AsyncTxn) -> None:
        await tx.put(key, b"%d" % (int(await tx.get(key, b"0")) + 1))

    async def client() -> None:
        async with nokv.AsyncClient(cluster.url, **TIMEOUTS) as db:
            for _ in range(COUNT_EACH):
                await (db.run(increment) if how == "run" else db.add(key))

    await asyncio.gather(*(client() for _ in range(CLIENTS)))
    async with nokv.AsyncClient(cluster.url, **TIMEOUTS) as db:
        assert await db.get(key) == b"%d" % (CLIENTS * COUNT_EACH)


# ---- clients that die -----------------------------------------------------------------------------------------------

DIES = """
import asyncio, os, signal, sys
import nokv
from nokv.client._async.transactions.background_commits import BackgroundCommits
from nokv.commits.machine import CommitMachine
from nokv.proto import coordination

coordination.KEYS_MAX = 0  # the client drives the commit, as for a large transaction

def die(*_):
    os.kill(os.getpid(), signal.SIGKILL)

url, where, *keys = sys.argv[1:]
if where == "before the decision":
    CommitMachine.last_request = die
else:
    BackgroundCommits.clean_up = die

async def main():
    async with nokv.AsyncClient(url, timeout=30.0, txn_timeout=60.0, connect_timeout=20.0) as db:
        async with db.begin() as tx:
            for key in keys:
                await tx.put(bytes.fromhex(key), b"last words")

asyncio.run(main())
"""


@pytest.mark.parametrize("where", ["before the decision", "after the decision"])
async def test_the_transaction_of_a_client_killed_during_commit_is_completed_or_rolled_back(
    cluster: LocalCluster, where: str
) -> None:
    """The next client that meets its locks does this, depending on the state of the primary key."""
    keys = keys_in_all_regions(cluster, b"killed " + where.encode())
    command = [sys.executable, "-c", DIES, cluster.url, where, *(key.hex() for key in keys)]
    died = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=60, check=False)
    assert died.returncode == -9, died.stderr
    async with nokv.AsyncClient(cluster.url, **TIMEOUTS) as db:
        found = await db.get_many(reversed(keys))
        assert found == (dict.fromkeys(reversed(keys), b"last words") if where == "after the decision" else {})
        await db.run(put_all, keys, b"next")
        assert await db.get_many(keys) == dict.fromkeys(keys, b"next")


async def test_a_put_succeeds_after_the_lock_of_a_dead_client_has_expired(cluster: LocalCluster) -> None:
    """The put finds out the state of the transaction, rolls it back and writes, within its own timeout."""
    keys = keys_in_all_regions(cluster, b"orphan")
    command = [sys.executable, "-c", DIES, cluster.url, "before the decision", *(key.hex() for key in keys)]
    died = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=60, check=False)
    assert died.returncode == -9, died.stderr
    async with nokv.AsyncClient(cluster.url, **TIMEOUTS) as db:
        for key in keys:
            await db.put(key, b"set")
        assert await db.get_many(keys) == dict.fromkeys(keys, b"set")


# ---- answers that are lost ------------------------------------------------------------------------------------------


class LossyConnections:
    """Connections that lose the first `count` replies to requests of some kinds."""

    def __init__(self, kinds: set[Kind], count: int) -> None:
        self.kinds = kinds
        self.left = count
        self.lost = 0
        self.ids: set[int] = set()

    def __call__(self, endpoint: Endpoint, listener: Listener) -> Connection:
        dial = partial(ZmqConnection, asyncio.get_running_loop(), 20.0, None)
        return _LossySender(self, dial(endpoint, _LossyReceiver(self, listener)))


class _LossySender:
    def __init__(self, lossy: LossyConnections, connection: Connection) -> None:
        self._lossy = lossy
        self._connection = connection

    def send(self, message: bytes) -> bool:
        self._lossy.ids |= {
            frame.request_id for frame in split(message) if PLAIN_KINDS.get(frame.kind, frame.kind) in self._lossy.kinds
        }
        return self._connection.send(message)

    def close(self) -> None:
        self._connection.close()


class _LossyReceiver:
    def __init__(self, lossy: LossyConnections, listener: Listener) -> None:
        self._lossy = lossy
        self._listener = listener

    def received(self, message: bytes) -> None:
        lossy = self._lossy
        if lossy.left and any(frame.request_id in lossy.ids for frame in split(message)):
            lossy.left -= 1
            lossy.lost += 1
            return
        self._listener.received(message)

    def writable(self) -> None:
        self._listener.writable()

    def lost(self, reason: str, *, refused_key: bool = False) -> None:
        self._listener.lost(reason, refused_key=refused_key)


def make_client_send(kind: Kind, monkeypatch: pytest.MonkeyPatch) -> None:
    """Choose the protocol by the limits of a commit's size. A leader coordinates a small commit. In a larger one, a
    conditional write decides, and its leader commits the rest. In the largest, the client commits the rest."""
    if kind is not Kind.KV_COORDINATED:
        monkeypatch.setattr("nokv.proto.coordination.KEYS_MAX", 0)
    if kind not in (Kind.KV_COORDINATED, Kind.KV_CONDITIONAL_WRITE):
        monkeypatch.setattr("nokv.proto.kv.SECONDARIES_MAX", 0)


DECIDING = [Kind.KV_ONE_PHASE, Kind.KV_CONDITIONAL_WRITE, Kind.KV_COORDINATED]


@pytest.mark.pure_python
@pytest.mark.parametrize("over", ["one region", "all regions"])
@pytest.mark.parametrize("kind", [*DECIDING, Kind.KV_PREWRITE, Kind.KV_COMMIT])
async def test_a_commit_whose_reply_is_lost_takes_effect_once(
    cluster: LocalCluster, over: str, kind: Kind, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client finds the commit in the record of the primary key."""
    make_client_send(kind, monkeypatch)
    keys = keys_in_all_regions(cluster, b"lost %d" % kind)
    if over == "one region":
        keys = [keys[0] + b"1", keys[0] + b"2"]
    lossy = LossyConnections({kind}, 1)
    async with nokv.AsyncClient(cluster.url, dial=lossy, **TIMEOUTS) as db:
        async with db.begin() as tx:
            await put_all(tx, keys, b"v")
        assert tx.outcome == "committed"
        assert tx.commit_ts is not None
        async with db.snapshot(tx.commit_ts) as snapshot:
            assert await snapshot.get_many(keys) == dict.fromkeys(keys, b"v")
        async with db.snapshot(tx.commit_ts - 1) as snapshot:
            assert await snapshot.get_many(keys) == {}
    assert lossy.lost == (over == "all regions" or kind is Kind.KV_ONE_PHASE)


@pytest.mark.pure_python
@pytest.mark.parametrize("kind", DECIDING)
async def test_an_unknown_outcome_can_be_found_out_later(
    cluster: LocalCluster, kind: Kind, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_client_send(kind, monkeypatch)
    keys = keys_in_all_regions(cluster, b"unknown %d" % kind)
    lossy = LossyConnections({kind}, 1000)
    async with nokv.AsyncClient(cluster.url, dial=lossy, **TIMEOUTS) as db:
        with pytest.raises(nokv.AsyncCommitUnknownError) as caught:
            async with db.begin(timeout=4.0) as tx:
                await put_all(tx, keys, b"v")
        assert tx.outcome == "unknown"
        assert lossy.lost > 0
        commit_ts = await caught.value.resolve()
        assert commit_ts is not None
        assert commit_ts > tx.start_ts
        assert await db.get_many(keys) == dict.fromkeys(keys, b"v")


# ---- figures --------------------------------------------------------------------------------------------------------


def test_the_benchmark_of_transactions_runs(cluster: LocalCluster) -> None:
    """The workload commits and prints its rate. Whether the rate is good can only be measured on an idle machine."""
    command = [sys.executable, "-m", "nokv.cli.node", "bench", "--url", cluster.url, "--workload", "txn"]
    options = ["--duration", "1.5", "--warmup", "1.5", "--clients", "8", "--keys", "1000"]
    done = subprocess.run([*command, *options], capture_output=True, text=True, timeout=120, check=False)
    assert "txn/s, each of two keys in two regions" in done.stdout, done.stderr
    assert done.returncode in (0, 3), done.stderr
    assert "FAILED" not in done.stdout, done.stdout
    if "keys of this run were not deleted" not in done.stderr:
        with nokv.Client(cluster.url, timeout=30.0) as db:
            assert db.get_many(map(key_of, range(1000))) == {}, "it removes its keys"
