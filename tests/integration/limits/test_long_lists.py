"""A list that is over its limit is refused before it is decoded, and no limit refuses what a store has."""

from __future__ import annotations

import json
import tracemalloc

import cbor2
import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.http.protocol import long_lists
from tests.support.fixtures.http_node import running_node

pytestmark = pytest.mark.filterwarnings("ignore:Sending a large body directly")

MANY = 600_000
NAMES = [f"{at % 100:02}" for at in range(MANY)]
EVENT = {"event_type": "t", "data": 1}
COPY = EVENT | {"stream_id": "s", "event_id": "e", "occurred_at": 1_700_000_000_000_000}
WRITE = {"stream_id": "s", "events": []}
TOO_LONG = {
    "tags of an append": ("POST", "/v1/streams/s", [EVENT | {"tags": NAMES}]),
    "tags of many events": ("POST", "/v1/streams/s", [EVENT | {"tags": NAMES[:300]}] * 2_000),
    "tags of an import": ("POST", "/v1/import", {"events": [COPY | {"tags": NAMES}]}),
    "tags of a copy": ("POST", "/v1/copies", {"events": [COPY | {"tags": NAMES}]}),
    "an unknown field": ("POST", "/v1/import", {"events": [], "other": dict.fromkeys(range(MANY // 2), 1)}),
    "a condition": (
        "POST",
        "/v1/append",
        {"writes": [WRITE], "condition": {"query": {"items": [{"tags": NAMES}]}}},
    ),
    "expected versions": (
        "POST",
        "/v1/import",
        {"events": [], "expected_versions": dict.fromkeys(range(MANY // 2), 1)},
    ),
    "removed types": ("POST", "/v1/import/with-removals", {"events": [], "removals": {"types": NAMES}}),
    "a selector": ("PUT", "/v1/subscriptions/s", {"type": "event_payload", "selector": {"data": NAMES}}),
    "a query": ("POST", "/v1/query", {"items": [{"types": NAMES}]}),
}


async def call_with_peak(node, method, path, body, **settings):
    tracemalloc.start()
    try:
        return await node.call(method, path, body, **settings), tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.slow
@pytest.mark.parametrize("name", TOO_LONG)
async def test_an_overlong_list_takes_no_more_memory_than_a_few_copies_of_its_body(tmp_path, name):
    method, path, value = TOO_LONG[name]
    body = json.dumps(value).encode()
    async with running_node(tmp_path) as node:
        reply, peak = await call_with_peak(node, method, path, body)
        assert reply.code in {"invalid-request", "body-too-large"}
        assert peak < 5 * len(body)
        assert (await node.call("GET", "/v1/events")).json["head"] == 0


@pytest.mark.slow
@pytest.mark.parametrize("name", ["tags of an append", "a selector"])
async def test_an_overlong_list_in_cbor_is_refused_by_its_length(tmp_path, name):
    method, path, value = TOO_LONG[name]
    body = cbor2.dumps(value)
    async with running_node(tmp_path, {"limits.events_per_append": 1_000}) as node:
        reply, peak = await call_with_peak(
            node, method, path, body, headers={"Content-Type": "application/cbor"}
        )
        assert "over its limit" in reply.json["detail"]
        assert peak < 5 * len(body)


@pytest.mark.slow
async def test_payloads_and_the_commas_in_names_do_not_count(tmp_path):
    numbers = [0] * MANY
    name = "," * 120
    tags = [f'{at}",{name}' for at in range(64)]
    events = [COPY | {"event_id": f"{at}{name}", "tags": tags[: 64 * (at < 20)]} for at in range(2_500)]
    async with running_node(tmp_path) as node:
        for encode, media in ((json.dumps, "application/json"), (cbor2.dumps, "application/cbor")):
            headers = {"Content-Type": media}
            for method, path, value in (
                ("POST", "/v1/streams/a", [EVENT | {"data": numbers, "metadata": {"n": numbers}}]),
                ("POST", "/v1/append", {"writes": [WRITE | {"events": [EVENT | {"data": numbers}]}]}),
                ("PUT", "/v1/streams/a/snapshots/0", {"data": numbers}),
            ):
                body = encode(value) if encode is cbor2.dumps else value
                assert (await node.call(method, path, body, headers=headers)).status in {201, 204}
        assert (await node.call("POST", "/v1/import", {"events": events})).status == 200
        assert (await node.call("GET", "/v1/streams/s/2")).json["tags"] == tags


@pytest.mark.slow
async def test_only_a_new_append_has_a_limit_on_its_different_tags(tmp_path):
    tags = [[f"{event}-{at}" for at in range(64)] for event in range(1_600)]
    copies = [COPY | {"event_id": each[0], "tags": each} for each in tags]
    async with running_node(tmp_path) as node:
        refused = await node.append("s", *(EVENT | {"tags": each} for each in tags))
        assert (refused.code, refused.json["pointer"]) == ("body-too-large", "/events")
        assert "several appends" in refused.json["detail"]
        for half in (tags[:800], tags[800:], [tags[0]] * 1_600):
            assert (await node.append("new", *(EVENT | {"tags": each} for each in half))).status == 201
        for path in ("/v1/import", "/v1/copies"):
            store = await node.fresh()
            assert (await store.call("POST", path, {"events": copies})).status == 200
            found = (await store.call("GET", "/v1/events?tags=0-0,1599-63")).json["events"]
            assert [each["version"] for each in found] == [0, 1_599]


@pytest.mark.parametrize("field", ["expected_versions", "reuse_ids"])
async def test_an_import_names_no_more_streams_than_it_may_have_events(tmp_path, field):
    async with running_node(tmp_path, {"limits.events_per_append": 3}) as node:
        refused = await node.call("POST", "/v1/import", {"events": [COPY], field: dict.fromkeys("abcd", 0)})
        assert (refused.code, refused.json["pointer"]) == ("body-too-large", f"/{field}")
        assert (
            await node.call("POST", "/v1/import", {"events": [COPY], field: dict.fromkeys("abc", 0)})
        ).status == 200


async def test_a_query_is_not_repeated_for_any_number_of_tags(tmp_path):
    names = [f"n{at}" for at in range(128)]
    items = [{"types": names[at : at + 64], "tags": names[at : at + 64]} for at in range(64)]
    async with running_node(tmp_path) as node:
        await node.append("s", {"event_type": "n5", "data": 1, "tags": names[:64]})
        for further in ({}, {"tags": names[:2]}, {"tags": names[:64], "tags_match": "all"}):
            assert len((await node.call("POST", "/v1/query", {"items": items} | further)).json["events"]) == 1
        refused = await node.call("POST", "/v1/query", {"items": items, "tags": names[:3]})
        assert "divide the query" in refused.json["detail"]


@given(st.lists(st.text(',"\\a[', max_size=4), min_size=1, max_size=6), st.integers(1, 7), st.booleans())
def test_the_values_of_a_list_are_counted_exactly(texts, most, is_indented):
    raw = json.dumps(texts, indent=1 if is_indented else None).encode()
    assert long_lists._has_more(raw, most) == (len(texts) > most)
