"""Questions to the person at the terminal."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypeVar

import click

from shoal.errors import InvalidRequest
from shoal_host.terminal.exits import one_line

T = TypeVar("T")


def ask_yes_no(question: str) -> bool:
    """Ask a yes/no question, and return the answer. The end of piped input counts as no."""
    try:
        return click.confirm(question, err=True)
    except click.Abort:
        if sys.stdin.isatty():  # on a terminal, Abort means that the user pressed Ctrl-C
            raise
        return False


def asking(work: Callable[..., T], paths: Sequence[Path]) -> T:
    """Call `work` with the paths of backups. If it cannot choose, list the choices, and ask for a folder."""
    try:
        return work(*paths)
    except InvalidRequest as error:
        directory = error.facts.get("directory")
        choices = error.facts.get("choices", {})
        for number, description in enumerate(choices.values(), 1):
            click.echo(one_line(f"{number}. {description}"), err=True)
        if directory is None or not sys.stdin.isatty():
            raise
    number = click.prompt(
        "Number of the folder with your data", type=click.IntRange(1, len(choices)), err=True
    )
    return asking(work, [Path([*choices][number - 1]) if str(each) == directory else each for each in paths])
