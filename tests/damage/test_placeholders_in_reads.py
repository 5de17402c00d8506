"""Tests that every read gets the placeholders of the lost events that it could have matched, and no others."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path
from typing import Any

import cbor2
import pytest

import shoal
from shoal.errors import InvalidRequest
from shoal.model.reads.query import scoped
from shoal.store.api import Store
from shoal.store.common.pages import following
from shoal.types import CaughtUp, Event, EventFilter, NewEvent, Query, QueryItem
from tests.support.fixtures.http_node import HttpNode, running_node
from tests.support.fixtures.nodes import opened, small
from tests.support.placeholders import Planned, time_at, with_gaps

LOST = {11: "a", 13: "a", 1_100: "b", 1_101: "$lost", 1_103: "$other"}
"""The stream of each lost position."""
OF_USERS = [11, 13, 1_100, 1_101]
IMITATION, RARE, LAST = 21, 15, 3_200


def planned(position: int) -> Planned:
    if position in LOST:
        return LOST[position], None
    if position == IMITATION:
        return "a", NewEvent("$lost", {"lost": True}, {"lost": True})
    if position == RARE:
        return "a", NewEvent("rare", {"n": -1}, {"correlation_id": "c"}, ["red"], "rare-1")
    return "a" if position % 2 else "b", NewEvent("t", {"n": position})


@pytest.fixture
async def data_dir(tmp_path: Path) -> Path:
    return await with_gaps(tmp_path / "data", [*map(planned, range(1, LAST + 1))])


@pytest.fixture
async def node(data_dir: Path) -> AsyncIterator[HttpNode]:
    async with running_node(data_dir) as running:
        yield running


def positions(events: list[Event]) -> list[int]:
    assert [event.lost for event in events] == [event.position in LOST for event in events]
    return [event.position for event in events]


async def paged(store: Store, selection: EventFilter, count: int, direction: Any) -> list[int]:
    found: list[Event] = []
    after = None
    while True:
        page = await store.streams.read_events(selection, after, count, direction)
        assert len(page.events) <= count
        found += page.events
        if (after := following(page, direction)) is None:
            return positions(found)


async def tailed(store: Store, selection: EventFilter, stream_id: str | None = None) -> list[int]:
    found: list[Event] = []
    async with aclosing(store.streams.tail(selection, 0, stream_id)) as items:  # type: ignore[type-var]
        async for item in items:
            if isinstance(item, CaughtUp):
                break
            found.append(item)
    return positions(found)


SELECTED = [
    (EventFilter(types=("rare",)), [*OF_USERS, RARE]),
    (EventFilter(types=("never",)), OF_USERS),
    (EventFilter(types=("never",), system=True), [*LOST]),
    (EventFilter(types=("$lost",)), [*OF_USERS, IMITATION]),
    (EventFilter(tags=("red", "blue")), [*OF_USERS, RARE]),
    (EventFilter(tags=("red", "blue"), tags_match="all"), OF_USERS),
    (EventFilter(types=("never",), stream_pattern="b*"), [1_100, 1_101]),
    (EventFilter(stream_pattern="unknown-*"), [1_101]),
    (EventFilter(since=time_at(LAST - 1)), [*OF_USERS, LAST - 1, LAST]),
]


@pytest.mark.slow
async def test_reads_of_all_streams_get_the_placeholders_with_any_page_size(store: Store) -> None:
    for selection, expected in [*SELECTED, (EventFilter(until=time_at(2)), [1, 2, *OF_USERS])]:
        for count in (1, 2, 100):
            assert await paged(store, selection, count, "forward") == sorted(expected), selection
            assert await paged(store, selection, count, "backward") == sorted(expected)[::-1], selection
    everything = await paged(store, EventFilter(), 1_000, "forward")
    assert everything == [at for at in range(1, LAST + 1) if at != 1_103]


@pytest.mark.slow
async def test_queries_and_tails_get_the_placeholders(store: Store) -> None:
    query = Query((QueryItem(("rare",), ("red",)), QueryItem(tags=("blue",))))
    assert positions((await store.streams.query(query)).events) == sorted([*OF_USERS, RARE])
    for selection, expected in [*SELECTED, (EventFilter(query=query), [*OF_USERS, RARE])]:
        assert await tailed(store, selection) == sorted(expected), selection
    assert await tailed(store, EventFilter(types=("rare",)), "a") == [11, 13, RARE]
    assert await tailed(store, EventFilter(since=time_at(LAST)), "b") == [1_100, LAST]


@pytest.mark.slow
async def test_a_read_of_a_stream_by_time_gets_the_placeholders_of_its_versions(store: Store) -> None:
    read = store.streams.read
    for count in (1, 2, 3):
        assert positions(await read("a", None, count, since=time_at(LAST - 1))) == [11, 13, LAST - 1][:count]
        assert positions(await read("a", None, count, "backward", until=time_at(1))) == [13, 11, 1][:count]
    assert positions(await read("a", 6, None, since=time_at(LAST - 1))) == [13, LAST - 1]
    assert positions(await read("a", 5, None, "backward", until=time_at(1))) == [11, 1]


@pytest.mark.slow
async def test_a_time_in_seconds_is_still_refused(store: Store) -> None:
    with pytest.raises(InvalidRequest, match="looks like seconds"):
        await store.streams.read_all(since=1_800_000_000)


@pytest.mark.slow
async def test_a_token_for_some_streams_gets_no_placeholder_of_another(data_dir: Path) -> None:
    async with opened(small(data_dir)) as embedded:
        for selection in (EventFilter(types=("never",)), EventFilter(since=time_at(LAST + 1), system=True)):
            found = await paged(embedded.store("main"), scoped(selection, ("b",)), 10, "forward")
            assert found == [1_100, 1_101]
        related = await embedded.store("main").causation.within(("b",)).get_correlated("c")
        assert positions(related) == [1_100, 1_101]


@pytest.mark.slow
async def test_subscriptions_deliver_the_placeholders_and_move_past_them(store: Store) -> None:
    subscriptions = store.subscriptions
    definitions: list[tuple[Any, Any, list[int]]] = [
        ("event_type", "rare", [*OF_USERS, RARE]),
        ("tags", ["blue"], OF_USERS),
        ("event_payload", {"n": 4}, [4, *OF_USERS]),
        ("event_pattern", "unknown-*", [1_101]),
    ]
    for kind, selector, expected in definitions:
        await subscriptions.create(kind, selector, kind)
        assert (await subscriptions.stats(kind)).lag == len(expected)
        found: list[Event] = []
        while delivered := await subscriptions.pull(kind):
            found += delivered
            await subscriptions.ack_leases(kind, [event.lease for event in delivered])
        assert sorted(positions(found)) == sorted(expected)
        assert (await subscriptions.stats(kind)).lag == 0


@pytest.mark.slow
async def test_a_parked_placeholder_is_still_marked(store: Store) -> None:
    await store.subscriptions.create("tags", ["blue"], "s")
    (first,) = await store.subscriptions.pull("s", 1)
    await store.subscriptions.nack("s", [first.lease], "park")
    assert positions([*await store.subscriptions.parked("s")]) == [11]


@pytest.mark.slow
async def test_causation_shows_that_related_events_may_be_lost(store: Store) -> None:
    causation = store.causation
    assert positions(await causation.get_correlated("c")) == sorted([*LOST, RARE])
    assert positions(await causation.get_correlated("c", count=2)) == [11, 13]
    assert positions(await causation.get_effects("rare-1")) == [*LOST]
    graph = await causation.build_graph("rare-1")
    assert (positions([*graph.nodes]), graph.edges, graph.truncated) == (sorted([*LOST, RARE]), [], False)
    graph = await causation.build_graph("rare-1", limit=2)
    assert (positions([*graph.nodes]), graph.truncated) == ([11, RARE], True)


@pytest.mark.slow
async def test_the_placeholders_of_a_deleted_stream_are_gone(store: Store) -> None:
    await store.streams.delete("a")
    assert await paged(store, EventFilter(types=("never",)), 1, "forward") == [1_100, 1_101]


@pytest.mark.slow
async def test_every_format_marks_placeholders_and_nothing_else(node: HttpNode) -> None:
    async def get(path: str, media: str) -> bytes:
        return (await node.call("GET", path, headers={"Accept": media})).body

    path = "/v1/streams/a?from=5&limit=6"
    async with node.session.get(
        f"{node.url}/v1/streams/a?from=5", headers={"Accept": "text/event-stream"}
    ) as live:
        sent = []
        while len(sent) < 6:
            if (line := await live.content.readline()).startswith(b"data:"):
                sent.append(json.loads(line[5:]))
    in_json = json.loads(await get(path, "application/json"))["events"]
    in_cbor = cbor2.loads(await get(path, "application/cbor"))["events"]
    in_lines = [*map(json.loads, (await get(path, "application/x-ndjson")).splitlines()[:-1])]
    assert in_json == in_cbor == in_lines == sent
    assert [event.get("lost") for event in in_json] == [True, True, None, None, None, None]
    assert [in_json[0][name] for name in ("event_type", "data", "metadata", "metadata_content_type")] == [
        *("$lost", {}, {}, "application/json")
    ]
    assert in_json[-1]["event_type"] == "$lost"


@pytest.mark.slow
async def test_no_append_can_make_a_placeholder(node: HttpNode) -> None:
    event = {"event_type": "$lost", "data": {}}
    for more in ({"lost": True}, {"metadata_content_type": "lost"}, {"metadata_type": "lost"}):
        assert (await node.append("new", event | more)).status == 400
    assert (await node.append("%24lost", event)).status == 400
    assert (await node.append("new", event)).status == 201
    assert "lost" not in (await node.call("GET", "/v1/streams/new/0")).json


@pytest.mark.slow
async def test_series_and_searches_in_metadata_report_the_gap(node: HttpNode) -> None:
    await node.append("whole", {"event_type": "t", "data": {"n": 1}})
    for which, lost in (("stream=a", 2), ("stream=whole", None), ("type=t", 4), ("stream_pattern=b*", 2)):
        reply = await node.call("GET", f"/v1/series?field=n&{which}")
        assert (reply.status, reply.json.get("lost")) == (200, lost), reply.json
    for direction, step in (("forward", 1), ("backward", -1)):
        found = (await node.call("GET", f"/v1/related?correlation_id=c&direction={direction}")).json["events"]
        assert [event["position"] for event in found if event["position"] != 1_103][::step] == sorted(
            [*OF_USERS, RARE]
        )
    assert (await node.call("GET", "/v1/cluster/time")).json["events_ahead"] == []


async def test_latest_values_say_that_newer_ones_may_be_lost(tmp_path: Path) -> None:
    event = NewEvent("t", {"n": 1})
    await with_gaps(tmp_path, [("a", event), ("b", event), ("a", None)])
    async with running_node(tmp_path) as node:
        streams = (await node.call("GET", "/v1/latest")).json["streams"]
    assert [(each["stream_id"], each.get("lost"), len(each["fields"])) for each in streams] == [
        ("a", 1, 1),
        ("b", None, 1),
    ]


@pytest.mark.slow
async def test_the_blocking_store_gets_the_placeholders(data_dir: Path) -> None:
    def read() -> list[Event]:
        with shoal.sync.open("main", data_dir) as store:
            return store.streams.read_by_tags(["blue"])

    assert positions(await asyncio.to_thread(read)) == OF_USERS
