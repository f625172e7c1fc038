"""Finds Redis collections whose elements do not match their metadata, as an interrupted restore leaves them."""

from typing import Final

import msgspec

import nokv
from nokv.cli.doctor.finding import Finding, fail, ok, unknown
from nokv.gateway.sweeping.usage import checked_collections
from nokv.proto.key_text import escaped

CHECK: Final = "collections"
NAMES_MAX: Final = 20
"""Maximum number of damaged collections that the finding names."""


async def check_collections(db: nokv.AsyncClient) -> list[Finding]:
    """Count the elements of all collections in one snapshot, and close the client."""
    count = 0
    damaged = list[bytes]()
    findings = list[Finding]()
    try:
        async with db, db.snapshot() as snapshot:
            with nokv.low_priority():
                async for name, is_complete in checked_collections(snapshot):
                    count += 1
                    if not is_complete:
                        damaged.append(name)
    except (nokv.NokvError, msgspec.DecodeError) as error:
        findings.append(unknown(CHECK, f"the check has stopped after {count:,} Redis collections: {error}"))
    if damaged:
        names = ", ".join(map(escaped, damaged[:NAMES_MAX])) + (", ..." if len(damaged) > NAMES_MAX else "")
        text = f"{len(damaged):,} of {count:,} Redis collections have missing or extra elements: {names}"
        findings.append(fail(CHECK, text, "nokv-node restore DIRECTORY --prefix NAME --replace"))
    return findings or [ok(CHECK, f"{count:,} Redis collections have all their elements")]
