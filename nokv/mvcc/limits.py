"""Limits of transactional requests. There are two kinds of limits, which must not be mixed up:

- `Limits` of a node are checked before a request is proposed. Nodes may have different `Limits`: a lower limit
  only makes a node refuse more.
- `ApplyLimits` bound the work of an applied command. All replicas must have equal `ApplyLimits`, or replicas
  diverge. The values of `ApplyLimits` change only together with the cluster's format version.

nokv.config has the configured values of `Limits`.
"""

from typing import Final

from msgspec import Struct

from nokv.mvcc.records import SHORT_VALUE_BYTES_MAX, TTL_MS_MAX
from nokv.proto.kv import REFRESH_VISITED_MAX
from nokv.proto.region import KEY_BYTES_MAX
from nokv.proto.updates import APPEND_BYTES_MAX

MIB: Final = 1 << 20
VALUE_TTL_MS_MAX: Final = 1 << 40
"""Maximum time to live of a value, which is 34 years. The sum of the longest time to live and any physical time of the
oracle fits into the 64 bits of a record."""


class Limits(Struct, frozen=True):
    """The limits of one node for requests and for pages of results."""

    key_bytes_max: int = KEY_BYTES_MAX
    """Longest key, in bytes. The encoded key with its timestamp must fit into an engine key."""
    value_bytes_max: int = MIB
    """Longest value, in bytes. Longer values would block the append of other entries for too long."""
    txn_keys_max: int = 10_000
    """Maximum number of keys in a request that writes or ends a transaction. All keys are evaluated in one pass, at
    about 15 µs each."""
    batch_keys_max: int = 10_000
    """Maximum number of keys in one batch_get. All keys are read in one pass."""
    txn_bytes_max: int = 16 * MIB
    """Maximum bytes of keys and values in one request that writes. The whole request is one log entry."""
    ttl_ms_max: int = TTL_MS_MAX
    """Longest lock TTL, in milliseconds, which is the highest value that a lock record can hold."""
    value_ttl_ms_max: int = VALUE_TTL_MS_MAX
    """Longest lifetime of a value that expires, in milliseconds."""
    batch_get_bytes_max: int = 16 * MIB
    """Maximum bytes of values in the reply to one batch_get. A batch_get with more bytes is refused, and the caller
    must request fewer keys."""
    scan_pairs_max: int = 4096
    """Maximum number of pairs in one page of a scan."""
    scan_bytes_max: int = MIB
    """Bytes of keys and values after which a page of a scan ends."""
    scan_visited_max: int = 16_384
    """Maximum number of records that one page of a scan reads, at about 1 µs each. So a scan over many obsolete
    versions does not block other requests."""

    def check(self) -> None:
        """Assert the relations between the default limits.

        A node does not call this method for its configured limits, which nokv.config validates. In particular, a
        configured `value_bytes_max` may exceed `append_bytes_max`.
        """
        assert 0 < self.key_bytes_max <= KEY_BYTES_MAX
        assert self.value_bytes_max > SHORT_VALUE_BYTES_MAX
        assert self.value_bytes_max <= APPLY_LIMITS.append_bytes_max
        assert self.txn_keys_max > 0
        assert self.batch_keys_max > 0
        assert self.txn_bytes_max > 0
        assert 0 < self.ttl_ms_max <= TTL_MS_MAX
        assert 0 < self.value_ttl_ms_max <= VALUE_TTL_MS_MAX
        assert self.batch_get_bytes_max >= self.value_bytes_max
        assert self.scan_pairs_max > 0
        assert self.scan_bytes_max > 0
        assert self.scan_visited_max > 0


class ApplyLimits(Struct, frozen=True):
    """Limits for the work of one applied command, which are equal on all replicas."""

    append_bytes_max: int = APPEND_BYTES_MAX
    """Longest value that APPEND may produce, in bytes."""
    resolve_visited_max: int = 4096
    """Maximum number of locks, of any transaction, that one resolve request without keys reads."""
    delete_range_visited_max: int = 8192
    """Maximum number of keys and locks that one delete_range request reads."""
    delete_range_keys_max: int = 1024
    """Maximum number of keys that one delete_range request deletes."""
    refresh_visited_max: int = REFRESH_VISITED_MAX
    """Maximum number of records that a one-phase commit reads to refresh the reads of its transaction."""
    gc_visited_max: int = 8192
    """Maximum number of keys that one gc request reads."""
    gc_records_max: int = 4096
    """Number of removed records after which a gc request ends, even between the versions of a key."""
    gc_bytes_max: int = 16 * MIB
    """Maximum bytes of records that one gc request reads, at about 1 ms for each MiB. Long values are not read."""

    def check(self) -> None:
        """Assert that every request makes progress."""
        assert self.append_bytes_max > 0
        assert self.resolve_visited_max > 0
        assert self.delete_range_visited_max > 0
        assert self.delete_range_keys_max > 0
        assert self.refresh_visited_max > 0
        assert self.gc_visited_max > 0
        assert self.gc_records_max > 0
        assert self.gc_bytes_max > 0


LIMITS: Final = Limits()
APPLY_LIMITS: Final = ApplyLimits()
LIMITS.check()
APPLY_LIMITS.check()
