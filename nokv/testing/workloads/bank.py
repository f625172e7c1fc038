"""A workload that transfers money between accounts in many regions, and audits the balances of all accounts. The total
must never change. Each transfer reads before it writes, so lost updates, transactions that are visible only in part
and mixed snapshots all lead to a wrong total."""

from collections.abc import Sequence
from functools import partial
from typing import ClassVar

from nokv.testing.checkers.bank import check_bank
from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call
from nokv.testing.checkers.operations import Audit, Transfer
from nokv.testing.workloads.naming import key_of, of_value, to_value
from nokv.testing.workloads.site import Actor, Declined, Site, until_answered, write_first

AMOUNT_MAX = 10


class Bank:
    """A bank with `accounts` accounts, whose initial balance is `balance`."""

    name: ClassVar[str] = "bank"

    def __init__(self, accounts: int = 20, balance: int = 100) -> None:
        self.opening = {f"a{at}": balance for at in range(accounts)}
        self._accounts = list(self.opening)

    async def prepare(self, site: Site) -> None:
        """Create the accounts."""
        for account, balance in self.opening.items():
            await write_first(site, key_of(account), to_value(balance))

    async def work(self, site: Site, operations: int) -> None:
        """Do one audit for every three transfers."""
        actor = Actor(site)
        for _ in site.turns(operations):
            if site.random.random() < 0.25:
                await actor.perform(Audit(), partial(self._audit, site))
            else:
                source, target = site.random.sample(self._accounts, 2)
                transfer = Transfer(source, target, site.random.randint(1, AMOUNT_MAX))
                await actor.perform(transfer, partial(_transfer, site))
        await actor.settle()

    async def conclude(self, site: Site) -> None:
        """Do the final audit."""
        await until_answered(Actor(site), Audit(), partial(self._audit, site))

    def check(self, calls: Sequence[Call]) -> list[Anomaly]:
        """Return audits with a wrong total or a negative balance."""
        return check_bank(calls, self.opening)

    async def _audit(self, site: Site, _asked: Audit) -> Audit:
        """Audit all accounts in a snapshot or in a read-only transaction."""
        keys = {key_of(account): account for account in self._accounts}
        if site.random.random() < 0.5:
            async with site.db.snapshot() as snapshot:
                ts = snapshot.ts
                values = await snapshot.get_many(keys)
        else:
            async with site.db.begin(isolation="snapshot") as tx:
                ts = tx.start_ts
                values = await tx.get_many(keys)
        return Audit(tuple((keys[key], int(value)) for key, value in values.items()), ts)


async def _transfer(site: Site, transfer: Transfer) -> Transfer:
    source = key_of(transfer.source)
    target = key_of(transfer.target)
    async with site.db.begin(isolation="snapshot") as tx:
        balance = of_value(await tx.get(source)) or 0
        if balance < transfer.amount:
            raise Declined("insufficient")
        other = of_value(await tx.get(target)) or 0
        await tx.put(source, to_value(balance - transfer.amount))
        await tx.put(target, to_value(other + transfer.amount))
    return transfer
