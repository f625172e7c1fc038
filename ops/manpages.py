"""Generates the manual pages of nokv and nokv-node from the help texts of their commands.

    python ops/manpages.py DIRECTORY      writes nokv.1 and nokv-node.1

Packages generate them when they are built, so they always match the commands. The output contains no date and does not
depend on the terminal, so it is reproducible.
"""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click

import nokv
from nokv.cli.data import data
from nokv.cli.node import node
from nokv.runtime import exit_codes

PROGRAMS: Final = (
    ("nokv", data, "read and write a NoKV store", "nokv-node"),
    ("nokv-node", node, "run and operate a NoKV node", "nokv"),
)


def page(name: str, group: click.Group, what: str, other: str) -> str:
    """The page of one program, in macros of man."""
    root = click.Context(group, info_name=name)
    lines = [
        f'.TH "{name.upper()}" "1" "" "NoKV {nokv.__version__}" "NoKV Manual"',
        ".SH NAME",
        f"{_escaped(name)} \\- {what}",
        ".SH SYNOPSIS",
        f".B {_escaped(name)}",
        "COMMAND [OPTIONS] [ARGUMENTS]",
        ".SH COMMANDS",
    ]
    for context in commands(root):
        lines += described(context)
    lines.append(".SH EXIT STATUS")
    for code, meaning in exit_codes.MEANINGS.items():
        lines += [".TP", f".B {code}", meaning]
    lines += [".SH ENVIRONMENT", ".TP", ".B NOKV_URL", "The nodes to ask, as nokv://host:port,host:port."]
    lines += [".TP", ".B NOKV_CONFIG", "A node's configuration file, where no \\-\\-config is given."]
    lines += [".SH FILES", ".TP", ".I /etc/nokv/nokv.toml", "Settings of a node that runs as a service."]
    lines += [".TP", ".I /var/lib/nokv", "Its data."]
    lines += [".SH SEE ALSO", f".BR {_escaped(other)} (1)"]
    return "\n".join(lines) + "\n"


def commands(context: click.Context) -> Iterator[click.Context]:
    """Every command below a group, in the order of the group, without the groups themselves."""
    group = context.command
    assert isinstance(group, click.Group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if command is None or command.hidden:
            continue
        inner = click.Context(command, info_name=name, parent=context)
        if isinstance(command, click.Group):
            yield from commands(inner)
        else:
            yield inner


def described(context: click.Context) -> list[str]:
    """The usage, the help text and the options of a command."""
    command = context.command
    usage = " ".join([context.command_path, *command.collect_usage_pieces(context)])
    lines = [f'.SS "{_escaped(usage)}"']
    for paragraph in (command.help or "").split("\n\n"):
        text = " ".join(paragraph.replace("\b", "").split())
        if text:
            lines += [_line(text), ".PP"]
    for parameter in command.get_params(context):
        record = parameter.get_help_record(context)
        if record is not None and parameter.name != "help":
            lines += [".TP", f".B {_escaped(record[0])}", _line(" ".join(record[1].split()) or "See above.")]
    return lines


def _escaped(text: str) -> str:
    return text.replace("\\", "\\e").replace("-", "\\-").replace('"', "\\(dq")


def _line(text: str) -> str:
    """A line of text that cannot be taken for a macro."""
    escaped = _escaped(text)
    return "\\&" + escaped if escaped.startswith((".", "'")) else escaped


def write(directory: Path) -> list[Path]:
    """Write both pages into `directory`, which is created if it is missing. Returns the files."""
    directory.mkdir(parents=True, exist_ok=True)
    files = []
    for name, group, what, other in PROGRAMS:
        files.append(directory / f"{name}.1")
        files[-1].write_text(page(name, group, what, other), encoding="utf-8")
    return files


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: manpages.py DIRECTORY")
    write(Path(sys.argv[1]))
