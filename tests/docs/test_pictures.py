"""The pictures of the manual are small, and their script still takes them."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.pages import ROOT

NAMES = ("status-page.png", "top.png")
BYTES_MAX = 200_000
WIDTH_MIN_PX = 900


def check_picture(path: Path) -> None:
    data = path.read_bytes()
    assert data.startswith(b"\x89PNG")
    assert int.from_bytes(data[16:20]) >= WIDTH_MIN_PX
    assert len(data) < BYTES_MAX


@pytest.mark.parametrize("name", NAMES)
def test_a_picture_is_small_and_as_wide_as_a_readme(name: str) -> None:
    check_picture(ROOT / "docs/images" / name)


@pytest.mark.processes
@pytest.mark.soak
@pytest.mark.skipif(shutil.which("chromium") is None, reason="chromium is not installed: apt-get install chromium")
def test_the_script_takes_both_pictures(tmp_path: Path) -> None:
    command = [sys.executable, str(ROOT / "ops/docs/pictures.py"), "--seconds", "4", "--to", str(tmp_path)]

    subprocess.run(command, check=True)

    for name in NAMES:
        check_picture(tmp_path / name)
