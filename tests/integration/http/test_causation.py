"""Tests for the output formats of a causation graph, in the HTTP API, the sync client and `shoal trace`."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from click.testing import CliRunner

import shoal.sync
from shoal_host.group import main
from tests.support.fixtures.http_node import HttpNode, running_node

HOSTILE = '"] --> x["`<b>&lt;#35;%%{init}%% direction LR \x1b[2J\n\u202e\\'


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[HttpNode]:
    async with running_node(tmp_path) as running:
        for stream, kind, event_id, cause in (
            ("s", "root", "a", None),
            ("s", "left", "b", "a"),
            ("s", HOSTILE, "c", "a"),
            ("s", "leaf", "d", "b"),
            ("s", "loop", "e", "e"),
            ("other", "twin", "d", None),
        ):
            event = {"event_type": kind, "data": 1, "event_id": event_id, "metadata": {"causation_id": cause}}
            assert (await running.append(stream, event)).status == 201
        yield running


async def trace(node: HttpNode, *arguments: str):
    return await asyncio.to_thread(CliRunner().invoke, main, ["trace", "--url", node.url, *arguments])


async def test_names_remain_text_in_diagrams(node: HttpNode) -> None:
    mermaid = await node.call("GET", "/v1/events/b/graph?format=mermaid")
    assert mermaid.headers["Content-Type"] == "text/plain; charset=utf-8"
    _, *lines = mermaid.body.decode().splitlines()
    assert [bool(re.fullmatch(r'  e\d\["([-\w ]|#\d+;|<br>)+"\]', line)) for line in lines[:4]] == [True] * 4
    assert lines[4:] == ["  e1 --> e2", "  e1 --> e3", "  e2 --> e4"]
    assert "direction LR" not in lines[2]
    dot = (await node.call("GET", "/v1/stores/main/events/b/graph?format=dot")).body.decode()
    assert re.sub(r'"([^"\\]|\\.)*"', "Q", dot).splitlines()[3:] == [
        *["  Q [label=Q];"] * 4,
        *["  Q -> Q;"] * 3,
        "}",
    ]
    assert (await trace(node, "b", "--format", "dot")).stdout == dot
    assert (await node.call("GET", "/v1/events/b/graph", headers={"Accept": "text/plain"})).status == 406


async def test_trace_prints_a_tree_and_says_what_is_unclear(node: HttpNode) -> None:
    lines = re.sub(r"  \d{4}-[-\d :.]+\d", "", (await trace(node, "b")).stdout).splitlines()
    assert lines[:3] == ["root  s@0  a", "├─ left  s@1  b  <- this event", "│  └─ leaf  s@3  d"]
    assert (len(lines), lines[3][:4], lines[3].isprintable()) == (4, '└─ "', True)
    cycle = await trace(node, "e")
    assert cycle.stdout.endswith("└─ cycle: back to e\n")
    assert "form a cycle" in cycle.stderr
    assert "size limit" in (await trace(node, "a", "--count", "2")).stderr
    assert "--stream, such as: s, other" in (await trace(node, "d")).stderr
    assert json.loads((await trace(node, "d", "--stream", "s", "--json")).stdout)["root"] == "a"


async def test_blocking_calls_return_the_same_chain(node: HttpNode) -> None:
    def chain() -> list[str]:
        with shoal.sync.connect(node.url) as store:
            return [event.event_id for event in store.causation.get_chain("d", "s")]

    events = (await node.call("GET", "/v1/events/d/chain?stream=s")).json["events"]
    assert await asyncio.to_thread(chain) == [event["event_id"] for event in events] == ["a", "b", "d"]


async def test_large_events_truncate_a_response(tmp_path: Path) -> None:
    async with running_node(tmp_path, {"limits.page_bytes": 100_000}) as node:
        for n in range(4):
            metadata = {"causation_id": str(n - 1), "correlation_id": "c"}
            await node.append(
                "s", {"event_type": "t", "data": "x" * 60_000, "event_id": str(n), "metadata": metadata}
            )
        for path, key in (
            ("events/3/chain", "events"),
            ("events/0/graph", "nodes"),
            ("correlations/c", "events"),
        ):
            found = (await node.call("GET", f"/v1/{path}")).json
            assert (len(found[key]), found["truncated"]) == (2, True)
