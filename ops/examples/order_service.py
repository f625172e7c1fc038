"""A small shop on tables and transactions: python ops/examples/order_service.py [URL]

Its rules hold with any number of processes, and each rule needs one tool:

- No two customers have the same e-mail address: a unique index.
- The orders of a customer are listed in pages, the newest first: an index on two fields.
- The stock never becomes negative: an atomic operation with a bound, so orders do not conflict with each other.
- The bookings of a room do not overlap: a serializable transaction, which also protects the gaps between records.
"""

import sys
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from uuid import UUID, uuid4

import nokv


@dataclass(frozen=True)
class Customer:
    id: UUID
    email: str


@dataclass(frozen=True)
class Order:
    id: UUID
    customer: UUID
    product: str
    count: int
    placed: datetime


@dataclass(frozen=True)
class Booking:
    room: str
    start: datetime
    end: datetime
    customer: UUID


class Refused(Exception):
    """The request would break a rule of the shop."""


class Shop:
    """The tables of the shop, and its operations."""

    def __init__(self, db: nokv.Client) -> None:
        self.db = db
        self.customers = nokv.Table[UUID, Customer](
            db,
            "shop.customers",
            nokv.Json(Customer),
            key="id",
            indexes={"email": nokv.Index(lambda customer: customer.email.casefold(), unique=True)},
        )
        self.orders = nokv.Table[UUID, Order](
            db, "shop.orders", nokv.Json(Order), key="id", indexes={"customer": nokv.Index("customer", "placed")}
        )
        self.bookings = nokv.Table[tuple[str, datetime], Booking](
            db, "shop.bookings", nokv.Json(Booking), key=("room", "start")
        )
        self.stock = db.space(b"shop.stock:", key=nokv.Utf8(), value=nokv.Counter())

    def create(self) -> None:
        """Create the tables and indexes that are missing. Every process may do this when it starts."""
        for table in (self.customers, self.orders, self.bookings):
            table.create()

    def register(self, email: str) -> Customer:
        """Add a customer."""
        customer = Customer(uuid4(), email)
        try:
            self.customers.insert(customer)
        except nokv.UniqueError:
            raise Refused(f"{email} is the address of another customer") from None
        return customer

    def customer(self, email: str) -> Customer | None:
        """The customer with an e-mail address."""
        return self.customers.find("email", email.casefold()).first()

    def order(self, customer: UUID, product: str, count: int) -> Order:
        """Take products from the stock, and record the order."""
        if count < 1:
            raise Refused(f"{count} is not a number of products")
        order = self.new_order(customer, product, count)
        try:
            self._place(self.db, order)
        except nokv.BoundsError as error:
            raise Refused(f"only {error.value} of {product} are left") from None
        return order

    def new_order(self, customer: UUID, product: str, count: int) -> Order:
        """An order that is not stored yet."""
        return Order(uuid4(), customer, product, count, placed=datetime.now(UTC))

    def orders_of(self, customer: UUID, size: int = 20, after: str | None = None) -> nokv.Page[Order]:
        """A page of a customer's orders, the newest first."""
        return self.orders.find("customer", customer, reverse=True).page(size, after=after)

    def book(self, customer: UUID, room: str, start: datetime, end: datetime) -> Booking:
        """Reserve a room from `start` until `end`."""
        if end <= start:
            raise Refused(f"the booking ends at {end:%H:%M}, which is not after its start")
        booking = Booking(room, start, end, customer)
        self._reserve(self.db, booking)
        return booking

    @nokv.transactional(isolation="serializable")
    def _place(self, tx: nokv.Txn, order: Order) -> None:
        if self.customers.on(tx).get(order.customer) is None:
            raise Refused(f"there is no customer {order.customer}")
        self.stock.on(tx).add(order.product, -order.count, min=0)
        self.orders.on(tx).insert(order)

    @nokv.transactional(isolation="serializable")
    def _reserve(self, tx: nokv.Txn, booking: Booking) -> None:
        bookings = self.bookings.on(tx)
        # The stored bookings do not overlap, so only the last one that starts before the end can be in the way.
        other = bookings.scan(booking.room, end=booking.end, reverse=True).first()
        if other is not None and other.end > booking.start:
            raise Refused(f"{booking.room} is booked from {other.start:%H:%M} to {other.end:%H:%M}")
        bookings.insert(booking)


def run(db: nokv.Client) -> None:
    """Use each operation in a new shop, and try to break each rule."""
    shop = Shop(db)
    for table in (shop.customers, shop.orders, shop.bookings):
        table.drop()
    shop.create()

    ada = shop.register("ada@example.com")
    try:
        shop.register("ADA@example.com")
    except Refused as reason:
        print(f"refused: {reason}")

    shop.stock["pen"] = 10
    try:
        for count in (1, 3, 4, 5):
            shop.order(ada.id, "pen", count)
    except Refused as reason:
        print(f"refused: {reason}")

    token = None
    while True:
        orders, token = shop.orders_of(ada.id, 2, after=token)
        print("page:", ", ".join(f"{order.count} {order.product}" for order in orders))
        if token is None:
            break

    nine, hour = datetime(2030, 1, 7, 9, tzinfo=UTC), timedelta(hours=1)
    shop.book(ada.id, "studio", nine, nine + 2 * hour)
    try:
        shop.book(ada.id, "studio", nine + hour, nine + 3 * hour)
    except Refused as reason:
        print(f"refused: {reason}")


def main(url: str) -> None:
    """Run the example on the cluster at `url`."""
    with nokv.Client(url) as db:
        run(db)


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "nokv://127.0.0.1:6658")
