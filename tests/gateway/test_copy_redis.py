"""`nokv-node copy-redis` between a real Redis and a gateway to a store in memory."""

import asyncio
import json
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import Future
from threading import Thread
from typing import Any

import pytest
import redis

from nokv.cli.common.entry import run
from nokv.cli.node import node
from nokv.gateway.execution import Commands
from nokv.gateway.metrics import GatewayMetrics
from nokv.gateway.server import Server as Gateway
from nokv.redis_copy import values
from nokv.redis_copy.servers import BusyError, Server
from nokv.testing import AsyncMemoryClient
from tests.client.fakes.full_store import FULL_QUOTA, FullStore
from tests.gateway.memory_gateway import words_of
from tests.gateway.reference.servers import running_redis

pytestmark = pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed")

LATER_MS = int(time.time() * 1000) + 86_400_000
DATA = rf"""SET text hello PXAT {LATER_MS}; SET "\xff\x00\n" ""; HSET hash a 1 b 2; PEXPIREAT hash {LATER_MS + 1};
    RPUSH list a b a c d; SADD set 1 2 3; ZADD zset -inf a 0.1 b 1e300 c 0 d;
    {"".join(f"XADD stream {n}-1 f {n} f again;" for n in range(5, 14))}
    XGROUP CREATE stream g 0; XGROUP CREATE stream h 9; XGROUP CREATECONSUMER stream g idle;
    XREADGROUP GROUP g ada COUNT 7 STREAMS stream >; XREADGROUP GROUP h bob STREAMS stream >; XACK stream g 8-1;
    XCLAIM stream g eve 0 9-1 IDLE 500000 RETRYCOUNT 7; XTRIM stream MINID 7; XDEL stream 10-1 13-1;
    XADD trimmed 1 a b; XGROUP CREATE trimmed g 0; XREADGROUP GROUP g ada STREAMS trimmed >; XTRIM trimmed MAXLEN 0;
    XGROUP CREATE unused g $ MKSTREAM; XADD empty MAXLEN 0 7 a b; SELECT 15; SET text other"""
READS = r"""DBSIZE; GET text; PEXPIRETIME text; GET "\xff\x00\n"; HMGET hash a b c; PEXPIRETIME hash; LRANGE list 0 -1;
    SORT set; ZRANGE zset 0 -1 WITHSCORES; XRANGE stream - +; XINFO GROUPS stream; XPENDING stream g;
    XPENDING stream h; XPENDING trimmed g; XLEN trimmed; XINFO GROUPS unused; TYPE empty; SELECT 15; GET text"""


def ask(url: str, lines: str) -> list[Any]:
    """The plain replies to commands that semicolons separate."""
    with redis.from_url(url, protocol=2, single_connection_client=True) as db:
        db.response_callbacks.clear()
        return [db.execute_command(*words_of(line.strip())) for line in lines.split(";")]


def copy(*arguments: str) -> int:
    return run(node, "nokv-node", ["copy-redis", *arguments])


@pytest.fixture
def source() -> Iterator[str]:
    with running_redis(str(shutil.which("redis-server"))) as path:
        ask(f"unix://{path}", DATA)
        yield f"unix://{path}"


@pytest.fixture
def target() -> Iterator[str]:
    port, stop = Future[int](), Future[None]()

    async def serve() -> None:
        async with AsyncMemoryClient(FullStore()) as db:
            metrics = GatewayMetrics()
            gateway = Gateway("127.0.0.1", 0, Commands(db, metrics, lambda: int(time.time() * 1000)), metrics)
            port.set_result(await gateway.start())
            await asyncio.wrap_future(stop)
            await gateway.close()

    thread = Thread(target=asyncio.run, args=(serve(),))
    thread.start()
    yield f"redis://127.0.0.1:{port.result(60)}"
    stop.set_result(None)
    thread.join()


@pytest.mark.slow
@pytest.mark.parametrize("page_items", [1, 2, 1000])
def test_all_types_and_databases_are_copied(source, target, monkeypatch, capsys, page_items) -> None:
    monkeypatch.setattr(values, "PAGE_ITEMS", page_items)
    assert copy(source, target) == 0
    assert ask(target, READS) == ask(source, READS)
    assert ask(target, "XPENDING stream g IDLE 499000 - + 9") == [[[b"9-1", b"eve", pytest.approx(6e5, rel=0.2), 7]]]
    assert "11 written" in capsys.readouterr().out
    assert copy(source, target, "--replace") == 0 and "written" not in capsys.readouterr().out


@pytest.mark.slow
def test_each_change_of_the_source_is_found_and_copied(source, target, capsys) -> None:
    changes = f"""text: PEXPIREAT text {LATER_MS + 1} | text: APPEND text s | hash: PERSIST hash | hash: HSET hash a 2 |
        hash: HDEL hash b | list: LSET list 4 x | set: SREM set 1; SADD set 4 | zset: ZADD zset 0.10000000000000002 b |
        stream: XACK stream g 5-1 | stream: XCLAIM stream g ada 0 7-1 | stream: XGROUP CREATECONSUMER stream h new |
        stream: XSETID stream 99 | unused: XGROUP DESTROY unused g | empty: SET empty 1 | new: SADD new 1 |
        empty: DEL empty; RPUSH empty 1 | new: DEL new"""
    assert copy(source, target) == 0
    for key, change in (text.strip().split(":") for text in changes.split("|")):
        ask(source, change)
        assert copy(f"{source}?db=0", target, "--compare") == 3 and f'"{key}": ' in capsys.readouterr().out, change
        assert copy(f"{source}?db=0", target, "--replace", "--delete") == 0, change
    ask(source, "XADD stream 100 f v; SELECT 15; DEL text")
    assert copy(source, target, "--replace", "--delete") == 0
    assert ask(target, READS) == ask(source, READS)


@pytest.mark.slow
@pytest.mark.parametrize("command", [b"RPUSH", b"XCLAIM"])
@pytest.mark.parametrize(("fault", "code"), [(KeyboardInterrupt(), 130), (BusyError("it may have been applied"), 0)])
def test_a_copy_recovers_from_a_fault_within_a_key(source, target, monkeypatch, command, fault, code) -> None:
    send = Server.send

    def failing(server: Server, commands: Any) -> list[Any]:
        if command not in (names := [one[0] for one in commands]):
            return send(server, commands)
        send(server, commands[: names.index(command) + 1])
        monkeypatch.undo()
        raise fault

    monkeypatch.setattr(values, "PAGE_ITEMS", 2)
    monkeypatch.setattr(Server, "send", failing)
    assert copy(source, target) == code
    assert copy(source, target, "--replace") == 0
    assert ask(target, READS) == ask(source, READS)


@pytest.mark.slow
def test_keys_of_the_target_change_only_on_request(source, target, capsys) -> None:
    ask(target, "SELECT 15; MSET text mine own 1")
    assert [copy(source, target, *options) for options in ([], ["--delete"], ["--compare", "--replace"])] == [2, 2, 2]
    for urls in (target, source), (source, source), (target, target), (f"{source}?db=3", f"{target}/15"):
        assert copy(*urls, "--replace", "--delete") == 2
    assert copy(source, target, "--compare") == 3
    assert ask(target, "DBSIZE; SELECT 15; MGET text own") == [0, b"OK", [b"mine", b"1"]]
    assert copy(source, target, "--replace", "--json") == 3
    assert json.loads(capsys.readouterr().out.splitlines()[-1])["problems"] == {'db 15 "own"': "only in the target"}
    assert ask(f"{target}/15", "MGET text own") == [[b"other", b"1"]]


def test_a_full_target_loses_the_keys_that_the_source_lacks(source, target, monkeypatch, capsys) -> None:
    ask(target, "SELECT 15; RPUSH old a")
    monkeypatch.setattr(FullStore, "refusal", FULL_QUOTA)
    assert copy(source, target, "--replace", "--delete") == 3
    assert "quota exceeded" in capsys.readouterr().err
    assert ask(f"{target}/15", "EXISTS old") == [0]


def test_a_missing_certificate_is_a_wrong_argument(source, target, tmp_path, capsys) -> None:
    assert copy(source, f"{target.replace('redis:', 'rediss:')}?ssl_ca_certs={tmp_path}/absent") == 2
    assert "ssl_ca_certs in the URL of the target" in capsys.readouterr().err


def test_urls_select_and_renumber_a_database(source, target, capsys) -> None:
    ask(target, "SET own 1")
    assert copy(source, f"{target}/2") == copy(f"{source}?db=99", f"{target}/2") == 2
    assert copy(f"{source}?db=15", f"{target}/2", "--replace", "--delete") == 0
    assert "db 0 has keys too" in capsys.readouterr().out
    assert ask(target, "KEYS *; SELECT 2; GET text") == [[b"own"], b"OK", b"other"]


@pytest.mark.slow
def test_what_cannot_be_copied_is_named_and_the_rest_is_copied(source, target, capsys) -> None:
    ask(source, r'SET "" 1; SET "\xff\xffdb1:a" 1; SETRANGE huge 17000000 x; PFADD visitors ada')
    ask(source, "EVAL \"redis.call('RPUSH', 'torn', 'a', redis.call('GET', 'huge'))\" 0")
    assert copy(source, target) == 3
    out = capsys.readouterr().out
    assert all(f'{name}": not copied' in out for name in ('"', "db1:a", "huge", "torn")), out
    assert '"visitors" is a HyperLogLog' in out and "problems: 4" in out
    assert ask(target, READS)[1:] == ask(source, READS)[1:] and ask(target, "EXISTS huge torn") == [0]


def test_a_source_may_lack_commands_and_have_further_databases(target, capsys) -> None:
    options = "--databases", "20", "--rename-command", "PEXPIRETIME", "", "--rename-command", "MEMORY", ""
    with running_redis(str(shutil.which("redis-server")), *options) as path:
        ask(f"unix://{path}", f"{DATA}; SELECT 19; SET a 1")
        assert copy(f"unix://{path}", target) == 3
    assert "db 19: NoKV has 16 databases" in capsys.readouterr().out
    assert ask(target, "DBSIZE; PEXPIRETIME text") == [10, pytest.approx(LATER_MS, abs=1000)]


@pytest.mark.slow
def test_a_reader_suffices_and_no_message_has_a_password(source, target, capsys, monkeypatch) -> None:
    ask(source, "ACL SETUSER reader on >secret/ ~* +@read +info +select +time; ACL SETUSER weak on >secret +info")
    ask(source, "CONFIG SET requirepass other")
    for login, code in {
        "": 10,
        ":secret@": 10,
        "weak:secret@": 10,
        "reader:secret/@": 2,
        "reader:secret%2F@": 0,
    }.items():
        assert copy(source.replace("//", f"//{login}", 1), target) == code, login
    monkeypatch.setenv("REDIS_SOURCE_PASSWORD", "other")
    assert copy(source, target, "--compare") == 0
    assert copy(f"{source}.absent?password=secret", target) == 4
    for url in target.replace("redis://", "nokv://:secret@"), f"{target}/secret", f"{target}?secret=1":
        assert copy(source, url) == copy(source, target, url) == 2
    assert "secret" not in "".join(capsys.readouterr())
