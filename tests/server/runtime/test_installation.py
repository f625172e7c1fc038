"""How a process finds out that it has other code than its node."""

import os
from pathlib import Path

import msgspec
import pytest

from nokv.config import NodeConfig, NodeSection
from nokv.runtime import installation, process
from nokv.runtime.exit_codes import CHILD_OTHER_CODE
from nokv.runtime.installation import CODE_NAME, PID_NAME, RunningCode, digest


def install(package: Path, source: str) -> Path:
    (package / "workers" / "__pycache__").mkdir(parents=True)
    (package / "workers" / "loop.py").write_text(source)
    return package


def supervised(run_dir: Path, code: str, supervisor: str = "") -> NodeConfig:
    """The configuration of a node whose supervisor is the parent of this process."""
    (run_dir / PID_NAME).write_text(f"{os.getppid()}\n")
    record = RunningCode(supervisor or installation.process_name(os.getppid()), code, restarts_node=True)
    (run_dir / CODE_NAME).write_bytes(msgspec.json.encode(record))
    return NodeConfig(node=NodeSection(run_dir=str(run_dir), workers=4))


def test_only_the_names_and_contents_of_the_sources_identify_code(tmp_path: Path) -> None:
    first, again, other = (install(tmp_path / name, text) for name, text in (("a", "1"), ("b", "1"), ("c", "2")))
    os.utime(again / "workers" / "loop.py", (1, 1))
    (again / "workers" / "__pycache__" / "loop.pyc").write_text("compiled")
    assert digest(first) == digest(again) != digest(other)
    (again / "workers" / "loop.py").rename(again / "loop.py")
    assert len({digest(first), digest(again), digest(tmp_path / "removed")}) == 3


def test_a_process_runs_only_with_the_code_of_its_supervisor(tmp_path: Path) -> None:
    process.check_code(supervised(tmp_path, digest()))
    with pytest.raises(process.ProcessRefused) as refused:
        process.check_code(supervised(tmp_path, "other"))
    assert refused.value.exit_code == CHILD_OTHER_CODE


def test_the_record_of_a_killed_supervisor_with_the_same_process_id_is_ignored(tmp_path: Path) -> None:
    supervised(tmp_path, "other", supervisor=f"{os.getppid()} -1")
    assert installation.running_code(tmp_path) is None


def test_a_process_does_not_run_under_a_supervisor_without_a_record(tmp_path: Path) -> None:
    config = supervised(tmp_path, digest())
    (tmp_path / CODE_NAME).unlink()
    with pytest.raises(process.ProcessRefused, match="restart the node"):
        process.check_code(config)
