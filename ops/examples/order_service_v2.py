"""The second release of the shop in order_service.py: python -m ops.examples.order_service_v2 [URL]

It renames the field `placed` of an order to `created`, and replaces the index "customer" by "newest". Replace the
processes of the shop one by one: each of them calls `create`, and both releases work at the same time. Call
`complete_rollout` when no process of the first release is left. Until then, you can go back to the first release.
"""

import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any
from uuid import UUID, uuid4

import nokv
from ops.examples import order_service


@dataclass(frozen=True)
class Order:
    id: UUID
    customer: UUID
    product: str
    count: int
    created: datetime


class Shop(order_service.Shop):
    """The parts of the shop that have changed."""

    def __init__(self, db: nokv.Client) -> None:
        super().__init__(db)
        self.orders = nokv.Table[UUID, Any](
            db,
            "shop.orders",
            nokv.Json(Order),
            key="id",
            indexes={"newest": nokv.Index("customer", "created", descending="created")},
            migrations={2: nokv.Rename({"placed": "created"})},
        )

    def complete_rollout(self) -> None:
        """Convert the stored orders, and remove the index that only the first release has used."""
        self.orders.migrate()
        self.orders.drop_index("customer")

    def new_order(self, customer: UUID, product: str, count: int) -> Any:
        """See the base class."""
        return Order(uuid4(), customer, product, count, created=datetime.now(UTC))

    def orders_of(self, customer: UUID, size: int = 20, after: str | None = None) -> nokv.Page[Any]:
        """See the base class."""
        return self.orders.find("newest", customer).page(size, after=after)


def run(db: nokv.Client) -> None:
    """Run the example of the first release, and then roll this release out."""
    order_service.run(db)
    old, new = order_service.Shop(db), Shop(db)
    new.create()
    ada = old.customer("ada@example.com")
    assert ada is not None
    new.order(ada.id, "pen", 2)
    print("the first release sees:", [order.count for order in old.orders_of(ada.id).records])
    new.complete_rollout()
    print("the second release sees:", [order.count for order in new.orders_of(ada.id).records])


def main(url: str) -> None:
    """Run the example on the cluster at `url`."""
    with nokv.Client(url) as db:
        run(db)


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "nokv://127.0.0.1:6658")
