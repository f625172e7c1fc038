"""Two applications share a node with access rights. Each can use its own keys with all parts of the client, and can
neither read, change nor block the keys of the other."""

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import msgspec
import pytest

import nokv
from nokv.backup.dump import back_up
from nokv.backup.errors import BackupRefusedError
from nokv.backup.files import Directory
from nokv.backup.restore import restore
from nokv.backup.selection import Selection
from nokv.backup.setup import SETUP_NAME
from nokv.cli import data
from nokv.cli import node as node_cli
from nokv.cli.cluster.ctl import holds
from nokv.cli.common import entry
from nokv.cli.common.reach import Reach
from nokv.cli.top.poll import take_sample
from nokv.cli.top.rows import compare
from nokv.proto import kv
from nokv.proto.access import is_denial
from nokv.proto.control import HoldSafePointRequest, RoutesRequest, StatusRequest
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import GROUP_ZERO, Ts, ts_of
from nokv.proto.placement.scheduling import OperationsRequest
from nokv.recipes import Lock, Queue
from nokv.runtime.exit_codes import EXIT_DENIED
from nokv.testing import AsyncMemoryClient
from nokv.testing.cluster import LocalCluster
from nokv.testing.users import Users
from tests.cli.backup.following import following, state_at
from tests.processes.raw import RawClient
from tests.processes.waiting import region_at, wait_until
from tests.server.access.samples import CLIENT_KINDS, FOR_APPLICATIONS, bodies_of

pytestmark = [pytest.mark.processes, pytest.mark.timeout(120), pytest.mark.xdist_group("access")]

BOUNDARIES = (b"a/m", b"b/secret-1", b"b/secret-2", b"c/secret")
"""The second region has keys of both applications."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(nodes=1, workers=1, regions=1, curve=True, http=True) as made:
        yield made
        assert not made.complaints()


@pytest.fixture(scope="module")
def users(cluster: LocalCluster) -> Iterator[Users]:
    with Users(cluster) as made:
        made.admin.cluster.split(*BOUNDARIES)
        made.add("a", write=[b"a/", b"_table/a."])
        made.add("b", write=[b"b/"])
        made.add("reader", read=[b"a/"])
        made.add("monitor", monitor=True)
        wait_until(lambda: len(cluster.routes()) == len(BOUNDARIES) + 1, "the directory to list all regions")
        yield made


def raw(users: Users, name: str) -> RawClient:
    address = users.cluster.nodes[0].address
    return RawClient(address.host_port, server_key=address.server_key, keys=users.keys[name])


def leave_locks(users: Users, name: str, primary: bytes, *others: bytes, start_ts: int = 0) -> Ts:
    """Prewrite like a client that then dies. The locks expire after 200 ms."""
    with raw(users, name) as client:
        ts = Ts(start_ts) or client.timestamp()
        for key in (primary, *others):
            region, put = region_at(users.cluster, key), kv.Mutation(kv.MutationOp.PUT, key, b"new")
            request = kv.PrewriteRequest(region.epoch, (put,), primary, ts, 200, txn_size=1000)
            assert client.ask(Kind.KV_PREWRITE, region.id, encode_body(request)).body == encode_body(kv.PrewriteReply())
    return ts


def commit(users: Users, name: str, key: bytes, start_ts: Ts) -> None:
    with raw(users, name) as client:
        region = region_at(users.cluster, key)
        request = kv.CommitRequest(region.epoch, (key,), start_ts, client.timestamp())
        assert client.ask(Kind.KV_COMMIT, region.id, encode_body(request)).kind == Kind.OK


def test_the_node_refuses_every_kind_of_request_without_the_right(users: Users) -> None:
    region = region_at(users.cluster, b"b/1")
    with raw(users, "a") as client:
        for kind in set(CLIENT_KINDS) - FOR_APPLICATIONS:
            for body in bodies_of(kind, b"b/1"):
                assert all(is_denial(client.refusal(kind, at, body)) for at in (region.id, GROUP_ZERO)), kind.name


def test_an_application_uses_its_keys_in_several_regions(users: Users) -> None:
    with nokv.Client(users.url("a")) as db, db.watch(prefix=b"a/use/") as watch:
        db.put_many({b"a/1": b"1", b"a/z": b"2", b"a/use/1": b"3"})
        assert next(watch).key == b"a/use/1"
        with db.begin(isolation="serializable") as tx:
            tx.put(b"a/1", tx.get(b"a/z") or b"")
            tx.add(b"a/z", len(list(tx.scan(prefix=b"a/use/"))))
        assert [pair.value for pair in db.scan(prefix=b"a/", reverse=True)] == [b"3", b"3", b"2"]
        assert db.loader((b"a/load/%05d" % number, b"v" * 300) for number in range(1000)).run() == 1000
        with Lock(db, b"a/lock"):
            jobs = Queue(db, b"a/jobs/", value=nokv.Raw())
            jobs.put(b"job")
            job = jobs.get(timeout=10)
            assert job is not None
            with job:
                assert job.value == b"job"
        db.delete_range(prefix=b"a/")
        assert not list(db.scan(prefix=b"a/"))


def test_an_application_uses_tables_with_its_names(users: Users, capsys: pytest.CaptureFixture[str]) -> None:
    class Order(msgspec.Struct):
        id: int
        item: str

    with nokv.Client(users.url("a")) as db:
        table = nokv.Table(db, "a.orders", nokv.Json(Order), key="id", indexes={"item": nokv.Index("item")})
        table.create()
        table.insert(Order(1, "tea"))
        assert list(table.find("item", "tea")) == [Order(1, "tea")]
        nokv.Table(users.admin, "a0.foreign", nokv.Json(Order), key="id").create()
        for command in ("list", "check"):
            assert entry.run(data.data, "nokv", ["table", command, "--url", users.url("a")]) == 0
            printed = capsys.readouterr().out
            assert ("a.orders" in printed, "foreign" in printed) == (True, False)
        nokv.Table(users.admin, "a0.foreign", nokv.Json(Order), key="id").drop()
        table.drop()
        with pytest.raises(nokv.PermissionDeniedError):
            nokv.Table(db, "b.orders", nokv.Json(Order), key="id").create()


def test_an_application_exports_and_imports_its_prefix(users: Users, tmp_path: Path) -> None:
    url, file = ["--url", users.url("a")], str(tmp_path / "a.jsonl")
    with nokv.Client(users.url("a")) as db:
        db.put(b"a/exported", b"1")
        assert entry.run(data.data, "nokv", ["export", "--prefix", "a/", file, *url]) == 0
        db.delete(b"a/exported")
        assert entry.run(data.data, "nokv", ["import", file, *url]) == 0
        assert db.get(b"a/exported") == b"1"
        Path(file).write_text("".join(f'{{"key": "{key}", "value": "2"}}\n' for key in ("a/exported", "b/", "a/after")))
        assert entry.run(data.data, "nokv", ["import", file, *url]) == EXIT_DENIED
        assert db.get_many([b"a/exported", b"a/after"]) == {b"a/exported": b"2"}


def test_an_application_backs_up_and_restores_its_prefix(users: Users, tmp_path: Path) -> None:
    def run(name: str, *arguments: object) -> int:
        return entry.run(node_cli.node, "nokv-node", [*map(str, arguments), "--url", users.url(name)])

    full, more = tmp_path / "full", tmp_path / "more"
    with nokv.Client(users.url("a")) as db:
        db.put(b"a/backup", b"1")
        assert run("reader", "backup", full) == EXIT_DENIED
        assert run("reader", "backup", full, "--prefix", "a/") == 0
        db.put(b"a/z-backup", b"2")
        assert run("reader", "backup", more, "--prefix", "a/z", "--since", full) != 0
        assert run("reader", "backup", more, "--prefix", "a/", "--since", full) == 0
        saved = list(db.scan(prefix=b"a/"))
        db.put_many({b"a/backup": b"changed", b"a/new": b"3"})
        assert run("reader", "restore", more, "--replace", "--dry-run") == EXIT_DENIED
        assert run("a", "restore", more, "--replace") == 0
        assert list(db.scan(prefix=b"a/")) == saved
        assert run("a", "backup", tmp_path / "two", "--prefix", "a/", "--prefix", "_table/a.") == 0
        assert run("a", "restore", tmp_path / "two", "--replace") == 0
    users.admin.put(b"b/kept", b"4")
    run("admin", "restore", more, "--replace")
    assert users.admin.get(b"b/kept") == b"4"
    users.admin.delete(b"b/kept")


def test_a_backup_of_protected_keys_is_private_and_its_restore_needs_access_control(
    users: Users, tmp_path: Path
) -> None:
    async def check() -> None:
        async with nokv.AsyncClient(users.url("reader")) as db:
            await back_up(db, tmp_path / "prefix", selection=Selection([b"a/"]))
        async with nokv.AsyncClient(users.url("admin")) as db, following(db, tmp_path / "live") as follower:
            await follower.until(lambda: list(tmp_path.glob(f"live/span-*/{SETUP_NAME}")))
        for path in (tmp_path / "prefix", tmp_path / "live"):
            assert path.stat().st_mode & 0o777 == 0o700
            async with AsyncMemoryClient() as target:
                with pytest.raises(BackupRefusedError, match="--without-access"):
                    await restore(target, Directory(path))

    asyncio.run(check())


@pytest.mark.soak
async def test_a_large_transaction_of_a_user_reaches_a_watch_and_a_backup(tmp_path: Path) -> None:
    pairs = {b"a/%05d" % number: bytes(1 << 20 if number < 17 else 8) for number in range(30_000)}
    with LocalCluster(nodes=1, workers=1, regions=1, curve=True) as cluster, Users(cluster) as users:
        users.admin.cluster.split(b"a/2")
        async with (
            nokv.AsyncClient(users.add("a", write=[b"a/"]), txn_timeout=60.0) as db,
            nokv.AsyncClient(users.url("admin")) as admin,
            following(admin, tmp_path / "live"),
            db.watch(prefix=b"a/") as watch,
        ):
            await db.run(nokv.AsyncTxn.put_many, pairs)
            changes = [await anext(watch) for _ in pairs]
    assert {change.key: change.value for change in changes} == pairs
    assert state_at(tmp_path / "live", None) == pairs


def test_a_refused_call_changes_nothing_and_leaves_no_lock(users: Users) -> None:
    with nokv.Client(users.url("a")) as db:
        calls = [
            lambda: db.get(b"b/1"),
            lambda: list(db.scan()),
            lambda: next(db.watch(prefix=b"b/")),
            lambda: db.put_many({b"a/0": b"x", b"b/secret-3": b"x"}),
            lambda: db.put_many({b"a/x": b"x", b"b/1": b"x"}),
            lambda: db.delete_range(prefix=b"b/"),
            lambda: db.cluster.split(b"a/x"),
            db.cluster.status,
            lambda: db.access.grant("a", admin=True),
        ]
        for call in calls:
            with pytest.raises(nokv.PermissionDeniedError, match="user a may not") as refused:
                call()
            assert (refused.value.outcome, refused.value.retryable) == ("not_applied", False)
        assert db.get_many([b"a/0", b"a/x"]) == {}


def test_a_refused_call_does_not_fail_the_calls_in_its_batch(users: Users) -> None:
    async def put_together() -> list[object]:
        async with nokv.AsyncClient(users.url("a")) as db:
            await db.get(b"a/x")
            return await asyncio.gather(
                *(db.put(key, b"1") for key in (b"a/y", b"b/1", b"a/w")), return_exceptions=True
            )

    assert [isinstance(one, nokv.PermissionDeniedError) for one in asyncio.run(put_together())] == [False, True, False]


def test_routes_and_statistics_reveal_no_foreign_key(users: Users) -> None:
    requests = {
        Kind.ROUTES: RoutesRequest(),
        Kind.STATUS: StatusRequest(True, True),
        Kind.OPERATIONS: OperationsRequest(),
    }
    for name in ("a", "monitor", "admin"):
        with raw(users, name) as client:
            seen = b"".join(client.ask(kind, GROUP_ZERO, encode_body(body)).body for kind, body in requests.items())
        assert (b"secret" in seen) == (name == "admin")
    with nokv.Client(users.url("monitor")) as db:
        assert len(db.cluster.regions()) == len(BOUNDARIES) + 1
    assert entry.run(node_cli.node, "nokv-node", ["regions", "--url", users.url("monitor")]) == 0
    for command in ("status", "stores", "doctor", "compact"):
        assert entry.run(node_cli.node, "nokv-node", [command, "--url", users.url("a")]) == EXIT_DENIED


def test_the_status_page_without_a_token_serves_only_metrics(users: Users) -> None:
    def status_of(path: str) -> int:
        try:
            with urlopen(f"http://{users.cluster.nodes[0].http_addr}{path}", timeout=10) as reply:
                return int(reply.status)
        except HTTPError as error:
            error.close()
            return error.code

    wait_until(lambda: status_of("/api/v1/regions") == 403, "the page to learn of the rights")
    wait_until(lambda: status_of("/api/v1/self-without-keys") == 403, "the health to need a token, too")
    assert [status_of(path) for path in ("/api/v1/self", "/api/v1/stream", "/metrics", "/livez")] == [
        403,
        403,
        200,
        200,
    ]


def test_a_client_finds_the_regions_of_a_prefix_that_it_is_granted_later(users: Users) -> None:
    users.admin.put_many({b"b/1": b"1", b"b/secret-3": b"2", b"d": b"3"})
    users.add("late", read=[b"a/"])
    with nokv.Client(users.url("late")) as db:
        db.get(b"a/1")
        users.admin.access.grant("late", read=[b""])
        assert [pair.value for pair in db.scan(b"b/")] == [b"1", b"2", b"3"]


@pytest.mark.parametrize("name", ["a", "reader"])
def test_a_user_gets_past_an_abandoned_lock_with_a_foreign_primary(users: Users, name: str) -> None:
    key, primary = b"a/left-" + name.encode(), b"b/secret-" + name.encode()
    commit(users, "admin", primary, leave_locks(users, "admin", primary, key))
    with nokv.Client(users.url(name), timeout=30) as db:
        assert db.get(key) == b"new"


def test_a_transaction_with_the_start_ts_of_another_user_does_not_decide_that_users_transaction(users: Users) -> None:
    start_ts = leave_locks(users, "b", b"b/secret-1x", b"b/0")
    leave_locks(users, "a", b"a/copy", b"a/z-copy", start_ts=start_ts)
    commit(users, "a", b"a/copy", start_ts)
    assert users.admin.get(b"a/z-copy") == b"new"
    assert users.admin.get(b"b/0") is None


def test_a_read_in_the_future_does_not_hide_the_writes_of_others(users: Users) -> None:
    region = region_at(users.cluster, b"a/z")
    with raw(users, "reader") as client:
        request = kv.GetRequest(region.epoch, b"a/z", Ts(client.timestamp() + ts_of(50_000)))
        assert "is in the future" in str(client.refusal(Kind.KV_GET, region.id, encode_body(request)))


def test_a_user_cannot_release_the_hold_of_another(users: Users) -> None:
    with raw(users, "a") as holder, raw(users, "b") as other:
        for client, ts in ((holder, holder.timestamp()), (other, Ts(0))):
            request = HoldSafePointRequest("backup", ts, 60_000)
            assert client.ask(Kind.HOLD_SAFE_POINT, GROUP_ZERO, encode_body(request)).kind == Kind.OK
    assert users.cluster.status(users.cluster.nodes[0]).node.gc.holders >= 1


def test_a_withdrawal_ends_calls_and_watches_of_open_connections_and_is_logged(users: Users) -> None:
    users.add("leaver", write=[b"a/"])
    with nokv.Client(users.url("leaver")) as db, db.watch(prefix=b"a/left/") as watch:
        db.get(b"a/1")
        users.admin.access.remove_user("leaver")
        users.admin.put(b"a/left/1", b"1")
        with pytest.raises(nokv.PermissionDeniedError, match="withdrawn"):
            db.get(b"a/1")
        with pytest.raises(nokv.PermissionDeniedError):
            next(watch)
    with nokv.Client(users.url("leaver")) as db, pytest.raises(nokv.AuthError):
        db.get(b"a/1")
    log = users.cluster.nodes[0].log_path
    for line in (
        "user admin removed user leaver",
        "refused KV_GET: key ",
        "user admin requests SPLIT_REGION in region 1: SplitRequest(",
    ):
        wait_until(lambda line=line: line in log.read_text(), line)


def test_a_user_cannot_get_the_key_of_a_node_or_a_password_instead_of_its_hash(users: Users) -> None:
    access, key = users.admin.access, users.cluster.nodes[0].address.server_key
    before = access.policy()
    for call in (lambda: access.add_user("node", keys=[key]), lambda: access.change_user("a", add_keys=[key])):
        with pytest.raises(nokv.UsageError, match="that of node 1"):
            call()
    with pytest.raises(nokv.UsageError, match="no scrypt hash"):
        access.set_password_hash("a", "the password")
    assert access.policy() == before


def test_a_user_sees_only_itself(users: Users) -> None:
    with nokv.Client(users.url("b")) as db:
        policy = db.access.policy()
    assert ([user.name for user in policy.users], [role.name for role in policy.roles]) == (["b"], ["b"])


def test_a_user_beyond_its_bytes_can_read_and_delete_and_leaves_no_locks(users: Users) -> None:
    access = users.admin.access
    with nokv.Client(users.add("full", write=[b"a/full/", b"d/"]), timeout=30) as db:
        users.admin.put(b"e/neighbour", bytes(500_000))
        db.put_many({b"a/full/1": bytes(40_000), b"d/1": bytes(40_000)})
        access.limit("full", max_bytes=64 << 10)
        wait_until(lambda: any(one.stored_bytes >= 80_000 for one in db.access.usage().values()), "the sizes")
        assert access.usage()["full"].stored_bytes < 82_000
        for put, deleted in ((b"a/full/1", b"d/1"), (b"d/1", b"a/full/1")):
            with pytest.raises(nokv.QuotaExceededError, match="role full may store 64KiB"), db.begin() as txn:
                txn.put(put, b"new")
                txn.delete(deleted)
            assert db.locks.status(b"a/full/1", txn.start_ts).state == "rolled_back"
        assert db.get(b"d/1") == bytes(40_000)
        db.delete(b"d/1")
        access.limit("full", max_bytes=0)
        db.put(b"d/2", b"1")


def test_a_user_beyond_its_rate_slows_down_and_appears_in_top(users: Users) -> None:
    url = users.add("slow", write=[b"f/"])
    users.admin.access.limit("slow", max_rate=20)
    with nokv.Client(url, timeout=30) as db:
        began = time.monotonic()
        assert [db.add(b"f/n", 1) for _ in range(35)][-1] == 35
        assert time.monotonic() - began >= 0.65
    with Reach(users.cluster.url, "") as reach:

        def listed() -> bool:
            sample = take_sample(reach, timeout_ms=5000)
            return "slow" in [row.user for row in compare(sample, sample).users]

        wait_until(listed, "the user's row")


def test_holds_name_their_user_and_purpose(users: Users, capsys: pytest.CaptureFixture[str]) -> None:
    def listed() -> set[tuple[str, str]]:
        return {(hold.user, hold.purpose) for hold in users.admin.cluster.holds()}

    with (
        nokv.Client(users.url("a")) as db,
        db.snapshot(db.now(), purpose="nightly report"),
        nokv.Client(users.url("admin")) as admin,
        admin.snapshot(admin.now(), purpose="€" * 100),
    ):
        wait_until(lambda: {("a", "nightly report"), ("admin", "€" * 21)} <= listed(), "both holds to be listed")
        assert entry.run(holds, "holds", ["--url", users.url("monitor")]) == 0
        with pytest.raises(nokv.UsageError, match="printable"):
            db.snapshot(purpose="two\nlines")

    assert ["a", "nightly", "report"] in [line.split()[-3:] for line in capsys.readouterr().out.splitlines()]
