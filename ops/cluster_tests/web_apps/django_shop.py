"""A Django application with a blocking client, for `web-apps`. It has the table and the paths of ops/examples/shop, so
that the same load fits both. `asgi` and `wsgi` are the applications for the servers.
"""

import json
from collections.abc import AsyncIterator, Iterator
from itertools import islice
from typing import Final

import msgspec
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.handlers.asgi import ASGIRequest
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse, JsonResponse, StreamingHttpResponse
from django.urls import path
from django.utils.deprecation import MiddlewareMixin

import nokv
from nokv.recipes import Queue
from ops.examples.shop.store import Mail, Order, OrderKey

CHUNK_LINES: Final = 20

db = nokv.Client()
orders = nokv.Table[OrderKey, Order](
    db,
    "orders",
    nokv.Json(Order),
    key=("customer", "id"),
    indexes={"state": nokv.Index("customer", "state", local=True)},
)
mails = Queue(db, b"queue:mails:", value=nokv.Json(Mail))


def place_order(request: HttpRequest, customer: str) -> HttpResponse:
    """Store an order and its job in one transaction."""
    order = Order(customer, **json.loads(request.body))

    def place(tx: nokv.Txn) -> None:
        orders.on(tx).insert(order)
        mails.put(Mail(customer, f"order {order.id} is confirmed", confirms=order.id), tx=tx)

    db.run(place)
    return JsonResponse(msgspec.to_builtins(order), status=201)


def get_order(request: HttpRequest, customer: str, id: int) -> HttpResponse:
    """Read one order."""
    order = orders.get((customer, id))
    return JsonResponse(msgspec.to_builtins(order)) if order else JsonResponse({}, status=404)


def export_orders(request: HttpRequest, customer: str) -> StreamingHttpResponse:
    """Stream the orders of a customer as lines of JSON. With `?from=keys`, they come from a scan of plain keys."""
    if request.GET.get("from") == "keys":
        lines = (line for _key, line in db.scan(prefix=b"line:"))
    else:
        lines = (msgspec.json.encode(order) + b"\n" for order in orders.scan(customer))
    chunks = iter(lambda: b"".join(islice(lines, CHUNK_LINES)), b"")
    return StreamingHttpResponse(in_threads(chunks) if isinstance(request, ASGIRequest) else chunks)


async def in_threads(chunks: Iterator[bytes]) -> AsyncIterator[bytes]:
    """Take each chunk in any thread of a pool. Under ASGI, Django would first read all of a blocking iterator."""
    while chunk := await sync_to_async(next, thread_sensitive=False)(chunks, b""):
        yield chunk


class StoreErrors(MiddlewareMixin):
    """Answers 503 while the store is overloaded or unavailable."""

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse | None:
        """Returns None for all other errors, which become a 500."""
        if isinstance(error, nokv.NokvError) and (error.retryable or error.outcome == "unknown"):
            return JsonResponse({"error": error.code, "outcome": error.outcome}, status=503)
        return None


urlpatterns = [
    path("customers/<customer>/orders", place_order),
    path("customers/<customer>/orders/<int:id>", get_order),
    path("customers/<customer>/export", export_orders),
]
settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["127.0.0.1"],
    MIDDLEWARE=[f"{__name__}.StoreErrors"],
    LOGGING_CONFIG=None,  # Django's own configuration would hide errors
)
asgi = get_asgi_application()
wsgi = get_wsgi_application()
orders.create()  # with --preload, the client is connected when the server forks
