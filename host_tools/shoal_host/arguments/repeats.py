"""Refuses an option that takes one value and is given twice. Click would silently use the last value."""

from __future__ import annotations

from collections.abc import Sequence

import click


def refuse_repeats(
    command: click.Command, name: str | None, args: Sequence[str], parent: click.Context
) -> None:
    """Raise UsageError if `args` repeat such an option of `command`, or of the subcommand that they name."""
    # This parse is lenient and converts no value. The real one follows, and reports all other mistakes.
    ctx = click.Context(command, parent, name, resilient_parsing=True, **command.context_settings)
    _, rest, given = command.make_parser(ctx).parse_args([*args])
    seen = set()
    for option in given:
        if isinstance(option, click.Option) and not (option.multiple or option.is_flag or option.count):
            if option.name in seen:
                raise click.UsageError(
                    f"{' or '.join(option.opts)} takes one value, so give it only once", ctx
                )
            seen.add(option.name)
    if isinstance(command, click.Group) and rest and (inner := command.get_command(ctx, rest[0])) is not None:
        refuse_repeats(inner, rest[0], rest[1:], ctx)
