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
        _refuse_running(plan, str(tmp_path), stopped=[2])


def test_a_stalled_handshake_counts_as_running_after_a_closed_one(tmp_path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        listener.settimeout(20)
        closing = pool.submit(lambda: listener.accept()[0].close())  # the next connection stays in the backlog
        with pytest.raises(RecoveryRefusedError, match="store 2 may be running"):
            _refuse_running(plan_without_store_2(tmp_path, listener.getsockname()[1]), str(tmp_path), ())
        closing.result()


@pytest.mark.parametrize("fault", [ConnectionFault.NO_NAME, None])
def test_a_lost_node_whose_address_accepts_no_connection_counts_as_stopped(fault, tmp_path, monkeypatch) -> None:
    plan = plan_without_store_2(tmp_path)
    monkeypatch.setattr(AdminClient, "request_all", lambda *_args: {plan.lost[0]: AdminError("no", fault=fault)})
    assert _refuse_running(plan, str(tmp_path), ()) is None


def test_another_program_at_the_address_of_a_lost_node_needs_the_word_of_the_operator(tmp_path, monkeypatch) -> None:
    plan = plan_without_store_2(tmp_path)
    answer = AdminError("no", fault=ConnectionFault.NO_HANDSHAKE)
    monkeypatch.setattr(AdminClient, "request_all", lambda *_args: {plan.lost[0]: answer})
    with pytest.raises(RecoveryRefusedError, match="--is-stopped 2"):
        _refuse_running(plan, str(tmp_path), ())
    _refuse_running(plan, str(tmp_path), [2])


def test_a_cluster_with_keys_is_not_recovered_without_them(tmp_path) -> None:
    with pytest.raises(RecoveryRefusedError, match="give --curve-dir"):
        _refuse_running(plan_without_store_2(tmp_path), "", ())
