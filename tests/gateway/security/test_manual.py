"""The commands of the manual for passwords, TLS and the status token, with a real node and a gateway process."""

import io
import json
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
import redis

import nokv
from nokv.cli.common import entry
from nokv.cli.node import node
from nokv.node.http_queries import TOKEN_FILE_VARIABLE
from nokv.runtime.exit_codes import EXIT_CONFIG, EXIT_FINE, EXIT_USAGE
from nokv.runtime.key_files import make_key_file
from nokv.testing.cluster import LocalCluster
from nokv.testing.ports import PortLease
from nokv.testing.users import Users
from tests.docs.pages import blocks
from tests.processes.waiting import wait_until

pytestmark = [
    pytest.mark.processes,
    pytest.mark.xdist_group("gateway security"),
    pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed"),
]

PASSWORD = "correct hörse"


def commands(page: str, word: str) -> list[str]:
    """The commands of the page's shell block that contains a word."""
    (block,) = (block for block in blocks(page, "sh") if word in block.text)
    return block.text.replace("\\\n", " ").splitlines()


MAKE_TOKEN, START_NODE = commands("docs/operate/monitoring.md", "http_token_file")
MAKE_CERTIFICATE, START_GATEWAY, PING = commands("docs/redis.md", "--tls-cert")


class Site(NamedTuple):
    directory: Path
    users: Users
    port: int
    metrics_addr: str

    def run(self, command: str, typed: bytes = b"") -> int:
        """Run a `nokv-node` command as the administrator, with `typed` or a file after `<` as its input."""
        line, _, path = command.partition(" < ")
        with patch("sys.stdin", io.TextIOWrapper(io.BytesIO((self.directory / path).read_bytes() if path else typed))):
            return entry.run(node, "nokv-node", [*shlex.split(line)[1:], "--url", self.users.cluster.url])

    def connect(self, name: str, password: str = PASSWORD) -> redis.Redis:
        url, authority = f"rediss://localhost:{self.port}", str(self.directory / "gateway.crt")
        return redis.from_url(url, username=name, password=password, ssl_ca_certs=authority)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory, lease = tmp_path_factory.mktemp("site"), PortLease(2)
    for command in (MAKE_TOKEN, MAKE_CERTIFICATE):
        subprocess.run(["sh", "-c", command], cwd=directory, check=True, capture_output=True)
    (directory / "shop.password").write_bytes(f"{PASSWORD}\n".encode())
    key = make_key_file(directory / "curve.key").public.decode()
    setting, _, token_file = START_NODE.split()[-1].partition("=")
    settings = {setting: directory / token_file}
    with LocalCluster(1, regions=2, curve=True, http=True, settings=settings) as cluster, Users(cluster) as users:
        made = Site(directory, users, lease.ports[0], f"127.0.0.1:{lease.ports[1]}")
        for command in commands("docs/redis.md", "--gateway"):
            assert made.run(command.replace("--key PUBLIC_KEY", shlex.quote(f"--key={key}"))) == EXIT_FINE
        arguments = [sys.executable, "-m", "nokv.cli.node", *START_GATEWAY.split()[1:]]
        arguments += ["--url", f"{cluster.url.partition('&key=')[0]}&key=curve.key", "--addr", f"localhost:{made.port}"]
        arguments += ["--metrics-addr", made.metrics_addr, "--metrics-token-file", token_file]
        with (
            (directory / "gateway.log").open("wb") as log,
            subprocess.Popen(arguments, cwd=directory, stdout=subprocess.PIPE, stderr=log) as gateway,
        ):
            try:
                assert gateway.stdout is not None and b"with TLS" in gateway.stdout.readline()
                yield made
            finally:
                gateway.terminate()
        assert gateway.returncode == EXIT_FINE
    lease.close()


def raises(kind: type[Exception], call: Callable[[], object]) -> bool:
    try:
        call()
    except kind:
        return True
    return False


@pytest.mark.slow
def test_redis_py_has_the_rights_of_its_user(site: Site) -> None:
    site.users.admin.put_many({b"prices/tea": b"3", b"crm/ada": b"private"})
    with site.connect("shop") as db:
        assert db.pipeline().copy("prices/tea", "shop/tea").incr("shop/tea").execute() == [True, 4]
        assert db.keys() == [b"prices/tea", b"shop/tea"]
        assert raises(redis.exceptions.NoPermissionError, lambda: db.get("crm/ada"))
    assert '"user": "shop", "command": "get"' in (site.directory / "gateway.log").read_text()


@pytest.mark.skipif(shutil.which("redis-cli") is None, reason="redis-cli is not installed")
def test_redis_cli_connects_with_tls_and_logs_in(site: Site) -> None:
    def shown(command: str) -> str:
        arguments = command.replace("6380", str(site.port)).split()
        return subprocess.run(arguments, cwd=site.directory, capture_output=True, text=True, check=False).stdout

    assert shown(PING).startswith("NOAUTH")
    with patch.dict("os.environ", REDISCLI_AUTH=PASSWORD):
        assert shown(PING.replace("ping", "--user shop acl whoami")) == "shop\n"


def test_changes_reach_an_open_connection(site: Site) -> None:
    site.users.add("blog", write=[b"blog/"], read=[b"news/"])
    assert site.run("nokv-node access user password blog", PASSWORD.encode()) == EXIT_FINE
    with site.connect("blog") as db:
        wait_until(lambda: not raises(redis.AuthenticationError, db.ping), "the new user")
        site.users.admin.access.revoke("blog", read=[b"news/"])
        wait_until(lambda: raises(redis.exceptions.NoPermissionError, lambda: db.get("news/1")), "the withdrawal")
        assert site.run("nokv-node access user password blog --remove") == EXIT_FINE
        wait_until(lambda: raises(redis.AuthenticationError, lambda: db.get("blog/1")), "the end of the login")


@pytest.mark.parametrize("typed", [b"", b"\n", b"two\nlines\n", b"a" * 2000])
def test_an_invalid_password_changes_nothing(site: Site, typed: bytes) -> None:
    before = site.users.admin.access.policy()
    assert site.run("nokv-node access user password shop", typed) == EXIT_USAGE
    assert site.users.admin.access.policy() == before


def test_hashes_reach_only_gateways_and_administrators(site: Site) -> None:
    site.users.add("auditor", read=[b""], monitor=True)
    with nokv.Client(site.users.url("auditor")) as db:
        assert [user.name for user in db.access.policy().users] == ["auditor"]
        assert raises(nokv.PermissionDeniedError, lambda: db.access.set_password_hash("auditor", "x"))
    logs = site.users.cluster.nodes[0].log_path.read_text()
    assert "set the password" in logs and "scrypt$" not in logs


def test_the_status_page_and_the_gateway_need_the_token(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    page, token = site.users.cluster.nodes[0].http_addr, (site.directory / "status.token").read_text().strip()
    for address, path in ((page, "/api/v1/config"), (site.metrics_addr, "/debug/vars")):
        urlopen(f"http://{address}/livez", timeout=10).close()
        with pytest.raises(HTTPError, match="401") as refused:
            urlopen(f"http://{address}/metrics", timeout=10)
        refused.value.close()
        with urlopen(Request(f"http://{address}{path}", headers={"Authorization": f"Bearer {token}"})) as answer:
            assert token not in json.dumps(json.load(answer))
    stats = f"nokv-node stats --timeout 30 --redis {site.metrics_addr}"
    assert site.run(stats) == EXIT_CONFIG
    monkeypatch.setenv(TOKEN_FILE_VARIABLE, str(site.directory / "status.token"))
    assert site.run(stats) == EXIT_FINE
