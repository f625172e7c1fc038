"""`nokv-node version`: the versions of NoKV, Python and the libraries, and whether modules are compiled."""

import platform
from importlib.metadata import version as installed

import click

from nokv.cli.common.options import json_option
from nokv.cli.common.output import emit_json
from nokv.runtime.variant import variant
from nokv.version import __version__

LIBRARIES = ("lmdb", "pyzmq", "msgspec", "uvloop")


@click.command("version")
@json_option
def version(as_json: bool) -> None:
    """Print the versions of NoKV and of the software that it runs on."""
    libraries = {name: installed(name) for name in LIBRARIES}
    if as_json:
        versions = {"nokv": __version__, "python": platform.python_version(), "libraries": libraries}
        emit_json("nokv.version.v1", versions | {"modules": variant()})
        return
    click.echo(f"nokv {__version__}   python {platform.python_version()}   modules: {variant()}")
    click.echo("   ".join(f"{name} {number}" for name, number in libraries.items()))
