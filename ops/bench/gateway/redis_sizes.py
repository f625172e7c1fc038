"""`python -m ops.bench.gateway.redis_sizes`: measures whether a command on one element is slower in a large collection.

For each type, the program starts one node and a gateway, and fills a small and a large collection. One connection sends
each command to both in turn. Lists and sorted sets are measured again after `--size` elements were popped. All types
are filled and popped at the same time, but only one is measured at a time. It prints the medians as a Markdown table.
Exit code 0 if no ratio exceeds `--ratio`; else 3.
"""

import argparse
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from random import Random
from typing import Any, Final, NamedTuple

import redis

from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE
from ops.bench.gateway.redis_servers import gateway

SMALL_SIZE: Final = 1000
BULK_ELEMENTS: Final = 2000
"""Elements that one transaction adds or pops."""


class Workload(NamedTuple):
    """The commands for one type. `{old}` is the number of a random element, and `{new}` is an unused number."""

    add: str
    element: str
    commands: list[str]
    """Together they leave the size unchanged."""
    pop: str = ""


Target = tuple[redis.Connection, Workload]

WORKLOADS: Final = {
    "hash": Workload("HSET", "{new} v", ["HGET {old}", "HDEL {old}", "HSET {old} v", "HRANDFIELD"]),
    "list": Workload(
        "RPUSH", "{new}", ["LINDEX -{old}", "LSET -{old} v", "LPUSH v", "LPOP", "RPUSH v", "RPOP"], "LPOP"
    ),
    "set": Workload("SADD", "{new}", ["SISMEMBER {old}", "SREM {old}", "SADD {old}", "SRANDMEMBER"]),
    "zset": Workload(
        "ZADD",
        "{new} {new}",
        [
            "ZSCORE {old}",
            "ZRANK {old}",
            "ZRANGE -{old} -{old}",
            "ZCOUNT {old} +inf",
            "ZRANDMEMBER",
            "ZINCRBY 0.5 {old}",
            "ZREM {old}",
            "ZADD {old} {old}",
        ],
        "ZPOPMIN",
    ),
    "stream": Workload("XADD", "{new}-0 f v", ["XRANGE {old} {old}", "XADD {new}-0 f v", "XDEL {new}-0"]),
}
COMMAND_BUDGET_S: Final = 10.0
"""A command is not repeated once it has taken this long in total."""


def send(connection: redis.Connection, commands: list[str]) -> Any:
    """Send a pipeline of inline commands, and return the last reply. An error reply raises an exception."""
    connection.send_packed_command(["".join(f"{command}\r\n" for command in commands).encode()])
    return [connection.read_response() for _ in commands][-1]


def fill(connection: redis.Connection, workload: Workload, key: str, numbers: range) -> None:
    """Add the elements with these numbers."""
    for at in range(0, len(numbers), BULK_ELEMENTS):
        elements = [workload.element.format(new=number) for number in numbers[at : at + BULK_ELEMENTS]]
        arguments = elements if workload.add == "XADD" else [" ".join(elements)]
        send(connection, [f"{workload.add} {key} {words}" for words in arguments])


def compare(connection: redis.Connection, commands: list[str], size: int, samples: int, note: str = "") -> float:
    """Print a row for each command, and return the largest ratio."""
    random = Random(1)
    times_s: defaultdict[tuple[str, str], list[float]] = defaultdict(list)
    sizes = [("small", SMALL_SIZE), ("large", size)]
    for sample in range(1, samples + 1):
        sizes.reverse()
        for key, length in sizes:
            old = random.randint(1, length)
            for command in commands:
                if sum(times_s[command, key]) < COMMAND_BUDGET_S:
                    name, _, words = command.format(old=old, new=length + SMALL_SIZE + sample).partition(" ")
                    began_s = time.perf_counter()
                    try:
                        reply = send(connection, [f"{name} {key} {words}"])
                    except redis.ResponseError as error:
                        print(f"{name} {key} {words}: {error}", file=sys.stderr)
                        times_s[command, key] = [float("inf")]
                    else:
                        times_s[command, key].append(time.perf_counter() - began_s)
                        assert reply not in (None, []), f"{name} {key} {words} has found no element"
    worst = 0.0
    for command in commands:
        small_ms, large_ms = (1000 * statistics.median(times_s[command, key]) for key in ("small", "large"))
        ratio = large_ms / small_ms if small_ms < float("inf") else small_ms
        print(f"| {command.split()[0]}{note} | {small_ms:.2f} | {large_ms:.2f} | {ratio:.2f} |", flush=True)
        worst = max(worst, ratio)
    return worst


def fill_both(connection: redis.Connection, workload: Workload, size: int) -> None:
    """Create the small and the large collection."""
    fill(connection, workload, "small", range(1, SMALL_SIZE + 1))
    fill(connection, workload, "large", range(1, size + 1))


def drain(connection: redis.Connection, workload: Workload, size: int) -> None:
    """Pop `size` elements of the large collection, and leave it as long as the small one."""
    fill(connection, workload, "large", range(size + 1, size + SMALL_SIZE + 1))
    while size:
        count = min(BULK_ELEMENTS, (size + 1) // 2)  # a pop of most members would move the rest to fresh keys
        send(connection, [f"{workload.pop} large {count}"])
        size -= count


def prepare(step: Callable[[redis.Connection, Workload, int], None], targets: list[Target], size: int) -> None:
    """Run a step for all types at once. One type alone uses only one core, because its processes take turns."""
    began_s = time.monotonic()
    with ThreadPoolExecutor(len(WORKLOADS)) as pool:
        for future in [pool.submit(step, connection, workload, size) for connection, workload in targets]:
            future.result()
    print(f"{step.__name__} of {size:,} elements took {time.monotonic() - began_s:.0f} s", file=sys.stderr)


def measure(targets: list[Target], size: int, samples: int) -> float:
    """Print all rows, and return the largest ratio."""
    prepare(fill_both, targets, size)
    ratios = [compare(connection, workload.commands, size, samples) for connection, workload in targets]
    queues = [(connection, workload) for connection, workload in targets if workload.pop]
    prepare(drain, queues, size)
    for connection, workload in queues:
        commands = [workload.pop, f"{workload.add} {workload.element}"]
        ratios.append(compare(connection, commands, size, samples, f" after {size:,} pops"))
    return max(ratios)


def main() -> int:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--types", nargs="+", choices=list(WORKLOADS), default=list(WORKLOADS))
    parser.add_argument("--size", type=int, default=1_000_000, help="elements of the large collection")
    parser.add_argument("--samples", type=int, default=200, help="of each command at each size")
    parser.add_argument("--ratio", type=float, default=1.5)
    arguments = parser.parse_args()
    if min(arguments.size, arguments.samples) < 1:
        parser.error("--size and --samples must be at least 1")
    print(f"| command | ms at {SMALL_SIZE:,} elements | ms at {arguments.size:,} | ratio |\n|---|--:|--:|--:|")
    with ExitStack() as stack:
        targets: list[Target] = []
        for name in arguments.types:
            connection = redis.Connection("127.0.0.1", stack.enter_context(gateway()), socket_timeout=60)
            stack.callback(connection.disconnect)
            targets.append((connection, WORKLOADS[name]))
        worst = measure(targets, arguments.size, arguments.samples)
    return EXIT_FINE if worst <= arguments.ratio else EXIT_DEGRADED


if __name__ == "__main__":
    sys.exit(main())
