"""Options of `nokv-node recover` that are refused before a data directory is read."""

from pathlib import Path

import pytest

from nokv.cli import node
from nokv.cli.common import entry
from nokv.runtime.exit_codes import EXIT_USAGE


@pytest.mark.parametrize("option", ["--save-survey", "--save-plan"])
def test_no_file_of_a_survivor_is_overwritten(option: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "VERSION"
    file.write_text("data")

    code = entry.run(node.node, "nokv-node", ["recover", "--data-dir", str(tmp_path), option, str(file)])

    assert (code, file.read_text()) == (EXIT_USAGE, "data")
    assert "lies in a data directory" in capsys.readouterr().err
