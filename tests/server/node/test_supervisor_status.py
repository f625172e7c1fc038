"""The supervisor's status file."""

from nokv.node.supervision.supervisor_status import STATUS_MS, SupervisorStatus


def test_a_supervisor_without_a_status_file_still_sleeps(tmp_path):
    (tmp_path / "file").touch()
    status = SupervisorStatus(str(tmp_path / "file"), 1, ["router"])

    status.write_if_due(5)

    assert status.warning and status.wait_ms(5) == STATUS_MS
