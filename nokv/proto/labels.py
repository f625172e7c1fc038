"""The labels of a node say which other nodes can fail together with it: its zone, its rack and its host.

A *failure domain* is a zone, a rack of a zone, or a host of a rack. So rack "r1" of zone "a" and rack "r1" of zone "b"
are different racks. nokv.region.spread has the rules that follow from labels.
"""

import re
from collections.abc import Mapping
from typing import Final

from msgspec import Struct

from nokv.proto.ids import StoreId
from nokv.proto.region import Region

LEVELS: Final = ("zone", "rack", "host")
"""The names of the labels, the widest failure domain first."""
LABEL_CHARS_MAX: Final = 253
"""Longest label. It is the limit of a host name."""

_LABEL: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")


class Labels(Struct, array_like=True, frozen=True):
    """The labels of one node. A label that is not given is empty."""

    zone: str = ""
    rack: str = ""
    host: str = ""

    def __bool__(self) -> bool:
        return any(self.path)

    @property
    def path(self) -> tuple[str, ...]:
        """The labels in the order of LEVELS."""
        return self.zone, self.rack, self.host

    def given(self) -> dict[str, str]:
        """The labels that are given, by name."""
        return {name: value for name, value in zip(LEVELS, self.path, strict=True) if value}


NO_LABELS: Final = Labels()


class Layout(Struct, array_like=True, frozen=True):
    """What a node knows about the places of all stores, including stores that are down.

    `group_zero` has the members of the control plane. `leader_zone` is the node's `schedule.leader_zone`.
    """

    group_zero: Region
    labels: dict[StoreId, Labels] = {}
    leader_zone: str = ""


def label_fault(value: str) -> str:
    """Why a text cannot be a label, or "" if it can."""
    if len(value) > LABEL_CHARS_MAX:
        return f"the label has {len(value)} characters, and the limit is {LABEL_CHARS_MAX}"
    if value and not _LABEL.fullmatch(value):
        return f"{value!r} is not a label: use letters, digits, '.', '_' and '-', and begin with a letter or digit"
    return ""


def label_doubts(labels: Mapping[StoreId, Labels]) -> list[str]:
    """A warning for each group of failure domains whose names differ only in case or punctuation.

    NoKV treats "Zone-A" and "zone_a" as two places, and may put a replica in each. If they are really one place, its
    loss can destroy a majority of a region's replicas.
    """
    spellings: dict[tuple[str, ...], dict[str, StoreId]] = {}
    for store_id, one in sorted(labels.items()):
        for depth, name in enumerate(one.path):
            domain = (*one.path[:depth], re.sub("[._]", "-", name.lower()))
            spellings.setdefault(domain, {}).setdefault(name, store_id)
    return [
        f"the {LEVELS[len(domain) - 1]}s {' and '.join(f'{name} (node {at})' for name, at in names.items())} count as "
        "different places: if they are the same, start their nodes with the same spelling"
        for domain, names in spellings.items()
        if len(names) > 1
    ]


def labels_text(given: dict[str, str]) -> str:
    """Labels as `--label` takes them, such as "zone=a,rack=r1"."""
    return ",".join(f"{name}={value}" for name, value in given.items())
