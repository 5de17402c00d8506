"""`shoal completion`: prints the shell completion script."""

from __future__ import annotations

from typing import Final

import click
from click.shell_completion import BashComplete, FishComplete, ShellComplete, ZshComplete

from shoal_host.arguments.options import examples

_SHELLS: Final[dict[str, type[ShellComplete]]] = {
    "bash": BashComplete,
    "zsh": ZshComplete,
    "fish": FishComplete,
}


@click.command(
    epilog=examples(
        'eval "$(shoal completion bash)"',
        "echo 'eval \"$(shoal completion bash)\"' >>~/.bashrc",
        "echo 'eval \"$(shoal completion zsh)\"' >>~/.zshrc",
        "shoal completion fish >~/.config/fish/completions/shoal.fish",
    )
)
@click.argument("shell", type=click.Choice(list(_SHELLS)))
@click.pass_context
def completion(ctx: click.Context, shell: str) -> None:
    """Print the Tab completion script for bash, zsh or fish.

    The script calls the installed `shoal` each time, so it stays correct after an upgrade.
    """
    click.echo(_SHELLS[shell](ctx.find_root().command, {}, "shoal", "_SHOAL_COMPLETE").source())
