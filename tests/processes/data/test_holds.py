"""An administrator lists and releases the holds of the safe point."""

import json
from unittest.mock import patch

import pytest

from nokv import PermissionDeniedError
from nokv.cli.cluster.ctl import holds
from nokv.cli.common import entry
from nokv.node.admin import AdminRequest
from nokv.proto.control import HoldSafePointReply, HoldSafePointRequest
from nokv.proto.frame import Kind, encode_body
from nokv.testing import Harness


@pytest.mark.processes
@pytest.mark.nokv_cluster(nodes=1)
def test_a_hold_is_listed_and_released(nokv_cluster: Harness, capsys: pytest.CaptureFixture[str]) -> None:
    cluster, ts = nokv_cluster.cluster, nokv_cluster.client().now()
    body = encode_body(HoldSafePointRequest("backup-1", ts, 60_000))
    cluster.admin.request(
        AdminRequest(cluster.nodes[0].address, Kind.HOLD_SAFE_POINT, body), HoldSafePointReply, timeout_ms=30_000
    )

    def run(*arguments: str) -> tuple[int, str]:
        return entry.run(holds, "holds", ["--url", cluster.url, *arguments]), capsys.readouterr().out

    assert [(hold["name"], hold["held_ts"]) for hold in json.loads(run("--json")[1])["holds"]] == [("backup-1", ts)]
    assert run("--release", "backup-2")[0] == 3
    assert run("--release", "backup-1") == (0, "no holds\n")


def test_a_missing_right_ends_with_its_exit_code(capsys: pytest.CaptureFixture[str]) -> None:
    with patch("nokv.Client", side_effect=PermissionDeniedError("needs the right monitor")):
        assert entry.run(holds, "holds", ["--yes"]) == 10
    assert "needs the right monitor" in capsys.readouterr().err
