"""Decides when a worker compacts its file by itself. A compaction costs a copy of all data, so it must return much
space, and the file must not simply grow again.

The *gain* is the space that a compaction would return, less the space that checkpoints of the current size need. Every
rule requires a gain of at least `gc.compact_bytes_min`.

    rule          the file is compacted if
    free pages    `gc.compact_free_share` of it is not used by any record, as after a move or the deletion of a range
    sparse pages  the same share would be returned, and the data has shrunk since it was last packed. Updates alone
                  also leave pages half empty, and would do so again after each compaction.
    follow-up     the data has shrunk further after a compaction, so that a long deletion ends with a small file
    full disk     a fifth of the file would be returned

Unless the disk is full, a compaction waits until the data has stopped shrinking, so that it is copied only once.
It also waits for the end of a bulk load, which would leave the new file as sparse as the old one.
"""

from collections import deque
from typing import Final, NamedTuple

from nokv.config import MIB, GcSection
from nokv.runtime.backoff import Backoff
from nokv.storage.engine import FileUse
from nokv.storage.lmdb_engine.page_bound import FREE_LIST_SHARE

RECORD_OVERHEAD_BYTES: Final = 16
"""Space of a record in a page beyond its key and value."""
RECORD_BYTES_MIN: Final = 32
"""Assumed minimum size of a record in a leaf page.

A long value is stored outside the leaves, but its key is in a leaf.
"""
WINDOW_MS: Final = 10_000
"""Period over which the shrinking of the data and the size of checkpoints are observed."""
SETTLED_SHARE: Final = 0.999
"""The data has stopped shrinking if this share of it is left after WINDOW_MS."""
SHRUNK_SHARE: Final = 0.8
"""The data counts as shrunk if at most this share is left."""
SMALL_GAIN_SHARE: Final = 0.2
"""Minimum share of the file that a compaction must free under the rules "follow-up" and "full disk" (see the module
docstring)."""
REST_FACTOR: Final = 4
REST_MS_MAX: Final = 30_000
"""A compaction is followed by a pause of REST_FACTOR times its duration, at least WINDOW_MS and at most REST_MS_MAX.

The pause is limited because a long compaction has spent most of its time yielding to requests.
"""
GROWN_SHARE: Final = 1.05
"""The data counts as growing if its size has risen by this factor within WINDOW_MS."""
RETRY_MS: Final = 30_000
RETRY_MS_MAX: Final = 600_000
"""The pause after a failure begins at RETRY_MS, and doubles up to this time."""
RESERVE_BYTES_MAX: Final = 64 * MIB
"""Space for the small checkpoints of garbage collection on a full disk, without the list of free pages."""


class _Sample(NamedTuple):
    at_ms: int
    data_bytes: int
    work_bytes: int


class _Packed(NamedTuple):
    """The result of the last compaction.

    `error_bytes` is the amount by which the used pages of the new file exceeded `estimate_bytes`.
    """

    data_bytes: int
    estimate_bytes: int
    error_bytes: int


class CompactionPolicy:
    """The recent sizes of one file. Times are monotonic milliseconds."""

    def __init__(self, preallocate_bytes: int) -> None:
        self._preallocate_bytes: Final = preallocate_bytes
        self._samples: Final[deque[_Sample]] = deque()
        self._packed: _Packed | None = None
        self._peak_data_bytes = 0
        """The largest size of the data since the last compaction."""
        self._rest_until_ms = self._reserve_bytes = 0
        self._backoff = Backoff(RETRY_MS, RETRY_MS_MAX)
        self.use = FileUse(0, 0, 0, 0, 0, 0)

    def observe(self, use: FileUse, data_bytes: int, now_ms: int) -> None:
        """Record the sizes, about once a second.

        `data_bytes` is the size of all keys and values in COUNTED_FAMILIES.
        """
        self.use = use
        samples = self._samples
        samples.append(_Sample(now_ms, data_bytes, use.work_bytes))
        while len(samples) > 1 and now_ms - samples[1].at_ms >= WINDOW_MS:
            samples.popleft()
        self._peak_data_bytes = max(self._peak_data_bytes, data_bytes)

    def compacted(self, took_ms: int, now_ms: int) -> None:
        """Record a compaction. REQUIRES: the new file was observed."""
        estimate_bytes = self._estimate_bytes()
        self._peak_data_bytes = self._samples[-1].data_bytes
        self._packed = _Packed(self._peak_data_bytes, estimate_bytes, max(self._used_bytes() - estimate_bytes, 0))
        self._rest_until_ms = now_ms + min(max(REST_FACTOR * took_ms, WINDOW_MS), REST_MS_MAX)
        self._backoff.reset()

    def failed(self, now_ms: int) -> None:
        """Record a compaction that was given up."""
        self._rest_until_ms = now_ms + self._backoff.next()

    @property
    def copy_bytes(self) -> int:
        """Expected size of a new file."""
        return self._rounded(self._packed_bytes())

    @property
    def work_bytes(self) -> int:
        """The space that the largest recent checkpoint has needed."""
        return max(sample.work_bytes for sample in self._samples)

    @property
    def unused_bytes(self) -> int:
        """The pages of the file that contain no record at all."""
        return max(self.use.file_bytes - self._used_bytes(), 0)

    @property
    def reclaimable_bytes(self) -> int:
        """Space that a compaction would return for good."""
        return self._gain_bytes(self._packed_bytes())

    def is_due(self, settings: GcSection, now_ms: int, *, disk_full: bool) -> bool:
        """Whether a compaction is due under one of the rules in the module docstring."""
        gain_bytes = self.reclaimable_bytes
        file_bytes = self.use.file_bytes
        if not settings.compact_free_share or now_ms < self._rest_until_ms or gain_bytes < settings.compact_bytes_min:
            return False
        gains_some = gain_bytes >= SMALL_GAIN_SHARE * file_bytes
        if disk_full and gains_some:
            return True
        oldest = self._samples[0]
        data_bytes = self._samples[-1].data_bytes
        if now_ms - oldest.at_ms < WINDOW_MS or data_bytes < SETTLED_SHARE * oldest.data_bytes:
            return False
        if data_bytes > GROWN_SHARE * oldest.data_bytes + MIB:
            return False
        much_bytes = settings.compact_free_share * file_bytes
        if self._packed is None:
            return gain_bytes >= much_bytes
        return (
            self._gain_bytes(self._used_bytes()) >= much_bytes
            or (gain_bytes >= much_bytes and data_bytes <= SHRUNK_SHARE * self._peak_data_bytes)
            or (gains_some and data_bytes < SHRUNK_SHARE * self._packed.data_bytes)
        )

    def refuses_deletes(self, free_bytes: int, *, disk_full: bool) -> bool:
        """Whether deletes must wait for garbage collection. Call this method after each `observe`.

        A delete adds a record. If deletes took the last space, no checkpoint could remove the deleted values any more.
        So deletes must leave as much space as the largest checkpoint has needed since the disk became full.
        `SpacePolicy` enforces the result.
        """
        work_bytes = min(self.use.work_bytes, RESERVE_BYTES_MAX + self.use.file_bytes // FREE_LIST_SHARE)
        self._reserve_bytes = max(self._reserve_bytes, work_bytes) if disk_full else 0
        return free_bytes + self.unused_bytes < self._reserve_bytes

    def _gain_bytes(self, page_bytes: int) -> int:
        return max(self.use.file_bytes - self._rounded(page_bytes + self.work_bytes), 0)

    def _used_bytes(self) -> int:
        return self.use.tree_bytes + self.use.long_value_bytes + self.use.other_bytes

    def _estimate_bytes(self) -> int:
        """Estimate the bytes that the records would take if all leaf pages were full."""
        use = self.use
        leaf_bytes = max(self._samples[-1].data_bytes - use.long_value_bytes, RECORD_BYTES_MIN * use.records)
        return leaf_bytes + RECORD_OVERHEAD_BYTES * use.records + use.long_value_bytes + use.other_bytes

    def _packed_bytes(self) -> int:
        """Estimate the size of the used pages after a compaction.

        Records of some sizes cannot fill a page, so the estimate is corrected by the error that it had at the last
        compaction.
        """
        size_bytes = self._estimate_bytes()
        packed = self._packed
        if packed is not None and packed.estimate_bytes:
            size_bytes += packed.error_bytes * min(size_bytes, packed.estimate_bytes) // packed.estimate_bytes
        return min(size_bytes, self._used_bytes())

    def _rounded(self, size_bytes: int) -> int:
        return max(-(-size_bytes // self._preallocate_bytes), 1) * self._preallocate_bytes
