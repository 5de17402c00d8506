"""Aliases for the option and command names of earlier releases. They appear in neither help nor shell completion."""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from typing import Any

import click


class _FormerOption(click.Option):
    """A hidden alias for a renamed option. `now` is the option's current name, which error messages use."""

    def __init__(self, spellings: Sequence[str], *, now: str) -> None:
        super().__init__(spellings, hidden=True, expose_value=False, help=f"Former spelling of {now}.")
        self.now = now

    def add_to_parser(self, parser: Any, ctx: click.Context) -> None:
        option = copy.copy(next(param for param in ctx.command.params if self.now in param.opts))
        option.opts = self.opts
        option.add_to_parser(parser, ctx)


def former_option(spelling: str, *, now: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Add the old name `spelling` as an alias for an option. `now` is the option's current name."""
    return click.option(spelling, cls=_FormerOption, now=now)


def former_command(group: click.Group, name: str, command: click.Command) -> None:
    """Make `group` accept `name` as an alias for a command that has moved."""
    moved = copy.copy(command)
    moved.hidden = True
    group.add_command(moved, name)
