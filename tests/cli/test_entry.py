"""What scripts rely on: usage, exit codes and messages of commands, and a fast start."""

import json
import subprocess
import sys
import time
from pathlib import Path

import click
import msgspec
import pytest
from click.testing import CliRunner

import nokv
from nokv.cli.common.entry import run
from nokv.cli.data import data
from nokv.cli.local.start import FLAGS, start
from nokv.cli.node import COMMANDS, node
from nokv.config import NodeConfig
from nokv.proto.control import StoreInfo
from nokv.proto.ids import StoreId
from nokv.runtime import exit_codes
from nokv.runtime.exit_codes import EXIT_CONFIG, EXIT_DEGRADED, EXIT_UNREACHABLE, EXIT_USAGE
from nokv.runtime.topology import encode, presplit
from nokv.settings.values import schema
from tests.ports import reserved_port

HEAVY = ("zmq", "lmdb", "textual", "uvloop", "psutil", "asyncio")


def nokv_node(
    *arguments: str, cwd: Path | None = None, env: dict[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "nokv.cli.node", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=60, cwd=cwd, env=env)


@pytest.fixture
def without_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    """`config show` includes the settings of a node at the default port, which the developer may run."""
    monkeypatch.setenv("NOKV_URL", f"nokv://127.0.0.1:{reserved_port()}")


def test_no_arguments_print_the_usage_and_exit_1() -> None:
    done = nokv_node()
    assert done.returncode == 1
    assert done.stdout == ""
    assert done.stderr.startswith("Usage: nokv-node")


@pytest.mark.parametrize("name", ["--help", "-h"])
def test_help_goes_to_stdout_and_exits_0(name: str) -> None:
    done = nokv_node(name)
    assert (done.returncode, done.stderr) == (0, "")
    for command in COMMANDS:
        assert f"  {command} " in done.stdout


@pytest.mark.parametrize("group", [node, data])
def test_the_help_lists_every_exit_code(group: click.Group, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(group, "nokv", ["--help"]) == 0
    told = capsys.readouterr().out.partition("Exit codes:\n")[2].splitlines()
    codes = {value for name, value in vars(exit_codes).items() if name.startswith("EXIT_")}
    assert {int(line.split()[0]) for line in told} == codes


def test_the_help_of_every_url_option_shows_the_format() -> None:
    """The help must show the prefix nokv://, because an address without it is refused."""

    def urls(command: click.Command) -> list[str]:
        own = [one.help or "" for one in command.params if isinstance(one, click.Option) and one.name == "url"]
        inner = [] if not isinstance(command, click.Group) else command.list_commands(click.Context(command))
        found = [command.get_command(click.Context(command), name) for name in inner]  # type: ignore[attr-defined]
        return own + [text for one in found if one is not None for text in urls(one)]

    told = urls(node) + urls(data)
    assert len(told) > 10
    assert [text for text in told if "nokv://host:port,host:port" not in text] == []


def test_the_option_version_prints_the_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(node, "nokv-node", ["--version"]) == 0
    assert capsys.readouterr().out == f"nokv-node, version {nokv.__version__}\n"


def test_with_a_topology_file_only_its_nodes_are_asked(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Without arguments, a node on this machine is asked. It may belong to another cluster than the topology file."""
    path = tmp_path / "topology.json"
    path.write_bytes(encode(presplit(1, (StoreInfo(StoreId(1), "127.0.0.1:1", "127.0.0.1:2"),), regions=1)))
    assert run(node, "nokv-node", ["redis", "--topology", str(path)]) == EXIT_UNREACHABLE
    said = capsys.readouterr().err
    assert "127.0.0.1:1: " in said and ":6658" not in said
    assert run(node, "nokv-node", ["redis", "--topology", str(path), "--url", "nokv://127.0.0.1:3"]) == EXIT_UNREACHABLE
    assert "127.0.0.1:3: " in capsys.readouterr().err


def test_unknown_commands_and_options_are_errors_on_stderr(capsys: pytest.CaptureFixture[str]) -> None:
    for arguments in (["frobnicate"], ["status", "--frobnicate"], ["bench", "--keys", "many"]):
        assert run(node, "nokv-node", arguments) == EXIT_USAGE
        captured = capsys.readouterr()
        assert captured.out == ""
        assert captured.err.startswith("error: ")


def test_the_help_imports_few_modules_and_is_fast() -> None:
    code = (
        "import sys, time; began = time.process_time()\n"
        "from nokv.cli.common.entry import run; from nokv.cli.node import node\n"
        "code = run(node, 'nokv-node', ['--help'])\n"
        "took = time.process_time() - began\n"
        f"print([name for name in {HEAVY} if name in sys.modules], code, took < 1.0, file=sys.stderr)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=30)
    assert done.stderr.strip() == "[] 0 True"


@pytest.mark.parametrize("name", sorted(COMMANDS))
def test_the_help_of_a_command_contains_its_line_in_the_list(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(node, "nokv-node", [name, "--help"]) == 0
    text = " ".join(capsys.readouterr().out.split())
    assert COMMANDS[name][1] in text


NO_REPORTS = {
    "start",
    "access role limit",
    "access enable",
    "access disable",
    "access user password",
    *(f"access {what} {verb}" for what in ("role", "user") for verb in ("add", "grant", "revoke", "remove")),
    "completion",
    "config check",
    "config default",
    "config schema",
    "config set",
    "config unset",
    "debug bundle",
    "debug stacks",
    "keygen allow",
    "pin systemd",
    "redis",
}
"""Commands without a report for programs: they write a file, serve requests, or print text for people only."""


def silent_in_json(group: click.Group, path: str = "") -> set[str]:
    """The commands for which neither the command nor its group has the option --json."""
    context, found = click.Context(group), set()
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        if any("--json" in parameter.opts for parameter in command.params):
            continue
        inner = isinstance(command, click.Group)
        found |= silent_in_json(command, f"{path}{name} ") if inner else {path + name}  # type: ignore[arg-type]
    return found


def test_every_command_with_a_report_has_the_option_json() -> None:
    assert silent_in_json(node) == NO_REPORTS


def test_every_option_of_start_belongs_to_an_existing_setting() -> None:
    names = {parameter.name for parameter in start.params}
    assert names == set(FLAGS) | {"config_path", "sets", "labels", "die_with", "check_only"}
    assert set(FLAGS.values()) <= set(schema())


@pytest.mark.soak
def test_start_check_reports_invalid_settings(tmp_path: Path) -> None:
    ok = nokv_node("start", "--check", "--listen", "127.0.0.1:28461", "--peer-listen", "127.0.0.1:28462", cwd=tmp_path)
    assert (ok.returncode, ok.stderr) == (0, "configuration is sound\n")
    assert list(tmp_path.iterdir()) == []
    for arguments, reason in (
        (["--election-tick", "0"], "raft.election_ticks"),
        (["--heartbeat-tick", "0"], "raft.heartbeat_ticks"),
        (["--store-id", "0"], "node.store_id"),
        (["--set", "raft.electoin_ticks=3"], "did you mean raft.election_ticks"),
        (["--config", "gone.toml"], "gone.toml"),
        (["--listen", "0.0.0.0:28463"], "listen.advertise_client"),
        (["--listen", "0.0.0.0:28463", "--advertise", "db1:28463"], "--insecure-bind"),
        (["--pin", "4000"], "node.pin"),
    ):
        refused = nokv_node("start", "--check", *arguments, cwd=tmp_path)
        assert refused.returncode == EXIT_CONFIG, arguments
        assert refused.stderr.startswith("error: ") and reason in refused.stderr
        assert refused.stderr.count("\n") == 1


@pytest.mark.slow
def test_a_node_does_not_start_if_python_runs_without_assertions(tmp_path: Path) -> None:
    command = [sys.executable, "-O", "-m", "nokv.cli.node", "start", "--check"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60, cwd=tmp_path)
    assert done.returncode == 1
    assert "without -O" in done.stderr


# ---- config ---------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("without_cluster")
def test_config_show_prints_the_origin_of_each_setting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "nokv.toml").write_text("[raft]\ntick_ms = 20\n")
    env = {"NOKV_LOG__LEVEL": "debug"}
    found = CliRunner().invoke(node, ["config", "show", "--origin", "--set", "node.workers=3"], env=env)
    lines = {line.split()[0]: line.split() for line in found.stdout.splitlines()}
    assert lines["raft.tick_ms"] == ["raft.tick_ms", "20", "nokv.toml"]
    assert lines["log.level"] == ["log.level", '"debug"', "env", "NOKV_LOG__LEVEL"]
    assert lines["node.workers"][1:] == ["3", "--set"]
    assert lines["raft.election_ticks"][1:] == ["10", "default"]
    as_json = json.loads(CliRunner().invoke(node, ["config", "show", "--json", "--origin"], env=env).stdout)
    assert as_json["schema"] == "nokv.config.v1"
    assert as_json["values"]["raft.tick_ms"] == 20
    assert as_json["origins"]["log.level"] == "env NOKV_LOG__LEVEL"


@pytest.mark.usefixtures("without_cluster")
def test_the_generated_configuration_file_has_the_default_values(tmp_path: Path) -> None:
    path = tmp_path / "all.toml"
    path.write_text(CliRunner().invoke(node, ["config", "default"]).stdout)
    assert run(node, "nokv-node", ["config", "check", str(path)]) == 0
    shown = json.loads(CliRunner().invoke(node, ["config", "show", "--json", "--config", str(path)]).stdout)["values"]
    for name, value in shown.items():
        section, _, field = name.partition(".")
        assert value == getattr(getattr(NodeConfig(), section), field)


def test_config_check_prints_the_reason_of_a_refusal(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for name, text, reason in (
        ("a.toml", "[raft]\nelection_ticks = 1\n", "raft.election_ticks"),
        ("b.toml", '{"raft": {}}', "not TOML"),
        ("c.json", '{"cluster_id": 0, "stores": [], "regions": []}', "cluster_id"),
        ("d.toml", None, "d.toml"),
    ):
        if text is not None:
            (tmp_path / name).write_text(text)
        assert run(node, "nokv-node", ["config", "check", str(tmp_path / name)]) == EXIT_CONFIG
        assert reason in capsys.readouterr().err


def test_the_schema_describes_every_section() -> None:
    found = json.loads(CliRunner().invoke(node, ["config", "schema"]).stdout)
    assert set(NodeConfig.__struct_fields__) <= set(found["$defs"]["NodeConfig"]["properties"])


# ---- keys, version --------------------------------------------------------------------------------------------------


def test_keygen_overwrites_no_key_and_prints_only_the_public_one(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(node, "nokv-node", ["keygen", "node", str(tmp_path / "n1")]) == 0
    public = capsys.readouterr().out.strip()
    text = (tmp_path / "n1" / "node.key").read_text()
    assert len(public) == 40 and f"public {public}" in text
    assert run(node, "nokv-node", ["keygen", "node", str(tmp_path / "n1")]) == EXIT_CONFIG
    assert (tmp_path / "n1" / "node.key").read_text() == text
    assert run(node, "nokv-node", ["keygen", "client", str(tmp_path / "me.key"), "--json"]) == 0
    client = json.loads(capsys.readouterr().out)
    secret = next(line for line in (tmp_path / "me.key").read_text().splitlines() if line.startswith("secret "))
    assert secret.split()[1] not in json.dumps(client)
    allow = ["keygen", "allow", str(tmp_path / "n1"), client["public"], "--plane", "client", "--until", "2030-01-31"]
    assert run(node, "nokv-node", allow) == 0
    assert client["public"] in (tmp_path / "n1" / "clients.allow").read_text()
    assert client["public"] not in (tmp_path / "n1" / "peers.allow").read_text()
    assert run(node, "nokv-node", ["keygen", "allow", str(tmp_path / "n1"), "short", "--plane", "peer"]) == EXIT_CONFIG


def test_the_version_command_lists_the_libraries(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(node, "nokv-node", ["version", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["schema"] == "nokv.version.v1"
    assert {"lmdb", "pyzmq", "msgspec", "uvloop"} <= set(found["libraries"])
    assert time.strptime(found["ts"], "%Y-%m-%dT%H:%M:%SZ")


# ---- nobody there ---------------------------------------------------------------------------------------------------


def test_commands_without_an_answer_end_with_exit_code_4(capsys: pytest.CaptureFixture[str]) -> None:
    url = ["--url", "nokv://127.0.0.1:28469", "--timeout", "0.2"]
    assert run(node, "nokv-node", ["status", *url, "--json"]) == EXIT_UNREACHABLE
    found = json.loads(capsys.readouterr().out)
    assert (found["schema"], found["state"]) == ("nokv.status.v1", "UNAVAILABLE")
    assert found["nodes"][0]["state"] == "DOWN"
    assert "no answer" in found["nodes"][0]["error"]
    assert run(node, "nokv-node", ["regions", *url]) == EXIT_UNREACHABLE
    assert run(node, "nokv-node", ["wait-ready", *url]) == EXIT_UNREACHABLE


def test_an_invalid_url_or_topology_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(node, "nokv-node", ["status", "--url", "http://x"]) == EXIT_USAGE
    assert run(node, "nokv-node", ["status", "--topology", str(tmp_path / "no.json")]) == EXIT_CONFIG
    assert "no.json" in capsys.readouterr().err


def test_an_empty_data_directory_is_shown_as_waiting_for_bootstrap(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(node, "nokv-node", ["regions", "--data-dir", str(tmp_path)]) == 0
    assert "waiting for bootstrap" in capsys.readouterr().out
    assert run(node, "nokv-node", ["regions", "--data-dir", str(tmp_path), "show", "1"]) == EXIT_DEGRADED
    assert list(tmp_path.iterdir()) == []


@pytest.mark.usefixtures("without_cluster")
def test_json_output_is_one_valid_object_on_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(node, "nokv-node", ["config", "show", "--json"]) == 0
    line = capsys.readouterr().out
    assert line.count("\n") == 1
    assert set(msgspec.json.decode(line)) == {"schema", "ts", "values", "sources"}
