"""Commands, settings and files that the documentation names exist.

Commands are parsed, but not run. Words in capitals are placeholders and get sample values.
"""

import re
import shlex
import subprocess
import tomllib
from collections.abc import Iterator

import click
import pytest

from nokv.cli.data import data
from nokv.cli.node import node
from nokv.config import NodeConfig
from nokv.node.settings import file_layer, merge
from nokv.runtime.topology import parse as parse_topology
from nokv.settings.values import flatten
from ops.cluster_tests.__main__ import PROGRAMS as CLUSTER_PROGRAMS
from tests.docs.pages import NAMES, ROOT, blocks, prose, read

GROUPS = {"nokv": data, "nokv-node": node}
SAMPLES = {"REGION": "1", "SOURCE": "1", "TARGET": "2", "STORE": "1", "ID": "1", "N": "1", "PUBLIC_KEY": "k", "S": "1"}
"""Values for placeholders that must be numbers or keys. Others are used as they are."""
SETTINGS = flatten(NodeConfig())
GENERATED = "docs/reference/commands.md"


def commands(name: str) -> Iterator[str]:
    """The lines of all shell blocks of a page."""
    for block in blocks(name, "sh", "console"):
        for line in block.text.replace("\\\n", " ").splitlines():
            yield line.strip().removeprefix("$ ")


def mentions(name: str) -> list[str]:
    """Commands within the text of a page. They may lack arguments."""
    return re.findall(r"`((?:nokv|nokv-node|\./run) [^`]+)`", prose(name))


@pytest.mark.parametrize("name", [name for name in NAMES if name != GENERATED])
def test_commands_are_accepted_as_written(name: str) -> None:
    for line in (*commands(name), *mentions(name)):
        for words in calls(line):
            if words[0] in GROUPS:
                parse(GROUPS[words[0]], words, where=f"{name}: {line}", whole=line not in mentions(name))


def calls(line: str) -> Iterator[list[str]]:
    """The commands of a line of shell, without assignments and redirections."""
    lexer = shlex.shlex(line, posix=True, punctuation_chars="|&;<>()")
    lexer.whitespace_split = True
    words: list[str] = []
    for word in [*lexer, ";"]:
        if set(word) <= set("|&;()<>"):
            if words:
                yield words
            words = []
        elif words or "=" not in word:
            words.append(SAMPLES.get(word, word))


def parse(group: click.Command, words: list[str], *, where: str, whole: bool) -> None:
    """Fail if the command line would be refused, except because a file is missing.

    Args:
        whole: whether missing arguments are errors, too.
    """
    context, command, rest = None, group, words[1:]
    while isinstance(command, click.Group):
        context = click.Context(command, parent=context, info_name=words[0])
        try:
            _options, rest, _order = command.make_parser(context).parse_args(rest)
        except click.UsageError as error:
            pytest.fail(f"{where}: {error.format_message()}")
        if not rest:
            return
        found = command.get_command(context, rest[0])
        assert found is not None, f"{where}: there is no command {rest[0]}"
        command, rest = found, rest[1:]
    try:
        command.make_context(words[0], rest, parent=context)
    except click.exceptions.Exit:
        pass  # --help
    except (click.MissingParameter, click.BadOptionUsage) as error:
        assert not whole, f"{where}: {error.format_message()}"
    except click.UsageError as error:
        if "does not exist" not in error.format_message():
            pytest.fail(f"{where}: {error.format_message()}")


def test_the_installation_page_has_a_command_for_each_extra_of_users() -> None:
    extras = set(tomllib.loads(read("pyproject.toml"))["project"]["optional-dependencies"])
    shown = set(re.findall(r"pip install '\.\[(\w+)\]'", read("docs/installation.md")))
    assert shown == extras - {"dev", "docs", "bench"}


def test_tasks_of_run_that_are_named_exist() -> None:
    named = {
        task
        for name in NAMES
        for line in (*commands(name), *mentions(name))
        for task in re.findall(r"\./run ([a-z][a-z-]*)", line)
    }
    assert {"demo", "test", "bench"} <= named
    usage = subprocess.run(["./run", "--help"], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    assert named <= set(re.findall(r"^  ([a-z-]+) ", usage, re.MULTILINE))


@pytest.mark.parametrize("name", NAMES)
def test_python_modules_that_are_run_exist(name: str) -> None:
    """The programs of ops.cluster_tests are modules, too."""
    text = prose(name) + "".join(block.text for block in blocks(name, "sh"))
    for module, program in re.findall(r"python -m ((?:ops|tests|nokv)[\w.]*)(?: ([a-z][a-z-]+))?", text):
        folder = ROOT / module.replace(".", "/")
        assert folder.with_suffix(".py").exists() or (folder / "__main__.py").exists(), f"{name}: {module}"
        if module == "ops.cluster_tests" and program:
            assert program in CLUSTER_PROGRAMS, f"{name}: {module} {program}"


@pytest.mark.parametrize("name", NAMES)
def test_settings_that_are_named_exist(name: str) -> None:
    sections = "|".join(NodeConfig.__struct_fields__)
    for path in re.findall(rf"`((?:{sections})\.[a-z_*]+)", prose(name)):
        known = any(one.startswith(path[:-1]) for one in SETTINGS) if path.endswith("*") else path in SETTINGS
        assert known, f"{name}: there is no setting {path}"


@pytest.mark.parametrize("name", NAMES)
def test_files_of_the_repository_that_are_named_exist(name: str) -> None:
    text = prose(name) + "".join(block.text for block in blocks(name, "sh"))
    for path in re.findall(r"(?<![\w/.-])((?:ops|tests|nokv)/[\w./-]*\w)", text):
        assert (ROOT / path).exists(), f"{name}: there is no {path}"


@pytest.mark.parametrize("name", [name for name in NAMES if any(blocks(name, "json", "toml"))])
def test_configuration_and_topology_files_are_valid(name: str) -> None:
    for block in blocks(name, "json", "toml"):
        if block.language == "toml":
            merge([file_layer(block.text, name)])
        elif "cluster_id" in block.text:
            parse_topology(block.text)
