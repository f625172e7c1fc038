"""The commands of docs/operate/zones.md, on the six real nodes of its topology file."""

import re
import shlex
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import nokv
from nokv.cli import node as node_cli
from nokv.cli.common import entry
from nokv.cli.common.reach import Reach
from nokv.node.admin import Address
from nokv.proto.control import StatusReply
from nokv.proto.stats import NodeStatus
from nokv.testing.local_node import LocalNode
from nokv.testing.ports import PortLease
from tests.docs.pages import blocks, read
from tests.processes.waiting import settled, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(300)]

PAGE = "docs/operate/zones.md"
ADDRESS = re.compile(r"127\.0\.0\.1:70\d\d")
SMALL = ("--workers", "1", "--pin", "none", "--set", "listen.http=off")


class Site:
    """Runs the commands of the page in the current directory, with free ports instead of the page's."""

    def __init__(self, stack: ExitStack, capsys: pytest.CaptureFixture[str]) -> None:
        self._stack, self._capsys = stack, capsys
        addresses = sorted(set(ADDRESS.findall(read(PAGE))))
        lease = PortLease(len(addresses))
        stack.callback(lease.close)
        self._ports = dict(zip(addresses, lease.ports, strict=True))
        self.url = self._local("nokv://127.0.0.1:7010,127.0.0.1:7050")
        self.nodes: list[LocalNode] = []
        Path("topology.json").write_text(self._local(next(blocks(PAGE, "json")).text))

    def _local(self, text: str) -> str:
        return ADDRESS.sub(lambda found: f"127.0.0.1:{self._ports[found[0]]}", text)

    def command(self, begin: str) -> str:
        """The page's command that begins with these words."""
        (line,) = (block.text for block in blocks(PAGE, "sh") if block.text.startswith(f"nokv-node {begin}"))
        return self._local(line)

    def start(self, command: str) -> None:
        number = len(self.nodes) + 1
        node = LocalNode(number, Address(""), [*shlex.split(command)[2:], *SMALL], Path(f"{number}.log"))
        self._stack.callback(node.kill)
        self.nodes.append(node)
        node.start()

    def run(self, command: str) -> tuple[int, str]:
        code = entry.run(node_cli.node, "nokv-node", shlex.split(command)[1:])
        return code, "".join(self._capsys.readouterr())

    def until_status(self, holds: Callable[[str], bool], what: str) -> None:
        wait_until(lambda: holds(self.run(self.command("status"))[1]), what, every_s=0.5)

    def statuses(self) -> list[NodeStatus]:
        with Reach(self.url, "") as reach:
            answers = reach.statuses(reach.find(timeout_ms=3000).stores, regions=False, timeout_ms=3000)
        return [answer.node for answer in answers.values() if isinstance(answer, StatusReply)]


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Iterator[Site]:
    """The page's cluster, as soon as its status has the line that the page shows."""
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        made = Site(stack, capsys)
        for number in range(1, 7):
            made.start(
                made.command("start --topology").replace("id 1", f"id {number}").replace("data-1", f"data-{number}")
            )
        shown = next(blocks(PAGE, "text")).text
        made.until_status(lambda text: text.startswith("HEALTHY") and shown in text, "the line of the page")
        yield made


def test_the_commands_of_the_page_work(site: Site) -> None:
    site.start(site.command("start --join"))
    code, text = site.run(site.command("config set").replace(" b ", " B "))
    assert code == 5 and "no node is in zone 'B'; the zones are a, b, c" in text
    site.until_status(lambda text: text.startswith("HEALTHY") and text.count("zone=c") == 3, "the node that joins")
    assert site.run(site.command("config set"))[0] == 0
    assert site.run(site.command("config unset"))[0] == 0


@pytest.mark.soak
def test_leaders_and_reads_use_their_zones_and_avoid_them_while_they_are_down(site: Site) -> None:
    def leading() -> set[int]:
        return {node.store_id for node in site.statuses() if node.leaders or node.control_role == "leader"}

    def reads_in_c() -> int:
        return sum(node.workers[0].stats.reads for node in site.statuses() if node.store_id in (5, 6))

    assert site.run(site.command("config set"))[0] == 0
    wait_until(lambda: leading() <= {3, 4}, "all leaders in zone b", every_s=0.5)
    with nokv.Client(f"{site.url}?zone=c", timeout=30) as in_c, nokv.Client(site.url, zone="b", timeout=30) as in_b:
        in_c.put(b"key", b"value")
        assert {in_c.get(b"key", read_mode="follower") for _ in range(20)} == {b"value"}
        assert {in_b.get(b"key", read_mode="follower") for _ in range(20)} == {b"value"}
        assert settled(reads_in_c) == 20
        for node in site.nodes[2:4]:
            node.kill()
        assert in_b.get(b"key", read_mode="follower") == b"value"
    site.until_status(lambda text: "does not survive: the loss of zone a" in text, "the status without zone b")
    for node in site.nodes[2:4]:
        node.start()
    wait_until(lambda: leading() <= {3, 4}, "all leaders to return", every_s=0.5)
