"""The plan of a recovery as text for the operator. The JSON report has all transactions; the text has the first few."""

from collections import Counter
from collections.abc import Iterable
from typing import Final

from nokv.cli.common.output import duration, table
from nokv.proto.ids import physical_ms
from nokv.proto.region import printable
from nokv.recovery.plan import Loss, Plan, PlannedRange
from nokv.recovery.report import time_of
from nokv.recovery.transactions import Transaction, TxnState

TRANSACTIONS_MAX: Final = 20
KEYS_MAX: Final = 4
CLOCK_LEAD_MS: Final = 60_000
"""The text has a warning if the clock and the cluster's timestamps differ by more than this."""


def describe(plan: Plan) -> str:
    """The whole plan as text: nodes, key ranges, transactions and timestamps."""
    lost = ", ".join(f"store {store.id} ({store.client_addr})" for store in plan.lost)
    head = [
        f"Recovery of cluster {plan.cluster_id}",
        f"survivors: {_stores(survivor.store_id for survivor in plan.survivors)}",
        f"lost for good: {lost or 'none'}",
        "If one of the lost nodes has survived, it must be in this plan: recovered alone, it forms a second cluster.",
    ]
    control = plan.control
    changes = f"changes of nodes, users and settings after {time_of(control.complete_until)}"
    rows = [("control plane", "-", "-", f"store {control.source}", "nothing" if control.loss is Loss.NONE else changes)]
    ranges = table(("REGION", "START", "END", "REPLICA", "MAY BE LOST"), [*rows, *map(_row, plan.ranges)])
    return "\n\n".join(["\n".join(head), ranges, "\n".join(describe_transactions(plan)), "\n".join(_time(plan))])


def _stores(store_ids: Iterable[int]) -> str:
    return ", ".join(f"store {store_id}" for store_id in store_ids)


def _row(planned: PlannedRange) -> tuple[str, ...]:
    region = planned.region
    replicas = _stores(peer.store_id for peer in region.peers)
    if planned.loss is Loss.ALL:
        replicas = "no replica"
        loss = "ALL KEYS: the range will be empty"
    elif planned.loss is Loss.NONE:
        loss = "nothing"
    elif not planned.complete_until:
        loss = "any write"
    else:
        loss = f"writes after {time_of(planned.complete_until)} (timestamp {planned.complete_until})"
    if planned.unconfirmed:
        loss += f"; unconfirmed log entries that take effect: {planned.unconfirmed}"
    if planned.is_damaged:
        loss += "; DAMAGED VALUES, which stop the worker that reads them"
    start, end = printable(region.start) if region.start else "-inf", printable(region.end) if region.end else "+inf"
    return ",".join(map(str, planned.old_regions)) or "-", start, end, replicas, loss


def describe_transactions(plan: Plan) -> list[str]:
    """The lines about transactions."""
    counts = Counter(txn.state for txn in plan.transactions)
    summary = ", ".join(f"{counts[state]} {state.value}" for state in TxnState if counts[state])
    lines = [f"transactions: {summary or 'no lock or incomplete transaction was found'}"]
    order = list(TxnState)
    shown = sorted(plan.transactions, key=lambda txn: (order.index(txn.state), -txn.start_ts))[:TRANSACTIONS_MAX]
    if shown:
        lines.append(table(("START TIMESTAMP", "STATE", "KEYS FOUND"), [_transaction(txn) for txn in shown]))
    if len(shown) < len(plan.transactions):
        lines.append(f"and {len(plan.transactions) - len(shown)} more, which --json lists")
    if plan.unlisted_until:
        lines.append(f"transactions until {time_of(plan.unlisted_until)} are not listed, and may be incomplete too")
    return lines


def _transaction(txn: Transaction) -> tuple[str, ...]:
    keys = " ".join(map(printable, txn.keys[:KEYS_MAX])) + (" ..." if len(txn.keys) > KEYS_MAX else "")
    return str(txn.start_ts), txn.state.value, f"{len(txn.keys)} of {txn.size or '?'}: {keys}"


def _time(plan: Plan) -> list[str]:
    ahead_ms = physical_ms(plan.origin) - plan.wall_ms
    lines = [f"timestamps continue at {plan.origin} ({time_of(plan.origin)}), {duration(ahead_ms)} ahead of the clock"]
    if ahead_ms > CLOCK_LEAD_MS:
        lines.append(
            "warning: the time of the cluster can never go back, and values that are due until then expire at once. "
            "Check the clocks of the survivors, and the value of --above if you have passed one"
        )
    if plan.oracle_ms and plan.wall_ms - plan.oracle_ms > CLOCK_LEAD_MS:
        lines.append(
            f"warning: the clock is {duration(plan.wall_ms - plan.oracle_ms)} ahead of the time in the data. If the "
            "clock of a survivor is wrong, correct it and make the plan again, or values expire early"
        )
    return lines
