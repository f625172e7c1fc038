"""Writes with redis-py or valkey-py as a Sentinel client, in all forms of `../plan.json` at once.

Each step has its own keys. It calls the form once, and then replaces the form's values until that is acknowledged.
The arguments are the package, and `blocking` or `asyncio`.
"""

import asyncio
import json
import random
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from pathlib import Path
from typing import Any

import journal

PLAN = json.loads(Path("../plan.json").read_text())
PACKAGE = sys.argv[1]
IS_BLOCKING = sys.argv[2] == "blocking"
errors = import_module(f"{PACKAGE}.exceptions")


def connect() -> Any:
    """A client with the settings of the manual."""
    api = PACKAGE if IS_BLOCKING else f"{PACKAGE}.asyncio"
    addresses = [("127.0.0.1", port) for port in PLAN["sentinels"]]
    backoff = import_module(f"{PACKAGE}.backoff").ExponentialBackoff(cap=1, base=0.05)
    sentinel = import_module(f"{api}.sentinel").Sentinel(addresses, socket_timeout=PLAN["timeout_s"])
    no_timeouts = {"supported_errors": ()} if PACKAGE == "redis" and import_module(PACKAGE).VERSION[0] >= 8 else {}
    return sentinel.master_for(
        "mymaster",
        retry=import_module(f"{api}.retry").Retry(backoff, 20, **no_timeouts),
        retry_on_error=[errors.TryAgainError, errors.ClusterDownError],
    )


async def error_of(call: Callable[..., Any], *arguments: str) -> str:
    try:
        await (asyncio.to_thread(call, *arguments) if IS_BLOCKING else call(*arguments))
    except Exception as error:  # noqa: BLE001 - each library has its own errors
        return f"{type(error).__name__}: {error}"
    return ""


async def send(client: Any, wrapper: str, commands: list[list[str]]) -> str:
    if not wrapper:
        return await error_of(client.execute_command, *commands[0])
    pipeline = client.pipeline(transaction=wrapper == "multi")
    for command in commands:
        pipeline.execute_command(*command)
    return await error_of(pipeline.execute)


async def write(name: str) -> None:
    client = connect()
    number = 0
    while not Path("../stop").exists():
        await asyncio.sleep(1 - time.time() % 1 + random.uniform(0, PLAN["burst_s"]))
        number += 1
        tag = f"{Path.cwd().name}/{name}/{number}"
        form = json.loads(json.dumps(PLAN["forms"][name]).replace("@", tag))
        began_s = time.time()
        error = await send(client, form["wrapper"], form["commands"])
        step = {"form": name, "tag": tag, "began_s": began_s, "ended_s": time.time(), "error": error}
        for key in form["values"]:
            while await error_of(client.set, key, "new"):
                await asyncio.sleep(1)
        journal.record("steps", json.dumps({"client": Path.cwd().name, **step}))


async def main() -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(len(PLAN["forms"])))
    await asyncio.gather(*map(write, PLAN["forms"]))


if __name__ == "__main__":
    asyncio.run(main())
