"""The supervisor's stderr: lines are written completely or not at all, and a reader that stops blocks nobody."""

import os
import pty
import re
import select
import socket
import threading
from collections.abc import Iterator

import pytest

from nokv.runtime import console as console_module
from nokv.runtime.console import Console

LOST = re.compile(r"(\d+) lost")


@pytest.fixture(params=["pipe", "socket", "terminal"])
def ends(request: pytest.FixtureRequest) -> Iterator[tuple[int, int]]:
    """The read end and the write end of the log: a pipe, a socket (as with systemd) and a terminal."""
    if request.param == "pipe":
        reader, writer = os.pipe()
    elif request.param == "socket":
        reader, writer = (end.detach() for end in socket.socketpair())
    else:
        reader, writer = pty.openpty()
    yield reader, writer
    os.close(reader)
    os.close(writer)


def read_all(reader: int) -> str:
    """Everything that can be read now, with normal line ends."""
    parts = []
    while select.select([reader], [], [], 0.1)[0]:
        parts.append(os.read(reader, 1 << 16))
    return b"".join(parts).decode().replace("\r\n", "\n")


@pytest.mark.timeout(20)
def test_a_reader_that_stops_blocks_nobody_and_dropped_lines_are_counted(ends: tuple[int, int]) -> None:
    reader, writer = ends
    console = Console(lambda lines: f"{lines} lost\n", stream=writer)
    lines = [f"{at} {'x' * (50_000 if at % 7 == 3 else 500)} end" for at in range(1000)]
    for line in lines:
        console.write(f"{line}\n")

    text = ""
    while more := read_all(reader):
        text += more
        console.write("")
    *seen, last = text.splitlines()
    assert 0 < len(seen) < len(lines) and set(seen) <= set(lines), "lines that were written are whole"
    assert (found := LOST.fullmatch(last)) and int(found[1]) == len(lines) - len(seen)
    console.write("and on\n")
    assert read_all(reader) == "and on\n"


@pytest.mark.timeout(60)
def test_a_line_still_waits_for_a_slow_reader_after_debug_lines_were_dropped(ends, monkeypatch):
    monkeypatch.setattr(console_module, "WRITE_TIMEOUT_S", 600)
    reader, writer = ends
    console = Console(lambda lines: f"{lines} lost\n", stream=writer)
    for _ in range(1000):
        console.write(f"{'x' * 1000}\n", waits=False)

    writing = threading.Thread(target=console.write, args=["an error\n"], daemon=True)
    writing.start()
    writing.join(0.1)
    assert writing.is_alive()
    text = ""
    while not text.endswith("an error\n"):
        text += read_all(reader)
    writing.join()
    assert LOST.fullmatch(text.splitlines()[-2])
