"""Elections and transfers of a leadership. The control plane has the same events as a region."""

from typing import Final, NamedTuple

from nokv.events.journal import EventType, Level


class LeadershipEvents(NamedTuple):
    """The events of one sort of Raft group."""

    elected: EventType
    lost: EventType
    transfer_failed: EventType
    missing: EventType
    found: EventType


def _events(prefix: str, group: str) -> LeadershipEvents:
    def event(name: str, level: Level, text: str) -> EventType:
        return EventType(prefix + name, level, f"{group}: {text}", kind="election")

    return LeadershipEvents(
        event("leader_elected", "info", "node {node} is elected leader in term {term}: {cause}"),
        event("leadership_lost", "info", "node {node} is no longer the leader of term {term}: {cause}"),
        event("transfer_failed", "info", "node {node} has not taken over the leadership of term {term}: {cause}"),
        event("leader_missing", "warning", "node {node} finds no leader in term {term}: {cause}"),
        event("leader_found", "info", "node {node} is found to be the leader in term {term}"),
    )


OF_REGION: Final = _events("", "region {region}")
OF_CONTROL_PLANE: Final = _events("control_", "control plane (group {region})")

RAFT: Final = EventType("raft", "debug", "region {region}: {decision}")
