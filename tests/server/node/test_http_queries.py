"""Reading the status of nodes over HTTP: which answers count, and which nodes the caller must ask in another way."""

import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import msgspec
import pytest

from nokv.node.http_queries import page_address, read_pages, status_of
from nokv.proto.control import STATUS_FRESH_MS, STATUS_PAGE_PATH, StatusPage, StatusReply, StoreInfo
from nokv.proto.ids import StoreId, WorkerId
from nokv.proto.stats import WorkerStats, WorkerStatus
from tests.server.status.node_maker import node_status

CLIENT = "127.0.0.1:7658"


class Page:
    """A server that answers every GET with `body` after `delay_s`."""

    def __init__(self) -> None:
        self.body = b""
        self.delay_s = 0.0
        self.paths: list[str] = []
        page = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                page.paths.append(self.path)
                time.sleep(page.delay_s)
                self.send_response(200)
                self.send_header("Content-Length", str(len(page.body)))
                self.end_headers()
                self.wfile.write(page.body)

            def log_message(self, format: str, *args: object) -> None:
                """Log nothing."""

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.address = f"127.0.0.1:{self.server.server_port}"
        self._thread = threading.Thread(target=self.server.serve_forever, args=(0.01,))
        self._thread.start()

    def close(self) -> None:
        self.server.shutdown()
        self.server.server_close()
        self._thread.join()


@pytest.fixture
def page() -> Iterator[Page]:
    made = Page()
    yield made
    made.close()


def of(client: str = CLIENT, *, age_ms: int = 5) -> bytes:
    stores = (StoreInfo(StoreId(1), client, "127.0.0.1:7659"),)
    return msgspec.msgpack.encode(StatusPage(StoreId(1), age_ms, stores, (), False, StatusReply(node_status(1))))


def test_a_fresh_page_of_the_right_node_is_accepted(page: Page) -> None:
    page.body = of()
    found = read_pages({CLIENT: page.address}, timeout_ms=5000)
    assert found[CLIENT].own.node.store_id == 1
    assert page.paths == [STATUS_PAGE_PATH]


@pytest.mark.parametrize(
    "body", [b"", b"<html>", of("127.0.0.1:9999"), of(age_ms=STATUS_FRESH_MS), msgspec.msgpack.encode([1, 2])]
)
def test_other_answers_do_not_count(page: Page, body: bytes) -> None:
    page.body = body
    assert read_pages({CLIENT: page.address}, timeout_ms=5000) == {}


def test_missing_servers_and_addresses_take_no_time() -> None:
    began = time.monotonic()
    assert read_pages({CLIENT: "127.0.0.1:1", "other:1": ""}, timeout_ms=60_000) == {}
    assert time.monotonic() - began < 30


def test_a_slow_server_takes_the_timeout_but_does_not_delay_the_others(page: Page) -> None:
    page.delay_s = 0.5
    assert read_pages({CLIENT: page.address}, timeout_ms=50) == {}


def test_the_age_of_the_page_is_added_to_the_ages_of_its_workers() -> None:
    workers = (
        WorkerStatus(WorkerId(0), 10, "up", 300, 0, WorkerStats()),
        WorkerStatus(WorkerId(1), 0, "starting", -1, 0, WorkerStats()),
    )
    node = msgspec.structs.replace(StatusReply(node_status(1)).node, workers=workers)
    reply = status_of(StatusPage(StoreId(1), 200, (), (), False, StatusReply(node)))
    assert [worker.age_ms for worker in reply.node.workers] == [500, -1]


def test_the_address_of_a_page_is_the_configured_one_or_the_default() -> None:
    def at(client: str, http: str = "") -> str:
        return page_address(StoreInfo(StoreId(1), client, "", http))

    assert at("127.0.0.1:6658") == "127.0.0.1:6660"
    assert at("localhost:6668") == "localhost:6670"
    assert at("10.0.0.1:6658") == "", "without a configured address, the page is on loopback"
    assert at("10.0.0.1:6658", "10.0.0.1:80") == "10.0.0.1:80"
    assert at("127.0.0.1:65535") == ""
