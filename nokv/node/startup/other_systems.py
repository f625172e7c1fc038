"""Fits the settings of a node to a system other than Linux, so that one configuration file also serves development."""

from typing import Final

from msgspec.structs import replace

from nokv.node.settings import Settings
from nokv.system import IS_LINUX
from nokv.system.processes import CAN_PIN
from nokv.system.sockets import BALANCES_SHARED_PORTS

DEVELOPMENT_ONLY: Final = (
    "a node on macOS is for development only, and has not yet been run on a Mac by NoKV's developers: use Linux for "
    "data that matter"
)


def with_system_limits(settings: Settings) -> Settings:
    """The settings without what this system cannot do, and with a warning for each choice that is not followed."""
    if IS_LINUX:
        return settings
    node = settings.config.node
    warnings = [DEVELOPMENT_ONLY]

    if not BALANCES_SHARED_PORTS:
        if node.routers > 1:
            warnings.append(f"node.routers is {node.routers}, but only Linux can share a port: one router starts")
        node = replace(node, routers=1)
    if not CAN_PIN:
        if node.pin not in ("auto", "none"):
            warnings.append(f"node.pin is {node.pin}, but only Linux can pin workers: they are not pinned")
        node = replace(node, pin="none")

    return replace(settings, config=replace(settings.config, node=node), warnings=(*warnings, *settings.warnings))
