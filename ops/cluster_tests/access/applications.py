"""Two applications share three nodes with two routers each. One runs a bank, and the other tries the bank's keys.

Meanwhile regions are split, routers and a manifest process are killed, and a node joins. Then a right is withdrawn,
once while all nodes run and once while a node is down. The run passes if the bank's total never changes, none of its
calls fails, no call of the intruder succeeds, it sees no boundary of the bank, and the withdrawal applies within 3 s.
"""

import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Final

from msgspec import Struct

import nokv
from nokv.node.admin import AdminClient, AdminError, AdminRequest
from nokv.proto.access import is_denial
from nokv.proto.control import RoutesReply, RoutesRequest
from nokv.proto.frame import Kind, encode_body
from nokv.testing.cluster import LocalCluster
from nokv.testing.local_node import LocalNode
from nokv.testing.users import Users
from ops.cluster_tests.program import Log, Program

BANK: Final = b"bank/"
OTHER: Final = b"other/"
BALANCE: Final = 100
WITHDRAWAL_S_MAX: Final = 3.0
PAUSE_S: Final = 0.01
CALL_S: Final = 60.0


class Options(Struct, frozen=True):
    """Options of a run."""

    seconds: float = 20.0
    accounts: int = 40


class Report(Struct):
    """The result of a run. `withdrawal_s`: from the start of the change until every node has refused the user."""

    transfers: int = 0
    refusals: int = 0
    own_writes: int = 0
    withdrawal_s: float = 0.0
    faults: list[str] = []

    @property
    def passed(self) -> bool:
        """Whether both applications have worked, and nothing was wrong."""
        worked = min(self.transfers, self.refusals, self.own_writes) > 0
        return worked and not self.faults and self.withdrawal_s <= WITHDRAWAL_S_MAX


def run_bank(url: str, accounts: list[bytes], stop: threading.Event, report: Report) -> None:
    """Transfer money and check the total."""
    random = Random(1)

    def transfer(tx: nokv.Txn) -> None:
        for key, amount in zip(random.sample(accounts, 2), (-1, 1), strict=True):
            tx.put(key, b"%d" % (int(tx.get(key) or b"") + amount))

    with nokv.Client(url, timeout=CALL_S, txn_timeout=CALL_S) as db:
        while not stop.wait(PAUSE_S):
            try:
                db.run(transfer)
                report.transfers += 1
                if (total := sum(int(pair.value) for pair in db.scan(prefix=BANK))) != BALANCE * len(accounts):
                    report.faults.append(f"the total of the bank is {total}")
            except nokv.NokvError as error:
                report.faults.append(f"a call of the bank has failed: {error!r}")


def run_intruder(url: str, accounts: list[bytes], stop: threading.Event, report: Report) -> None:
    """Use the own keys, and try those of the bank."""
    random = Random(2)
    with nokv.Client(url, timeout=CALL_S, txn_timeout=CALL_S) as db:
        attempts: dict[str, Callable[[bytes], object]] = {
            "get": db.get,
            "put": lambda key: db.put(key, b"0"),
            "add": lambda key: db.add(key, 1),
            "scan": lambda key: list(db.scan(key)),
            "delete_range": lambda key: db.delete_range(key, OTHER),
            "transaction": lambda key: db.put_many({key: b"0", OTHER + b"both": b"0"}),
            "resolve": lambda key: db.locks.resolve([key], db.now(), 0),
            "status": lambda key: db.locks.status(key, db.now()),
            "split": db.cluster.split,
        }
        while not stop.wait(PAUSE_S):
            name = random.choice(list(attempts))
            try:
                db.put(OTHER + b"%d" % random.randrange(10), b"v")
                report.own_writes += 1
                if any(route.region.start.startswith(BANK) for route in db.cluster.regions()):
                    report.faults.append("the intruder sees a boundary of the bank")
                with suppress(nokv.PermissionDeniedError):
                    attempts[name](random.choice(accounts))
                    report.faults.append(f"the intruder's {name} has succeeded")
                report.refusals += 1
            except nokv.NokvError as error:
                if not isinstance(error.__cause__, nokv.PermissionDeniedError):  # after an answer was lost
                    report.faults.append(f"a call of the intruder has failed: {error!r}")


def outcome_at(admin: AdminClient, node: LocalNode, *, timeout_ms: int = 200) -> str:
    """What a node does with a request of the user of `admin`: "served", "denied" or "silent"."""
    try:
        admin.request(
            AdminRequest(node.address, Kind.ROUTES, encode_body(RoutesRequest())), RoutesReply, timeout_ms=timeout_ms
        )
    except AdminError as error:
        return "denied" if is_denial(error.detail) else "silent"
    return "served"


def disturb(cluster: LocalCluster, users: Users, accounts: list[bytes], seconds: float, log: Log) -> None:
    """Change the regions and the nodes, with pauses that add up to `seconds`."""
    first, second, third = cluster.nodes
    steps: dict[str, Callable[[], object]] = {
        "split": lambda: users.admin.cluster.split(accounts[len(accounts) // 3], OTHER + b"5"),
        "kill a router": lambda: second.signal_child("router", signal.SIGKILL),
        "split again": lambda: users.admin.cluster.split(accounts[-2]),
        "kill a manifest process": lambda: third.signal_child("manifest", signal.SIGKILL),
        "kill the other router": lambda: first.signal_child("router", signal.SIGKILL, 1),
        "add a node": cluster.join,
    }
    for name, step in steps.items():
        time.sleep(seconds / len(steps))
        log(name)
        step()
    cluster.wait_ready()


def withdraw(cluster: LocalCluster, users: Users, report: Report) -> None:
    """Take the role from a user, and measure the time until all nodes refuse it."""
    with AdminClient(users.keys["other"]) as other:
        began = time.monotonic()
        users.admin.access.change_user("other", remove_roles=["other"])
        for node in cluster.nodes:
            while outcome_at(other, node, timeout_ms=1000) != "denied" and time.monotonic() - began < CALL_S:
                time.sleep(PAUSE_S)
        report.withdrawal_s = round(time.monotonic() - began, 3)


def withdraw_while_down(cluster: LocalCluster, users: Users, report: Report) -> None:
    """A node that has missed a withdrawal must not serve the user when it returns."""
    node = cluster.nodes[2]
    node.stop()
    users.admin.access.change_user("bank", remove_roles=["bank"])
    node.start()
    ends = time.monotonic() + CALL_S
    with AdminClient(users.keys["bank"]) as bank:
        while (outcome := outcome_at(bank, node)) == "silent" and time.monotonic() < ends:
            time.sleep(PAUSE_S)
    if outcome != "denied":
        report.faults.append(f"a node that has missed a withdrawal: the user's request was {outcome}")


def run(options: Options, *, log: Log) -> Report:
    """Run both applications on a new cluster."""
    report, stop = Report(), threading.Event()
    accounts = [BANK + b"%05d" % number for number in range(options.accounts)]
    cluster = LocalCluster(nodes=3, workers=1, regions=1, curve=True, settings={"node.routers": 2})
    with cluster, Users(cluster) as users:
        users.admin.put_many(dict.fromkeys(accounts, b"%d" % BALANCE))
        programs = {run_bank: users.add("bank", write=[BANK]), run_intruder: users.add("other", write=[OTHER])}
        threads = [threading.Thread(target=one, args=(url, accounts, stop, report)) for one, url in programs.items()]
        for thread in threads:
            thread.start()
        try:
            disturb(cluster, users, accounts, options.seconds, log)
        finally:
            stop.set()
            for thread in threads:
                thread.join()
        withdraw(cluster, users, report)
        withdraw_while_down(cluster, users, report)
        logs = "".join(node.log_path.read_text() for node in cluster.nodes)
        lines = ("user other may not read the key", "user admin requests SPLIT_REGION", "user admin changed user bank")
        report.faults += [f"no log has: {line}" for line in lines if line not in logs] + cluster.complaints()
    return report


PROGRAM: Final = Program("nokv.access.v1", Options, run, __doc__, {"seconds": {"help": "time between all faults"}})
