"""`nokv-node recover` does not give up a node that runs, even if that node does not send its status."""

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


@pytest.mark.parametrize(
    "refusal", [AdminError("refused", fault=ConnectionFault.KEY_REFUSED), AdminError("refused", RIGHTS_UNKNOWN)]
)
def test_a_lost_node_that_refuses_the_key_counts_as_running(refusal: AdminError, tmp_path, monkeypatch) -> None:
    lost = StoreInfo(StoreId(2), "127.0.0.1:1", "127.0.0.1:2", "", make_node_dir(tmp_path).public.decode())
    plan: Any = SimpleNamespace(lost=(lost,), cluster_id=1)
    monkeypatch.setattr(AdminClient, "request_all", lambda *_args: {lost: refusal})
    with pytest.raises(RecoveryRefusedError, match="store 2 is running"):
        _refuse_running(plan, str(tmp_path))
