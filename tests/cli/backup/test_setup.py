"""A restore names what the cluster lacks of the access rights and settings of the backup's cluster."""

from pathlib import Path

import pytest

from nokv.backup.locations.local import located
from nokv.backup.setup import SETUP_NAME, Setup, restore_warnings

PRODUCTION = Setup(access_enabled=True, settings={"gc.lifetime_ms": 60_000, "schedule.leader_zone": "b"})


@pytest.mark.parametrize(
    ("target", "expected"),
    [
        (PRODUCTION, []),
        (Setup(access_enabled=True), []),
        (Setup(access_enabled=True, settings={"gc.lifetime_ms": 1}), ['lacks: schedule.leader_zone "b".']),
        (Setup(settings={}), ["nokv-node access enable", "lacks: gc.lifetime_ms 60000, schedule.leader_zone"]),
    ],
)
def test_only_what_the_cluster_is_known_to_lack_is_named(tmp_path: Path, target: Setup, expected: list[str]) -> None:
    PRODUCTION.write(located(tmp_path))
    assert all(part in text for part, text in zip(expected, restore_warnings(located(tmp_path), target), strict=True))


def test_an_older_backup_gives_no_warning_and_a_damaged_file_only_a_warning(tmp_path: Path) -> None:
    assert not list(restore_warnings(located(tmp_path), Setup()))
    (tmp_path / SETUP_NAME).write_bytes(b"{\xff")
    assert "cannot be read" in next(restore_warnings(located(tmp_path), Setup()))
