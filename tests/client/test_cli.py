"""The `nokv` command: its output and exit codes."""

import json
import os
import pty
import subprocess
import sys

import pytest

from nokv.cli.common.entry import run
from nokv.cli.common.output import in_json
from nokv.cli.data import data
from nokv.proto.frame import Kind
from nokv.proto.key_text import escaped
from tests.client.fakes.fake_cluster import FakeCluster, Fault
from tests.client.fakes.fake_nodes import FakeNodes

Bytes = pytest.CaptureFixture[bytes]


@pytest.fixture(autouse=True)
def url(nodes: FakeNodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """Commands read the address of the fake cluster from the environment."""
    monkeypatch.setenv("NOKV_URL", nodes.url)


def call(capture: Bytes, *arguments: str) -> tuple[int, bytes, bytes]:
    """Exit code, stdout and stderr."""
    capture.readouterr()
    code = run(data, "nokv", arguments)
    out, err = capture.readouterr()
    return code, out, err


def test_put_get_and_del_change_a_key(capfdbinary: Bytes) -> None:
    assert call(capfdbinary, "put", "hello", "world") == (0, b"", b"")
    for mode in ("lease", "read-index", "follower"):
        assert call(capfdbinary, "get", "hello", "--read-mode", mode) == (0, b"world", b"")
    assert call(capfdbinary, "get", "hello") == (0, b"world", b"")
    assert call(capfdbinary, "del", "hello", "other") == (0, b"", b"")
    assert call(capfdbinary, "get", "hello") == (3, b"", b"error: not found\n")


def test_put_accepts_a_ttl(capfdbinary: Bytes, cluster: FakeCluster) -> None:
    assert call(capfdbinary, "put", "k", "v", "--ttl", "1.5")[0] == 0
    (request,) = cluster.requests(Kind.KV_ONE_PHASE)
    assert request.mutations[0].ttl_ms == 1500  # type: ignore[attr-defined]
    assert call(capfdbinary, "put", "k", "v", "--ttl", "0")[0] == 2


def test_output_to_a_pipe_is_raw(capfdbinary: Bytes, cluster: FakeCluster) -> None:
    cluster.put([(b"k", b"\x00\xff\n\x1b[2J")])
    assert call(capfdbinary, "get", "k") == (0, b"\x00\xff\n\x1b[2J", b"")


@pytest.mark.slow
def test_output_to_a_terminal_is_escaped(cluster: FakeCluster) -> None:
    """A value must not be able to control the terminal."""
    cluster.put([(b"k", b"caf\xc3\xa9 \x00\xff\n\x1b[2J\\")])
    primary, secondary = pty.openpty()
    done = subprocess.run(
        [sys.executable, "-m", "nokv.cli.data", "get", "k"], stdout=secondary, check=True, timeout=20, env=os.environ
    )
    os.close(secondary)
    shown = os.read(primary, 1000)
    os.close(primary)
    assert done.returncode == 0
    assert shown == "café \\x00\\xff\\x0a\\x1b[2J\\\\\r\n".encode()


def test_hex_is_accepted_and_printed(capfdbinary: Bytes, cluster: FakeCluster) -> None:
    assert call(capfdbinary, "put", "--hex", "00ff", "0a")[0] == 0
    assert call(capfdbinary, "get", "--hex", "00ff") == (0, b"0a\n", b"")
    assert call(capfdbinary, "scan", "--hex") == (0, b"00ff\t0a\n", b"")
    code, out, err = call(capfdbinary, "get", "--hex", "0g")
    assert (code, out) == (2, b"")
    assert b"hexadecimal" in err


@pytest.mark.slow
def test_put_reads_the_value_from_stdin(cluster: FakeCluster, capfdbinary: Bytes) -> None:
    for arguments in (["put", "k"], ["put", "k", "-"]):
        subprocess.run(
            [sys.executable, "-m", "nokv.cli.data", *arguments],
            input=b"\x00 raw",
            check=True,
            timeout=20,
            env=os.environ,
        )
        assert call(capfdbinary, "get", "k")[1] == b"\x00 raw"
        call(capfdbinary, "del", "k")


def test_scan_prints_the_pairs_of_a_range(capfdbinary: Bytes, cluster: FakeCluster) -> None:
    cluster.put([(b"a", b"1"), (b"ab", b"2"), (b"k", b"3"), (b"z", b"4")])
    assert call(capfdbinary, "scan") == (0, b"a\t1\nab\t2\nk\t3\nz\t4\n", b"")
    assert call(capfdbinary, "scan", "ab", "z")[1] == b"ab\t2\nk\t3\n"
    assert call(capfdbinary, "scan", "--prefix", "a")[1] == b"a\t1\nab\t2\n"
    assert call(capfdbinary, "scan", "--limit", "2", "--reverse", "--keys-only")[1] == b"z\nk\n"
    assert call(capfdbinary, "scan", "--limit", "0")[0] == 2
    assert call(capfdbinary, "scan", "ab", "--prefix", "a")[1] == b"ab\t2\n"


def test_watch_prints_changes_after_a_timestamp(capfdbinary: Bytes, cluster: FakeCluster) -> None:
    since = cluster.next_ts()
    for arguments in (("put", "a1", "x"), ("put", "b", "x"), ("del", "a1")):
        call(capfdbinary, *arguments)
    command = ("watch", "a", "--since", str(since), "--limit", "2")
    assert call(capfdbinary, *command) == (0, b"put\ta1\tx\ndelete\ta1\n", b"")
    lines = [json.loads(line) for line in call(capfdbinary, *command, "--json")[1].splitlines()]
    assert [(line["kind"], line["key"], line["value"]) for line in lines] == [
        ("put", "a1", "x"),
        ("delete", "a1", None),
    ]
    again = call(capfdbinary, "watch", "--since", str(lines[0]["commit_ts"]), "--limit", "1", "--hex")
    assert again == (0, b"put\t62\t78\n", b"")


def test_json_output_has_the_documented_fields(capfdbinary: Bytes, cluster: FakeCluster) -> None:
    cluster.put([(b"a", b"1"), (b"b", b"\xff")])

    def lines(*arguments: str) -> list[dict[str, object]]:
        _, out, _ = call(capfdbinary, *arguments, "--json")
        return [json.loads(line) for line in out.splitlines()]

    (got,) = lines("get", "a")
    assert got.pop("ts")
    assert got == {"schema": "nokv.get.v1", "key": "a", "found": True, "value": "1"}
    assert lines("get", "b")[0]["value"] == "hex:ff"
    assert [line["found"] for line in lines("get", "nothing")] == [False]
    assert [(line["schema"], line["key"], line["value"]) for line in lines("scan")] == [
        ("nokv.pair.v1", "a", "1"),
        ("nokv.pair.v1", "b", "hex:ff"),
    ]
    assert [line["value"] for line in lines("scan", "--keys-only")] == [None, None]
    assert lines("put", "a", "12")[0]["value_bytes"] == 2
    assert [line["key"] for line in lines("del", "a", "b")] == ["a", "b"]


def test_errors_have_documented_exit_codes(capfdbinary: Bytes, cluster: FakeCluster, nodes: FakeNodes) -> None:
    """Without arguments, the command prints its usage and exits with 1."""
    code, out, err = call(capfdbinary)
    assert (code, out) == (1, b"")
    assert err.startswith(b"Usage: nokv")
    code, out, err = call(capfdbinary, "fetch")
    assert (code, out) == (2, b"")
    assert err.startswith(b"error: ")
    assert call(capfdbinary, "--help")[0] == 0
    assert call(capfdbinary, "put", "--help")[0] == 0
    assert call(capfdbinary, "get")[0] == 2
    assert call(capfdbinary, "get", "")[0] == 2
    assert call(capfdbinary, "get", "k" * 401)[0] == 2
    assert call(capfdbinary, "get", "k", "--url", "http://h")[0] == 2
    cluster.rule(lambda received: Fault.LOSE_REQUEST if received.kind.name == "KV_ONE_PHASE" else None)
    code, _, err = call(capfdbinary, "put", "k", "v", "--timeout", "0.3")
    assert code == 4
    assert b"outcome unknown" in err
    for store in (1, 2, 3):
        nodes.kill(store)
    assert call(capfdbinary, "get", "k", "--timeout", "0.3")[0] == 4


def test_help_does_not_import_the_client() -> None:
    """`nokv --help` must stay fast, so it imports neither ZeroMQ nor LMDB nor msgspec."""
    code = (
        "import sys\n"
        "from nokv.cli.data import data\n"
        "from nokv.cli.common.entry import run\n"
        "assert run(data, 'nokv', ['get', '--help']) == 0\n"
        "heavy = {'zmq', 'lmdb', 'textual', 'msgspec', 'asyncio', 'uvloop', 'nokv.client'} & set(sys.modules)\n"
        "assert not heavy, heavy\n"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=20, stdout=subprocess.DEVNULL)


@pytest.mark.slow
def test_a_closed_pipe_is_not_an_error(cluster: FakeCluster) -> None:
    cluster.put((b"%05d" % i, b"x" * 100) for i in range(3000))
    command = f"{sys.executable} -m nokv.cli.data scan"
    with subprocess.Popen(command.split(), stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=os.environ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        assert process.stdout.readline().startswith(b"00000\t")
        process.stdout.close()
        assert process.stderr.read() == b""
        assert process.wait(20) == 0


def test_bytes_are_escaped_in_text_and_json() -> None:
    assert escaped(b"a\xffb\n\\") == "a\\xffb\\x0a\\\\"
    assert in_json("é".encode(), as_hex=False) == "é"
    assert in_json(b"hex:00", as_hex=False) == "hex:" + b"hex:00".hex()
    assert in_json(b"a\n", as_hex=False) == "a\n"
    assert in_json(b"a\x1b", as_hex=False) == "hex:611b"
    assert escaped("山田\u3000太郎\u202e".encode()) == "山田\u3000太郎\\xe2\\x80\\xae"
