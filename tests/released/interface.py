"""Decides which names of the package a released test may use. The decision never depends on the current package,
because the removal of a public name would then exclude its tests instead of failing them."""

import ast
from pathlib import Path
from typing import Final

PUBLIC_MODULES: Final = {
    "nokv": ("nokv.client.", "nokv.tables."),
    "nokv.raft": ("nokv.raft.",),
    "nokv.recipes": ("nokv.recipes.",),
    "nokv.testing": ("nokv.testing.",),
}
"""Each public module, and the packages in which its names are defined."""
GATEWAY_MODULE: Final = "current_gateway"
"""The name under which released tests find the current tests/gateway/memory_gateway.py."""
TOOLS: Final = {
    "nokv.cli.common.entry": "nokv.cli.common.entry",
    "nokv.cli.common.entry.run": "nokv.cli.common.entry.run",
    "nokv.cli.data": "nokv.cli.data",
    "nokv.cli.data.data": "nokv.cli.data.data",
    "nokv.cli.entry": "nokv.cli.common.entry",
    "nokv.cli.entry.run": "nokv.cli.common.entry.run",
    "nokv.cli.node": "nokv.cli.node",
    "nokv.cli.node.node": "nokv.cli.node.node",
    "nokv.node.admin.AdminError": "nokv.node.admin.AdminError",
    "nokv.testing.cluster.ClusterError": "nokv.testing.cluster.ClusterError",
    "nokv.testing.ports.PortLease": "nokv.testing.ports.PortLease",
    "nokv.testing.pytest_plugin": "nokv.testing.pytest_plugin",
    "tests.gateway.memory_gateway.serving": f"{GATEWAY_MODULE}.serving",
}
"""Private names with which tests only reach commands, nodes and gateways, and their current places."""
TUNING_FIXTURES: Final = frozenset({"small_batches", "_rare_polls"})
"""Automatic fixtures that only change private constants. Their tests run without them."""


class Interface:
    """The public names of the release in a directory."""

    def __init__(self, root: Path) -> None:
        self._names = {module: _exported(root.joinpath(*module.split("."), "__init__.py")) for module in PUBLIC_MODULES}

    def current_name(self, dotted: str) -> str | None:
        """The name with which a test imports this object now. None: it is internal."""
        if dotted in TOOLS:
            return TOOLS[dotted]
        is_foreign = dotted.partition(".")[0] not in ("nokv", "tests", "ops")
        if is_foreign or dotted in PUBLIC_MODULES or dotted.startswith("nokv.runtime.exit_codes.EXIT_"):
            return dotted
        parent, _, name = dotted.rpartition(".")
        for module, homes in PUBLIC_MODULES.items():
            if (parent == module or dotted.startswith(homes)) and (name in self._names[module] or name.endswith("__")):
                return f"{module}.{name}"
        return None


def _exported(path: Path) -> set[str]:
    """The names that a public module imports from the package, at once or for type checkers."""
    imports = [one for one in ast.walk(ast.parse(path.read_text())) if isinstance(one, ast.ImportFrom)]
    return {alias.asname or alias.name for one in imports if str(one.module).startswith("nokv") for alias in one.names}
