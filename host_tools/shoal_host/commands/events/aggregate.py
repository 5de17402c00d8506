"""`shoal aggregate`: combines the events of a stream into one state."""

from __future__ import annotations

from typing import Literal

import click

from shoal.types import MAX_VERSION, AggregateResult
from shoal_host.arguments.options import NAME, Target, examples, target_options, with_store
from shoal_host.arguments.times import When
from shoal_host.terminal.exits import visible
from shoal_host.terminal.output import note, print_json, print_table, value_text


@click.command(
    epilog=examples(
        "shoal aggregate board-kitchen",
        "shoal aggregate account-7 --at 41",
        "shoal aggregate account-7 --until yesterday",
        "shoal aggregate account-7 --tagged --json",
    )
)
@click.argument("stream_id", metavar="STREAM", type=NAME)
@click.option("--at", type=click.IntRange(0, MAX_VERSION), metavar="VERSION", help="Fold up to this version.")
@click.option(
    "--until",
    type=When("until"),
    metavar="TIME",
    help="Fold the events that had happened by this time: yesterday, 2h, '2026-12-12 18:00'.",
)
@click.option(
    "--fold",
    type=click.Choice(("left", "right")),
    default="left",
    show_default=True,
    help="left folds from oldest to newest, right from newest to oldest.",
)
@click.option(
    "--tagged", is_flag=True, help='Show each field with its operator: {"$sum": n}, {"$overwrite": v}.'
)
@target_options
def aggregate(
    target: Target,
    stream_id: str,
    *,
    at: int | None,
    until: int | None,
    fold: Literal["left", "right"],
    tagged: bool,
    as_json: bool,
) -> None:
    """Fold the data of STREAM's events into one state, starting from its latest snapshot.

    A field written as {"$sum": n} is added up exactly. Any other field replaces its earlier value.

    With --json it prints one document: {"version", "state"}.
    """
    if at is not None and until is not None:
        raise click.UsageError("pass --at or --until, not both")
    result: AggregateResult = with_store(
        target,
        lambda store: store.aggregate(
            stream_id, finalize=not tagged, fold=fold, at=at, until=until, exact=True
        ),
    )
    if not result.state:
        note(
            f"the state is empty: no event of {visible(stream_id)} up to version {result.version} has data with fields"
        )
    if as_json:
        print_json(result)
        return
    rows = [(key, value_text(value)) for key, value in sorted(result.state.items())]
    print_table(("field", "value"), rows)
    note(f"{visible(stream_id)} at version {result.version}")
