"""Reads the status of nodes from their HTTP servers, from many nodes at once. Calls block.

An administrative request waits in the queues of the router and the manifest. The HTTP server runs on its own thread, so
it answers when the node is overloaded, too.

- If $NOKV_STATUS_TOKEN_FILE is set, requests contain the first token of that file.
- No call waits longer than its timeout.
- An answer is used only if it comes from the expected node and is newer than STATUS_FRESH_MS. Otherwise the caller
  sends an administrative request (admin.py).
"""

import http.client
import os
import threading
import time
from collections.abc import Mapping
from queue import Empty, SimpleQueue
from typing import Final

import msgspec

from nokv.config import HTTP_AUTO_STEP, PORT_MAX, is_loopback
from nokv.proto.control import STATUS_FRESH_MS, STATUS_PAGE_PATH, StatusPage, StatusReply, StoreInfo
from nokv.runtime.text_files import bare
lazy from nokv.status.server.tokens import read_tokens

TOKEN_FILE_VARIABLE: Final = "NOKV_STATUS_TOKEN_FILE"
PAGE_BYTES_MAX: Final = 64 << 20
"""Largest answer that is read. The status of 16,384 regions takes about a tenth of this limit."""

_decoder: Final = msgspec.msgpack.Decoder(StatusPage)


def page_address(store: StoreInfo) -> str:
    """Address of the store's HTTP server, as host:port; "" if it is not known.

    The topology file may contain the address. The default is loopback, with the client port plus 2.
    """
    if store.http_addr:
        return store.http_addr
    host, _, port = store.client_addr.rpartition(":")
    if not port.isdecimal() or not is_loopback(host) or int(port) + HTTP_AUTO_STEP > PORT_MAX:
        return ""
    if host.startswith("["):
        host = "127.0.0.1"
    return f"{host}:{int(port) + HTTP_AUTO_STEP}"


def token_headers() -> dict[str, str]:
    """The headers that pass the user's token to an HTTP server; none if the user has no token file.

    Raises:
        TokenFileError: the file cannot be read or is invalid.
    """
    path = bare(os.environ.get(TOKEN_FILE_VARIABLE, ""))
    return {"Authorization": f"Bearer {read_tokens(path)[0]}"} if path else {}


def read_pages(
    addresses: Mapping[str, str],
    *,
    timeout_ms: int,
    headers: Mapping[str, str] | None = None,
    path: str = STATUS_PAGE_PATH,
) -> dict[str, StatusPage]:
    """Read status pages. `addresses` maps each node's client address to its HTTP address. Returns the fresh pages by
    client address, after `timeout_ms` at the latest.

    A page is used only if it belongs to the store with that client address.
    """
    found: SimpleQueue[tuple[str, StatusPage | None]] = SimpleQueue()
    deadline = time.monotonic() + timeout_ms / 1000
    wanted = {client: page for client, page in addresses.items() if page}

    def read(client: str) -> None:
        found.put((client, _read(client, wanted[client], path, headers or {}, timeout_ms / 1000)))

    for client in wanted:
        threading.Thread(target=read, args=(client,), daemon=True).start()
    pages = {}
    for _ in wanted:
        try:
            client, answer = found.get(timeout=max(0.0, deadline - time.monotonic()))
        except Empty:
            break
        if answer is not None:
            pages[client] = answer
    return pages


def status_of(page: StatusPage) -> StatusReply:
    """The node's status, with the age of the page added to the ages of the workers' reports."""
    workers = tuple(
        msgspec.structs.replace(worker, age_ms=worker.age_ms + page.age_ms) if worker.age_ms >= 0 else worker
        for worker in page.own.node.workers
    )
    return msgspec.structs.replace(page.own, node=msgspec.structs.replace(page.own.node, workers=workers))


def _read(client: str, address: str, path: str, headers: Mapping[str, str], timeout_s: float) -> StatusPage | None:
    host, _, port = address.rpartition(":")
    connection = http.client.HTTPConnection(host.strip("[]"), int(port), timeout=timeout_s)
    try:
        connection.request("GET", path, headers=headers)
        answer = connection.getresponse()
        body = answer.read(PAGE_BYTES_MAX) if answer.status == http.HTTPStatus.OK else b""
        page = _decoder.decode(body)
    except OSError, http.client.HTTPException, msgspec.DecodeError:
        return None  # no server, another program or no valid token: the caller sends an administrative request
    finally:
        connection.close()
    own = next((store for store in page.stores if store.id == page.store_id), None)
    return page if own is not None and own.client_addr == client and page.age_ms < STATUS_FRESH_MS else None
