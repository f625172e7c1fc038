"""The report of a recovery: the part of a plan that operators and their programs read. docs/reference/recovery.md
describes the fields."""

from datetime import UTC, datetime
from typing import Any, Final

from nokv.proto.ids import Ts, physical_ms
from nokv.proto.key_text import B64, hex_text, key_text
from nokv.recovery.plan import Loss, Plan, PlannedRange
from nokv.recovery.transactions import Transaction

SCHEMA: Final = "nokv.recovery.v1"


def report_of(plan: Plan) -> dict[str, Any]:
    """The report as a JSON object."""
    control = plan.control
    return {
        "cluster_id": plan.cluster_id,
        "survivors": [survivor.store_id for survivor in plan.survivors],
        "lost": [{"store_id": store.id, "client_addr": store.client_addr} for store in plan.lost],
        "first_ts": plan.origin,
        "control_plane": {"store_id": control.source, **_loss(control.loss, control.complete_until)},
        "ranges": [_range(planned) for planned in plan.ranges],
        "transactions": [_transaction(txn) for txn in plan.transactions],
        "unlisted_until_ts": plan.unlisted_until,
    }


def time_of(ts: Ts) -> str:
    """The time of a timestamp in UTC, rounded down to a second."""
    return datetime.fromtimestamp(physical_ms(ts) // 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _text(key: bytes) -> str:
    return hex_text(key) if key.startswith(B64.encode()) else key_text(key)


def _loss(loss: Loss, complete_until: Ts) -> dict[str, object]:
    is_recent = loss is Loss.RECENT
    return {
        "loss": loss.value,
        "complete_until_ts": complete_until if is_recent else None,
        "complete_until": time_of(complete_until) if is_recent else None,
    }


def _range(planned: PlannedRange) -> dict[str, object]:
    region = planned.region
    return {
        "start": _text(region.start),
        "end": _text(region.end),
        "old_regions": list(planned.old_regions),
        "new_region": region.id,
        "stores": [] if planned.loss is Loss.ALL else [peer.store_id for peer in region.peers],
        **_loss(planned.loss, planned.complete_until),
        "unconfirmed_entries": planned.unconfirmed,
        "damaged": planned.is_damaged,
    }


def _transaction(txn: Transaction) -> dict[str, object]:
    return {
        "start_ts": txn.start_ts,
        "commit_ts": txn.commit_ts or None,
        "state": txn.state.value,
        "keys": [_text(key) for key in txn.keys],
        "size": txn.size or None,
        "primary": None if txn.primary is None else _text(txn.primary),
    }
