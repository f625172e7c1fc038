"""Manual pages and the Debian package."""

import argparse
import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from zipfile import ZipFile

import click
import pytest
from packaging.tags import sys_tags
from packaging.version import Version

import nokv
from nokv.runtime import exit_codes
from nokv.testing.ports import PortLease
from ops.debian.build import add_nokv, fitting_wheel, needed_glibc

ROOT = Path(__file__).parents[2]
DPKG = shutil.which("dpkg-deb")
MICROMAMBA = shutil.which("micromamba")
GROFF = shutil.which("groff")
WANTED = """
./usr/bin/nokv ./usr/bin/nokv-node ./usr/lib/nokv/site/nokv/__init__.py ./usr/lib/nokv/site/nokv/workers/loop.py
./usr/lib/nokv/site/nokv/status/web/index.html ./usr/lib/nokv/site/msgspec/__init__.py
./usr/lib/systemd/system/nokv.service ./etc/nokv/nokv.toml ./usr/share/man/man1/nokv.1.gz
./usr/share/man/man1/nokv-node.1.gz ./usr/share/doc/nokv/copyright ./usr/share/bash-completion/completions/nokv-node
./usr/lib/systemd/system/nokv-backup.service ./usr/lib/systemd/system/nokv-backup-prune.timer
./usr/lib/nokv/python/bin/python3.15
"""


def run(*command: str | Path, environ: dict[str, str] | None = None) -> str:
    done = subprocess.run([str(part) for part in command], capture_output=True, text=True, check=False, env=environ)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def pages(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    folder = tmp_path_factory.mktemp("man")
    run(sys.executable, ROOT / "ops/manpages.py", folder)
    return {path.stem: path for path in folder.iterdir()}


def leaves(context: click.Context) -> list[tuple[str, list[str]]]:
    """The path of every command with its options."""
    command, found = context.command, []
    if not isinstance(command, click.Group):
        options = [
            name for one in command.params if isinstance(one, click.Option) and not one.hidden for name in one.opts
        ]
        return [(context.command_path, options)]
    for name in command.list_commands(context):
        inner = command.get_command(context, name)
        assert inner is not None
        if not inner.hidden:
            found += leaves(click.Context(inner, info_name=name, parent=context))
    return found


@pytest.mark.slow
@pytest.mark.parametrize("name", ["nokv", "nokv-node"])
def test_manual_pages_contain_every_command_and_option(pages: dict[str, Path], name: str) -> None:
    from nokv.cli.data import data
    from nokv.cli.node import node

    text = pages[name].read_text().replace("\\-", "-")
    sections = {part.splitlines()[0].strip('" '): part for part in text.split(".SS ")[1:]}
    found = leaves(click.Context({"nokv": data, "nokv-node": node}[name], info_name=name))
    assert len(found) > 5
    for path, options in found:
        (section,) = [part for title, part in sections.items() if title == path or title.startswith(f"{path} [")]
        assert [option for option in options if option not in section] == [], path


def test_manual_pages_contain_every_exit_code(pages: dict[str, Path]) -> None:
    codes = {value for name, value in vars(exit_codes).items() if name.startswith("EXIT_")}
    for path in pages.values():
        told = path.read_text().partition(".SH EXIT STATUS")[2]
        assert [code for code in sorted(codes) if f".B {code}\n" not in told] == []


@pytest.mark.slow
@pytest.mark.skipif(GROFF is None, reason="groff is not installed")
def test_manual_pages_are_valid_and_reproducible(pages: dict[str, Path], tmp_path: Path) -> None:
    run(sys.executable, ROOT / "ops/manpages.py", tmp_path)
    for name, path in pages.items():
        assert (tmp_path / f"{name}.1").read_bytes() == path.read_bytes()
        done = subprocess.run(
            ["groff", "-man", "-Tascii", "-P-cbu", "-ww", str(path)], capture_output=True, text=True, check=False
        )
        assert done.returncode == 0
        assert done.stderr == ""
        assert "EXIT STATUS" in done.stdout


def test_the_debian_package_takes_nokv_from_a_wheel_that_fits(tmp_path: Path) -> None:
    wheel = tmp_path / f"nokv-{nokv.__version__}-{next(iter(sys_tags()))}.whl"
    with ZipFile(wheel, "w") as archive:
        archive.writestr("nokv__mypyc.so", "")
        archive.writestr("nokv/frame.so", "")

    add_nokv(tmp_path / "site", fitting_wheel(str(wheel)))

    assert {path.name for path in tmp_path.glob("site/**/*.*")} == {"nokv__mypyc.so", "frame.so"}


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        (f"nokv-{nokv.__version__}-cp39-cp39-manylinux_2_17_x86_64.whl", "does not fit Python"),
        (f"nokv-{nokv.__version__}-py3-none-win_amd64.whl", "does not fit Python"),
        ("nokv-0.1.0-py3-none-any.whl", "the wheel has nokv 0.1.0"),
        ("nokv.tar.gz", "there is no wheel"),
    ],
)
def test_the_debian_package_refuses_a_wheel_that_does_not_fit(tmp_path: Path, name: str, reason: str) -> None:
    (tmp_path / name).touch()
    with pytest.raises(argparse.ArgumentTypeError, match=reason):
        fitting_wheel(str(tmp_path / name))


def test_the_debian_package_needs_the_newest_glibc_that_a_library_names(tmp_path: Path) -> None:
    (tmp_path / "libz.so.1").write_bytes(b"\0GLIBC_2.2.5\0GLIBC_2.4\0GLIBCXX_3.4.40\0")
    (tmp_path / "nokv__mypyc.so").write_bytes(b"\0GLIBC_2.14\0GLIBC_2.38\0")
    assert needed_glibc(tmp_path) == "2.38"


@pytest.mark.soak
@pytest.mark.skipif(DPKG is None or MICROMAMBA is None, reason="dpkg-deb or micromamba is not installed")
def test_the_debian_package_is_complete_and_runs(tmp_path: Path) -> None:
    run(sys.executable, ROOT / "ops/wheel/build.py", tmp_path / "wheel", "--packages", "raft")
    run(sys.executable, "-c", BUILD, ROOT / "ops/debian", tmp_path / "made", *(tmp_path / "wheel").iterdir())
    (package,) = (tmp_path / "made").iterdir()
    listed = {line.split(maxsplit=5)[5].split(" -> ")[0]: line for line in run("dpkg-deb", "-c", package).splitlines()}
    assert [name for name in WANTED.split() if name not in listed] == []
    assert [name for name in listed if "/site/pytest" in name or "conda-meta" in name] == []
    assert sum(name.endswith(".pyc") for name in listed) == sum(name.endswith(".py") for name in listed)
    assert all(line.split()[1] == "root/root" for line in listed.values())
    assert [line for line in listed.values() if line[0] != "l" and "w" in line[4:10]] == []
    assert listed["./usr/bin/nokv-node"].startswith("-rwxr-xr-x")
    assert listed["./etc/nokv/backup.env"].startswith("-rw-------")
    control = run("dpkg-deb", "-f", package)
    assert re.search(r"Depends: libc6 \(>= 2\.\d+\), ca-certificates\n", control)
    version = run("dpkg-deb", "-f", package, "Version").strip()
    run("dpkg", "--compare-versions", version, "le", Version(nokv.__version__).base_version)
    assert package.name.startswith(f"nokv_{version}_")
    run("dpkg-deb", "-e", package, tmp_path / "control")
    assert (tmp_path / "control/conffiles").read_text() == "/etc/nokv/nokv.toml\n/etc/nokv/backup.env\n"
    for name in ("postinst", "prerm", "postrm"):
        run("sh", "-n", tmp_path / "control" / name)

    run("dpkg-deb", "-x", package, tmp_path / "root")
    root = tmp_path / "root"
    for folder in ("proto", "workers", "router"):
        assert not (root / "usr/lib/nokv/site/nokv" / folder).is_symlink()
    environ = {"PATH": str(tmp_path), "HOME": str(tmp_path)}
    said = run(root / "usr/bin/nokv-node", "version", "--json", environ=environ)
    assert '"nokv"' in said
    assert json.loads(said)["modules"] == "compiled"
    settings = root / "etc/nokv/nokv.toml"
    settings.write_text(settings.read_text().replace("store_id = 0", "store_id = 1"))
    run(root / "usr/bin/nokv-node", "config", "check", settings)
    serves(root / "usr/bin/nokv-node", tmp_path, environ)
    assert "get" in run(root / "usr/bin/nokv", "--help", environ=environ)


def serves(program: Path, folder: Path, environ: dict[str, str]) -> None:
    """Start a node with the interpreter of the package."""
    lease = PortLease(2)
    client, peer = (f"127.0.0.1:{port}" for port in lease.ports)
    command = [program, "start", "--data-dir", folder / "data", "--listen", client, "--peer-listen", peer]
    with subprocess.Popen([*map(str, command), "--workers", "1"], env=environ) as node:
        try:
            run(program, "wait-ready", "--url", f"nokv://{client}", "--timeout", "60", environ=environ)
        finally:
            node.terminate()
            assert node.wait(60) == 0
            lease.close()


BUILD = """
import pathlib, sys
sys.path.insert(0, sys.argv[1])
import build
build.build(pathlib.Path(sys.argv[2]), pathlib.Path(sys.argv[3]), level=1)
"""
