"""The screen of `nokv-node top`, both without a terminal and in a real one (tmux)."""

import asyncio
import itertools
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from textual.widgets import DataTable, Static

from nokv.cli.top.rows import ClusterSample
from nokv.cli.top.screen import HelpScreen, Top
from nokv.testing.cluster import LocalCluster
from tests.cli.top.sample_maker import REGIONS, node, replica, sample, worker
from tests.processes.waiting import TIMEOUT_S


def source() -> Callable[[], ClusterSample]:
    """States of a cluster, one second apart. Worker 0 of node 2 is busy. From the fourth on, node 3 is silent."""
    counter = itertools.count()

    def take() -> ClusterSample:
        at = next(counter)
        full = worker(0, requests=5000 * at, loop_busy_us_total=970_000 * at, cpu_us_total=960_000 * at)
        led = tuple(replica(region, 2, role="leader", commit=100 * at) for region in REGIONS)
        answers = [node(1), node(2, full, worker(1, pid=101, requests=300 * at), regions=led)]
        return sample(float(at), *answers, node(3) if at < 4 else "no answer within 1000 ms")

    return take


async def until(app: Top, holds: Callable[[], object]) -> None:
    """Let the application run until a condition holds."""
    for _ in range(2000):
        if holds():
            return
        await asyncio.sleep(0.005)
    raise AssertionError(f"the screen shows {text_of(app)}")


def text_of(app: Top) -> str:
    table = app.query_one(DataTable)
    rows = ["|".join(str(cell) for cell in table.get_row_at(at)) for at in range(table.row_count)]
    head, note = (str(app.query_one(name, Static).render()) for name in ("#head", "#note"))
    return "\n".join([head, *rows, note])


@pytest.mark.slow
async def test_the_screen_explains_why_the_selected_worker_is_slow() -> None:
    app = Top(source(), delay_s=0.2)
    async with app.run_test(size=(150, 30)) as pilot:
        await until(app, lambda: app.board is not None and len(app.board.workers) == 6)
        assert "6 workers" in text_of(app)
        await pilot.press("down", "down")
        await until(app, lambda: "this core is full" in text_of(app))
        assert "worker 0 of node 2 loop 97% busy" in text_of(app)
        assert "entries/s" in text_of(app), "the busiest regions of the worker are listed"


async def test_a_screen_of_120_characters_shows_the_last_column_and_names_the_missing_ones() -> None:
    app = Top(source(), delay_s=0.2)
    async with app.run_test(size=(120, 30)) as pilot:
        await until(app, lambda: "no space for the columns pid" in text_of(app))
        await pilot.pause()
        table = app.query_one(DataTable)
        assert str(table.ordered_columns[-1].label).strip() == "DISK%" and table.virtual_size.width <= 118


async def test_the_screen_shows_problems_of_the_cluster_and_their_remedies() -> None:
    app = Top(source(), delay_s=0.01)
    async with app.run_test(size=(150, 30)):
        await until(app, lambda: "does not answer" in str(app.query_one("#health", Static).render()))
        assert app.query_one("#health").display
        assert "remedy: start the node" in str(app.query_one("#health", Static).render())


@pytest.mark.soak
async def test_keys_sort_reverse_and_filter_the_rows_and_choose_columns() -> None:
    app = Top(source(), delay_s=0.2)
    async with app.run_test(size=(150, 30)) as pilot:
        await until(app, lambda: app.board is not None)
        await pilot.press("r")
        assert app.sorts["workers"] == "-node"
        await pilot.press(">", "r")
        assert app.sorts["workers"] == "wrk"
        await pilot.press("<", "<")
        assert app.sorts["workers"] == "disk", "the first column follows the last one"
        await pilot.press("slash", *"ops>1000", "enter")
        await until(app, lambda: app.query_one(DataTable).row_count == 1)
        assert "filter ops>1000" in text_of(app)
        await pilot.press("b")
        await until(app, lambda: "|5000|" in text_of(app))
        await pilot.press("slash", "x", "x", "escape")
        assert app.wanted == "ops>1000", "escape does not change the filter"
        await pilot.press("f", *"node,ops", "enter")
        await until(app, lambda: len(app.query_one(DataTable).columns) == 3)
        await pilot.press("f", *"nope", "enter")
        assert len(app.query_one(DataTable).columns) == 3, "an unknown column changes nothing"


@pytest.mark.slow
async def test_each_view_keeps_its_own_filter() -> None:
    app = Top(source(), delay_s=0.2, wanted="cpu>80")
    async with app.run_test(size=(150, 30)) as pilot:
        await until(app, lambda: "filter cpu>80" in text_of(app))
        await pilot.press("2")
        await until(app, lambda: "-inf" in text_of(app))
        assert app.wanted == ""
        await pilot.press("1")
        await until(app, lambda: app.wanted == "cpu>80")


@pytest.mark.slow
async def test_an_invalid_filter_is_reported_and_the_program_continues() -> None:
    app = Top(source(), delay_s=0.2)
    async with app.run_test(size=(150, 30)) as pilot:
        await until(app, lambda: app.board is not None)
        await pilot.press("slash", *"opps>3", "enter")
        await until(app, lambda: "no column 'opps'" in text_of(app))


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("key", "name", "words"), [("2", "regions", "-inf"), ("3", "txns", "|0.0|0.0|0.0|"), ("4", "nodes", "DOWN")]
)
async def test_number_keys_change_the_view(key: str, name: str, words: str) -> None:
    app = Top(source(), delay_s=0.2)
    async with app.run_test(size=(150, 30)) as pilot:
        await until(app, lambda: app.board is not None)
        await pilot.press(key)
        await until(app, lambda: app.view.name == name and words in text_of(app))


@pytest.mark.slow
async def test_events_are_listed_with_the_newest_first() -> None:
    app = Top(source(), delay_s=0.2, view="events")
    async with app.run_test(size=(150, 30)):
        await until(app, lambda: "node 3 at 127.0.0.1:6678 no longer answers" in text_of(app))


@pytest.mark.slow
async def test_a_paused_screen_does_not_change_and_keys_set_the_interval() -> None:
    app = Top(source(), delay_s=0.2)
    async with app.run_test(size=(150, 30)) as pilot:
        await until(app, lambda: app.board is not None)
        await pilot.press("space")
        await app.workers.wait_for_complete()  # an update that had begun before may still arrive
        paused = app.board
        await asyncio.sleep(0.5)
        assert app.paused and app.board is paused and "PAUSED" in text_of(app)
        await pilot.press("space", "+")
        assert app.delay_s == 1.0
        await pilot.press("-", "-")
        assert app.delay_s == 0.5
        await until(app, lambda: app.board is not paused)


@pytest.mark.slow
async def test_keys_open_the_help_and_write_a_csv_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    app = Top(source(), delay_s=0.2)
    async with app.run_test(size=(150, 30)) as pilot:
        await until(app, lambda: app.board is not None and app.query_one(DataTable).row_count == 4)
        await pilot.press("question_mark")
        assert [type(screen) for screen in app.screen_stack][1:] == [HelpScreen]
        await pilot.press("escape")
        assert len(app.screen_stack) == 1
        await pilot.press("e")
        (file,) = tmp_path.iterdir()
        assert file.read_text().splitlines()[0].startswith("node,wrk,pid,state")
        assert len(file.read_text().splitlines()) == 5


async def test_the_screen_says_that_no_node_answers() -> None:
    app = Top(lambda: sample(0.0, "no answer"), delay_s=0.2)
    async with app.run_test(size=(150, 30)):
        await until(app, lambda: "no node answers" in text_of(app))


@pytest.mark.slow
async def test_the_program_ends_after_the_requested_number_of_updates() -> None:
    app = Top(source(), delay_s=0.2, updates_max=3)
    async with app.run_test(size=(150, 30)):
        await until(app, lambda: app.return_code is not None or not app.is_running)


# ---- the real thing -------------------------------------------------------------------------------------------------

TMUX = shutil.which("tmux")


class Terminal:
    """A program in its own terminal: a test sends keys and reads the screen. Each failed step raises an error.

    The environment contains a wrong size of the terminal, as some shells leave it behind.
    """

    def __init__(self, command: str, folder: Path) -> None:
        """Run `command` in a shell."""
        self._name = f"nokv-test-{os.getpid()}"
        self._tmux("-f", os.devnull, "new-session", "-d", "-x", "150", "-y", "30", "-c", str(folder), command)

    def _tmux(self, *arguments: str) -> str:
        assert TMUX is not None
        done = subprocess.run(
            [TMUX, "-u", "-L", self._name, *arguments],
            capture_output=True,
            text=True,
            check=False,
            timeout=60,
            env={**os.environ, "COLUMNS": "80", "LINES": "24"},
        )
        assert done.returncode == 0, f"tmux {' '.join(arguments)}: {done.stderr}"
        return done.stdout

    def screen(self) -> str:
        return self._tmux("capture-pane", "-p")

    def press(self, key: str) -> None:
        self._tmux("send-keys", key)

    def wait_for(self, *words: str) -> None:
        """Wait until the screen contains all of `words`. Fail at once if the program has ended."""
        began = time.monotonic()
        while missing := [word for word in words if word not in (seen := self.screen())]:
            ended = "left with" in seen and "left with 0" not in words
            if ended or time.monotonic() - began >= TIMEOUT_S:
                raise AssertionError(f"after {time.monotonic() - began:.1f} s without {missing}:\n{seen}")
            time.sleep(0.05)

    def close(self) -> None:
        self._tmux("kill-server")


@pytest.mark.processes
@pytest.mark.soak
@pytest.mark.skipif(TMUX is None, reason="tmux is not installed: apt install tmux")
def test_the_program_works_in_a_real_terminal(tmp_path: Path) -> None:
    """The test presses keys and kills a worker. The list of events then shows the restart of this worker."""
    with LocalCluster(nodes=1, workers=2) as cluster:
        command = f"{sys.executable} -m nokv.cli.node top -d 0.5 --url {cluster.url}; echo left with $?; exec sleep 99"
        terminal = Terminal(command, tmp_path)
        try:
            terminal.wait_for("2 workers", "LOOP%", "RSSMiB", "1 workers  2 regions  3 txns")
            terminal.press("2")
            terminal.wait_for("ENTRY/S", "-inf")
            terminal.press("5")
            cluster.nodes[0].children("worker")[1].kill()
            terminal.wait_for("worker 1 started again")
            terminal.press("q")
            terminal.wait_for("left with 0")
        finally:
            terminal.close()
