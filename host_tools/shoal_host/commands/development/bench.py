"""`shoal bench`: passes its arguments on to the benchmark in `shoal_host.bench`."""

from __future__ import annotations

import click

from shoal_host.arguments.options import examples
from shoal_host.arguments.repeats import refuse_repeats


@click.command(
    context_settings={"ignore_unknown_options": True, "allow_extra_args": True, "help_option_names": []},
    short_help="Measure this machine, and compare shoal with other stores.",
    epilog=examples("shoal bench", "shoal bench --json"),
)
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def bench(arguments: tuple[str, ...]) -> None:
    """Measure shoal on this machine's disk, compared with raw SQLite and other stores."""
    from shoal_host.bench.__main__ import bench as measure

    here = click.get_current_context()
    refuse_repeats(measure, "bench", arguments, here.find_root())
    with measure.make_context("bench", list(arguments), here.parent) as inner:
        here.exit(measure.invoke(inner))
