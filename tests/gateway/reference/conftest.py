"""The reference server."""

import shutil
import subprocess
from collections.abc import Iterator

import pytest

from tests.gateway.reference.servers import running_redis


@pytest.fixture
def redis_path() -> Iterator[str]:
    program = shutil.which("redis-server")
    if program is None:
        pytest.skip("redis-server is not installed")
    if " v=7.0." not in (version := subprocess.check_output([program, "--version"], text=True)):
        pytest.skip(f"the reference is Redis 7.0, but redis-server is {version.strip()}")
    with running_redis(program) as path:
        yield path
