"""Tests of the shop: pytest shop. The fixtures whose names begin with nokv_ come with NoKV."""

import json
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest
from fastapi.testclient import TestClient

import nokv
from nokv.recipes import async_work
from nokv.testing import Harness, ManualClock, MemoryStore, redirected

from . import second_release, worker
from .app import app
from .second_release import Price
from .store import Mail, db, mails, stock

ORDERS = "/customers/acme/orders"


@pytest.fixture
def http(nokv_store: MemoryStore) -> Iterator[TestClient]:
    """The service with an empty store in memory."""
    with redirected(db, nokv_store), TestClient(app) as http:
        yield http


def call[T](http: TestClient, function: Callable[..., Awaitable[T]], *arguments: Any) -> T:
    """Call a function in the event loop of the service, to which the client belongs while the service runs."""
    assert http.portal is not None
    return http.portal.call(function, *arguments)


def place(http: TestClient, id: int, customer: str = "acme") -> int:
    return http.post(f"/customers/{customer}/orders", json={"id": id, "product": "tea", "cents": 250}).status_code


def ids(page: dict[str, Any]) -> list[int]:
    return [order["id"] for order in page["orders"]]


async def run_jobs() -> None:
    await async_work(mails, worker.handle, until_idle=True)


def test_only_its_customer_finds_an_order(http: TestClient) -> None:
    assert place(http, 1) == 201

    assert http.get(f"{ORDERS}/1").json()["product"] == "tea"
    assert http.get("/customers/zeta/orders/1").status_code == 404


def test_a_repeated_order_is_refused_and_adds_no_job(http: TestClient) -> None:
    assert [place(http, 1), place(http, 1)] == [201, 409]
    assert call(http, mails.size) == 1


def test_an_order_of_a_sold_out_product_leaves_nothing(http: TestClient) -> None:
    call(http, stock.put, "tea", 1)

    assert [place(http, 1), place(http, 2), place(http, 1)] == [201, 410, 409]

    assert ids(http.get(ORDERS).json()) == [1]
    assert call(http, mails.size) == 1


def test_the_worker_confirms_an_order(http: TestClient) -> None:
    place(http, 1)
    call(http, run_jobs)
    place(http, 2)

    assert ids(http.get(ORDERS, params={"state": "confirmed"}).json()) == [1]
    assert ids(http.get(ORDERS, params={"state": "open"}).json()) == [2]


def test_only_the_last_order_leads_to_a_review(
    http: TestClient, nokv_clock: ManualClock, capsys: pytest.CaptureFixture[str]
) -> None:
    for id, days in enumerate((6, 6, 8)):
        place(http, id)
        call(http, run_jobs)
        nokv_clock.advance(days * 86400)
    call(http, run_jobs)

    assert capsys.readouterr().out.splitlines()[3:] == ["mail to acme: how was it?"]


def test_a_failed_mail_is_sent_again_later(
    http: TestClient, nokv_clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(mail: Mail) -> None:
        raise OSError("the mail server is down")

    place(http, 1)
    with monkeypatch.context() as patch:
        patch.setattr(worker, "send_mail", fail)
        call(http, run_jobs)
    assert http.get(f"{ORDERS}/1").json()["state"] == "open"

    nokv_clock.advance(60)
    call(http, run_jobs)

    assert http.get(f"{ORDERS}/1").json()["state"] == "confirmed"


def test_pages_follow_one_another(http: TestClient) -> None:
    for id in (1, 2, 3):
        place(http, id)

    first = http.get(ORDERS, params={"size": 2}).json()
    second = http.get(ORDERS, params={"size": 2, "after": first["next"]}).json()

    assert (ids(first), ids(second), second["next"]) == ([1, 2], [3], None)


def test_a_bad_token_and_a_long_name_are_errors_of_the_caller(http: TestClient) -> None:
    assert http.get(ORDERS, params={"after": "nonsense"}).status_code == 400
    assert place(http, 1, customer="x" * 500) == 422


def test_the_export_has_all_orders_of_one_customer(http: TestClient) -> None:
    for id in range(50):
        place(http, id)
    place(http, 50, customer="zeta")

    lines = http.get("/customers/acme/export").iter_lines()

    assert [json.loads(line)["id"] for line in lines] == list(range(50))


def test_an_unavailable_store_is_a_503(http: TestClient, nokv_store: MemoryStore) -> None:
    with nokv_store.unreachable(), nokv.deadline(0.1):
        assert place(http, 1) == 503

    assert place(http, 1) == 201


def test_both_releases_work_side_by_side(http: TestClient) -> None:
    place(http, 1)

    assert call(http, second_release.plan) == 0
    call(http, second_release.orders.create)
    call(http, second_release.orders.insert, second_release.Order("acme", 2, "pen", Price(100, "EUR")))

    assert http.get(f"{ORDERS}/2").json()["cents"] == 100
    first = call(http, second_release.orders.get, ("acme", 1))
    assert first is not None and first.price == Price(250, "EUR")


def test_the_migration_allows_other_currencies_and_ends_the_first_release(http: TestClient) -> None:
    in_dollars = second_release.Order("acme", 1, "pen", Price(100, "USD"))
    call(http, second_release.orders.create)
    with pytest.raises(nokv.RecordError):
        call(http, second_release.orders.insert, in_dollars)

    call(http, second_release.migrate)

    call(http, second_release.orders.insert, in_dollars)
    with pytest.raises(nokv.TableError):
        place(http, 2)


@pytest.mark.slow
@pytest.mark.nokv_cluster(nodes=1)
def test_an_order_is_confirmed_on_a_real_node(nokv_cluster: Harness) -> None:
    with redirected(db, nokv_cluster.url), TestClient(app) as http:
        assert place(http, 1) == 201

        call(http, run_jobs)

        assert http.get(f"{ORDERS}/1").json()["state"] == "confirmed"
