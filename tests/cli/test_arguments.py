"""An option has the same meaning before and after a subcommand."""

import shlex

import click
import pytest

from nokv.cli.common.arguments import arranged, doubts
from nokv.cli.common.entry import run
from nokv.cli.data import data
from nokv.cli.node import node


@pytest.mark.parametrize(
    ("group", "given", "expected"),
    [
        (data, "--url X get k", "get --url X k"),
        (data, "--json --url=X put k -- -5", "put --json --url=X k -- -5"),
        (data, "--url get get get", "get --url get get"),
        (data, "put k -5 --ttl 3", "put --ttl 3 -- k -5"),
        (data, "put k -5.5 -- x", "put -- k -5.5 x"),
        (data, "scan a --limit -1", "scan --limit -1 -- a"),
        (node, "--url X status --json", "status --url X --json"),
        (node, "--config n.toml start --check", "start --config n.toml --check"),
        (node, "regions split 1 --key g --url X", "regions --url X split 1 --key g"),
        (node, "--url X --json regions show 1", "regions --url X --json show 1"),
        (node, "compact -h", "compact -h"),
        (node, "regions show -h", "regions show -h"),
    ],
)
def test_an_option_moves_to_the_command_that_has_it(group: click.Group, given: str, expected: str) -> None:
    assert arranged(group, given.split()) == expected.split()


@pytest.mark.parametrize(
    "given", ["get k --url X", "--help get", "get --help", "frobnicate --url X get", "--frobnicate get k", "--url", ""]
)
def test_other_words_stay_in_their_places(given: str) -> None:
    assert arranged(data, given.split()) == given.split()


@pytest.mark.parametrize(
    ("group", "arguments"),
    [
        (node, ["--url", "nokv://x=1", "status"]),
        (node, ["top", "--once", "--url", "nokv://a b:1"]),
        (data, ["get", "k", "--url", "nokv://x=1"]),
    ],
)
def test_a_malformed_address_is_a_usage_error(
    group: click.Group, arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(group, "nokv", arguments) == 2
    assert "neither an IPv4 address nor a host name" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("group", "given", "expected"),
    [
        (data, "--url A get k --url=B", "--url 'B' counts, not --url 'A'"),
        (data, "scan --prefix a --prefix b --prefix c", "--prefix 'c' counts, not --prefix 'a' or --prefix 'b'"),
        (node, "start --data-dir a --workdir b", "--workdir 'b' counts, not --data-dir 'a'"),
        (node, "regions --timeout 1 show 1 --timeout 2", "--timeout '2' counts, not --timeout '1'"),
        (node, "top -bn1 -n 2", "-n '2' counts, not -n '1'"),
        (node, "demo --chaos --no-chaos", "--no-chaos counts, not --chaos"),
    ],
)
def test_a_dropped_value_causes_a_warning(group: click.Group, given: str, expected: str) -> None:
    (warning,) = doubts(group, given.split())
    assert expected in warning


@pytest.mark.parametrize(
    ("group", "given", "expected"),
    [
        (node, "restore folder --replace --prefix --dry-run", "--prefix takes the next option, --dry-run"),
        (node, "start --data-dir --insecure-bind", "--data-dir takes the next option, --insecure-bind, as its value"),
        (node, "redis --tls-client-ca=", "the value of --tls-client-ca is empty"),
        (node, "start --join ''", "the value of --join is empty"),
        (data, "export --prefix ''", "the value of --prefix is empty"),
        (data, "--url '' get k", "the value of --url is empty"),
    ],
)
def test_a_value_that_an_empty_shell_variable_has_lost_is_refused(
    group: click.Group, given: str, expected: str
) -> None:
    with pytest.raises(click.UsageError, match=expected):
        doubts(group, shlex.split(given))


@pytest.mark.parametrize(
    "given",
    [
        "status --timeout 60 --timeout 1min --json --json",
        "regions split --key a --key b",
        "redis --metrics-addr= --worker-keys=",
        "regions split --key=--json",
        "top -s -cpu",
        "config set -- --url=a --url=b",
        "status --url",
    ],
)
def test_a_line_that_loses_nothing_causes_no_warning(given: str) -> None:
    assert not doubts(node, given.split())
