"""Writes the reference pages of settings, commands, metrics, events and the Python API from the code that defines them.

    python ops/docs/reference.py            write these pages in docs/reference
    python ops/docs/reference.py --check    exit code 1 if one of them is not what this program would write

The texts are the docstrings of the package and the help texts of nokv/cli and of the metrics. To change a page,
change them there. Both forms fail if a public name is undocumented: see ops/docs/api.
The output does not depend on the version of click or the width of the terminal.
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Final

import click

from nokv.cli.data import data
from nokv.cli.node import node
from nokv.config import NodeConfig
from nokv.events import administration, cluster, disks, leadership, maintenance, processes, regions, routing, serving
from nokv.events.journal import EventType
from nokv.events.writer import BURST_MS, DELAYS_BURST_MS, DELAYS_SUMMARY, LINES_MAX, SUMMARY
from nokv.gateway.command_info import COMMAND_INFO
from nokv.node.runtime_settings import CHANGEABLE
from nokv.runtime import exit_codes
from nokv.settings.descriptions import USUAL, descriptions
from nokv.settings.values import flatten
from nokv.status.metrics import NodeCollector
from nokv.status.node_monitor import NodeMonitor
from nokv.tables.releases.compatibility import RULES
from ops.docs.api.pages import UndocumentedError, api_pages

PAGES: Final = Path(__file__).resolve().parents[2] / "docs" / "reference"
NOTICE: Final = "<!-- Generated from the code by ops/docs/reference.py. -->\n"

# ---- settings -------------------------------------------------------------------------------------------------------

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

[Durations and sizes](commands.md#durations-and-sizes) may have a unit, as in `"10min"`. Unknown settings and
contradictory values are refused with exit code 5; `nokv-node config check nokv.toml` finds them before a start. If a
default does not fit a setting that you changed, the default follows. `nokv-node config show --origin` shows where each
value comes from.

Some settings can be [stored for the whole cluster](../operate/settings.md). `nokv-node config set log.level debug`
changes the running nodes on this machine until they stop, and SIGHUP makes a node read its file again. These two ways
can change {changeable}.

## Usual settings

| setting | default | meaning |
|---|---|---|"""

ADVANCED_HEAD: Final = """
## Advanced settings

These settings are for special cases, and are listed with their defaults. `nokv-node config describe raft.tick_ms`
explains one of them, and `nokv-node config describe raft` a whole section. The same texts are in
[config.py](../../nokv/config.py).
"""


def settings_page() -> str:
    """The usual settings with their meaning, and a list of all others."""
    texts = descriptions()
    defaults = flatten(NodeConfig())
    shown = {path: default_text(path, value) for path, value in defaults.items()}
    lines = [NOTICE + SETTINGS_HEAD.format(changeable=changeable(defaults))]
    lines += [f"| `{path}` | {shown[path]} | {cell(texts[path])} |" for path in USUAL]
    lines.append(ADVANCED_HEAD)
    for section in NodeConfig.__struct_fields__:
        if paths := sorted(within(section, defaults) - set(USUAL)):
            lines += [f"### {section}\n", *(f"- `{path}`: {shown[path]}" for path in paths), ""]
    return "\n".join(lines)


def changeable(defaults: dict[str, object]) -> str:
    """The settings that a running node can change; whole sections by their name."""
    whole = {section for section in NodeConfig.__struct_fields__ if within(section, defaults) <= CHANGEABLE}
    single = sorted(path for path in CHANGEABLE if path.partition(".")[0] not in whole)
    return ", ".join(f"`{name}`" for name in [*single, *(f"{section}.*" for section in sorted(whole))])


def within(section: str, defaults: dict[str, object]) -> set[str]:
    """The settings of a section."""
    return {path for path in defaults if path.startswith(f"{section}.")}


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

COMMON: Final = ("url", "topology", "as_json", "timeout")
"""Parameters that mean the same everywhere, and are described once."""

COMMANDS_HEAD: Final = """\
# Commands

`nokv` reads and writes keys, and `nokv-node` runs and operates nodes. This page lists all commands and options.
`--help` after a command explains its options and their defaults. Data is printed to the standard output, messages to
the standard error.

## Common options

Commands take these options where they apply. The tables below leave them out.

| option | meaning |
|---|---|
| `--url TEXT` | Nodes of the cluster, as `nokv://host:port,host:port`. Default: `$NOKV_URL`, else the node on this machine. [All options of a URL](client.md#options) |
| `--topology FILE` | Topology file that lists the nodes, instead of `--url` |
| `--json` | Print JSON. Each object has `schema`, the name of its format with a version, and `ts`, the time |
| `--timeout DURATION` | Longest time to wait |

A command refuses an empty value, unless its help mentions `""`, and a value that is another option, unless it follows
`=`. It warns and continues if an option is repeated with different values (the last one counts) or has no effect, and
if a prefix looks like a pattern, such as `app:*`. Commands ask questions only on a terminal, and `--yes` skips them.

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
        lines.append(f"## {name}\n\n| command | purpose | options |\n|---|---|---|")
        lines += [*map(command_row, walk(click.Context(group, info_name=name))), ""]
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


def command_row(context: click.Context) -> str:
    """A command with its arguments, the first sentence of its help text, and the names of its options."""
    shown = [one for one in context.command.params if not getattr(one, "hidden", False)]
    arguments = [argument_name(one) for one in shown if isinstance(one, click.Argument)]
    usage = " ".join([context.command_path, *arguments])
    summary = re.split(r"(?<!\.)\.(?= [A-Z`]|$)", " ".join((context.command.help or "").split()))[0]
    options = [one for one in shown if isinstance(one, click.Option) and one.name not in COMMON]
    names = ", ".join(" or ".join(f"`{name}`" for name in (*one.opts, *one.secondary_opts)) for one in options)
    return f"| `{cell(usage)}` | {cell(summary)} | {names} |"


def argument_name(argument: click.Argument) -> str:
    """An argument as it stands in a usage line."""
    name = argument.metavar or (argument.name or "").upper()
    if isinstance(argument.type, click.Choice) and not argument.metavar:
        name = "|".join(argument.type.choices)
    if argument.nargs == -1 and not name.endswith("..."):
        name += "..."
    return name if argument.required or name.startswith("[") else f"[{name}]"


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


# ---- events ---------------------------------------------------------------------------------------------------------

EVENT_MODULES: Final = (leadership, cluster, regions, disks, maintenance, administration, processes, routing, serving)
EVENTS_HEAD: Final = f"""\
# Log events

Each line of a node's [log](../operate/monitoring.md#logs) is one of these events. In JSON it has `ts` (UTC), `level`,
`process`, `message`, `event`, and the fields that stand in braces or behind the message. Names and fields stay in later
versions. The status page and `top` show the events that have a kind. Region 0 is the control plane.

- `{SUMMARY.name}`: a process gives {LINES_MAX} regions a line each for the same event and cause within
  {BURST_MS // 1000} s. The summary has the further `regions`, their `count`, the event (`of`) and the `cause`.
  Level debug has all lines.
- `{DELAYS_SUMMARY.name}` counts the `slow_request` and `tick_late` events that got no line within
  {DELAYS_BURST_MS // 1000} s. With `log.sample_delays`, only {LINES_MAX} of each get a line in this time.
- `starting`, `rehomed` and `ready` have the `lines` that a terminal shows at a start.
- `other` is the output of a library, or a traceback.
"""


def events_of(module: ModuleType) -> Iterator[EventType]:
    """The events that a module declares, alone or in tuples."""
    for value in vars(module).values():
        members = value if isinstance(value, tuple) else (value,)
        yield from (member for member in members if isinstance(member, EventType))


def events_page() -> str:
    """All events, by subject."""
    page = NOTICE + EVENTS_HEAD
    for module in EVENT_MODULES:
        title = module.__name__.rpartition(".")[2].capitalize()
        page += f"\n## {title}\n\n| event | level | kind | message |\n|---|---|---|---|\n"
        for event in events_of(module):
            text = re.sub(r"{(\w+)[!:][^}]*}", r"{\1}", event.text).replace("`", "'")
            details = "".join(f", `{name}`" for name in event.details)
            page += f"| `{event.name}` | {event.level} | {event.kind} | `{text}`{details} |\n"
    return page


# ---- all ------------------------------------------------------------------------------------------------------------


REDIS_PAGE: Final = PAGES / "redis.md"
REDIS_SUBJECTS: Final = {
    "string": "strings",
    "bitmap": "bits",
    "keyspace": "keys",
    "hash": "hashes",
    "list": "lists",
    "set": "sets",
    "sortedset": "sorted sets",
    "stream": "streams",
    "transaction": "transactions",
    "scripting": "scripts",
    "pubsub": "publish/subscribe",
    "": "connection, server",
}
"""A command belongs to the first of these categories that it has."""
_CONTAINERS: Final = {"SCRIPT": ["scripting"], "PUBSUB": ["pubsub"]}


def redis_page() -> str:
    """The page on the Redis protocol, with its current table of commands."""
    names: dict[str, list[str]] = {category: [] for category in REDIS_SUBJECTS}
    for info in COMMAND_INFO.values():
        categories = (*_CONTAINERS.get(info.name.decode(), info.categories), "")
        names[next(one for one in names if one in categories)].append(info.name.decode())
    rows = "".join(f"| {subject} | {', '.join(names[category])} |\n" for category, subject in REDIS_SUBJECTS.items())
    head = "| subject | commands |\n|---|---|\n"
    return re.sub(re.escape(head) + r"(\|.*\n)*", head + rows, REDIS_PAGE.read_text(encoding="utf-8"))


CHANGES_PAGE: Final = PAGES / "table-changes.md"


def changes_page() -> str:
    """The page on changes of tables, with the current rules."""
    rows = ""
    for rule in RULES:
        verdict = "safe" if not rule.remedy else "obstacle" if rule.severity else "risk"
        rows += f"| {rule.change} | {verdict} | {rule.remedy} |\n"
    head = "| change | result | what to do instead |\n|---|---|---|\n"
    return re.sub(re.escape(head) + r"(\|.*\n)*", head + rows, CHANGES_PAGE.read_text(encoding="utf-8"))


def cell(text: str) -> str:
    """Text for a cell of a table."""
    return text.replace("|", "\\|").replace("*", "\\*").replace("<", "&lt;")


def pages() -> dict[Path, str]:
    """All pages by their paths."""
    made = {"configuration": settings_page(), "commands": commands_page(), "metrics": metrics_page()}
    made["events"] = events_page()
    made |= {f"api/{name}": NOTICE + text for name, text in api_pages().items()}
    edited = {REDIS_PAGE: redis_page(), CHANGES_PAGE: changes_page()}
    return {PAGES / f"{name}.md": text for name, text in made.items()} | edited


def main(arguments: list[str]) -> int:
    """Write the pages, or check them."""
    if arguments not in ([], ["--check"]):
        print(__doc__, file=sys.stderr)
        return exit_codes.EXIT_USAGE
    try:
        texts = pages()
    except UndocumentedError as error:
        print(error, file=sys.stderr)
        return exit_codes.EXIT_UNEXPECTED
    outdated = [path for path, text in texts.items() if not path.exists() or path.read_text(encoding="utf-8") != text]
    for path in outdated:
        if arguments:
            print(f"{path} is outdated: run python ops/docs/reference.py", file=sys.stderr)
        else:
            path.write_text(texts[path], encoding="utf-8")
            print(path)
    return exit_codes.EXIT_UNEXPECTED if arguments and outdated else exit_codes.EXIT_FINE


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
