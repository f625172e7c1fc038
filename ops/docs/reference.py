"""Writes the reference pages of settings, commands and metrics from the code that defines them.

    python ops/docs/reference.py            write configuration.md, commands.md and metrics.md in docs/reference
    python ops/docs/reference.py --check    exit code 1 if one of them is not what this program would write

The texts are the docstrings of nokv/config.py and the help texts of nokv/cli and of the metrics. To change a page,
change them there.
The output does not depend on the version of click or the width of the terminal.
"""

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import click

from nokv import config
from nokv.cli.common.quantities import Duration, Size
from nokv.cli.data import data
from nokv.cli.node import node
from nokv.config import NodeConfig
from nokv.node.runtime_settings import CHANGEABLE
from nokv.runtime import exit_codes
from nokv.settings.values import flatten
from nokv.status.metrics import NodeCollector
from nokv.status.node_monitor import NodeMonitor

PAGES: Final = Path(__file__).resolve().parents[2] / "docs" / "reference"
NOTICE: Final = "<!-- Written by ops/docs/reference.py from the code: change the texts there, then run it. -->\n"

# ---- settings -------------------------------------------------------------------------------------------------------

USUAL: Final = (
    "node.*",
    "listen.*",
    "curve.*",
    "log.*",
    "schedule.replicas",
    "schedule.repair",
    "schedule.store_gone_s",
    "schedule.balance_*",
    "schedule.max_leaders",
    "schedule.split_*",
    "schedule.merge_small",
    "gc.lifetime_ms",
    "raft.tick_ms",
    "raft.election_ticks",
    "raft.leases",
    "storage.free_bytes_*",
    "limits.key_bytes_max",
    "limits.value_bytes_max",
    "limits.txn_*",
    "limits.key_writes_per_s_max",
)
"""Settings that an operator may want to change, in the order of the page; "*" stands for any end. All others are for
special cases, and are listed after them."""

SETTINGS_HEAD: Final = """\
# Settings

A node reads its settings when it starts. Later sources override earlier ones:

1. defaults
2. the topology file: addresses of this node
3. the configuration file: `--config FILE`, else `$NOKV_CONFIG`, else `./nokv.toml`
4. environment variables: `NOKV_RAFT__ELECTION_TICKS=10`
5. flags: `--workers 8`, or `--set raft.election_ticks=10` for any setting

The configuration file is TOML with a table for each section:

```toml
[node]
workers = 8

[log]
level = "debug"
```

[Durations and sizes](commands.md#durations-and-sizes) may have a unit: `"200ms"`, `"10min"`, `"7d"`, `"512M"`. Numbers
without one are in the unit that the name of the setting ends in. Unknown settings and contradictory values are refused
with exit code 5. A value [far outside the useful range](../operate/settings.md#implausible-values) causes a warning.

| command | purpose |
|---|---|
| `nokv-node config default` | print a file with all defaults |
| `nokv-node config check nokv.toml` | check a file |
| `nokv-node config show --origin` | print the settings in force here, and where each comes from |
| `nokv-node config set log.level debug` | change a running node until it stops |
| `nokv-node config set --cluster gc.lifetime_ms 1h` | change [all nodes, for good](../operate/settings.md) |

Some settings must fit together. If a default does not fit a setting that you changed, the default follows: for
example, raising `limits.value_bytes_max` raises `limits.scan_page_bytes`. `config show --origin` marks such settings.
If values that you set contradict each other, the node does not start.

`config set` reaches the nodes on this machine. It can change {changeable}. A change that should last belongs in the
configuration file; SIGHUP makes a running node read these settings from the file again.
"""


def settings_page() -> str:
    """All settings with their defaults and meaning."""
    texts = docstrings()
    defaults = flatten(NodeConfig())
    usual = [path for pattern in USUAL for path in defaults if matches(path, pattern)]
    unknown = [pattern for pattern in USUAL if not any(matches(path, pattern) for path in defaults)]
    assert not unknown, f"no setting is called {unknown}"
    lines = [NOTICE + SETTINGS_HEAD.format(changeable=changeable(defaults))]
    for title, paths in (("Usual settings", usual), ("Advanced settings", [p for p in defaults if p not in usual])):
        lines.append(f"## {title}\n")
        for section in dict.fromkeys(path.partition(".")[0] for path in paths):
            about = f"{texts.pop(section)}\n\n" if section in texts else ""  # once, where the section comes first
            mark = "" if paths is usual else " (advanced)"
            lines.append(f"### {section}{mark}\n\n{about}| setting | default | meaning |\n|---|---|---|")
            lines += [
                f"| `{path}` | {default_text(path, defaults[path])} | {cell(texts[path])} |"
                for path in paths
                if path.startswith(f"{section}.")
            ]
            lines.append("")
    return "\n".join(lines)


def matches(path: str, pattern: str) -> bool:
    """Whether a setting is meant by an entry of USUAL."""
    return path.startswith(pattern[:-1]) if pattern.endswith("*") else path == pattern


def changeable(defaults: dict[str, object]) -> str:
    """The settings that a running node can change; whole sections by their name."""
    whole = {section for section in NodeConfig.__struct_fields__ if within(section, defaults) <= CHANGEABLE}
    single = sorted(path for path in CHANGEABLE if path.partition(".")[0] not in whole)
    return ", ".join(f"`{name}`" for name in [*single, *(f"{section}.*" for section in sorted(whole))])


def within(section: str, defaults: dict[str, object]) -> set[str]:
    """The settings of a section."""
    return {path for path in defaults if path.startswith(f"{section}.")}


def docstrings() -> dict[str, str]:
    """The text of each section and setting, which stands behind it in the source."""
    classes = {
        found.name: found
        for found in ast.parse(Path(config.__file__).read_text(encoding="utf-8")).body
        if isinstance(found, ast.ClassDef)
    }
    texts = {}
    for section in NodeConfig.__struct_fields__:
        body = classes[type(getattr(NodeConfig(), section)).__name__]
        texts[section] = " ".join((ast.get_docstring(body) or "").split())
        name = ""
        for statement in body.body:
            if isinstance(statement, ast.AnnAssign) and isinstance(statement.target, ast.Name):
                name = statement.target.id
            elif name and isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant):
                texts[f"{section}.{name}"] = " ".join(str(statement.value.value).split())
    return texts


_MS: Final = ((3_600_000, "h"), (60_000, "min"), (1000, "s"), (1, "ms"))
_BYTES: Final = ((1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"), (1, "B"))


def default_text(path: str, value: object) -> str:
    """A default with its unit."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str):
        return f"`{value}`" if value else '""'
    assert isinstance(value, int | float)
    name = path.removesuffix("_max").removesuffix("_min").removesuffix("_per_s")
    if value and name.endswith("_ms"):
        return scaled(value, _MS)
    if value and name.endswith("_s") and not path.endswith("_per_s"):
        return scaled(value * 1000, _MS)
    if value and "_bytes" in name:
        return scaled(value, _BYTES) + ("/s" if path.endswith("_per_s") else "")
    return f"{value:,g}" if value < 1000 else f"{value:,.0f}"


def scaled(value: float, units: tuple[tuple[int, str], ...]) -> str:
    """The number in the largest unit that leaves it whole."""
    factor, unit = next(unit for unit in units if value % unit[0] == 0 or unit[0] == 1)
    return f"{value / factor:,g} {unit}"


# ---- commands -------------------------------------------------------------------------------------------------------

COMMON: Final = ("url", "topology", "as_json")
"""Parameters that mean the same everywhere, and are described once."""

COMMANDS_HEAD: Final = """\
# Commands

`nokv` reads and writes keys. `nokv-node` runs and operates nodes.

Data is printed to the standard output, messages to the standard error. `nokv-node completion bash` prints completions
for a shell.

## Common options

| option | meaning |
|---|---|
| `--url TEXT` | Nodes of the cluster, as `nokv://host:port,host:port`. Default: `$NOKV_URL`, else the node on this machine. [All options of a URL](../python-client.md#connect) |
| `--topology FILE` | Topology file that lists the nodes, instead of `--url` |
| `--json` | Print JSON. Each object has `schema`, the name of its format with a version, and `ts`, the time |
| `-h`, `--help` | Describe the command |

A command warns and continues if an option is repeated with different values (the last one counts), has an empty value,
has another option as its value, or has no effect. It also warns about a prefix that looks like a pattern, such as
`app:*`. Commands ask questions only on a terminal, and `--yes` skips them.

## Durations and sizes

Options, settings and the timeouts in a URL have the same syntax.

| value | units | a number without a unit |
|---|---|---|
| `DURATION` | `ms`, `s`, `m` or `min`, `h`, `d`, `w`; several as in `2h30m` | seconds; for a setting, the unit in its name |
| `SIZE` | `B`; `K`, `M`, `G`, `T` and `KiB` to `TiB` are powers of 1024; `kB`, `MB`, `GB`, `TB` are powers of 1000 | bytes |

Texts with two meanings are refused: the duration `1M`, the size `100Mb`, and numbers with a comma.

## Exit codes

| code | meaning |
|---|---|
"""  # noqa: E501  # a row of a table is one line


def commands_page() -> str:
    """All commands with their options."""
    lines = [NOTICE + COMMANDS_HEAD + "\n".join(f"| {at} | {text} |" for at, text in exit_codes.MEANINGS.items()), ""]
    for name, group in (("nokv", data), ("nokv-node", node)):
        commands = list(walk(click.Context(group, info_name=name)))
        lines.append(f"## {name}\n\n| command | purpose |\n|---|---|")
        lines += [f"| {link(found.command_path)} | {cell(summary(found.command))} |" for found in commands]
        lines.append("")
        for found in commands:
            lines += [f"### {found.command_path}", "", *described(found), ""]
    return "\n".join(lines)


def walk(context: click.Context) -> Iterator[click.Context]:
    """Every command below a group in the group's order; before them the group itself if it has options of its own."""
    group = context.command
    assert isinstance(group, click.Group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if command is None or command.hidden:
            continue
        inner = click.Context(command, info_name=name, parent=context)
        if isinstance(command, click.Group):
            if command.params:
                yield inner
            yield from walk(inner)
        else:
            yield inner


def paragraphs(command: click.Command) -> list[str]:
    """The help text."""
    return [" ".join(part.split()) for part in (command.help or "").split("\n\n")]


def summary(command: click.Command) -> str:
    """The first sentence of the help text."""
    return re.split(r"(?<!\.)\.(?= [A-Z]|$)", paragraphs(command)[0])[0]


def link(path: str) -> str:
    """A command as a link to its section."""
    return f"[`{path}`](#{path.replace(' ', '-')})"


def described(context: click.Context) -> list[str]:
    """How a command is called, what it does, and its options."""
    command = context.command
    parents = [] if context.parent is None else [one for one in context.parent.command.params if one.name in COMMON]
    shown = [one for one in command.params if not getattr(one, "hidden", False)]
    options = [one for one in shown if isinstance(one, click.Option) and one.name not in COMMON]
    arguments = [argument_name(one) for one in shown if isinstance(one, click.Argument)]
    words = [context.command_path, *(["[OPTIONS]"] if options else []), *arguments]
    if isinstance(command, click.Group):
        words.append("[COMMAND]")
    lines = ["```", " ".join(words), "```", "", "\n\n".join(paragraphs(command))]
    if options:
        lines += ["", "| option | meaning |", "|---|---|"]
        lines += [f"| {option_names(one)} | {cell(option_text(one))} |" for one in options]
    common = [f"`{one.opts[0]}`" for one in [*shown, *parents] if one.name in COMMON]
    if common:
        where = f", before the name of the command: `{context.parent.command_path} --json ...`" if parents else ""
        lines += ["", f"[Common options](#common-options){where}: {', '.join(common)}."]
    return lines


def argument_name(argument: click.Argument) -> str:
    """An argument as it stands in a usage line."""
    name = argument.metavar or (argument.name or "").upper()
    if isinstance(argument.type, click.Choice) and not argument.metavar:
        name = "|".join(argument.type.choices)
    if argument.nargs == -1 and not name.endswith("..."):
        name += "..."
    return name if argument.required else f"[{name}]"


def option_names(option: click.Option) -> str:
    """All names of an option, the last one with its value."""
    names = [*option.opts, *option.secondary_opts]
    if not option.is_flag:
        names[-1] += f" {option.metavar or value_name(option.type)}"
    return ", ".join(f"`{name}`".replace("|", "\\|") for name in names)


def value_name(kind: click.ParamType) -> str:
    """What a value of this type is called."""
    if isinstance(kind, click.Choice):
        return "|".join(map(str, kind.choices))
    if isinstance(kind, Duration | Size):
        return kind.name.upper()
    if isinstance(kind, click.Path):
        return "FILE" if not kind.dir_okay else "DIR"
    return "N" if isinstance(kind, click.types.IntParamType | click.types.FloatParamType) else "TEXT"


def option_text(option: click.Option) -> str:
    """What an option means, with its default."""
    text = (option.help or "").replace("  [default: ", " [default: ")
    if "[default" not in text and option.show_default:
        default: Any = option.default
        if isinstance(default, bool):
            default = option.opts[0] if default else (option.secondary_opts or ["off"])[0]
        text += f" [default: {f'{default:g}' if isinstance(default, float) else default}]"
    if option.required:
        text += " [required]"
    return text.strip()


# ---- metrics --------------------------------------------------------------------------------------------------------

METRICS_HEAD: Final = """\
# Metrics

Each node has its metrics at `/metrics` of its [status page](../operate/monitoring.md#status-page). Times are seconds,
and sizes are bytes. A histogram has `_bucket`, `_sum` and `_count` behind its name.

| metric | type | meaning |
|---|---|---|
"""


def metrics_page() -> str:
    """All metrics of a node. One that has not started yet names them, too."""
    rows = []
    for family in NodeCollector(NodeMonitor(workers=1), None).collect():
        name = f"{family.name}_total" if family.type == "counter" else family.name
        rows.append(f"| `{name}` | {family.type} | {cell(family.documentation)} |\n")
    return NOTICE + METRICS_HEAD + "".join(rows)


# ---- all ------------------------------------------------------------------------------------------------------------


def cell(text: str) -> str:
    """Text for a cell of a table."""
    return text.replace("|", "\\|").replace("*", "\\*").replace("<", "&lt;")


def pages() -> dict[Path, str]:
    """All pages by their paths."""
    made = {"configuration": settings_page(), "commands": commands_page(), "metrics": metrics_page()}
    return {PAGES / f"{name}.md": text for name, text in made.items()}


def main(arguments: list[str]) -> int:
    """Write the pages, or check them."""
    if arguments not in ([], ["--check"]):
        print(__doc__, file=sys.stderr)
        return exit_codes.EXIT_USAGE
    outdated = [path for path, text in pages().items() if not path.exists() or path.read_text(encoding="utf-8") != text]
    for path in outdated:
        if arguments:
            print(f"{path} is outdated: run python ops/docs/reference.py", file=sys.stderr)
        else:
            path.write_text(pages()[path], encoding="utf-8")
            print(path)
    return exit_codes.EXIT_UNEXPECTED if arguments and outdated else exit_codes.EXIT_FINE


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
