"""Writes a causation graph for Graphviz or Mermaid. Text from events is escaped, so it cannot act as syntax."""

from __future__ import annotations

import re
from typing import Final

from shoal.accel.graph import to_dot_simple
from shoal.base.text import escape_controls
from shoal.store.common.causation_walk import Graph, TracedEvent

_MERMAID_SYNTAX: Final = re.compile(r"[^A-Za-z0-9 ,\-\u00a0-\U0010ffff]|(?<=direction)\s")
"""Matches the characters that Mermaid may read as syntax, HTML or Markdown.

The space after `direction` is included, because Mermaid obeys `direction TB` even inside a quoted label.
"""


def notes(graph: Graph) -> list[str]:
    """Return a sentence for each problem in the graph: a cycle, truncation or a missing cause."""
    cases = {
        "The causes form a cycle, which was not followed.": graph.cycle,
        "The graph reached its size limit, so some events are not shown.": graph.truncated,
        "A causation id matches no readable event.": graph.missing_cause is not None,
    }
    return [sentence for sentence, applies in cases.items() if applies]


def _label(event: TracedEvent) -> list[str]:
    lines = [event.event_type, f"{event.stream_id}@{event.version}", event.event_id]
    return [*map(escape_controls, lines), *(["ambiguous"] if event.ambiguous else [])]


def to_dot(graph: Graph) -> str:
    """Return the graph in the DOT language.

    Nodes are named by event id. If any id is duplicated or unprintable, all nodes are named by position.
    """
    names = {event.position: event.event_id for event in graph.nodes}
    if len(set(names.values())) < len(names) or not all(name.isprintable() for name in names.values()):
        names = {position: str(position) for position in names}
    text = to_dot_simple(
        [(names[event.position], "\n".join(_label(event))) for event in graph.nodes],
        [(names[edge.cause_position], names[edge.effect_position]) for edge in graph.edges],
    )
    caption = " ".join(notes(graph))
    return text.removesuffix("}\n") + f'  label="{caption}";\n}}\n' if caption else text


def to_mermaid(graph: Graph) -> str:
    """Return the graph as a Mermaid flowchart."""
    lines = ["flowchart TD"]
    for event in graph.nodes:
        label = "<br>".join(_MERMAID_SYNTAX.sub(lambda c: f"#{ord(c[0])};", line) for line in _label(event))
        lines.append(f'  e{event.position}["{label}"]')
    lines += (f"  e{edge.cause_position} --> e{edge.effect_position}" for edge in graph.edges)
    lines += (f'  note{number}>"{sentence}"]' for number, sentence in enumerate(notes(graph)))
    return "\n".join(lines) + "\n"
