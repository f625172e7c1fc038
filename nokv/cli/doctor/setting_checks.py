"""Checks for settings that are valid, but probably not meant. A node warns of them only once, when it starts."""

from collections.abc import Mapping, Sequence

from nokv.cli.doctor.finding import Finding, ok, unknown, warn
from nokv.proto.settings import SettingsReply
from nokv.settings.dependent_defaults import switch_doubts


def check_settings(own_warnings: Sequence[str], nodes: Mapping[str, SettingsReply | str]) -> list[Finding]:
    """Check the settings of this machine and of the running nodes.

    Args:
        own_warnings: what a node that is started here would warn of.
        nodes: by client address, the settings of a running node, or why it has not sent them.
    """
    found = [warn("settings", text, "nokv-node config show --origin") for text in own_warnings]
    for address, answer in sorted(nodes.items()):
        if isinstance(answer, str):
            found.append(unknown("settings", f"the node at {address} has not sent its settings: {answer}"))
            continue
        found += [
            warn("settings", f"the node at {address}: {text}", "nokv-node config show --cluster")
            for text in switch_doubts(answer.values, answer.origins)
        ]
    return found or [ok("settings", "no setting causes a warning")]
