"""Directed graphs of causes and effects.

A graph is a list of node ids and a list of (cause, effect) edges. A repeated node counts once, and an edge with an
unknown end is ignored. No function uses recursion, and all of them end on a graph with cycles.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from dataclasses import dataclass
from typing import TypeVar

from shoal.accel import native

Id = TypeVar("Id", bound=Hashable)

# Graphviz refuses a NUL, and copies other control characters into SVG, where they are invalid.
_DOT_ESCAPES = {code: f"\\\\x{code:02x}" for code in (*range(32), 127)} | {34: '\\"', 92: "\\\\", 10: "\\n"}


class CycleDetected(ValueError):
    """The graph has a cycle, so it has no topological order."""


@dataclass(frozen=True, slots=True)
class GraphStats:
    """The size of a graph.

    A node's depth is its distance in edges from the nearest root; `max_depth` is the largest.
    """

    node_count: int
    edge_count: int
    root_count: int
    leaf_count: int
    max_depth: int


def is_native() -> bool:
    """Return whether the C extension sorts graphs and finds cycles."""
    return native.load(native.EXTENSION) is not None


def implementation() -> native.Implementation:
    """Return the name of the implementation in use: native or pure Python."""
    return native.name(is_native())


def build_edges(events: Iterable[tuple[Id, Id | None]]) -> list[tuple[Id, Id]]:
    """Return a (cause id, event id) edge for each event whose cause is also in `events`."""
    pairs = list(events)
    known = {event for event, _ in pairs}
    return [(cause, event) for event, cause in pairs if cause is not None and cause in known]


def find_roots(nodes: Iterable[Id], edges: Iterable[tuple[Id, Id]]) -> list[Id]:
    """Return the graph nodes that have no incoming edge, in the order of `nodes`."""
    return _roots(_effects(nodes, edges))


def find_leaves(nodes: Iterable[Id], edges: Iterable[tuple[Id, Id]]) -> list[Id]:
    """Return the nodes that have no outgoing edge, in the order of `nodes`."""
    return [node for node, effects in _effects(nodes, edges).items() if not effects]


def topo_sort(nodes: Iterable[Id], edges: Iterable[tuple[Id, Id]]) -> list[Id]:
    """The nodes with every cause before its effects, roots first. Raises CycleDetected."""
    order = _sorted(nodes, edges)
    if order is None:
        raise CycleDetected("the graph has a cycle, so it has no topological order")
    return order


def has_cycle(nodes: Iterable[Id], edges: Iterable[tuple[Id, Id]]) -> bool:
    """Return whether some node is its own direct or indirect cause."""
    return _sorted(nodes, edges) is None


def graph_stats(nodes: Iterable[Id], edges: Iterable[tuple[Id, Id]]) -> GraphStats:
    """Count the nodes, edges, roots and leaves, and measure the depth."""
    effects = _effects(nodes, edges)
    roots = _roots(effects)
    degrees = [len(each) for each in effects.values()]
    depth = max(_depths(effects, roots).values(), default=0)
    return GraphStats(len(effects), sum(degrees), len(roots), degrees.count(0), depth)


def has_path(nodes: Iterable[Id], edges: Iterable[tuple[Id, Id]], start: Id, end: Id) -> bool:
    """Return whether edges lead from `start` to `end`. Every node of the graph has a path to itself."""
    return end in _depths(_effects(nodes, edges), [start])


def get_descendants(nodes: Iterable[Id], edges: Iterable[tuple[Id, Id]], node: Id) -> list[Id]:
    """Return the graph nodes reachable from `node`, nearest first, without duplicates or `node` itself."""
    return list(_depths(_effects(nodes, edges), [node]))[1:]


def get_ancestors(nodes: Iterable[Id], edges: Iterable[tuple[Id, Id]], node: Id) -> list[Id]:
    """Return the graph nodes that lead to `node`, nearest first, without duplicates or `node` itself."""
    return get_descendants(nodes, ((effect, cause) for cause, effect in edges), node)


def to_dot(nodes: Iterable[tuple[Id, str, str]], edges: Iterable[tuple[Id, Id]]) -> str:
    """The graph of (id, type, label) nodes in Graphviz's language. Each box shows the type above the label."""
    return to_dot_simple(((node, f"{kind}\n{label}") for node, kind, label in nodes), edges)


def to_dot_simple(nodes: Iterable[tuple[Id, str]], edges: Iterable[tuple[Id, Id]]) -> str:
    """The graph of (id, label) nodes in Graphviz's language, as rounded boxes from top to bottom."""
    labels = dict(nodes)
    lines = ["digraph causation {", "  rankdir=TB;", "  node [shape=box, style=rounded];"]
    # Escape `&`, because Graphviz decodes HTML entities in labels.
    lines += (
        f"  {_quoted(node)} [label={_quoted(label.replace('&', '&amp;'))}];" for node, label in labels.items()
    )
    lines += (f"  {_quoted(a)} -> {_quoted(b)};" for a, b in edges if a in labels and b in labels)
    return "\n".join([*lines, "}\n"])


def _quoted(value: object) -> str:
    return f'"{str(value).translate(_DOT_ESCAPES)}"'


def _effects(nodes: Iterable[Id], edges: Iterable[tuple[Id, Id]]) -> dict[Id, list[Id]]:
    effects: dict[Id, list[Id]] = {node: [] for node in nodes}
    for cause, effect in edges:
        if cause in effects and effect in effects:
            effects[cause].append(effect)
    return effects


def _roots(effects: dict[Id, list[Id]]) -> list[Id]:
    caused = {effect for each in effects.values() for effect in each}
    return [node for node in effects if node not in caused]


def _depths(effects: dict[Id, list[Id]], starts: list[Id]) -> dict[Id, int]:
    """The distance of each reachable node from the nearest of `starts`, in breadth-first order."""
    depths = {start: 0 for start in starts if start in effects}
    queue = list(depths)
    for node in queue:
        for effect in effects[node]:
            if effect not in depths:
                depths[effect] = depths[node] + 1
                queue.append(effect)
    return depths


def _sorted(nodes: Iterable[Id], edges: Iterable[tuple[Id, Id]]) -> list[Id] | None:
    """Sort with Kahn's algorithm. Returns None if the graph has a cycle."""
    if extension := native.load(native.EXTENSION):
        found: list[Id] | None = extension.topo_sort(nodes, edges)
        return found
    effects = _effects(nodes, edges)
    causes = dict.fromkeys(effects, 0)
    for each in effects.values():
        for effect in each:
            causes[effect] += 1
    order = [node for node, count in causes.items() if count == 0]
    for node in order:
        for effect in effects[node]:
            causes[effect] -= 1
            if causes[effect] == 0:
                order.append(effect)
    return order if len(order) == len(effects) else None
