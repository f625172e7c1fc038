"""`nokv-node recover` does not give up a node that runs, even if that node does not send its status."""

import socket
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest

from nokv.cli.recover.command import _refuse_running
from nokv.node.admin import AdminClient, AdminError, ConnectionFault
from nokv.proto.access import RIGHTS_UNKNOWN
from nokv.proto.control import StoreInfo
from nokv.proto.ids import StoreId
from nokv.recovery.plan import RecoveryRefusedError
from nokv.router.curve import make_node_dir


def plan_without_store_2(keys, port: int = 1) -> Any:
    lost = StoreInfo(StoreId(2), f"127.0.0.1:{port}", "127.0.0.1:2", "", make_node_dir(keys).public.decode())
    return SimpleNamespace(lost=(lost,), cluster_id=1)


@pytest.mark.parametrize(
    "refusal", [AdminError("refused", fault=ConnectionFault.KEY_REFUSED), AdminError("refused", RIGHTS_UNKNOWN)]
)
def test_a_lost_node_that_refuses_the_key_counts_as_running(refusal: AdminError, tmp_path, monkeypatch) -> None:
    plan = plan_without_store_2(tmp_path)
    monkeypatch.setattr(AdminClient, "request_all", lambda *_args: {plan.lost[0]: refusal})
    with pytest.raises(RecoveryRefusedError, match="store 2 is running"):
        _refuse_running(plan, str(tmp_path))


def test_a_stalled_handshake_counts_as_running_after_a_closed_one(tmp_path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        listener.settimeout(20)
        closing = pool.submit(lambda: listener.accept()[0].close())  # the next connection stays in the backlog
        with pytest.raises(RecoveryRefusedError, match="store 2 seems to be running"):
            _refuse_running(plan_without_store_2(tmp_path, listener.getsockname()[1]), str(tmp_path))
        closing.result()


@pytest.mark.parametrize(
    ("fault", "warns"), [(ConnectionFault.NO_HANDSHAKE, True), (ConnectionFault.NO_NAME, False), (None, False)]
)
def test_only_an_address_that_accepts_connections_gets_a_warning(fault, warns, tmp_path, monkeypatch, capsys) -> None:
    plan = plan_without_store_2(tmp_path)
    monkeypatch.setattr(AdminClient, "request_all", lambda *_args: {plan.lost[0]: AdminError("no", fault=fault)})
    _refuse_running(plan, str(tmp_path))
    assert ("store 2 may be running" in capsys.readouterr().err) == warns
