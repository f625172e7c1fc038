"""Copies a Redis with keys of all types into one node, kills the copy, changes the source, and repeats the copy.

Exits with 0 if the two then compare equal, and a sample that is read with plain redis-py is equal too.
"""

import argparse
import os
import re
import resource
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing

import redis

from nokv.testing.cluster import LocalCluster
from nokv.testing.ports import PortLease
from ops.cluster_tests.program import SKIPPED

NODE = sys.executable, "-m", "nokv.cli.node"
FILL = """
for i = 0, ARGV[1] - 1 do
    local key, kind = 'key:' .. i, i % 250
    local elements = i < 5 and ARGV[1] / 100 or 3
    for n = 1, kind < 5 and elements or 1 do
        if kind == 0 then redis.call('HSET', key, n, i)
        elseif kind == 1 then redis.call('RPUSH', key, n)
        elseif kind == 2 then redis.call('SADD', key, n)
        elseif kind == 3 then redis.call('ZADD', key, n / 7, n)
        elseif kind == 4 then redis.call('XADD', key, '*', 'n', n)
        else redis.call('SET', key, string.rep(i, 16)) end
    end
    if kind == 4 then
        redis.call('XGROUP', 'CREATE', key, 'workers', 0)
        redis.call('XREADGROUP', 'GROUP', 'workers', 'ada', 'COUNT', 2, 'STREAMS', key, '>')
    end
    if i % 3 == 0 then redis.call('PEXPIRE', key, 86400000 + i) end
end
"""
"""2% of the keys are collections, and the first of each type is large."""
READS = "HGETALL {}", "LRANGE {} 0 -1", "SMEMBERS {}", "ZRANGE {} 0 -1", "XRANGE {} - +", "GET {}"


def start(stack: ExitStack, ready: str, *command: str) -> None:
    """Run a server until the stack closes, and wait for the line that reports its readiness."""
    process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
    stack.callback(process.terminate)
    assert any(ready in line.lower() for line in process.stdout or ())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    keys = parser.parse_args().keys
    if not shutil.which("redis-server"):
        print("redis-server is not installed")
        sys.exit(SKIPPED)
    with ExitStack() as stack:
        ports = stack.enter_context(closing(PortLease(2))).ports
        cluster = stack.enter_context(LocalCluster(nodes=1, workers=1, fixed_layout=False))
        files = "--save", "", "--dir", stack.enter_context(tempfile.TemporaryDirectory())
        start(stack, "ready to accept", "redis-server", "--bind", "127.0.0.1", "--port", str(ports[0]), *files)
        addresses = "--url", cluster.url, "--metrics-addr", "", "--addr", f"127.0.0.1:{ports[1]}"
        start(stack, "redis protocol on", *NODE, "redis", *addresses)
        urls = [f"redis://127.0.0.1:{port}" for port in ports]
        source, target = (stack.enter_context(redis.from_url(url, socket_timeout=300)) for url in urls)
        source.eval(FILL, 0, keys)

        with subprocess.Popen([*NODE, "copy-redis", *urls], stderr=subprocess.PIPE, text=True) as first:
            for line in first.stderr or ():
                print(line, end="", flush=True)
                if (found := re.search(r"(\d+) written", line.replace(",", ""))) and int(found[1]) > keys // 10:
                    first.kill()
        assert first.returncode < 0, "the copy ended before its interruption"
        source.delete(*(f"key:{number}" for number in range(5, 250)))
        source.mset({f"key:{number}": "changed" for number in range(255, 500)})
        subprocess.run([*NODE, "copy-redis", *urls, "--replace", "--delete"], check=True)
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)

        for number in (*range(500), *range(500, keys, 1999)):
            for read in READS[min(number % 250, 5)], "PEXPIRETIME {}":
                command = read.format(f"key:{number}").split()
                assert source.execute_command(*command) == target.execute_command(*command), command
    print(f"the sample is equal; the copies took {usage.ru_utime + usage.ru_stime:.0f} s of CPU time", end=" ")
    print(f"and {usage.ru_maxrss >> 10} MiB, all processes {sum(os.times()[:4]):.0f} s")


if __name__ == "__main__":
    main()
