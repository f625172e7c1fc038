"""A client of `versions`, for each version from 0.3 on: `python versions_client.py write|check URL JOURNAL SEED`.

Members compete for few ids and unique emails. A transaction moves credit between two accounts and inserts a receipt.
Tickets are inserted once and never changed, and all clients try to take the same next seat. A writer appends each
acknowledged call to its journal, and ends when its standard input is closed. Any unexpected result ends the process.
"""

import select
import sys
from collections import Counter
from contextlib import suppress
from itertools import count
from pathlib import Path
from random import Random
from typing import Final

from msgspec import Struct

import nokv

MEMBERS: Final = 40
ACCOUNTS: Final = 40
TIMEOUT_S: Final = 30.0


class Record(Struct):
    """A member with an email as `name`, a ticket with a seat, or an account."""

    id: str
    name: str
    number: int = 0


class Receipt(Struct):
    """One unit of credit that was moved between two accounts."""

    id: str
    source: str
    target: str


class Club:
    """The tables and the calls."""

    def __init__(self, db: nokv.Client, random: Random) -> None:
        self._db, self._random = db, random
        self.members, self.tickets, self.accounts = map(self._table, ("members", "tickets", "accounts"))
        self.receipts: nokv.Table[str, Receipt] = nokv.Table(db, "receipts", nokv.Json(Receipt), key="id")
        self.tables = self.members, self.tickets, self.accounts, self.receipts

    def _table(self, name: str) -> nokv.Table[str, Record]:
        indexes: dict[str, nokv.Index[Record]] = {
            "name": nokv.Index("name", unique=True),
            "number": nokv.Index("number"),
        }
        return nokv.Table(self._db, name, nokv.Json(Record), key="id", indexes=indexes)

    def member(self, _id: str) -> None:
        """Insert, replace or delete a member, and look up an email."""
        key, email, city = (self._random.randrange(MEMBERS) for _ in range(3))
        if (dice := self._random.random()) < 0.25:
            self.members.delete(str(key))
        else:
            (self.members.insert if dice < 0.6 else self.members.put)(Record(str(key), str(email), city))
        found = self.members.find("name", str(email)).all()
        assert [one.name for one in found] in ([], [str(email)]), f"the email {email} finds {found}"

    def ticket(self, id_: str) -> None:
        """Take the seat after the last one."""
        last = self.tickets.find("number", reverse=True).first()
        seat = last.number + 1 if last else 0
        self.tickets.insert(ticket := Record(id_, str(seat), seat))
        found = self.tickets.find("name", ticket.name).all()
        assert found == [ticket], f"the seat of {ticket} finds {found}"

    def transfer(self, id_: str) -> None:
        """Move credit, and insert the receipt."""
        source, target = map(str, self._random.sample(range(ACCOUNTS), 2))

        def move(tx: nokv.Txn) -> None:
            for key, change in ((source, -1), (target, 1)):
                account = self.accounts.on(tx).get(key) or Record(key, key)
                self.accounts.on(tx).put(Record(key, key, account.number + change))
            self.receipts.on(tx).insert(Receipt(id_, source, target))

        self._db.run(move, isolation="serializable" if self._random.random() < 0.5 else "snapshot")

    def findings(self, journal: list[str]) -> list[str]:
        """One line for each rule that the tables violate. No client may write meanwhile."""
        found: list[str] = []
        for checked in (table.check() for table in self.tables):
            found += [*map(str, checked.differences), *checked.unchecked.values()]
        tickets, receipts = self.tickets.scan().all(), self.receipts.scan().all()
        emails = Counter(one.name for one in self.members.scan().all())
        found += [f"{members} members have the email {email}" for email, members in emails.items() if members > 1]
        if (seats := sorted(one.number for one in tickets)) != list(range(len(seats))):
            found.append(f"seats are missing or taken twice: {seats}")
        credit = Counter(one.target for one in receipts)
        credit.subtract(one.source for one in receipts)
        if (accounts := {one.id: one.number for one in self.accounts.scan().all()}) != dict(credit):
            found.append(f"the accounts have {accounts}, but the receipts sum to {dict(credit)}")
        stored = {one.id for one in tickets} | {one.id for one in receipts}
        for call, outcome, id_ in map(str.split, journal):
            if call != "member" and (id_ in stored) != (outcome == "done"):
                found.append(f"{call} {id_} was {outcome}, but is {'stored' if id_ in stored else 'missing'}")
        return found


def main(role: str, url: str, journal: str, seed: str) -> None:
    """Write until the standard input is closed, or print the findings."""
    random = Random(seed)
    with nokv.Client(url, timeout=TIMEOUT_S, txn_timeout=TIMEOUT_S) as db:
        club = Club(db, random)
        if role == "check":
            sys.stdout.writelines(f"{line}\n" for line in club.findings(Path(journal).read_text().splitlines()))
            return
        with Path(journal).open("ab", buffering=0) as file:
            for number in count():
                if select.select([sys.stdin], [], [], 0)[0]:
                    return
                call, outcome = random.choice((club.member, club.ticket, club.transfer)), "refused"
                with suppress(nokv.UniqueError):
                    call(f"{seed}/{number}")
                    outcome = "done"
                file.write(f"{call.__name__} {outcome} {seed}/{number}\n".encode())


if __name__ == "__main__":
    main(*sys.argv[1:])
