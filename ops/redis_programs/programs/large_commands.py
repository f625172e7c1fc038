"""Commands, a MULTI block and a script that each change very many elements. See backlogs.py."""

import sys
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress

from redis import Redis
from redis.exceptions import TryAgainError

PORT, COUNT = int(sys.argv[1]), 5 * int(sys.argv[2])
db = Redis("127.0.0.1", PORT)
block = db.pipeline()
for number in range(COUNT):
    block.rpush("list", number)
POP_ALL = "local count = 0 while redis.call('lpop', KEYS[1]) do count = count + 1 end return count"

for name, step, expected in [
    ("MULTI", lambda: block.execute()[-1], COUNT),
    ("RENAME", lambda: db.rename("list", "renamed"), True),
    ("EVAL", lambda: db.eval(POP_ALL, 1, "renamed"), COUNT),
    ("ZADD", lambda: db.zadd("scores", {str(number): number for number in range(COUNT)}), COUNT),
    ("ZUNIONSTORE", lambda: db.zunionstore("union", ["scores"]), COUNT),
    ("ZREMRANGEBYRANK of half", lambda: db.zremrangebyrank("union", 1, COUNT // 2), COUNT // 2),
]:
    print(f"{name} with {COUNT} elements", flush=True)
    assert step() == expected
    print(flush=True)

# The script does not declare the key, so the gateway cannot hold the other writer back. Only a reservation does.
db.rpush("busy", *range(COUNT // 5))
print(f"EVAL with {COUNT // 5} elements beside a writer of its key", flush=True)
with ThreadPoolExecutor() as threads:
    script, pushed = threads.submit(db.eval, POP_ALL.replace("KEYS", "ARGV"), 0, "busy"), 0
    writer = Redis("127.0.0.1", PORT, socket_timeout=None)
    while wait([script], timeout=0.05).not_done:
        with suppress(TryAgainError):
            pushed += bool(writer.rpush("busy", "late"))
print(flush=True)
assert script.result() + db.llen("busy") == COUNT // 5 + pushed
