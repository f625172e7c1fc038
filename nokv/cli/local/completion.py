"""`nokv-node completion`: completion scripts for bash, zsh and fish."""

import click
lazy from click.shell_completion import get_completion_class

from nokv.cli.data import data
lazy from nokv.cli.node import node

SHELLS = ("bash", "zsh", "fish")


@click.command("completion")
@click.argument("shell", type=click.Choice(SHELLS))
def completion(shell: str) -> None:
    """Print completions for bash, zsh or fish: source <(nokv-node completion bash)."""
    kind = get_completion_class(shell)
    assert kind is not None
    for group, name in ((node, "nokv-node"), (data, "nokv")):
        click.echo(kind(group, {}, name, f"_{name.replace('-', '_').upper()}_COMPLETE").source())
