"""The options of `shoal bench`."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

import click

from shoal.base.portable.machine import require_linux
from shoal_host.arguments.options import json_option
from shoal_host.bench import run
from shoal_host.bench.catalogue import CLUSTER, HEADLINE, ON_REQUEST, SCENARIOS

_NAMES = list(SCENARIOS)


@click.command(
    context_settings={"help_option_names": ["-h", "--help"]},
    epilog="""\b
Examples:
  shoal bench --quick
  shoal bench --only append-1 --only http
  shoal bench --cluster
  shoal bench --json > figures.json
""",
)
@json_option
@click.option(
    "--quick", is_flag=True, help="Finish in a few minutes, with smaller stores and shorter measurements."
)
@click.option(
    "--only",
    multiple=True,
    metavar="NAME",
    type=click.Choice(_NAMES),
    help="Run only this scenario. Repeatable.",
)
@click.option("--cluster", is_flag=True, help="Run only the three-node scenarios, with etcd and NATS.")
@click.option("--headline", is_flag=True, help="Run only the main comparisons of speed.")
@click.option(
    "--release",
    type=click.Path(file_okay=False, exists=True, path_type=Path),
    help="A directory with the package `shoal` of an earlier release, to compare with.",
)
@click.option("--list", "as_list", is_flag=True, help="List the scenarios.")
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False, exists=True, path_type=Path),
    help="A directory on the disk to measure. Default: the current directory.",
)
def bench(
    *,
    as_json: bool,
    quick: bool,
    only: tuple[str, ...],
    cluster: bool,
    headline: bool,
    as_list: bool,
    **places: Path | None,
) -> int:
    """Measure shoal on this machine's disk, compared with fdatasync, raw SQLite and other stores.

    In every store, each append is durable before it is acknowledged. Progress goes to stderr. The exit code is 0 if
    everything was measured, and 1 otherwise.
    """
    if as_list:
        for scenario in SCENARIOS.values():
            note = " (not in the default run)" if scenario.name in ON_REQUEST else ""
            click.echo(f"{scenario.name:26}{scenario.about}{note}")
        return 0
    require_linux("`shoal bench`")
    wanted = (*only, *(CLUSTER if cluster else ()), *(HEADLINE if headline else ()))
    return run(json=as_json, quick=quick, only=wanted, **places)


def main(arguments: Sequence[str]) -> int:
    """Run the command and return its exit code. Raises click.UsageError."""
    code: int = bench.main(list(arguments), prog_name="shoal bench", standalone_mode=False)
    return code


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except click.ClickException as error:
        error.show()
        sys.exit(error.exit_code)
