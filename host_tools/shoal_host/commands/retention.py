"""`shoal retention`: what is removed by itself."""

from __future__ import annotations

import click

from shoal.types import MAX_VERSION, RetentionPlan, RetentionPolicy
from shoal_host.amounts import DURATIONS_MS, SIZES_BYTES, Amount
from shoal_host.exits import visible
from shoal_host.options import NAME, Target, target_options, with_store
from shoal_host.output import note, print_json, print_table
from shoal_host.reading_line import human_bytes


@click.group()
def retention() -> None:
    """Remove old events automatically, so that the disk does not fill up."""


@retention.command(
    "set",
    epilog="""\b
Examples:
  shoal retention set 'board-*' --max-age 90d --max-bytes 2G
  shoal retention set 'log-*' --max-count 100000
""",
)
@click.argument("pattern", metavar="PATTERN", type=NAME)
@click.option(
    "--max-age", type=Amount("age", DURATIONS_MS, "90d"), help="How old events may be: 12h, 90d, 2y."
)
@click.option("--max-count", type=click.IntRange(1, MAX_VERSION), help="How many events a stream may have.")
@click.option(
    "--max-bytes", type=Amount("size", SIZES_BYTES, "2G"), help="How much disk space they may take: 500M, 2G."
)
@click.option("--name", type=NAME, help="Name of the policy; by default its pattern.")
@target_options
def set_(
    target: Target,
    pattern: str,
    *,
    max_age: int | None,
    max_count: int | None,
    max_bytes: int | None,
    name: str | None,
    as_json: bool,
) -> None:
    """Keep only the latest events of streams that match PATTERN.

    In PATTERN `*` stands for any characters and `?` for one.

    The limits apply to each stream separately, and its last event always stays. The command shows what will be
    removed, and removal begins within seconds. --max-age applies only after the board's clock has been
    synchronised for 24 hours, so give --max-bytes too for boards without a network.
    """
    if max_age is None and max_count is None and max_bytes is None:
        raise click.UsageError("say what may stay: --max-age, --max-count or --max-bytes")
    plan: RetentionPlan = with_store(
        target,
        lambda store: store.retention.set(
            pattern, name=name, max_age_ms=max_age, max_count=max_count, max_bytes=max_bytes
        ),
    )
    if as_json:
        print_json(plan)
        return
    click.echo(f"removes {plan.events:,} events of {plan.streams:,} streams now ({human_bytes(plan.bytes)})")
    if plan.max_age_ms is not None and not plan.age_counts:
        note("age does not count yet: the board's clock has to be synchronised for 24 hours")


@retention.command(
    "list",
    epilog="""\b
Example:
  shoal retention list
""",
)
@target_options
def list_(target: Target, *, as_json: bool) -> None:
    """List the policies of the store."""
    found: list[RetentionPolicy] = with_store(target, lambda store: store.retention.list())
    if as_json:
        print_json({"policies": found})
        return
    rows = [
        (
            visible(each.name),
            visible(each.pattern),
            "" if each.max_age_ms is None else f"{each.max_age_ms / DURATIONS_MS['d']:g} days",
            "" if each.max_count is None else f"{each.max_count:,}",
            "" if each.max_bytes is None else human_bytes(each.max_bytes),
        )
        for each in found
    ]
    print_table(("name", "streams", "age", "events", "size"), rows)


@retention.command(
    epilog="""\b
Example:
  shoal retention remove 'board-*'
"""
)
@click.argument("name", metavar="NAME", type=NAME)
@target_options
def remove(target: Target, name: str, *, as_json: bool) -> None:
    """Remove the policy NAME: its streams keep their events from now on."""
    with_store(target, lambda store: store.retention.remove(name))
    if as_json:
        print_json({"name": name, "removed": True})
    else:
        click.echo(f"removed {visible(name)}")
