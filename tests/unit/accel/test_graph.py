"""Graphs of causes and effects."""

from __future__ import annotations

import json
import shutil
import subprocess

import pytest

from shoal.accel import graph
from tests.support.accel import both

NODES = ["d", "c", "b", "a", "alone"]
EDGES = [("a", "b"), ("a", "c"), ("b", "d"), ("c", "d"), ("unknown", "a"), ("d", "unknown")]


def test_edges_need_a_known_cause() -> None:
    assert graph.build_edges([("b", "a"), ("a", None), ("c", "unknown")]) == [("a", "b")]


def test_a_diamond_has_one_root_and_one_leaf_and_names_each_relative_once() -> None:
    assert graph.find_roots(NODES, EDGES) == ["a", "alone"]
    assert graph.find_leaves(NODES, EDGES) == ["d", "alone"]
    assert both(graph.topo_sort, NODES, EDGES) == ["a", "alone", "b", "c", "d"]
    assert graph.get_ancestors(NODES, EDGES, "d") == ["b", "c", "a"]
    assert graph.get_descendants(NODES, EDGES, "a") == ["b", "c", "d"]
    assert graph.get_descendants(NODES, EDGES, "unknown") == []
    assert graph.graph_stats(NODES, EDGES) == graph.GraphStats(5, 4, 2, 2, 2)
    assert graph.graph_stats([], []) == graph.GraphStats(0, 0, 0, 0, 0)
    assert [graph.has_path(NODES, EDGES, *ends) for ends in ("ad", "da", "aa", "xx")] == [
        True,
        False,
        True,
        False,
    ]


def test_a_cycle_is_reported_and_not_followed() -> None:
    edges = [*EDGES, ("d", "b")]
    assert both(graph.topo_sort, NODES, edges) is graph.CycleDetected
    assert graph.get_descendants(NODES, edges, "b") == ["d"]
    assert graph.graph_stats(NODES, edges).max_depth == 2


def test_a_long_chain_needs_no_recursion() -> None:
    nodes = range(5_000)
    edges = [(node, node + 1) for node in nodes]
    assert both(graph.topo_sort, nodes[::-1], edges) == list(nodes)
    assert graph.graph_stats(nodes, edges).max_depth == 4_999


def test_an_edge_must_be_a_pair() -> None:
    assert both(graph.topo_sort, "ab", ["abc"]) is ValueError


@pytest.mark.skipif(shutil.which("dot") is None, reason="Graphviz is not installed")
def test_graphviz_shows_any_id_and_label_as_it_is() -> None:
    names = ["node", 'a" -> "b', "ends\\", "\\N", "&lt;", "a.b/é"]
    text = graph.to_dot(
        [(name, "type", name) for name in [*names, "\0"]], [(names[1], names[2]), ("node", "x")]
    )
    drawn = json.loads(
        subprocess.run(["dot", "-Tjson"], input=text.encode(), capture_output=True, check=True).stdout
    )
    shown = [[step["text"] for step in node["_ldraw_"] if "text" in step] for node in drawn["objects"]]
    assert shown == [["type", name] for name in [*names, "\\x00"]]
    assert [(edge["tail"], edge["head"]) for edge in drawn["edges"]] == [(1, 2)]
