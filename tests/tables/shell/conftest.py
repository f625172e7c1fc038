"""The commands, and their store."""

import sys
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv.testing import AsyncMemoryClient, ManualClock, MemoryClient
from tests.tables.shell.commands import Shell


@pytest.fixture
def db(clock: ManualClock) -> Any:
    with MemoryClient(regions=1, clock=clock) as db:
        yield db


@pytest.fixture
def shell(
    db: MemoryClient, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> Shell:
    shell = Shell(tmp_path, capsys.readouterr)
    monkeypatch.setattr(nokv, "Client", lambda *_, **__: MemoryClient(db.store))
    monkeypatch.setattr(nokv, "AsyncClient", lambda *_, **__: AsyncMemoryClient(db.store))
    monkeypatch.setitem(sys.modules, "shop_app", shell.app)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    return shell
