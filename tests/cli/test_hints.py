"""Remedies are printed as complete commands for the cluster that was asked."""

import click
import pytest

from nokv.cli.common.hints import complete, given_place

URL = "--url nokv://h:7000"


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        ("nokv-node top   # its cause", f"nokv-node top {URL}   # its cause"),
        ("if it is lost: nokv-node decommission 3 --force", f"if it is lost: nokv-node decommission {URL} 3 --force"),
        ("nokv-node regions show 4", f"nokv-node regions {URL} show 4"),
        ("nokv-node ctl operations", f"nokv-node ctl operations {URL}"),
        ("nokv get --hex 00", f"nokv get {URL} --hex 00"),
        ("the leader (nokv-node stores)", f"the leader (nokv-node stores {URL})"),
        ("nokv-node status --url nokv://other:1", "nokv-node status --url nokv://other:1"),
        ("nokv-node start --workers 2", "nokv-node start --workers 2"),
        ("nokv-node debug dump 4 --data-dir DIR", "nokv-node debug dump 4 --data-dir DIR"),
        ("nokv-node shows which", "nokv-node shows which"),
        ("apt install chrony", "apt install chrony"),
    ],
)
def test_commands_get_the_address_if_they_accept_it(text: str, wanted: str) -> None:
    assert complete(text, URL) == wanted
    assert complete(text, "") == text


def test_only_an_address_from_the_command_line_is_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    @click.command()
    @click.option("--url", envvar="NOKV_URL", default="nokv://127.0.0.1:6658")
    def show(url: str) -> str:
        return given_place()

    assert show.main(["--url", "nokv://h:7000"], standalone_mode=False) == URL
    assert show.main([], standalone_mode=False) == ""
    monkeypatch.setenv("NOKV_URL", "nokv://h:7000")
    assert show.main([], standalone_mode=False) == "", "other commands also read the address from the variable"
