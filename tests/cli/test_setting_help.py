"""Commands explain settings."""

import json
import re

import pytest
from click.testing import CliRunner

from nokv.cli.common.entry import run
from nokv.cli.doctor.cluster_checks import check_settings
from nokv.cli.doctor.finding import Level
from nokv.cli.node import node
from nokv.config import NodeConfig
from nokv.runtime.exit_codes import EXIT_CONFIG
from nokv.settings.descriptions import USUAL
from nokv.settings.values import flatten


def described(*names: str) -> list[str]:
    output = CliRunner().invoke(node, ["config", "describe", *names]).stdout
    return re.findall(r"^(\S+) = .*\n    \S", output, re.MULTILINE)


@pytest.mark.slow
def test_describe_explains_the_usual_settings_or_those_that_are_named() -> None:
    assert described() == list(USUAL)
    assert described("raft.tick_ms") == ["raft.tick_ms"]
    assert described(*NodeConfig.__struct_fields__) == list(flatten(NodeConfig()))


def test_describe_prints_default_and_meaning_as_json() -> None:
    settings = json.loads(CliRunner().invoke(node, ["config", "describe", "log", "--json"]).stdout)["settings"]
    assert settings["log.level"] == {"default": "info", "meaning": "debug, info, warning or error."}


def test_describe_suggests_a_setting_for_a_misspelt_name(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(node, "nokv-node", ["config", "describe", "raft.tick"]) == EXIT_CONFIG
    assert "did you mean raft.tick_ms?" in capsys.readouterr().err


def test_settings_that_a_node_has_not_sent_are_not_reported_as_fine() -> None:
    assert [one.level for one in check_settings((), {"127.0.0.1:1": "no answer"})] == [Level.UNKNOWN]
