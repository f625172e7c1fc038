"""Commands warn about input that is valid but probably not meant, and ask only on a terminal."""

import io
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import click
import pytest

from nokv.cli.cluster import access, settings
from nokv.cli.common import questions
from nokv.cli.common.entry import run
from nokv.cli.common.quantities import WAIT_S_MAX, Duration, timeout_type
from nokv.cli.data import data
from nokv.cli.node import node
from nokv.proto.access import AccessPolicy, AccessReply, Role, User
from nokv.runtime.key_files import make_key_file

Capture = pytest.CaptureFixture[str]
NO_NODE = ["--url", "nokv://"]
"""A URL that ends a command before it connects."""


@pytest.mark.parametrize(
    ("group", "given", "expected"),
    [
        (data, "scan --prefix user:*", "* stands for itself; did you mean user:?"),
        (data, "watch user:%", "% stands for itself"),
        (data, "del user:*", "is one key, not a pattern"),
        (data, "del a\\x00", "write a key with other bytes as hex:"),
        (data, "scan z a --reverse", "END is not above START"),
        (data, "put k hex:00ff", "for bytes, use --hex"),
        (data, "put k v --ttl 9999999999", "a number without a unit means seconds"),
        (data, "get k --timeout 5000", "write 5000ms or 5000s"),
        (data, "get k --timeout 30d", "is shortened to the longest wait"),
        (data, "get k --timeout 1 --timeout 2", "an option is repeated"),
        (node, "access role add app --write app:*", "did you mean app:?"),
        (node, "access role grant app --read a/,b/", "is one prefix, not a list"),
        (node, 'regions split --key "g"', "did you mean g?"),
        (node, "regions merge 1 2 --timeout 9", "--timeout has no effect on merge: use --wait"),
        (node, "decommission 3 --cancel --wait", "--wait has no effect with --cancel"),
    ],
)
def test_doubtful_input_causes_one_warning(group: click.Group, given: str, expected: str, capsys: Capture) -> None:
    run(group, "nokv", [*given.split(), *NO_NODE])
    warning, error = capsys.readouterr().err.splitlines()
    assert warning.startswith("warning: ") and expected in warning
    assert "no node was given" in error


@pytest.mark.parametrize(
    ("group", "given"),
    [
        (data, "put k v --ttl 7d --timeout 5000s"),
        (data, "scan a z"),
        (data, "watch --since 5min"),
        (node, "access role add app --write app: --read _table/shop."),
        (node, "access role revoke app --write app:*"),
        (node, "regions merge 1 2 --wait 10min"),
    ],
)
def test_usual_input_causes_no_warning(group: click.Group, given: str, capsys: Capture) -> None:
    run(group, "nokv", [*given.split(), *NO_NODE])
    (error,) = capsys.readouterr().err.splitlines()
    assert "no node was given" in error


@pytest.mark.parametrize(
    ("given", "cause"),
    [
        ("status --timeout nan", "is not a duration"),
        ("bench --rate nan", "is not a rate"),
        ("bench --value 2M", "give at most 1MiB"),
        ("ctl operations --history -1", "is negative"),
        ("access role add app --write hex:", "the prefix is empty"),
        ("pin systemd --cpus auto", "systemd needs a list"),
        ("config set --cluster gc.lifetime_ms 1M", "minutes or months"),
    ],
)
def test_unclear_input_is_refused(given: str, cause: str, capsys: Capture) -> None:
    assert run(node, "nokv-node", given.split()) in (2, 5)
    assert cause in capsys.readouterr().err


def test_a_watch_refuses_an_unclear_time(capsys: Capture) -> None:
    assert run(data, "nokv", ["watch", "--since", "2027-01-15 08.30", *NO_NODE]) == 2
    assert "write 2027-01-15T08:30:00" in capsys.readouterr().err


def test_only_a_wait_may_be_endless() -> None:
    assert timeout_type(5).convert("inf", None, None) == WAIT_S_MAX
    with pytest.raises(click.BadParameter):
        Duration().convert("inf", None, None)


@pytest.fixture
def change(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Takes the place of the request that changes a setting of the cluster."""
    monkeypatch.setattr(settings, "change", mock := Mock(return_value=0))
    return mock


SET = ["config", "set", "--cluster", "schedule.split_bytes"]


def test_a_script_sets_an_implausible_value_only_with_yes(change: Mock, capsys: Capture) -> None:
    assert run(node, "nokv-node", [*SET, "512"]) == 5
    assert not change.called and "did you mean 512MiB?" in capsys.readouterr().err

    assert run(node, "nokv-node", [*SET, "512", "--yes"]) == 0 and change.called


@pytest.mark.parametrize(("typed", "flags", "is_set"), [("\n", [], False), ("y\n", [], True), ("n\n", ["--yes"], True)])
def test_an_implausible_value_needs_a_yes_on_a_terminal(
    change: Mock, monkeypatch: pytest.MonkeyPatch, typed: str, flags: list[str], is_set: bool
) -> None:
    monkeypatch.setattr(questions, "on_terminal", lambda: True)
    monkeypatch.setattr("nokv.cli.local.config.on_terminal", lambda: True)
    monkeypatch.setattr("sys.stdin", io.StringIO(typed))
    code = run(node, "nokv-node", [*SET, "512", *flags])
    assert (code == 0, change.called) == (is_set, is_set)


def test_nodes_get_a_size_without_its_unit_because_older_ones_know_fewer_units(change: Mock) -> None:
    run(node, "nokv-node", [*SET, "512M"])
    assert change.call_args.args[1] == str(512 << 20)


@pytest.mark.parametrize(
    ("given", "warns"),
    [
        ("disable", True),
        ("user remove ops", True),
        ("user remove other", False),
        ("user revoke ops --role root", True),
        ("user revoke ops --role app", False),
        ("user revoke ops --key OWN", True),
        ("user revoke ops --key spare", False),
        ("role revoke root --admin", True),
        ("role revoke root --monitor", False),
    ],
)
def test_an_administrator_is_warned_before_it_loses_access(
    given: str, warns: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    own = make_key_file(tmp_path / "ops.key").public.decode()
    users = User("ops", (own, "spare"), ("app", "root")), User("other", ("key",), ("root",))
    policy = AccessPolicy(True, users, (Role("app"), Role("root", admin=True)))
    cluster = Mock(read=lambda: AccessReply(policy, "ops"), policy=lambda: policy)
    monkeypatch.setattr(access, "connected", lambda **_place: nullcontext(cluster))
    url = f"nokv+curve://127.0.0.1?server_key={own}&key={tmp_path / 'ops.key'}"

    assert run(node, "nokv-node", ["access", *given.replace("OWN", own).split(), "--url", url]) == 0
    assert capsys.readouterr().err.startswith("warning: ") == warns


def options_below(command: click.Command) -> Iterator[click.Parameter]:
    yield from command.params
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from options_below(command.get_command(context, name))


def test_every_option_with_a_fraction_is_a_duration_except_the_rate() -> None:
    options = [*options_below(data), *options_below(node)]
    fractions = [one for one in options if isinstance(one.type, click.types.FloatParamType)]
    assert [one.name for one in fractions if not isinstance(one.type, Duration)] == ["rate"]
