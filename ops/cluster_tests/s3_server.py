"""A real S3 server on loopback, for tests of backups: SeaweedFS, whose program `weed` must be in the PATH."""

import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from unittest.mock import patch

from botocore.exceptions import BotoCoreError, ClientError

from nokv.backup.locations.s3 import connect
from nokv.testing.cluster import ClusterError
from nokv.testing.ports import PortLease
from ops.cluster_tests.program import Skipped

BUCKET: Final = "backups"
ACCESS_KEY: Final = "nokv-test"
SECRET_KEY: Final = "nokv-test-secret"
START_S_MAX: Final = 180.0
POLL_S: Final = 0.2
_PORTS: Final = [f"{part}.{port}" for part in ("master", "volume", "filer", "s3") for port in ("port", "port.grpc")]


@contextmanager
def s3_environment(port: int) -> Iterator[None]:
    """Let this process and its children contact only a port on loopback, whatever the machine has configured."""
    others = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    explicit = {
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
        "AWS_ACCESS_KEY_ID": ACCESS_KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        **dict.fromkeys(("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE", "BOTO_CONFIG"), os.devnull),
        **dict.fromkeys(("NO_PROXY", "no_proxy"), "*"),
    }
    with patch.dict(os.environ, others | explicit, clear=True):
        yield


class S3Server:
    """The process of the server."""

    def __init__(self, directory: Path, ports: dict[str, int]) -> None:
        credentials = [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]
        users = {"identities": [{"name": "test", "credentials": credentials, "actions": ["Admin"]}]}
        (directory / "users.json").write_text(json.dumps(users))
        self._directory: Final = directory
        self._command: Final = [
            *("weed", "-logtostderr", "server", f"-dir={directory}", "-master.telemetry=false"),
            *("-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3.ip.bind=127.0.0.1", "-master.peers=none"),
            *("-s3", "-s3.config=users.json", "-s3.port.iceberg=0", "-volume.max=32", "-volume.minFreeSpace=0"),
            *(f"-{part}.localSocket={directory}/{part}.sock" for part in ("s3", "filer")),
            *(f"-{name}={port}" for name, port in ports.items()),
        ]
        self._process = self._spawn()

    def _spawn(self) -> subprocess.Popen[bytes]:
        with open(self._directory / "log", "ab") as log:
            return subprocess.Popen(self._command, cwd=self._directory, stdout=log, stderr=log)

    def wait_ready(self) -> None:
        """Wait until the bucket takes writes. Raises ClusterError."""
        client, due = connect(), time.monotonic() + START_S_MAX
        while self._process.poll() is None and time.monotonic() < due:
            with suppress(BotoCoreError, ClientError):
                if not client.list_buckets()["Buckets"]:
                    client.create_bucket(Bucket=BUCKET)
                client.put_object(Bucket=BUCKET, Key="ready", Body=b"yes")
                return
            time.sleep(POLL_S)
        raise ClusterError(f"the S3 server has not started: {(self._directory / 'log').read_text()[-2000:]}")

    def restart(self) -> None:
        """Kill the process, start a new one, and wait for it."""
        self.kill()
        self._process = self._spawn()
        self.wait_ready()

    def kill(self) -> None:
        """Kill the process."""
        self._process.kill()
        self._process.wait()


@contextmanager
def s3_server() -> Iterator[S3Server]:
    """A server with BUCKET, and the environment that leads to it. Raises Skipped and ClusterError."""
    if shutil.which("weed") is None:
        raise Skipped("the program weed is not in the PATH: install SeaweedFS")
    with TemporaryDirectory(prefix="nokv-s3-") as directory, closing(PortLease(len(_PORTS))) as lease:
        ports = dict(zip(_PORTS, lease.ports, strict=True))
        with s3_environment(ports["s3.port"]):
            server = S3Server(Path(directory), ports)
            try:
                server.wait_ready()
                yield server
            finally:
                server.kill()
