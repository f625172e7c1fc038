"""A file is compacted when much of it is free, and never again and again."""

from nokv.config import MIB, GcSection
from nokv.storage.engine import FileUse
from nokv.workers.compaction.policy import RETRY_MS, WINDOW_MS, CompactionPolicy

DEFAULTS = GcSection()


class File:
    """A policy that observes a file of records with 1,000 bytes. Sizes are MiB."""

    def __init__(self, settings: GcSection = DEFAULTS) -> None:
        self.policy, self.settings, self.now_ms = CompactionPolicy(16 * MIB), settings, 0

    def stays(self, file: int, pages: int, data: int, *, work: int = 0, ms: int = WINDOW_MS + 1000) -> File:
        for _ in range(ms // 1000):
            self.now_ms += 1000
            use = FileUse(file * MIB, pages * MIB, 0, 0, data * MIB // 1000, work * MIB)
            self.policy.observe(use, data * MIB, self.now_ms)
        return self

    def compacted_to(self, pages: int, data: int) -> File:
        self.stays(-(-pages // 16) * 16, pages, data).policy.compacted(1000, self.now_ms)
        return self

    def is_due(self, *, disk_full: bool = False) -> bool:
        return self.policy.is_due(self.settings, self.now_ms, disk_full=disk_full)


def test_free_pages_and_sparse_pages_both_count_as_free() -> None:
    assert File().stays(1024, 110, 100).is_due()
    assert File().stays(1024, 1000, 300).is_due()


def test_a_file_that_is_mostly_used_or_small_is_left_alone() -> None:
    assert not File().stays(1024, 1000, 600).is_due()
    assert not File().stays(32, 1, 1).is_due()


def test_a_share_of_zero_switches_all_rules_off() -> None:
    assert not File(GcSection(compact_free_share=0)).stays(1024, 110, 100).is_due(disk_full=True)


def test_a_compaction_waits_until_the_data_has_stopped_shrinking_unless_the_disk_is_full() -> None:
    file = File().stays(1024, 400, 400).stays(1024, 300, 300, ms=2000)
    assert not file.is_due() and file.is_due(disk_full=True)
    assert file.stays(1024, 300, 300).is_due()


def test_the_space_of_current_checkpoints_is_not_free() -> None:
    file = File().stays(160, 20, 20, work=120)
    assert not file.is_due()
    assert file.stays(160, 20, 20).is_due()


def test_pages_that_updates_have_split_are_not_packed_again_and_again() -> None:
    file = File().compacted_to(310, 300).stays(1024, 900, 330)
    assert not file.is_due()
    assert file.stays(1024, 900, 250).is_due()


def test_the_remains_of_a_move_are_returned_after_an_earlier_compaction() -> None:
    assert File().compacted_to(310, 300).stays(1200, 310, 300).is_due()


def test_a_deletion_that_continues_after_a_compaction_ends_with_a_small_file() -> None:
    assert File().compacted_to(190, 180).stays(192, 190, 100).is_due()


def test_records_that_cannot_fill_their_pages_are_not_compacted_again_on_a_full_disk() -> None:
    assert not File().compacted_to(1000, 690).stays(1008, 1000, 690).is_due(disk_full=True)


def test_the_pause_doubles_with_each_failure() -> None:
    file = File().stays(1024, 110, 100)
    for pause_ms in (RETRY_MS, 2 * RETRY_MS):
        file.policy.failed(file.now_ms)
        assert not file.stays(1024, 110, 100, ms=pause_ms - 1000).is_due()
        assert file.stays(1024, 110, 100, ms=1000).is_due()


def test_many_deletes_on_a_full_disk_leave_the_space_for_their_collection() -> None:
    file = File().stays(1024, 1020, 900)
    assert not file.policy.refuses_deletes(MIB, disk_full=True), "single deletes need hardly any space"
    assert not file.stays(1024, 1000, 900, work=40).policy.refuses_deletes(100 * MIB, disk_full=True)
    assert file.stays(1120, 1100, 950).policy.refuses_deletes(4 * MIB, disk_full=True)
    assert not file.stays(1120, 900, 800).policy.refuses_deletes(4 * MIB, disk_full=True), "pages have become free"


def test_a_slow_compaction_does_not_delay_the_next_one_for_minutes() -> None:
    file = File().stays(800, 800, 400)
    file.policy.compacted(70_000, file.now_ms)
    assert file.stays(800, 100, 40, ms=31_000).is_due()


def test_a_compaction_waits_for_the_end_of_a_bulk_load() -> None:
    file = File().stays(256, 250, 100).stays(512, 500, 200, ms=2000)
    assert not file.is_due()
    assert file.stays(512, 500, 200).is_due()
