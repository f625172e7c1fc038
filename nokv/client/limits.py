"""Checks of arguments and their limits, before anything is sent.

Invalid arguments get an error without a request. The nodes check them again. Until a node has sent its limits, the
defaults apply. `nokv.config` explains the limits.
"""

import math
import sys
from collections.abc import Mapping
from datetime import timedelta
from typing import Any, Final, Literal, TypeGuard, get_args

from msgspec import Struct

from nokv.client.errors import LimitError, UsageError
from nokv.proto.kv import STALENESS_MS_MAX, ReadMode
from nokv.proto.region import KEY_BYTES_MAX

BytesLike = bytes | bytearray | memoryview
Duration = float | timedelta
"""A number of seconds, or a timedelta."""
Isolation = Literal["snapshot", "serializable"]
"""The isolation level of a transaction or of one of its reads."""
ISOLATIONS: Final = get_args(Isolation)

ReadModeName = Literal["lease", "read-index", "follower"]
"""How a read is confirmed; see Client.get."""

_READ_MODES: Final[Mapping[str, ReadMode]] = {mode.name.lower().replace("_", "-"): mode for mode in ReadMode}


class Limits(Struct, frozen=True):
    """The limits of the cluster. Most fields are settings of the same name: see docs/reference/limits.md."""

    key_bytes_max: int = KEY_BYTES_MAX
    value_bytes_max: int = 1 << 20
    txn_bytes_max: int = 16 << 20
    txn_keys_max: int = 10_000
    scan_page_keys_max: int = 10_000
    batch_keys_max: int = 10_000
    lock_ttl_ms_max: int = 3_600_000
    gc_lifetime_ms: int = 600_000
    gc_hold_ttl_ms_max: int = 3_600_000
    message_frames_max: int = 8192
    tso_window_ms: int = 3000
    data_format: int = 1
    """The cluster has at least this data format."""
    lacks_coordinator: int = 0
    """1 for a store in memory, whose clients drive all commits themselves."""
    commit_bytes_max: int = 256 << 20
    commit_keys_max: int = 1 << 20

    @classmethod
    def from_hello(cls, limits: Mapping[str, int]) -> Limits:
        """The limits in a HelloReply. Unknown names are ignored. Missing and invalid ones keep their defaults."""
        return cls(**{name: limits[name] for name in _NAMES if limits.get(name, 0) > 0})

    def check_commit(self, keys: int, size_bytes: int) -> None:
        """Raise LimitError if a transaction is too large. If the limit equals `txn_*_max`, the error uses that name."""
        if keys > (limit := self.commit_keys_max):
            raise LimitError("txn_keys_max" if limit == self.txn_keys_max else "commit_keys_max", limit, keys)
        if size_bytes > (limit := self.commit_bytes_max):
            raise LimitError("txn_bytes_max" if limit == self.txn_bytes_max else "commit_bytes_max", limit, size_bytes)


COMMIT_LIMITS: Final = ("commit_keys_max", "commit_bytes_max", "txn_keys_max", "txn_bytes_max")
"""The names in the errors of `Limits.check_commit`."""
VALUE_TTL_MS_MAX: Final = 1 << 40
"""Longest TTL of a value: 34 years, as in every store (nokv.mvcc.validate)."""
EXPIRY_TS_AGE_S_MAX: Final = 0.1
"""Regions may count a value's TTL from the timestamp in the request. So a request that has waited longer than this
renews its timestamp before it is sent. Otherwise the value would expire early."""

_NAMES: Final = tuple(Limits.__struct_fields__)


def checked_key(key: BytesLike, bytes_max: int = KEY_BYTES_MAX) -> bytes:
    """The key as bytes. Pass `key_bytes_max` only for writes, because longer keys may predate the limit.

    Raises:
        TypeError: not bytes-like.
        UsageError: empty.
        LimitError: too long.
    """
    if type(key) is not bytes:
        key = as_bytes("key", key)
    if not 0 < len(key) <= bytes_max:
        if not key:
            raise UsageError("the key is empty: pass at least one byte")
        raise LimitError("key_bytes_max", bytes_max, len(key))
    return key


def checked_value(value: BytesLike, limits: Limits) -> bytes:
    """The value as bytes. It may be empty.

    Raises:
        TypeError: not bytes-like.
        LimitError: too long.
    """
    if type(value) is not bytes:
        value = as_bytes("value", value)
    if len(value) > limits.value_bytes_max:
        raise LimitError("value_bytes_max", limits.value_bytes_max, len(value))
    return value


def are_valid_pairs(pairs: object, limits: Limits) -> TypeGuard[dict[bytes, bytes]]:
    """Whether `pairs` is a dict of bytes that fits the limits, even with all values together counted as one value.

    Such pairs need no conversion and no newer limits. The check has no loop in Python.
    """
    return (
        type(pairs) is dict
        and {*map(type, pairs), *map(type, pairs.values())} == {bytes}
        and b"" not in pairs
        and max(map(len, pairs)) <= limits.key_bytes_max
        and sum(map(len, pairs.values())) <= min(limits.value_bytes_max, limits.txn_bytes_max)
    )


def checked_pair(key: BytesLike, value: BytesLike, limits: Limits) -> tuple[bytes, bytes]:
    """The key and the value of a write as bytes. Raises the errors of `checked_key` and `checked_value`."""
    return checked_key(key, limits.key_bytes_max), checked_value(value, limits)


def checked_bound(name: str, bound: BytesLike) -> bytes:
    """The bound of a range as bytes. It may be one byte longer than a key, like the successor of the longest key."""
    if type(bound) is not bytes:
        bound = as_bytes(name, bound)
    if len(bound) > KEY_BYTES_MAX + 1:
        raise LimitError("key_bytes_max", KEY_BYTES_MAX, len(bound))
    return bound


def checked_ttl(ttl: Duration | None) -> int:
    """A TTL as whole milliseconds, rounded up. None (the value never expires) becomes 0.

    Raises:
        TypeError: not a duration.
        UsageError: not above 0.
        LimitError: too long.
    """
    if ttl is None:
        return 0
    if not isinstance(ttl, int | float):
        ttl = checked_seconds("a ttl", ttl)
    if not ttl > 0:
        raise UsageError(f"a ttl must be above 0 seconds, not {ttl!r}; None means that the value never expires")
    if ttl * 1000 > VALUE_TTL_MS_MAX:
        raise LimitError("value_ttl_ms_max", VALUE_TTL_MS_MAX, sys.maxsize if math.isinf(ttl) else int(ttl * 1000))
    return math.ceil(ttl * 1000)


def checked_seconds(name: str, seconds: object) -> float:
    """The seconds of a number or a timedelta. `name` is the subject of the error's text.

    Raises:
        TypeError: it is something else, e.g. a str. The text has a hint.
    """
    if isinstance(seconds, int | float):
        return seconds
    if isinstance(seconds, timedelta):
        return seconds.total_seconds()
    hint = f": pass a number without a unit instead of {seconds!r:.40}" if isinstance(seconds, str) else ""
    raise TypeError(f"{name} must be a number of seconds or a timedelta, not {type(seconds).__name__}{hint}")


def checked_integer(number: int) -> int:
    """Check that a number is a signed 64-bit integer.

    Raises:
        TypeError: not an int.
        UsageError: too large.
    """
    if not isinstance(number, int):
        raise TypeError(f"the number must be an int, not {type(number).__name__}")
    if not -(1 << 63) <= number < 1 << 63:
        raise UsageError(f"{number} does not fit into 64 bits")
    return number


def as_bytes(name: str, given: object) -> bytes:
    """Convert a bytes-like object to bytes.

    Raises:
        TypeError: it is something else. For a str, the text has a hint.
    """
    if isinstance(given, bytes | bytearray | memoryview):
        return bytes(given)
    if isinstance(given, str):
        raise TypeError(f"the {name} is a str; NoKV stores bytes: pass {name}.encode() or a b'...' literal")
    raise TypeError(f"the {name} must be bytes-like, not {type(given).__name__}")


def frozen(given: Any) -> Any:
    """A copy of a buffer that its owner may refill for the next item. Other types are left to the later checks."""
    return bytes(given) if isinstance(given, (bytearray, memoryview)) else given


def checked_page(page: int, limit: int | None, limits: Limits) -> int:
    """The number of pairs to fetch in one page.

    Raises:
        UsageError: `page` or `limit` is not above 0.
        TypeError: it is not an int.
    """
    for name, given in (("page", page), ("limit", limit)):
        if given is not None and not isinstance(given, int):
            raise TypeError(f"{name} must be an int, not {type(given).__name__}")
    if page <= 0:
        raise UsageError(f"page must be above 0, not {page}")
    if limit is not None and limit <= 0:
        raise UsageError(f"limit must be above 0 or None, not {limit}")
    return min(page, limits.scan_page_keys_max)


def checked_read_mode(name: str | None) -> ReadMode:
    """The read mode with this name. None is the default mode.

    Raises:
        UsageError: there is no such mode.
    """
    if name is None:
        return ReadMode.LEASE
    mode = _READ_MODES.get(name) if isinstance(name, str) else None
    if mode is None:
        raise UsageError(f"read_mode must be one of {', '.join(_READ_MODES)}, not {name!r:.80}")
    return mode


def checked_staleness(seconds: Duration, read_mode: str | None) -> int:
    """`max_staleness` as whole milliseconds. Rounding down and limiting it only make the result of a read newer.

    Raises:
        TypeError: not a duration.
        UsageError: below 0, or the read mode is not "follower".
    """
    if read_mode is not None and checked_read_mode(read_mode) is not ReadMode.FOLLOWER:
        raise UsageError(f"max_staleness was given with read_mode={read_mode!r}: omit read_mode or pass 'follower'")
    seconds = checked_seconds("max_staleness", seconds)
    if not seconds >= 0:
        raise UsageError(f"max_staleness must be 0 seconds or more, not {seconds!r}")
    return int(min(seconds * 1000, STALENESS_MS_MAX))


def checked_isolation(isolation: object) -> Isolation:
    """Check that the argument is an isolation level. Raises UsageError."""
    if isolation == "snapshot":
        return "snapshot"
    if isolation == "serializable":
        return "serializable"
    raise UsageError(f'isolation must be "snapshot" or "serializable", not {isolation!r:.80}')
