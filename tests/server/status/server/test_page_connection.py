"""The status page in a real browser, on a server whose replies the test controls: it connects as soon as it can."""

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from nokv.status.server import http
from nokv.status.server.api import Response
from nokv.status.server.http import HttpServer
from nokv.status.server.tokens import Tokens
from nokv.testing.ports import PortLease
from tests.server.status.node_maker import api_at

async_api = pytest.importorskip("playwright.async_api", reason="Playwright is not installed: pip install playwright")
CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")

pytestmark = [
    pytest.mark.soak,
    pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed: apt-get install chromium"),
]


async def test_the_page_connects_again_after_its_requests_were_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """First the node does not have its history yet, then it has too many streams."""
    api, lease = api_at(), PortLease(1)
    refused: list[str] = []

    def get(path: str, query: str) -> Response:
        if path == "/api/v1/heat" and not refused:
            refused.append(path)
            return Response(503, "text/plain", b"starting\n")
        return api.get(path, query)

    monkeypatch.setattr(http, "STREAMS_MAX", 0)
    server = HttpServer(f"127.0.0.1:{lease.ports[0]}", "", get)
    await server.start()
    async with async_api.async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
        page = await browser.new_page()
        page.on("response", lambda reply: refused.append(reply.url) if "stream" in reply.url else None)
        await page.goto(f"http://127.0.0.1:{lease.ports[0]}/")
        await until(lambda: len(refused) > 1)
        monkeypatch.setattr(http, "STREAMS_MAX", 1)
        await until(lambda: server.streams == 1)
        await browser.close()
    await server.close()
    lease.close()


@pytest.mark.parametrize("is_in_url", [False, True])
async def test_the_page_works_with_the_token_as_password(tmp_path: Path, is_in_url: bool) -> None:
    token, lease = "0123456789abcdef", PortLease(1)
    (tmp_path / "token").write_text(token)
    address = f"127.0.0.1:{lease.ports[0]}"
    server = HttpServer(address, "", api_at().get, tokens=Tokens(str(tmp_path / "token"), int))
    await server.start()
    async with async_api.async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
        page = await browser.new_page(http_credentials=None if is_in_url else {"username": "me", "password": token})
        await page.goto(f"http://me:{token}@{address}/" if is_in_url else f"http://{address}/")
        await until(lambda: server.streams == 1)
        await browser.close()
    await server.close()
    lease.close()


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.02)
