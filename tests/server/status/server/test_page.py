"""The status page in a real browser: it has no errors, loads nothing from other servers, and shows what the API
returns.

Needs Debian's chromium and Playwright for Python; without them the tests are skipped. Screenshots of three nodes under
load, 1280 and 390 pixels wide, are written to $NOKV_ARTEFACTS, or to pytest's folder for this run.
"""

import os
import shutil
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv.testing.cluster import LocalCluster
from tests.server.status.server.live import document, wait_for

sync_api = pytest.importorskip("playwright.sync_api", reason="Playwright is not installed: pip install playwright")
CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")

pytestmark = [
    pytest.mark.processes,
    pytest.mark.soak,
    pytest.mark.xdist_group("status"),
    pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed: apt-get install chromium"),
]

DOWN_WITHIN_S = 3.0
SLACK_S = 1.0
"""Time that a busy machine may need in addition."""
RESTART_S = 4.0
"""Time until a restarted manifest serves again: delay, imports, log, election."""
HOT_START = b"y"


class Page:
    """The page and the errors that have occurred on it."""

    def __init__(self, browser: Any, origin: str, *, width: int = 1280, scheme: str = "light") -> None:
        self.origin = origin
        self.faults: list[str] = []
        self.foreign: list[str] = []
        self.page = browser.new_page(viewport={"width": width, "height": 900}, color_scheme=scheme)
        self.page.on(
            "console", lambda said: self.faults.append(said.text) if said.type in ("error", "warning") else None
        )
        self.page.on("pageerror", lambda error: self.faults.append(str(error)))
        self.page.on("request", lambda asked: None if asked.url.startswith(origin) else self.foreign.append(asked.url))
        self.page.goto(origin)
        self.page.wait_for_selector("[data-testid=node-1-state]")

    def text(self, testid: str) -> str:
        """The visible text of an element; "" if there is none."""
        found = self.page.query_selector(f"[data-testid='{testid}']")
        return "" if found is None else str(found.inner_text())

    def value(self, testid: str) -> str:
        """The value of an element."""
        found = self.page.query_selector(f"[data-testid='{testid}']")
        return "" if found is None else str(found.get_attribute("data-value"))

    def row_brightness(self, rows: int) -> list[float]:
        """The mean brightness of each row of the heat map over its last five columns."""
        brightness: list[float] = self.page.evaluate(
            """rows => {
                const canvas = document.getElementById("heat"), context = canvas.getContext("2d");
                return Array.from({length: rows}, (_, row) => {
                    const y = Math.floor((row + 0.5) * canvas.height / rows);
                    const data = context.getImageData(canvas.width - 6, y, 5, 1).data;
                    let sum = 0;
                    for (let at = 0; at < data.length; at += 4) sum += data[at] + data[at + 1] + data[at + 2];
                    return sum / 5;
                });
            }""",
            rows,
        )
        return brightness


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(3, 1, regions=4, http=True) as made:
        wait_for("three nodes", lambda: document(made.nodes[0], "status")["state"] == "HEALTHY")
        yield made


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    with sync_api.sync_playwright() as playwright:
        launched = playwright.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
        yield launched
        launched.close()


@pytest.fixture
def page(browser: Any, cluster: LocalCluster) -> Iterator[Page]:
    opened = Page(browser, f"http://{cluster.nodes[0].http_addr}/")
    yield opened
    opened.page.close()
    assert opened.faults == []
    assert opened.foreign == []


class Load:
    """Writes to the last region until it is stopped."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._write, args=(number,)) for number in range(3)]
        self.done = 0

    def __enter__(self) -> Load:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_exc: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def _write(self, number: int) -> None:
        with nokv.Client(self._url) as db:
            while not self._stop.is_set():
                try:
                    db.put(HOT_START + b"%d.%d" % (number, self.done), b"x" * 50)
                    self.done += 1
                except nokv.NokvError:
                    continue


def test_the_page_shows_the_values_of_the_api(page: Page, cluster: LocalCluster) -> None:
    with nokv.Client(cluster.url) as db:
        for at in range(100):
            db.put(b"%d" % at, b"x")
    node = cluster.nodes[0]

    def same() -> bool:
        status, txns = document(node, "status"), document(node, "txns")
        pairs = [
            (page.text("health-state"), status["state"]),
            (page.text("health-sentence"), status["sentence"]),
            (page.value("regions"), str(status["regions"])),
            (page.value("reads-per-s"), f"{status['reads_per_s']:g}"),
            (page.value("writes-per-s"), f"{status['writes_per_s']:g}"),
            (page.value("txn-committed"), str(txns["outcomes"]["committed"])),
            (page.value("txn-conflict"), str(txns["outcomes"]["conflict"])),
            (page.value("locks"), str(txns["locks"])),
        ]
        for row in document(node, "nodes")["nodes"]:
            name = f"node-{row['store_id']}"
            pairs += [(page.value(f"{name}-{key}"), str(row[key])) for key in ("state", "regions", "leaders")]
            pairs.append((page.value(f"{name}-workers"), f"{row['workers_up']}/{row['workers']}"))
            pairs.append((page.value(f"{name}-disk"), str(row["disk_free_bytes"])))
        for row in document(node, "workers")["workers"]:
            name = f"worker-{row['store_id']}-{row['worker_id']}"
            pairs += [(page.value(f"{name}-{key}"), str(row[key])) for key in ("state", "regions", "restarts", "queue")]
        for row in document(node, "regions")["regions"]:
            pairs.append((page.value(f"region-{row['region_id']}"), str(row["leader_store"])))
        return txns["outcomes"]["committed"] >= 100 and all(shown == said for shown, said in pairs)

    wait_for("the page to say what the API says", same)
    for left in (1, 2, 3):
        for right in (1, 2, 3):
            if left != right:
                wait_for("a round trip", lambda a=left, b=right: page.value(f"rtt-{a}-{b}").isdigit())


def test_the_busiest_region_has_the_brightest_row(page: Page, cluster: LocalCluster) -> None:
    regions = document(cluster.nodes[0], "regions")["regions"]
    hot = regions[-1]["region_id"]
    with Load(cluster.url) as load:
        wait_for("traffic on the page", lambda: page.value("heat-hottest") == str(hot))
        time.sleep(6)
        brightness = page.row_brightness(len(regions))
        assert load.done > 0
    assert brightness.index(max(brightness)) == len(regions) - 1
    assert max(brightness) > 1.5 * sorted(brightness)[-2]
    assert f"region {hot}" in page.text("heat-hottest")


@pytest.mark.parametrize("kind", ["worker", "router", "manifest"])
def test_the_page_shows_a_killed_process_until_it_is_back(page: Page, cluster: LocalCluster, kind: str) -> None:
    """The process belongs to another node than the page. Its end and its recovery are shown within three seconds. Only
    the node's own manifest reports them to other nodes, so it reports its own end only after it has restarted."""
    late_s = RESTART_S if kind == "manifest" else 0.0
    old_pid = cluster.nodes[1].signal_child(kind, signal.SIGKILL)
    took = wait_for("its end on the page", lambda: f"(pid {old_pid}) ended with SIGKILL" in page.text("events"))
    assert took < DOWN_WITHIN_S + SLACK_S + late_s
    wait_for("its recovery", lambda: document(cluster.nodes[1], "status")["state"] == "HEALTHY")
    took = wait_for(
        "the page to be well again",
        lambda: (
            (page.text("node-2-state"), page.text("worker-2-0-state"), page.text("health-state"))
            == ("up", "up", "HEALTHY")
        ),
    )
    assert took < DOWN_WITHIN_S + SLACK_S


def test_the_page_shows_a_killed_node_within_three_seconds_until_it_is_back(page: Page, cluster: LocalCluster) -> None:
    page.page.wait_for_function("document.querySelector('[data-testid=node-3-state]').textContent === 'up'")
    cluster.nodes[2].kill()
    took = wait_for("node 3 to be DOWN", lambda: page.text("node-3-state") == "DOWN")
    assert took < DOWN_WITHIN_S + SLACK_S
    assert page.text("health-state") == "DEGRADED"
    assert page.text("worker-3-0-state") == "down"
    wait_for("the event", lambda: "node 3 is DOWN" in page.text("events"))
    wait_for("hatched regions", lambda: "4 under-replicated" in page.page.inner_text("#space-summary"))
    cluster.nodes[2].start()
    cluster.wait_ready()
    took = wait_for("node 3 to be up", lambda: page.text("node-3-state") == "up")
    assert took < DOWN_WITHIN_S + SLACK_S


def test_events_can_be_filtered(page: Page, cluster: LocalCluster) -> None:
    wait_for("events", lambda: "node 2" in page.text("events"))
    page.page.fill("#events-filter", "group 0 led")
    lines = [line for line in page.text("events").splitlines() if "led by" in line]
    assert lines
    assert all("group 0" in line for line in lines)
    page.page.fill("#events-filter", "nothing has this text")
    assert page.text("events") == "no events"


@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize("width", [1280, 390])
def test_the_page_fits_into_its_window(
    browser: Any, cluster: LocalCluster, width: int, scheme: str, tmp_path_factory: pytest.TempPathFactory
) -> None:
    folder = Path(os.environ.get("NOKV_ARTEFACTS") or tmp_path_factory.getbasetemp())
    folder.mkdir(parents=True, exist_ok=True)
    opened = Page(browser, f"http://{cluster.nodes[0].http_addr}/", width=width, scheme=scheme)
    with Load(cluster.url):
        time.sleep(4)
        opened.page.screenshot(path=str(folder / f"page-{width}-{scheme}.png"), full_page=True)
    assert opened.page.evaluate("document.documentElement.scrollWidth") <= width
    assert opened.faults == []
    opened.page.close()


def test_the_page_says_if_its_own_node_does_not_answer(browser: Any, cluster: LocalCluster) -> None:
    """This test must be the last one of its file, because it leaves node 2 stopped for a while."""
    opened = Page(browser, f"http://{cluster.nodes[1].http_addr}/")
    cluster.nodes[1].pause()
    try:
        wait_for("the page to say so", lambda: "No data from this node" in opened.text("connection"))
    finally:
        cluster.nodes[1].resume()
    wait_for("data again", lambda: not opened.page.is_visible("[data-testid=connection]"))
    opened.page.close()
