"""Takes the pictures of the status page and of `nokv-node top` from a real cluster that serves a small shop.

`python ops/docs/pictures.py` needs chromium on the PATH and about 90 s, and writes both pictures to docs/images.
The pictures show the latencies of this machine, so take them while it is quiet.
"""

import asyncio
import itertools
import random
import re
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

import click
from playwright.async_api import Browser, async_playwright, expect

import nokv
from nokv.cli.common.reach import Reach
from nokv.cli.top.poll import take_sample
from nokv.cli.top.screen import Top
from nokv.recipes import AsyncQueue
from nokv.status.health import HealthState
from nokv.tables.values import encode_prefix
from nokv.testing.cluster import LocalCluster

IMAGES: Final = Path(__file__).parents[2] / "docs/images"
NODES: Final = 3
WORKERS: Final = 2
PAGE_WIDTH_PX: Final = 1000
"""The cards of three nodes fit side by side, and the text stays legible at the 900 pixels of a README."""
SCREEN_SIZE: Final = (100, 19)
SCREEN_FIELDS: Final = "node,wrk,state,cpu,loop,ops,read,write,p99,queue,sync,regions,leaders,rss"
"""All columns need 140 characters, which nobody can read at 900 pixels."""

CUSTOMERS: Final = {"acme": 8, "birch": 2, "delta": 20, "fjord": 1, "kite": 5, "mango": 40, "nova": 3, "pixel": 12}
"""The customers with their weights in the load. Each gets a region, so that the heat map has rows that differ."""
FIRST_ORDERS: Final = 50
READS_PER_S: Final = 300
ORDERS_PER_S: Final = 12
VISITORS: Final = 8
"""Concurrent calls of each kind. A slow machine gets less load instead of a backlog."""


# ---- the load -------------------------------------------------------------------------------------------------------


@dataclass
class Order:
    customer: str
    id: int
    cents: int
    state: str = "open"


class Shop:
    """A table of orders and a queue of confirmations, as in ops/examples/shop."""

    def __init__(self, db: nokv.AsyncClient) -> None:
        self._db = db
        self._orders = nokv.AsyncTable[tuple[str, int], Order](db, "orders", nokv.Json(Order), key=("customer", "id"))
        self._confirmations = AsyncQueue(db, b"queue:confirmations:", value=nokv.Json(Order))
        self._ids = itertools.count(FIRST_ORDERS)
        self._random = random.Random(1)

    async def create(self) -> None:
        """Create the table with some orders, and spread its regions and their leaders over all workers."""
        await self._orders.create()
        await self._orders.put_many(Order(name, at, 1999) for name in CUSTOMERS for at in range(FIRST_ORDERS))
        boundaries = [b"_table/orders/r/" + encode_prefix(name) for name in list(CUSTOMERS)[1:]]
        regions = await self._db.cluster.split(*boundaries, b"queue:")
        for at, region in enumerate(regions):
            for node in range(1, NODES + 1):
                await self._db.cluster.move_worker(region.id, node, at % WORKERS)
            await self._db.cluster.transfer_leader(region.id, at % NODES + 1)

    async def serve(self) -> None:
        """Read, place and confirm orders until the task is cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for _ in range(VISITORS):
                tasks.create_task(self._repeat(self._read, READS_PER_S / VISITORS))
                tasks.create_task(self._repeat(self._place, ORDERS_PER_S / VISITORS))
            tasks.create_task(self._confirm())

    async def _repeat(self, call: Callable[[str], Awaitable[None]], per_s: float) -> None:
        while True:
            (customer,) = self._random.choices(list(CUSTOMERS), list(CUSTOMERS.values()))
            await asyncio.gather(call(customer), asyncio.sleep(self._random.expovariate(per_s)))

    async def _read(self, customer: str) -> None:
        await self._orders.get((customer, self._random.randrange(FIRST_ORDERS)))

    async def _place(self, customer: str) -> None:
        order = Order(customer, next(self._ids), self._random.randrange(500, 20_000))

        async def place(tx: nokv.AsyncTxn) -> None:
            await self._orders.on(tx).insert(order)
            await self._confirmations.put(order, tx=tx)

        await self._db.run(place)

    async def _confirm(self) -> None:
        async for job in self._confirmations:
            async with job:
                await self._orders.put(replace(job.value, state="confirmed"))


@asynccontextmanager
async def load(url: str) -> AsyncIterator[None]:
    """Serve the shop during the block. An error of the load ends the block."""
    async with nokv.AsyncClient(url, timeout=30) as db, asyncio.TaskGroup() as tasks:
        shop = Shop(db)
        await shop.create()
        serving = tasks.create_task(shop.serve())
        yield
        serving.cancel()


# ---- the pictures ---------------------------------------------------------------------------------------------------


async def watch_top(url: str, seconds: float) -> str:
    """Run the screen of `top` for some time, and return its last image as SVG."""
    with Reach(url, "") as reach:
        sample = partial(take_sample, reach, timeout_ms=5000)
        app = Top(sample, fields=SCREEN_FIELDS)
        async with app.run_test(size=SCREEN_SIZE) as pilot:
            await pilot.pause(seconds)
            image = app.export_screenshot(title="nokv-node top")
        if (health := sample().health()).state is not HealthState.HEALTHY:
            raise click.ClickException(f"the cluster is {health.state.value}: {health.sentence}")
    return image


async def save_screen(browser: Browser, svg: str, path: Path) -> None:
    """Render the screen with a font of this machine. The SVG names web fonts, which a Git host would not load."""
    page = await browser.new_page(offline=True, device_scale_factor=1.5)
    style = "body { margin: 0; width: 900px } svg { display: block } text { font-family: 'DejaVu Sans Mono' }"
    await page.set_content(f"<style>{style}</style>{re.sub(r'@font-face {.*?}', '', svg, flags=re.DOTALL)}")
    await page.locator("svg").screenshot(path=path, omit_background=True)


async def save_status_page(browser: Browser, address: str, path: Path) -> None:
    """Save the page from its top to the end of the table of workers."""
    page = await browser.new_page(viewport={"width": PAGE_WIDTH_PX, "height": 1200}, color_scheme="light")
    await page.goto(f"http://{address}/")
    await expect(page.get_by_test_id("health-state")).to_have_text("HEALTHY", timeout=30_000)
    await expect(page.get_by_test_id("heat-hottest")).to_contain_text("leader", timeout=30_000)
    box = await page.get_by_role("region", name="Workers").bounding_box()
    assert box is not None
    height = box["y"] + box["height"] + 12
    await page.screenshot(path=path, clip={"x": 0, "y": 0, "width": PAGE_WIDTH_PX, "height": height})


async def take_pictures(cluster: LocalCluster, chromium: str, seconds: float, directory: Path) -> None:
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=chromium)
        async with load(cluster.url):
            screen = await watch_top(cluster.url, seconds)
            await save_status_page(browser, cluster.nodes[0].http_addr, directory / "status-page.png")
        await save_screen(browser, screen, directory / "top.png")


@click.command(help=__doc__)
@click.option("--seconds", default=62.0, help="Duration of the load. The charts of both pictures show a minute.")
@click.option("--to", "directory", type=click.Path(file_okay=False, path_type=Path), default=IMAGES)
def main(seconds: float, directory: Path) -> None:
    chromium = shutil.which("chromium") or shutil.which("chromium-browser")
    if chromium is None:
        raise click.ClickException("chromium is not on the PATH: apt-get install chromium")
    directory.mkdir(parents=True, exist_ok=True)
    with LocalCluster(NODES, WORKERS, regions=1, http=True, settings={"schedule.spread_leaders": False}) as cluster:
        asyncio.run(take_pictures(cluster, chromium, seconds, directory))


if __name__ == "__main__":
    main()
