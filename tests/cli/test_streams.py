"""Commands end correctly if standard streams are closed, full, not read, or in another encoding."""

import io
import os
import subprocess
import sys
from pathlib import Path

import click
import pytest

from nokv.cli.common.entry import Outlet, run

NODE = f"{sys.executable} -m nokv.cli.node"
DATA = f"{sys.executable} -m nokv.cli.data"
NOBODY = "--url nokv://127.0.0.1:1 --timeout 0.2"


def shell(command: str, cwd: Path | None = None, **env: str) -> subprocess.CompletedProcess[bytes]:
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[2]), **env}
    return subprocess.run(
        ["bash", "-c", command], capture_output=True, check=False, timeout=60, cwd=cwd, env=environment
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "code", "message"),
    [
        (f"{DATA} --version <&- 2>&-", 0, b""),
        (f"{NODE} config check gone.toml >&- 2>&-", 5, b""),
        (f"{DATA} --help > /dev/full", 1, b"error: the output cannot be written: No space left on device\n"),
        (
            f"{DATA} put k {NOBODY} <&-",
            2,
            b"error: the standard input is closed: name a file, or pipe the data into the command\n",
        ),
        (f"set -o pipefail; {DATA} --help | head -c 1", 0, b""),
        (f"{DATA} import $'caf\\xe9' {NOBODY}", 1, b"caf\\udce9"),
        (f"mkdir $'caf\\xe9'; cd caf*; {NODE} start --check", 5, b"caf\\xe9/nokv-data' is not UTF-8"),
    ],
)
def test_the_exit_code_is_correct_with_closed_and_broken_streams(
    tmp_path: Path, command: str, code: int, message: bytes
) -> None:
    done = shell(command, tmp_path)
    assert done.returncode == code
    assert message in done.stderr and b"Traceback" not in done.stderr


def test_the_url_in_the_environment_may_have_quotes_and_a_carriage_return(tmp_path: Path) -> None:
    done = shell(f"{DATA} get k --timeout 0.2", tmp_path, NOKV_URL='"nokv://127.0.0.1:1"\r')
    assert (done.returncode, b"127.0.0.1:1: " in done.stderr) == (4, True)


def test_an_argument_that_cannot_be_encoded_is_a_usage_error(capsys: pytest.CaptureFixture[str]) -> None:
    group = click.Group(
        commands=[click.Command("note", params=[click.Argument(["text"])], callback=lambda text: text.encode())]
    )
    assert run(group, "nokv", ["note", os.fsdecode(b"caf\xe9")]) == 2
    assert "error: b'caf\\xe9' is not UTF-8" in capsys.readouterr().err


@pytest.mark.slow
def test_a_deleted_working_directory_is_reported(tmp_path: Path) -> None:
    done = shell(f"mkdir gone; cd gone; rmdir ../gone; {NODE} start --check", tmp_path)
    assert done.returncode == 1
    assert b"error: the working directory does not exist any more" in done.stderr


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_all_data_are_written_to_a_pipe_that_accepts_only_parts() -> None:
    """With PYTHONUNBUFFERED, Python writes only once and ignores the rest."""
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    data = bytes(300_000)
    child = os.fork()
    if child == 0:
        written = io.BytesIO()
        with open(reader, "rb") as pipe:
            os.close(writer)
            written.write(pipe.read())
        os._exit(written.getvalue() != data)
    os.close(reader)
    with Outlet(writer, "w") as outlet:
        assert outlet.write(data) == len(data)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
