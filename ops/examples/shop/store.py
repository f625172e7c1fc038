"""The data of the shop: one client, the table of orders, the stock, and the queue of mails.

Importing this module makes no call. So a server may fork after the import, and a test may redirect the client.
"""

from dataclasses import dataclass
from typing import Literal

import nokv
from nokv.recipes import AsyncQueue

State = Literal["open", "confirmed"]
OrderKey = tuple[str, int]


@dataclass
class Order:
    customer: str
    id: int
    product: str
    cents: int
    state: State = "open"


@dataclass
class Mail:
    to: str
    text: str
    confirms: int | None = None  # the id of an order


db = nokv.AsyncClient()  # $NOKV_URL, or else the node on this machine

# The key and the local indexes begin with the customer, so the orders of a customer and their entries lie together.
orders = nokv.AsyncTable[OrderKey, Order](
    db,
    "orders",
    nokv.Json(Order),
    key=("customer", "id"),
    indexes={"state": nokv.Index("customer", "state", local=True)},
)

stock = db.space(b"stock:", key=nokv.Utf8(), value=nokv.Counter())
"""The items that are left of each product. A product without an entry never runs out."""

mails = AsyncQueue(db, b"queue:mails:", value=nokv.Json(Mail), max_attempts=10)
