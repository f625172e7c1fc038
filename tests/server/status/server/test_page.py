"""The status page in a real browser: it has no errors, loads nothing from other servers, and shows what the API
returns.

Needs Debian's chromium; without it the tests are skipped. The tests share one cluster, and leave all its nodes running.
Screenshots of three nodes under
load, 1280 and 390 pixels wide, are written to $NOKV_ARTEFACTS, or to pytest's folder for this run.
"""

import os
import re
import shutil
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from playwright import sync_api
from playwright.sync_api import expect

import nokv
from nokv.cli.common.entry import run
from nokv.cli.node import node as node_command
from nokv.proto.region import printable
from nokv.testing.cluster import LocalCluster
from nokv.testing.local_node import LocalNode
from tests.server.status.server.live import GENEROUS_S, document, wait_for

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")

pytestmark = [
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.xdist_group("status"),
    pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed: apt-get install chromium"),
]

DOWN_WITHIN_S = 3.0
SLACK_S = 1.0
"""Time that a busy machine may need in addition."""
RESTART_S = 4.0
"""Time until a restarted manifest serves again: delay, imports, log, election."""
HOT_START = b"y"
TOKEN = "0123456789abcdef"
"""Node 3 requires this token."""
TUNNEL = "localhost:7777"
"""The browser connects to the page of node 1 in place of this address."""
RED = "rgb(185, 58, 0)"

expect.set_options(timeout=GENEROUS_S * 1000)


class Page:
    """The page and the errors that have occurred on it."""

    def __init__(self, browser: Any, origin: str, *, width: int = 1280, scheme: str = "light", **more: Any) -> None:
        self.origin = origin
        self.faults: list[str] = []
        self.foreign: list[str] = []
        self.page = browser.new_page(viewport={"width": width, "height": 900}, color_scheme=scheme, **more)
        self.page.on(
            "console", lambda said: self.faults.append(said.text) if said.type in ("error", "warning") else None
        )
        self.page.on("pageerror", lambda error: self.faults.append(str(error)))
        self.page.on("request", lambda asked: None if asked.url.startswith(origin) else self.foreign.append(asked.url))
        self.page.goto(origin)
        self.page.wait_for_selector("[data-testid=node-1-state]")

    def __getitem__(self, testid: str) -> Any:
        return self.page.get_by_test_id(testid)

    def await_updates(self) -> None:
        """Wait until the page has drawn values that have changed."""
        for _ in range(2):
            expect(self["node-1-up"]).not_to_have_attribute("data-value", self.value("node-1-up"))

    def screenshot(self, name: str) -> None:
        """Save a picture, if $NOKV_ARTEFACTS is set."""
        if folder := os.environ.get("NOKV_ARTEFACTS"):
            self.page.screenshot(path=f"{folder}/{name}.png", full_page=True)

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
def token_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("page") / "token"
    path.write_text(TOKEN)
    return path


@pytest.fixture(scope="module")
def nodes(token_file: Path) -> Iterator[LocalCluster]:
    made = LocalCluster(3, 1, regions=4, http=True, zones=("a", "b", "c"), settings={"schedule.repair": False})
    made.nodes[2].add_arguments("--set", f"listen.http_token_file={token_file}")
    with made:
        yield made


@pytest.fixture
def cluster(nodes: LocalCluster) -> LocalCluster:
    wait_for("three nodes", lambda: document(nodes.nodes[0], "status")["state"] == "HEALTHY")
    return nodes


@pytest.fixture(scope="module")
def chromium(nodes: LocalCluster) -> Iterator[Any]:
    arguments = ["--disable-gpu", "--disable-quic", f"--host-resolver-rules=MAP {TUNNEL} {nodes.nodes[0].http_addr}"]
    with sync_api.sync_playwright() as playwright:
        launched = playwright.chromium.launch(executable_path=CHROMIUM, args=arguments)
        yield launched
        launched.close()


@pytest.fixture
def browser(chromium: Any) -> Iterator[Any]:
    yield chromium
    for context in chromium.contexts:
        context.close()


@pytest.fixture
def page(browser: Any, cluster: LocalCluster) -> Iterator[Page]:
    opened = Page(browser, f"http://{cluster.nodes[0].http_addr}/")
    yield opened
    assert opened.faults == []
    assert opened.foreign == []


@contextmanager
def killed(*nodes: LocalNode) -> Iterator[None]:
    for node in nodes:
        node.kill()
    try:
        yield
    finally:
        for node in nodes:
            node.start()


def command(cluster: LocalCluster, *arguments: str) -> int:
    return run(node_command, "nokv-node", [*arguments, "--url", cluster.url])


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


@pytest.mark.soak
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


@pytest.mark.soak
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


@pytest.mark.soak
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


@pytest.mark.soak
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
    page.page.fill("#events-filter", "group 0 lead")
    assert all("group 0" in line for line in page["events"].locator("li:not(.empty)").all_inner_texts())
    for absent in ("nothing has this text", "node 0", "node 4", "(["):
        page.page.fill("#events-filter", absent)
        assert page.text("events") == "no events"
    page.page.fill("#events-filter", "Node 2")
    lines = page["events"].locator("li").all_inner_texts()
    assert all(re.search(r"(node|store) 2\b", line) for line in lines)


@pytest.mark.soak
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


def test_an_idle_region_of_another_node_shows_its_worker(page: Page) -> None:
    page.page.click("summary")
    row = page.page.locator("#regions tbody tr", has_text=re.compile("node [23]")).first

    expect(row.locator("td").nth(4)).to_have_text("0")


def test_earlier_traffic_keeps_the_leader_of_its_time(page: Page, cluster: LocalCluster) -> None:
    route = cluster.routes()[-1]
    before, after = route.leader_store, route.leader_store % 3 + 1
    with Load(cluster.url):
        expect(page["heat-hottest"]).to_contain_text(f"region {route.region.id}, leader node {before}")
        page.await_updates()
        with nokv.Client(cluster.url) as db:
            db.cluster.transfer_leader(route.region.id, after)
        expect(page["heat-hottest"]).to_contain_text(f"region {route.region.id}, leader node {after}")

    readouts = page["heat"].evaluate(
        """canvas => Array.from({length: canvas.width}, (_, at) => {
            const box = canvas.getBoundingClientRect();
            const clientX = box.left + (at + 0.5) * box.width / canvas.width;
            canvas.dispatchEvent(new PointerEvent("pointermove", {clientX, clientY: box.bottom - 2}));
            return document.getElementById("heat-hover").textContent;
        })"""
    )
    leaders = [int(found[1]) for text in readouts if (found := re.search(r"leader node (\d), worker 0: [1-9]", text))]
    assert leaders[-1] == after
    assert before in leaders


def test_nodes_show_their_zone_and_have_links_only_where_these_lead_to_them(
    browser: Any, page: Page, cluster: LocalCluster
) -> None:
    expect(page["node-2-labels"]).to_have_text("zone b")
    expect(page["node-2"].locator("a")).to_have_attribute("href", f"//{cluster.nodes[1].http_addr}/")

    tunnelled = Page(browser, f"http://{TUNNEL}/")

    expect(tunnelled["node-2-state"]).to_have_text("up")
    assert tunnelled.page.locator("#nodes a").count() == 0


def test_a_page_without_a_valid_token_is_unknown(browser: Any, cluster: LocalCluster, token_file: Path) -> None:
    address = cluster.nodes[2].http_addr
    Page(browser, f"http://me:{TOKEN}@{address}/").page.close()
    opened = Page(browser, f"http://{address}/", http_credentials={"username": "me", "password": TOKEN})
    expect(opened["health-state"]).to_have_text("HEALTHY")

    token_file.write_text(TOKEN[::-1])

    expect(opened["health-sentence"]).to_contain_text("token")
    assert (opened.text("health-state"), opened.page.title()) == ("UNKNOWN", "! NoKV unknown")
    token_file.write_text(TOKEN)


def test_the_page_of_a_stopped_node_is_unknown_and_does_not_blame_the_others_after_its_restart(
    browser: Any, cluster: LocalCluster
) -> None:
    opened = Page(browser, f"http://{cluster.nodes[0].http_addr}/")
    record_texts(opened)

    with killed(cluster.nodes[0]):
        expect(opened["health-sentence"]).to_contain_text("does not answer")
        assert (opened.text("health-state"), opened.page.title()) == ("UNKNOWN", "! NoKV unknown")
        assert [opened.text(f"node-{at}-state") for at in (1, 2, 3)] == ["unknown"] * 3
        expect(opened.page.locator("main")).to_have_css("opacity", "0.5")
        opened.screenshot("stopped")

    expect(opened["health-state"]).to_have_text("HEALTHY")
    expect(opened.page.locator("main")).to_have_css("opacity", "1")
    assert not re.findall("DOWN|recover|decommission", recorded_texts(opened))


def record_texts(page: Page) -> None:
    """Collect each text that the health, the problems and the nodes ever have."""
    page.page.evaluate(
        """() => {
            window.texts = new Set();
            const parts = document.querySelectorAll("#health, #problems, #nodes");
            const note = () => parts.forEach(part => texts.add(part.textContent));
            new MutationObserver(note).observe(document.body, {subtree: true, childList: true, characterData: true});
        }"""
    )


def recorded_texts(page: Page) -> str:
    return str(page.page.evaluate("[...texts].join()"))


def test_a_node_with_a_paused_router_is_cut_off_and_gives_no_drastic_advice(
    page: Page, cluster: LocalCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    record_texts(page)

    cluster.nodes[0].signal_child("router", signal.SIGSTOP)
    try:
        expect(page["health-sentence"]).to_contain_text("this node is cut off: its router does not answer")
        assert [page.text(f"node-{at}-state") for at in (2, 3)] == ["unknown"] * 2
        page.screenshot("cut-off")
        command(cluster, "status", "--timeout", "1")
    finally:
        cluster.nodes[0].signal_child("router", signal.SIGCONT)

    expect(page["health-state"]).to_have_text("HEALTHY")
    assert not re.findall("DOWN|recover|decommission", recorded_texts(page))
    assert not re.findall("recover|decommission", capsys.readouterr().out)


def test_the_page_is_red_without_two_of_three_nodes_and_keeps_focus_click_and_selection(
    page: Page, cluster: LocalCluster
) -> None:
    link = page["node-2"].locator("a")
    link.evaluate("link => link.addEventListener('click', event => { event.preventDefault(); window.clicked = true })")
    link.hover()
    page.page.mouse.down()
    page.await_updates()
    page.page.mouse.up()
    assert page.page.evaluate("window.clicked")
    page.page.keyboard.press("Tab")
    page.await_updates()
    assert page.page.evaluate("document.activeElement.textContent") == "node 3"
    expect(page["rtt-1-2"]).not_to_have_text("–")

    with killed(*cluster.nodes[1:]):
        expect(page["health-sentence"]).to_contain_text(re.compile("2 of 3 nodes down.*reads and writes fail"))
        expect(page["health-state"]).to_have_css("background-color", RED)
        assert page.text("rtt-1-2") == "–"
        assert page.text("txn-committed").endswith("/s")
        remedy = page["problems"].locator("[data-key='node-down 2'] span")
        expect(remedy).to_contain_text("nokv-node recover")

        remedy.select_text()
        page.await_updates()

        assert page.page.evaluate("String(getSelection())") == remedy.inner_text()
        page.screenshot("two-down")


def test_keys_are_shown_as_the_command_lists_them_and_can_be_found(page: Page, cluster: LocalCluster) -> None:
    keys = ["café".encode(), b"a\\b", b"m  two", b"<b>x", b"\xff\x00"]
    with nokv.Client(cluster.url) as db:
        db.cluster.split(*keys)
        ids = {route.region.start: route.region.id for route in db.cluster.regions()}
    page.page.click("summary")

    for key in keys:
        start = page.page.locator(f"#regions tr[data-key='{ids[key]}'] td").nth(1)
        expect(start.locator("code")).to_be_visible()
        assert start.locator("code").inner_text() == printable(key)
        page.page.fill("#find-key", printable(key))
        expect(page["found"]).to_contain_text(f"region {ids[key]} [")
    assert "café" in page.page.inner_text("#regions")
    for text, found in (("café au lait", f"region {ids[keys[0]]} ["), ("hex:f", "invalid")):
        page.page.fill("#find-key", text)
        expect(page["found"]).to_contain_text(found)
    page.screenshot("keys")


def test_many_regions_and_a_long_key_fit_on_a_phone_and_stay_current_in_many_tabs(
    browser: Any, cluster: LocalCluster
) -> None:
    with nokv.Client(cluster.url, timeout=GENEROUS_S) as db:
        db.cluster.split(*(b"n%03d" % at for at in range(113 - len(db.cluster.regions()))))
    context = browser.new_context(viewport={"width": 390, "height": 800})
    tabs = [context.new_page() for _ in range(7)]
    for tab in tabs:
        tab.goto(f"http://{cluster.nodes[0].http_addr}/")
    long_key = "z" * 121

    with nokv.Client(cluster.url, timeout=GENEROUS_S) as db:
        db.cluster.split(long_key.encode())

    for tab in tabs:
        expect(tab.get_by_test_id("space-summary")).to_contain_text("114 regions")
    phone = tabs[-1]
    phone.click("summary")
    phone.fill("#find-key", long_key)
    expect(phone.get_by_test_id("found")).to_contain_text(long_key)
    assert phone.evaluate("document.documentElement.scrollWidth") <= 390
    if folder := os.environ.get("NOKV_ARTEFACTS"):
        phone.click("summary")
        phone.screenshot(path=f"{folder}/phone.png", full_page=True)


def test_a_node_that_is_being_decommissioned_is_marked(page: Page, cluster: LocalCluster) -> None:
    """The decommission is blocked, because the scheduler that moves the replicas is off."""
    cluster.join(settings={"labels.zone": "c"})
    assert command(cluster, "decommission", "3") == 0
    expect(page["node-3-leaving"]).to_have_text("being decommissioned")
    page.screenshot("leaving")

    assert command(cluster, "wait-ready", "--timeout", "0.1") != 0
    assert command(cluster, "wait-ready", "--no-replicated") == 0
    assert command(cluster, "decommission", "3", "--cancel") == 0
    expect(page["node-3-leaving"]).to_have_count(0)
