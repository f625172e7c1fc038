"""The HTTP service: uvicorn shop.app:app"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Annotated

import msgspec
from fastapi import FastAPI, HTTPException, Query, Request
from fastapi.responses import JSONResponse, StreamingResponse

import nokv

from .store import Mail, Order, State, db, mails, orders, stock


@dataclass
class NewOrder:
    id: int
    """The caller chooses the id. So it may repeat the request after any error, and never orders twice."""
    product: str
    cents: int


@dataclass
class OrderPage:
    orders: list[Order]
    next: str | None
    """Pass it as `after` to get the next page."""


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    await orders.create()
    yield
    await db.close()


app = FastAPI(title="Shop", lifespan=lifespan)


async def take_from_stock(tx: nokv.AsyncTxn, product: str) -> None:
    left = await stock.on(tx).get(product)
    if left == 0:
        raise HTTPException(410, f"{product} is sold out")
    if left is not None:
        await stock.on(tx).put(product, left - 1)


@app.post("/customers/{customer}/orders", status_code=201)
async def place_order(customer: str, new: NewOrder) -> Order:
    order = Order(customer, new.id, new.product, new.cents)

    async def place(tx: nokv.AsyncTxn) -> None:  # the order, the stock and the job: all or none
        await orders.on(tx).insert(order)
        await take_from_stock(tx, order.product)
        await mails.put(Mail(customer, f"order {order.id} is confirmed", confirms=order.id), tx=tx)

    await db.run(place)
    return order


@app.get("/customers/{customer}/orders/{id}")
async def get_order(customer: str, id: int) -> Order:
    order = await orders.get((customer, id))
    if order is None:
        raise HTTPException(404, f"{customer} has no order {id}")
    return order


@app.get("/customers/{customer}/orders")
async def list_orders(
    customer: str,
    state: State | None = None,
    size: Annotated[int, Query(ge=1, le=100)] = 20,
    after: str | None = None,
) -> OrderPage:
    selected = orders.scan(customer) if state is None else orders.find("state", customer, state)
    page = await selected.page(size, after=after)
    return OrderPage(page.records, page.next_token)


@app.get("/customers/{customer}/export")
async def export_orders(customer: str) -> StreamingResponse:
    """All orders of one snapshot, as lines of JSON. After an error the server aborts the response."""
    lines = (msgspec.json.encode(order) + b"\n" async for order in orders.scan(customer))
    return StreamingResponse(lines, media_type="application/x-ndjson")


CALLER_ERRORS = {nokv.UniqueError: 409, nokv.PageTokenError: 400, nokv.LimitError: 422, nokv.CodecError: 422}


@app.exception_handler(nokv.NokvError)
async def store_failed(request: Request, error: nokv.NokvError) -> JSONResponse:
    if status := CALLER_ERRORS.get(type(error)):
        return JSONResponse({"error": error.code}, status)
    if error.retryable or error.outcome == "unknown":  # the store is overloaded or unavailable
        return JSONResponse({"error": error.code, "outcome": error.outcome}, 503, {"Retry-After": "1"})
    raise error  # a bug: the server logs it and answers 500
