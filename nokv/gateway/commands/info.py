"""The information that the command COMMAND returns about the supported commands. The table has the same information as
Redis 7.

Client libraries and proxies use this information to find the keys in a request, and to distinguish reads from writes.
"""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from nokv.gateway.resp import Reply, Status
from nokv.proto.kv import integer_of


class Info(NamedTuple):
    """Information about one command. Texts contain several words, separated by spaces."""

    words: int
    """The number of words in a request. A negative number is a minimum."""
    flags: str
    categories: str
    keys: tuple[int, int, int] = (0, 0, 0)
    """The position of the first key, the position of the last key, and the distance between two keys. A negative
    position is counted from the end."""
    key_flags: str = ""
    tips: str = ""
    notes: str = ""
    destination_flags: str = ""
    """The flags of the last key, if they differ from `key_flags`."""

    def key_words(self, request: Sequence[bytes]) -> slice:
        """The positions of the keys in a request. EVAL and EVALSHA contain the number of keys before the keys."""
        first, last, step = self.keys
        if first:
            return slice(first, last + 1 or None, step)
        count = integer_of(request[2]) if "movablekeys" in self.flags and len(request) > 2 else 0
        return slice(3, 3 + max(0, count or 0))

    def accepts(self, request: Sequence[bytes]) -> bool:
        """Whether the request has a valid number of words."""
        return len(request) == self.words if self.words > 0 else len(request) >= -self.words

    def reply(self, name: bytes) -> Reply:
        """The entry of this command in the reply to COMMAND INFO."""
        first, last, step = self.keys
        return [
            name.lower(),
            self.words,
            _statuses(self.flags),
            first,
            last,
            step,
            _statuses(self.categories, "@"),
            [tip.encode() for tip in self.tips.split()],
            self._key_specifications(),
            [],
        ]

    def _key_specifications(self) -> list[Reply]:
        first, last, step = self.keys
        if self.destination_flags:
            return [
                self._key_specification(first, first, step, self.key_flags),
                self._key_specification(last, last, step, self.destination_flags),
            ]
        return [self._key_specification(first, last, step, self.key_flags)] if first else []

    def _key_specification(self, first: int, last: int, step: int, flags: str) -> Reply:
        position: Reply = {b"type": b"index", b"spec": {b"index": first}}
        count: Reply = {b"lastkey": last if last < 0 else last - first, b"keystep": step, b"limit": 0}
        notes: Mapping[bytes, Reply] = {b"notes": self.notes.encode()} if self.notes else {}
        return {
            **notes,
            b"flags": _statuses(flags),
            b"begin_search": position,
            b"find_keys": {b"type": b"range", b"spec": count},
        }


def _statuses(words: str, prefix: str = "") -> list[Reply]:
    return [Status(prefix + word) for word in words.split()]


COMMAND_INFO: Final[Mapping[bytes, Info]] = {
    b"GET": Info(2, "readonly fast", "read string fast", (1, 1, 1), "RO access"),
    b"MGET": Info(-2, "readonly fast", "read string fast", (1, -1, 1), "RO access", tips="request_policy:multi_shard"),
    b"STRLEN": Info(2, "readonly fast", "read string fast", (1, 1, 1), "RO"),
    b"GETRANGE": Info(4, "readonly", "read string slow", (1, 1, 1), "RO access"),
    b"SUBSTR": Info(4, "readonly", "read string slow", (1, 1, 1), "RO access"),
    b"SET": Info(
        -3,
        "write denyoom",
        "write string slow",
        (1, 1, 1),
        "RW access update variable_flags",
        notes="RW and ACCESS due to the optional `GET` argument",
    ),
    b"SETEX": Info(4, "write denyoom", "write string slow", (1, 1, 1), "OW update"),
    b"PSETEX": Info(4, "write denyoom", "write string slow", (1, 1, 1), "OW update"),
    b"SETNX": Info(3, "write denyoom fast", "write string fast", (1, 1, 1), "OW insert"),
    b"MSET": Info(
        -3,
        "write denyoom",
        "write string slow",
        (1, -1, 2),
        "OW update",
        tips="request_policy:multi_shard response_policy:all_succeeded",
    ),
    b"MSETNX": Info(
        -3,
        "write denyoom",
        "write string slow",
        (1, -1, 2),
        "OW insert",
        tips="request_policy:multi_shard response_policy:agg_min",
    ),
    b"GETSET": Info(3, "write denyoom fast", "write string fast", (1, 1, 1), "RW access update"),
    b"GETDEL": Info(2, "write fast", "write string fast", (1, 1, 1), "RW access delete"),
    b"GETEX": Info(
        -2,
        "write fast",
        "write string fast",
        (1, 1, 1),
        "RW access update",
        notes="RW and UPDATE because it changes the TTL",
    ),
    b"INCR": Info(2, "write denyoom fast", "write string fast", (1, 1, 1), "RW access update"),
    b"DECR": Info(2, "write denyoom fast", "write string fast", (1, 1, 1), "RW access update"),
    b"INCRBY": Info(3, "write denyoom fast", "write string fast", (1, 1, 1), "RW access update"),
    b"DECRBY": Info(3, "write denyoom fast", "write string fast", (1, 1, 1), "RW access update"),
    b"INCRBYFLOAT": Info(3, "write denyoom fast", "write string fast", (1, 1, 1), "RW access update"),
    b"APPEND": Info(3, "write denyoom fast", "write string fast", (1, 1, 1), "RW insert"),
    b"SETRANGE": Info(4, "write denyoom", "write string slow", (1, 1, 1), "RW update"),
    b"LCS": Info(-3, "readonly", "read string slow", (1, 2, 1), "RO access"),
    b"EXISTS": Info(
        -2,
        "readonly fast",
        "keyspace read fast",
        (1, -1, 1),
        "RO",
        tips="request_policy:multi_shard response_policy:agg_sum",
    ),
    b"TOUCH": Info(
        -2,
        "readonly fast",
        "keyspace read fast",
        (1, -1, 1),
        "RO",
        tips="request_policy:multi_shard response_policy:agg_sum",
    ),
    b"TYPE": Info(2, "readonly fast", "keyspace read fast", (1, 1, 1), "RO"),
    b"DEL": Info(
        -2,
        "write",
        "keyspace write slow",
        (1, -1, 1),
        "RM delete",
        tips="request_policy:multi_shard response_policy:agg_sum",
    ),
    b"UNLINK": Info(
        -2,
        "write fast",
        "keyspace write fast",
        (1, -1, 1),
        "RM delete",
        tips="request_policy:multi_shard response_policy:agg_sum",
    ),
    b"RENAME": Info(3, "write", "keyspace write slow", (1, 2, 1), "RW access delete", destination_flags="OW update"),
    b"RENAMENX": Info(
        3, "write fast", "keyspace write fast", (1, 2, 1), "RW access delete", destination_flags="OW insert"
    ),
    b"COPY": Info(-3, "write denyoom", "keyspace write slow", (1, 2, 1), "RO access", destination_flags="OW update"),
    b"TTL": Info(2, "readonly fast", "keyspace read fast", (1, 1, 1), "RO access", tips="nondeterministic_output"),
    b"PTTL": Info(2, "readonly fast", "keyspace read fast", (1, 1, 1), "RO access", tips="nondeterministic_output"),
    b"EXPIRETIME": Info(2, "readonly fast", "keyspace read fast", (1, 1, 1), "RO access"),
    b"PEXPIRETIME": Info(2, "readonly fast", "keyspace read fast", (1, 1, 1), "RO access"),
    b"EXPIRE": Info(-3, "write fast", "keyspace write fast", (1, 1, 1), "RW update"),
    b"PEXPIRE": Info(-3, "write fast", "keyspace write fast", (1, 1, 1), "RW update"),
    b"EXPIREAT": Info(-3, "write fast", "keyspace write fast", (1, 1, 1), "RW update"),
    b"PEXPIREAT": Info(-3, "write fast", "keyspace write fast", (1, 1, 1), "RW update"),
    b"PERSIST": Info(2, "write fast", "keyspace write fast", (1, 1, 1), "RW update"),
    b"DBSIZE": Info(1, "readonly fast", "keyspace read fast", tips="request_policy:all_shards response_policy:agg_sum"),
    b"KEYS": Info(
        2, "readonly", "keyspace read slow dangerous", tips="request_policy:all_shards nondeterministic_output_order"
    ),
    b"SCAN": Info(-2, "readonly", "keyspace read slow", tips="nondeterministic_output request_policy:special"),
    b"RANDOMKEY": Info(1, "readonly", "keyspace read slow", tips="request_policy:all_shards nondeterministic_output"),
    b"FLUSHDB": Info(
        -1, "write", "keyspace write slow dangerous", tips="request_policy:all_shards response_policy:all_succeeded"
    ),
    b"FLUSHALL": Info(
        -1, "write", "keyspace write slow dangerous", tips="request_policy:all_shards response_policy:all_succeeded"
    ),
    b"EVAL": Info(-3, "noscript stale skip_monitor no_mandatory_keys movablekeys", "slow scripting"),
    b"EVALSHA": Info(-3, "noscript stale skip_monitor no_mandatory_keys movablekeys", "slow scripting"),
    b"SCRIPT": Info(-2, "", "slow"),
    b"MULTI": Info(1, "noscript loading stale fast allow_busy", "fast transaction"),
    b"EXEC": Info(1, "noscript loading stale skip_slowlog", "slow transaction"),
    b"DISCARD": Info(1, "noscript loading stale fast allow_busy", "fast transaction"),
    b"WATCH": Info(-2, "noscript loading stale fast allow_busy", "fast transaction", (1, -1, 1), "RO"),
    b"UNWATCH": Info(1, "noscript loading stale fast allow_busy", "fast transaction"),
    b"PING": Info(-1, "fast", "fast connection", tips="request_policy:all_shards response_policy:all_succeeded"),
    b"ECHO": Info(2, "loading stale fast", "fast connection"),
    b"SELECT": Info(2, "loading stale fast", "fast connection"),
    b"CLIENT": Info(-2, "", "slow"),
    b"INFO": Info(
        -1,
        "loading stale",
        "slow dangerous",
        tips="nondeterministic_output request_policy:all_shards response_policy:special",
    ),
    b"COMMAND": Info(-1, "loading stale", "slow connection", tips="nondeterministic_output_order"),
    b"CONFIG": Info(-2, "", "slow"),
    b"TIME": Info(1, "loading stale fast", "fast", tips="nondeterministic_output"),
    b"ACL": Info(-2, "", "slow"),
    b"AUTH": Info(-2, "noscript loading stale fast no_auth allow_busy", "fast connection"),
    b"HELLO": Info(-1, "noscript loading stale fast no_auth allow_busy", "fast connection"),
    b"RESET": Info(1, "noscript loading stale fast no_auth allow_busy", "fast connection"),
    b"QUIT": Info(-1, "noscript loading stale fast no_auth allow_busy", "fast connection"),
}
