"""A bank whose accounts list their transfers, and the comparison of such a bank with the report of a recovery.

A recovery may lose writes, so the total alone proves nothing. But the lists show which parts of each transfer have
survived, and the report must explain every difference from what the clients were told.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from enum import Enum
from random import Random
from typing import Any, Final, NamedTuple

import nokv
from nokv.proto.key_text import decode
from nokv.testing.workloads.naming import key_of

AMOUNT_MAX: Final = 10
PAUSE_S: Final = 0.05
"""Pause after a failed transfer."""


class Told(Enum):
    """What the client of a transfer was told."""

    COMMITTED = "committed"
    FAILED = "failed"
    UNKNOWN = "unknown"


class Transfer(NamedTuple):
    """A transfer between two or three accounts. Its id is its start timestamp."""

    accounts: tuple[bytes, ...]
    told: Told
    commit_ts: int = 0


Balances = Mapping[bytes, Mapping[int, int]]
"""Account -> id of a transfer -> amount."""


def amounts_of(value: bytes | None) -> dict[int, int]:
    """The transfers in the value of an account."""
    pairs = (item.split(b":") for item in (value or b"").split())
    return {int(start_ts): int(amount) for start_ts, amount in pairs}


class TransferBank:
    """The accounts, and all transfers that were tried."""

    def __init__(self, accounts: int) -> None:
        self.accounts: Final = tuple(key_of(f"a{at}") for at in range(accounts))
        self.transfers: Final[dict[int, Transfer]] = {}

    async def work(self, db: nokv.AsyncClient, random: Random, stopping: Callable[[], bool], pace_s: float) -> None:
        """Make transfers, with a mean pause of `pace_s`."""
        while not stopping():
            try:
                await self._transfer(db, random)
            except nokv.NokvError:
                await asyncio.sleep(PAUSE_S)
            await asyncio.sleep(random.uniform(0, 2 * pace_s))

    async def _transfer(self, db: nokv.AsyncClient, random: Random) -> None:
        accounts = tuple(random.sample(self.accounts, random.randint(2, 3)))
        gains = [random.randint(1, AMOUNT_MAX) for _ in accounts[1:]]
        start_ts = 0
        try:
            async with db.begin() as tx:
                values = await tx.get_many(accounts)
                start_ts = tx.start_ts
                self.transfers[start_ts] = Transfer(accounts, Told.UNKNOWN)
                for account, amount in zip(accounts, (-sum(gains), *gains), strict=True):
                    await tx.put(account, values.get(account, b"") + b"%d:%d " % (start_ts, amount))
        except nokv.NokvError as error:
            if start_ts and error.outcome == "not_applied":
                self.transfers[start_ts] = Transfer(accounts, Told.FAILED)
            raise
        self.transfers[start_ts] = Transfer(accounts, Told.COMMITTED, tx.commit_ts or 0)

    async def read(self, db: nokv.AsyncClient) -> Balances:
        """All accounts in one snapshot."""
        values = await db.get_many(self.accounts)
        return {account: amounts_of(values.get(account)) for account in self.accounts}

    def unexplained(self, found: Balances, report: Mapping[str, Any]) -> Iterator[str]:
        """The differences between the accounts and the clients' results that the report of a recovery does not name."""
        ranges = {account: range_of(report, account) for account in self.accounts}
        states = {txn["start_ts"]: txn["state"] for txn in report["transactions"]}
        for start_ts, (accounts, told, commit_ts) in self.transfers.items():
            present = [account for account in accounts if start_ts in found[account]]
            missing = [account for account in accounts if account not in present]
            state, name = states.get(start_ts), f"transfer {start_ts} ({told.value}, in {present}, not in {missing})"
            is_new = start_ts >= report["first_ts"]
            if told is Told.COMMITTED and missing:
                explained = [_may_lack(ranges[account], commit_ts) for account in missing]
                # The locks of a transaction are rolled back if its commit was in a range that has lost it.
                if is_new or not (any(explained) if state in ("rolled back", "undecided") else all(explained)):
                    yield f"{name}, committed at {commit_ts}, is missing: {[ranges[one] for one in missing]}"
            if told is Told.FAILED and present and not any(ranges[one]["unconfirmed_entries"] for one in accounts):
                yield f"{name} is there, although no range has unconfirmed entries"
            is_listed = state in ("incomplete", "may be incomplete") or start_ts <= report["unlisted_until_ts"]
            if present and missing and not is_listed:
                yield f"{name} is incomplete, but the report says: {state}"
            is_wrong = {"incomplete": not missing, "completed": bool(missing), "rolled back": bool(present)}
            if state is not None and is_wrong.get(state):
                yield f"{name} is reported as {state}"
        for account, amounts in found.items():
            yield from (f"{account!r} has the unknown transfer {one}" for one in amounts if one not in self.transfers)


def range_of(report: Mapping[str, Any], key: bytes) -> Mapping[str, Any]:
    """The range of a key in the report of a recovery."""
    found: Mapping[str, Any] = [one for one in report["ranges"] if decode(one["start"]) <= key][-1]
    return found


def _may_lack(reported: Mapping[str, Any], commit_ts: int) -> bool:
    loss: str = reported["loss"]
    return loss == "all" or (loss == "recent" and commit_ts > int(reported["complete_until_ts"]))
