"""The second release, in which a price has a currency: python -m shop.second_release plan|migrate

In a real project, `Order` and `orders` replace those in store.py. They have their own module here, so that both
releases can run side by side.
"""

import asyncio
import sys
from dataclasses import dataclass
from typing import Any

import nokv

from .store import OrderKey, State, db


@dataclass
class Price:
    cents: int
    currency: str


@dataclass
class Order:
    customer: str
    id: int
    product: str
    price: Price
    state: State = "open"


def upgrade(order: dict[str, Any]) -> None:
    order["price"] = {"cents": order.pop("cents"), "currency": "EUR"}


def downgrade(order: dict[str, Any]) -> None:
    """Until `migrate`, orders are stored in the old form, and a price in another currency is refused."""
    order["cents"] = order.pop("price")["cents"]


orders = nokv.AsyncTable[OrderKey, Order](
    db,
    "orders",
    nokv.Json(Order),
    key=("customer", "id"),
    indexes={"state": nokv.Index("customer", "state", local=True)},
    migrations={2: nokv.Migration(upgrade, downgrade, changes=("cents", "price"))},
)


async def plan() -> int:
    """Before the rollout: try this release on all orders, without a change. Returns the exit code."""
    result = await orders.plan()
    print(result)
    return 0 if result.ok and result.older_can_continue else 1


async def migrate() -> int:
    """When no process of the first release is left: convert the stored orders. Returns the exit code."""
    await orders.migrate(on_progress=print)
    return 0


async def main(step: str) -> int:
    async with db:
        return await {"plan": plan, "migrate": migrate}[step]()


if __name__ == "__main__":
    if sys.argv[1:] not in (["plan"], ["migrate"]):
        sys.exit("usage: python -m shop.second_release plan|migrate")
    sys.exit(asyncio.run(main(sys.argv[1])))
