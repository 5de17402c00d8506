"""`shoal trace`: shows the causes and effects of an event as a tree or a diagram."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Iterator
from typing import Final

import click
import msgspec

from shoal.errors import Ambiguous
from shoal.model.event_json import event_fields
from shoal.store.api import Store
from shoal.store.common.causation_diagrams import notes, to_dot, to_mermaid
from shoal.store.common.causation_walk import MAX_EVENTS, Graph, TracedEvent
from shoal_host.arguments.options import NAME, Target, examples, target_options, with_store
from shoal_host.terminal.exits import Failure, visible
from shoal_host.terminal.output import local_time, note, print_json, print_verbatim

INDENTED_LEVELS: Final = 20
"""Deeper events are not indented further. They show their depth as a number."""


@click.command(
    epilog=examples(
        "shoal trace order-7-paid",
        "shoal trace 41 --stream orders --json",
        "shoal trace order-7-paid --format dot | dot -Tsvg > order.svg",
    )
)
@click.argument("event_id", metavar="EVENT_ID", type=NAME)
@click.option(
    "--stream", "stream_id", type=NAME, help="The event's stream, if EVENT_ID occurs in several streams."
)
@click.option(
    "--format",
    "form",
    type=click.Choice(("tree", "json", "dot", "mermaid")),
    help="Print a tree (the default), JSON, or a diagram for Graphviz or Mermaid.",
)
@click.option(
    "--count",
    "limit",
    type=click.IntRange(1, MAX_EVENTS),
    help=f"Maximum number of events.  [default: all, but {MAX_EVENTS:,} on a terminal]",
)
@target_options
def trace(
    target: Target,
    event_id: str,
    *,
    stream_id: str | None,
    form: str | None,
    limit: int | None,
    as_json: bool,
) -> None:
    """Show what caused an event, and what it caused.

    The tree begins at the root cause, and follows the metadata key causation_id. If EVENT_ID matches no event, it is
    treated as a correlation id.

    With --json it prints one document: {"nodes", "edges", "root", "cycle", "truncated", "missing_cause"}.
    """
    if as_json and form not in (None, "json"):
        raise click.UsageError(f"--json and --format {form} exclude each other")

    async def read(store: Store) -> Graph:
        try:
            return await store.causation.build_graph(event_id, stream_id, limit=limit or MAX_EVENTS)
        except Ambiguous as error:
            streams = ", ".join(visible(each["stream_id"]) for each in error.facts["candidates"][:10])
            detail = (
                f"several streams have an event with this id; choose one with --stream, such as: {streams}"
            )
            raise Ambiguous(detail, **error.facts) from error

    graph = with_store(target, read)
    if graph.truncated and limit is None and not sys.stdout.isatty():
        raise Failure(
            f"the graph is too large for one response: pass --count {MAX_EVENTS} to get the part around the event"
        )
    if as_json or form == "json":
        nodes = [event_fields(event) | {"ambiguous": event.ambiguous} for event in graph.nodes]
        print_json(msgspec.structs.asdict(graph) | {"nodes": nodes})
    elif form in ("dot", "mermaid"):
        print_verbatim(to_dot(graph) if form == "dot" else to_mermaid(graph))
    else:
        for line in _tree(graph, event_id, stream_id):
            click.echo(line)
    for sentence in notes(graph):
        note(sentence)


def _tree(graph: Graph, event_id: str, stream_id: str | None) -> Iterator[str]:
    """Yield a line for each event, below its cause. An edge that closes a cycle gets a line of its own."""
    events = {event.position: event for event in graph.nodes}
    causes = {edge.effect_position: edge.cause_position for edge in graph.edges}
    effects = defaultdict(list)
    for effect, cause in sorted(causes.items()):
        effects[cause].append(effect)
    shown: set[int] = set()
    for first in events:
        # Each entry has an event's position, the prefix of its own line, the indent of its effects, and its depth.
        waiting = [] if first in shown else [(_top(first, causes), "", "", 0)]
        while waiting:
            position, branch, indent, depth = waiting.pop()
            event = events[position]
            if position in shown:
                yield f"{branch}cycle: back to {visible(event.event_id)}"
                continue
            shown.add(position)
            asked = event.event_id == event_id and stream_id in (None, event.stream_id)
            yield branch + _line(event, depth) + ("  <- this event" if asked else "")
            for effect in reversed(effects[position]):
                own, below = ("└─ ", "   ") if effect == effects[position][-1] else ("├─ ", "│  ")
                waiting.append((effect, indent + own, indent + below * (depth < INDENTED_LEVELS), depth + 1))


def _top(position: int, causes: dict[int, int]) -> int:
    """Follow causes from `position`, and return the root cause. In a cycle, return the first position that repeats."""
    seen = set()
    while position in causes and position not in seen:
        seen.add(position)
        position = causes[position]
    return position


def _line(event: TracedEvent, depth: int) -> str:
    parts = [
        visible(event.event_type),
        f"{visible(event.stream_id)}@{event.version}",
        visible(event.event_id),
    ]
    parts.append(local_time(event.clock_us))
    if event.lost:
        parts.append("(lost to damage: it may have been a part of this)")
    if event.ambiguous:
        parts.append("(ambiguous: other streams have this id)")
    if depth > INDENTED_LEVELS:
        parts.append(f"(depth {depth})")
    return "  ".join(parts)
