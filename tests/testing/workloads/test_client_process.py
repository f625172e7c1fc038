"""A process with clients can be stopped at any time without counting as failed."""

import socket
from pathlib import Path

import pytest

from nokv.testing.workloads.client_process import ClientProcess, ClientSettings

pytestmark = pytest.mark.slow


def test_a_process_that_is_stopped_before_it_can_handle_the_signal_counts_as_killed(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        settings = ClientSettings(f"nokv://127.0.0.1:{silent.getsockname()[1]}", tmp_path)
        client = ClientProcess(settings, "ring", recorder=1)

        client.ask_to_stop()

        assert client.wait(10.0) is not None
    assert client.killed
    assert client.history() == []
