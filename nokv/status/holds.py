"""Finds the holds that keep garbage collection from running, so that operators learn why disk space is not freed."""

from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Final

from nokv.proto.ids import physical_ms
from nokv.proto.key_text import escaped
from nokv.proto.stats import GcStats, Hold

_OWNERS: Final = {"backup": "a continuous backup", "client": "a snapshot, scan or backup of a client"}


def blocking_holds(reports: Iterable[GcStats]) -> list[Hold]:
    """The holds at which the safe point has stopped, according to the report with the highest safe point."""
    gc = max(reports, key=lambda one: one.safe_point, default=GcStats())
    return [hold for hold in gc.holds if hold.ts <= gc.safe_point]


def owner_of(hold: Hold) -> str:
    """Describe the owner of a hold, as far as the name of the hold shows it."""
    return (
        "a user without the permission admin"
        if "/" in hold.name
        else _OWNERS.get(hold.name.partition("-")[0], "a client")
    )


def described(hold: Hold) -> str:
    """Describe a blocking hold in one sentence for operators."""
    known = "".join(f" ({escaped(text.encode())})" for text in (hold.user, hold.purpose) if text)
    since, until = (f"{datetime.fromtimestamp(ms // 1000, UTC):%FT%TZ}" for ms in (physical_ms(hold.ts), hold.until_ms))
    return (
        f"garbage collection is held back by {owner_of(hold)}{known}: the hold {hold.name!r} keeps all versions since "
        f"{since}, and expires at {until} unless it is renewed"
    )
