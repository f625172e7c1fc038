"""EXEC fails after the same commands as in Redis 7.0, also if they leave a watched key with its former value."""

from contextlib import closing
from itertools import product
from typing import Final

from tests.gateway.memory_gateway import words_of
from tests.gateway.reference.servers import Servers

SEQUENCES: Final = {
    "DEL k": [
        "SET k 1 NX EX 30; DEL k",
        "RPUSH k 1; LPOP k",
        "SADD k 1; SREM k 1",
        "HSET k f 1; DEL k",
        "ZADD k 1 m; ZPOPMIN k",
        "SET o 1; RENAME o k; RENAME k o",
        "SET k 1; FLUSHDB",
        "DEL k; LPOP k; SET k 1 XX; EXPIRE k 5; SREM k 1; SET o 1",
    ],
    "SET k 1": [
        "SET k 1",
        "INCR k; DECR k",
        "DEL k; SET k 1",
        "EXPIRE k 50; PERSIST k",
        "GET k; SETNX k 2; PERSIST k; LPUSH k 1; COPY k o",
    ],
    "RPUSH k 1": ["RPUSH k 1; LPOP k", "LSET k 0 1", "EXPIRE k 50; PERSIST k", "LRANGE k 0 -1; LREM k 0 2; INCR k"],
    "HSET k f 1": ["HSET k f 1", "HSET k g 1; HDEL k g", "HSETNX k f 2; HDEL k g"],
    "SADD k 1": ["SADD k 2; SREM k 2", "SADD k 1; SREM k 2"],
    "ZADD k 1 m": ["ZINCRBY k 1 m; ZINCRBY k -1 m", "ZADD k 1 m; ZREM k n"],
}
"""For the command before the WATCH, the sequences of commands after it."""


def test_exec_fails_after_the_same_sequences_as_in_redis(redis_path: str) -> None:
    with closing(Servers(redis_path)) as servers:
        for before, sequences in SEQUENCES.items():
            for sequence, is_pipeline in product(sequences, (False, True)):
                requests = list(map(words_of, sequence.split("; ")))
                servers.send([b"FLUSHDB"], words_of(before), [b"WATCH", b"k"])

                servers.switch_gateway()
                for together in [requests] if is_pipeline else [[request] for request in requests]:
                    servers.send(*together)
                servers.switch_gateway()

                block = [b"MULTI"], [b"SET", b"balance", b"90"], [b"EXEC"]
                assert servers.ask_gateway(*block) == servers.ask_redis(*block), (before, sequence, is_pipeline)
