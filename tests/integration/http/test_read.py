"""Tests for the HTTP routes that read events, snapshots and aggregates, including paging and query parameters."""

from __future__ import annotations

import asyncio
import json
from typing import Any
from urllib.parse import quote

import cbor2
import pytest

from shoal.store.pipeline.context import StoreContext
from tests.support.fixtures.http_node import HttpNode

pytestmark = pytest.mark.asyncio(loop_scope="module")


def payloads(reply: Any) -> list[Any]:
    """The payloads of a page."""
    return [event["data"] for event in reply.json["events"]]


async def test_a_stream_is_read_in_pages_both_ways(server: HttpNode) -> None:
    await server.append("s", *range(5))
    first = await server.call("GET", "/v1/streams/s?limit=2")
    assert (payloads(first), first.json["next"], first.json["version"]) == ([0, 1], 2, 4)
    assert first.headers["ETag"] == '"4"'
    link = first.headers["Link"].removeprefix("<").partition(">")[0]
    assert payloads(await server.call("GET", link)) == [2, 3]
    last = await server.call("GET", "/v1/streams/s?from=4&limit=2")
    assert (payloads(last), last.json["next"]) == ([4], None)
    assert "Link" not in last.headers
    backward = await server.call("GET", "/v1/streams/s?direction=backward&limit=2")
    assert (payloads(backward), backward.json["next"]) == ([4, 3], 2)
    beyond = await server.call("GET", "/v1/streams/s?direction=backward&from=99&limit=10")
    assert payloads(beyond) == [4, 3, 2, 1, 0]


async def test_reading_past_the_head_is_an_empty_page(server: HttpNode) -> None:
    await server.append("s", 1)
    reply = await server.call("GET", "/v1/streams/s?from=7")
    assert (reply.status, reply.json["events"], reply.json["next"], reply.json["version"]) == (
        200,
        [],
        None,
        0,
    )


async def test_an_event_has_all_its_fields(server: HttpNode) -> None:
    sent = {"event_type": "t", "data": {"a": 1}, "metadata": {"m": 2}, "tags": ["x"], "event_id": "id-1"}
    await server.append("s", sent)
    event = (await server.call("GET", "/v1/streams/s/0")).json
    assert sent.items() <= event.items()
    assert event["stream_id"] == "s"
    assert (event["version"], event["position"]) == (0, 1)
    assert "clock_time" not in event  # it equals the timestamp
    assert event["timestamp"].endswith("Z")
    assert event["data_content_type"] == event["metadata_content_type"] == "application/json"
    assert (await server.call("GET", "/v1/events/id-1")).json == event


async def test_responses_name_the_node_its_role_and_its_position(server: HttpNode) -> None:
    await server.append("s", 1, 2)
    for method, path in (("GET", "/v1/streams/s"), ("HEAD", "/v1/streams/s"), ("GET", "/v1/events")):
        headers = (await server.call(method, path)).headers
        assert headers["Shoal-Position"] == "2"
        assert headers["Shoal-Role"] == "leader"
        assert headers["Shoal-Node"]


async def test_a_missing_stream_is_404_and_a_permanently_deleted_one_is_410(server: HttpNode) -> None:
    await server.append("s", 1)
    assert (await server.call("GET", "/v1/streams/nope")).code == "stream-not-found"
    assert (await server.call("GET", "/v1/streams/s/9")).code == "not-found"
    assert (await server.call("GET", "/v1/events/nope")).code == "not-found"
    assert (await server.call("HEAD", "/v1/streams/nope")).status == 404
    assert (await server.call("DELETE", "/v1/streams/s?expected_version=3")).code == "wrong-expected-version"
    assert (await server.call("DELETE", "/v1/streams/s")).status == 204
    assert (await server.call("DELETE", "/v1/streams/s")).status == 204
    assert (await server.call("GET", "/v1/streams/s")).code == "stream-not-found"
    assert (await server.append("s?expected_version=-1", 2)).json["version"] == 1
    assert payloads(await server.call("GET", "/v1/streams/s")) == [2]
    assert (await server.call("DELETE", "/v1/streams/s?hard=true")).status == 204
    gone = await server.append("s", 3)
    assert (gone.status, gone.code) == (410, "stream-tombstoned")
    assert (await server.call("GET", "/v1/streams/s")).status == 410
    assert (await server.call("HEAD", "/v1/streams/s")).status == 410


async def test_one_id_in_two_streams_is_ambiguous(server: HttpNode) -> None:
    event = {"event_type": "t", "data": 1, "event_id": "same"}
    await server.append("a", event)
    await server.append("b", event)
    reply = await server.call("GET", "/v1/events/same")
    assert (reply.status, reply.code) == (409, "ambiguous")
    assert {candidate["stream_id"] for candidate in reply.json["candidates"]} == {"a", "b"}
    assert (await server.call("GET", "/v1/events/same?stream=b")).json["stream_id"] == "b"


STRANGE = [
    "a/b",
    "%",
    "ü",
    "a b",
    "a+b",
    "~",
    "*",
    "a?b#c",
    "\n",
    "snapshots",
    "...",
    "\U0001f41f",
    "x" * 512,
]


@pytest.mark.parametrize("stream", STRANGE)
async def test_strange_ids_are_carried_percent_encoded(server: HttpNode, stream: str) -> None:
    encoded = quote(stream, safe="")
    reply = await server.append(encoded, 1)
    assert (reply.status, reply.json["stream_id"]) == (201, stream)
    assert (await server.call("GET", reply.headers["Location"])).json["stream_id"] == stream
    assert (await server.call("GET", "/v1/streams")).json["streams"] == [{"stream_id": stream, "version": 0}]


@pytest.mark.parametrize(
    "raw",
    [
        "",
        ".",
        "..",
        "%2E",
        "%2e%2E",
        "%00",
        "a%00b",
        "%",
        "%4",
        "%zz",
        "%FF",
        "%C3%28",
        "x" * 513,
        "%C3%BC" * 257,
    ],
)
async def test_bad_ids_are_400_whatever_the_method(server: HttpNode, raw: str) -> None:
    for method, body in (("GET", None), ("POST", [])):
        reply = await server.call(method, f"/v1/streams/{raw}", body)
        assert (reply.status, reply.code) == (400, "invalid-request"), raw
        assert reply.json["pointer"] == "stream_id"
    assert (await server.call("GET", f"/v1/streams/{raw}/snapshots")).status == 400


@pytest.mark.parametrize(
    ("path", "pointer"),
    [
        ("/v1/streams/s?limit=0", "limit"),
        ("/v1/streams/s?limit=9007199254740992", "limit"),
        ("/v1/streams/s?limit=-1", "limit"),
        ("/v1/streams/s?limit=", "limit"),
        ("/v1/streams/s?limit", "limit"),
        ("/v1/streams/s?limit=1.0", "limit"),
        ("/v1/streams/s?limit=%31%30%FF", "limit"),
        ("/v1/streams/s?limit=1&limit=1", "limit"),
        ("/v1/streams/s?limit=99999999999999999999", "limit"),
        ("/v1/streams/s?from=-1", "from"),
        ("/v1/streams/s?from=abc", "from"),
        ("/v1/streams/s?direction=up", "direction"),
        ("/v1/streams/s?after=1", "after"),
        ("/v1/streams/s?consistency=strong", "consistency"),
        ("/v1/streams/s?wait_ms=-1", "wait_ms"),
        ("/v1/streams/s/-1", "version"),
        ("/v1/streams/s/abc", "version"),
        ("/v1/streams/s/01", "version"),
        ("/v1/streams/s/9007199254740992", "version"),
        ("/v1/streams/s/aggregate?finalize=yes", "finalize"),
        ("/v1/streams/s/aggregate?fold=up", "fold"),
        ("/v1/streams?after=", "after"),
        ("/v1/events?after=-1", "after"),
        ("/v1/events?types=", "types"),
        ("/v1/events?types=a,,b", "types"),
        ("/v1/events?tags_match=some", "tags_match"),
        ("/v1/events?limit=2&x=1", "x"),
        ("/readyz?leader=1", "leader"),
        ("/livez?x=1", "x"),
    ],
)
async def test_a_bad_parameter_is_400_and_named(server: HttpNode, path: str, pointer: str) -> None:
    await server.append("s", 1)
    reply = await server.call("GET", path)
    assert (reply.status, reply.code) == (400, "invalid-request")
    assert reply.json["pointer"].split("/")[0] == pointer
    assert pointer in reply.json["detail"]


@pytest.mark.parametrize("consistency", ["local", "leader", "linearizable"])
async def test_every_consistency_gives_the_same_result_on_one_node(
    server: HttpNode, consistency: str
) -> None:
    await server.append("s", 1)
    assert payloads(await server.call("GET", f"/v1/streams/s?consistency={consistency}")) == [1]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("GET", "/v1/streams/s?"),
        ("HEAD", "/v1/streams/s?"),
        ("GET", "/v1/streams/s/0?"),
        ("GET", "/v1/streams/s/aggregate?"),
        ("GET", "/v1/streams?"),
        ("GET", "/v1/events?"),
        ("GET", "/v1/events/an-id?"),
        ("POST", "/v1/query?"),
        ("GET", "/v1/streams/s/snapshots?"),
        ("GET", "/v1/streams/s/snapshots/latest?"),
        ("GET", "/v1/streams/s/snapshots/0?"),
    ],
)
async def test_a_read_passes_the_requested_consistency_to_the_barrier(
    server: HttpNode, monkeypatch: pytest.MonkeyPatch, method: str, path: str
) -> None:
    """The test inspects the argument of `read_barrier`, since one node returns the same data at every level."""
    settled: list[str | None] = []
    barrier = StoreContext.read_barrier

    async def read_barrier(self: StoreContext, consistency: Any) -> None:
        settled.append(consistency)
        await barrier(self, consistency)

    monkeypatch.setattr(StoreContext, "read_barrier", read_barrier)
    server = await server.fresh()  # reopen the store, so that it picks up the patched method
    await server.append("s", {"event_type": "t", "data": {}, "event_id": "an-id"})
    assert (await server.call("PUT", "/v1/streams/s/snapshots/0", {"data": {}})).status == 204
    settled.clear()
    body = {"items": [{"types": ["t"]}]} if method == "POST" else None
    for consistency in ("local", "leader", "linearizable"):
        reply = await server.call(method, f"{path}consistency={consistency}", body)
        assert reply.status == 200
        assert settled.pop(0) == consistency
        assert set(settled) <= {"local"}  # any further read barriers of this request use "local" consistency
        settled.clear()
    await server.call(method, path.rstrip("?"), body)
    assert settled[0] == "linearizable"


async def test_a_read_can_wait_for_a_position(server: HttpNode) -> None:
    """The read responds when the position is reached, or with 503 if it is not reached in time."""
    waiting = asyncio.create_task(server.call("GET", "/v1/events?wait_for=1&wait_ms=10000"))
    await server.append("s", 1)
    assert payloads(await waiting) == [1]
    late = await server.call("GET", "/v1/events?wait_for=2&wait_ms=1")
    assert (late.status, late.code, late.json["retryable"]) == (503, "timeout", True)
    assert late.headers["Retry-After"] == "1"


async def test_ndjson_ends_with_an_end_marker(server: HttpNode) -> None:
    await server.append("s", *range(3))
    await server.call("POST", "/v1/streams/s", b'[{"event_type":"t","data":{"a":\n1,\r\n"b":[]}}]')
    reply = await server.call("GET", "/v1/streams/s?from=1", headers={"Accept": "application/x-ndjson"})
    assert reply.headers["Content-Type"] == "application/x-ndjson"
    *events, end = [json.loads(line) for line in reply.body.splitlines()]
    assert [event["data"] for event in events] == [1, 2, {"a": 1, "b": []}]
    assert end == {"end": True, "version": 3}


@pytest.mark.parametrize("accept", ["image/png", "text/event-stream;q=0", "application/json;q=0"])
async def test_an_unsupported_accept_header_is_406(server: HttpNode, accept: str) -> None:
    await server.append("s", 1)
    reply = await server.call("GET", "/v1/streams/s", headers={"Accept": accept})
    assert (reply.status, reply.code) == (406, "not-acceptable")


async def test_streams_are_listed_by_id(server: HttpNode) -> None:
    for stream in ("b", "a", "ab", "c"):
        await server.append(stream, 1)
    first = await server.call("GET", "/v1/streams?limit=2")
    assert [stream["stream_id"] for stream in first.json["streams"]] == ["a", "ab"]
    rest = await server.call("GET", first.headers["Link"].removeprefix("<").partition(">")[0])
    assert [stream["stream_id"] for stream in rest.json["streams"]] == ["b", "c"]
    for query in ("prefix=a", "pattern=a*"):
        found = await server.call("GET", f"/v1/streams?{query}")
        assert [stream["stream_id"] for stream in found.json["streams"]] == ["a", "ab"]


async def test_all_events_are_read_by_position_and_selected(server: HttpNode) -> None:
    await server.append("a", {"event_type": "x", "data": 0, "tags": ["p", "q"]})
    await server.append("b", {"event_type": "y", "data": 1, "tags": ["q"]}, {"event_type": "z", "data": 2})
    await server.append("ab", {"event_type": "x", "data": 3})
    cases = {
        "": [0, 1, 2, 3],
        "?after=1&limit=2": [1, 2],
        "?direction=backward": [3, 2, 1, 0],
        "?direction=backward&after=3": [1, 0],
        "?types=x": [0, 3],
        "?types=x,y": [0, 1, 3],
        "?tags=p,q": [0, 1],
        "?tags=p,q&tags_match=all": [0],
        "?stream_pattern=a*": [0, 3],
        "?stream_pattern=?&types=x,y": [0, 1],
        "?types=nothing": [],
    }
    for query, expected in cases.items():
        assert payloads(await server.call("GET", f"/v1/events{query}")) == expected, query
    moved = (await server.call("GET", "/v1/events?types=nothing")).json
    assert (moved["head"], moved["next"]) == (4, 4)


async def test_a_query_selects_by_items(server: HttpNode) -> None:
    """A query selects the events that match at least one of its items.

    An event matches an item if it has one of the item's types and all of the item's tags.
    """
    await server.append(
        "s",
        *(
            {"event_type": t, "data": t, "tags": list(tags)}
            for t, tags in [("x", "pq"), ("y", "p"), ("x", "q")]
        ),
    )
    cases: list[tuple[Any, list[str]]] = [
        ({"items": [{"types": ["x"], "tags": ["p"]}]}, ["x"]),
        ({"items": [{"types": ["x", "y"]}]}, ["x", "y", "x"]),
        ({"items": [{"tags": ["p", "q"]}, {"types": ["y"]}]}, ["x", "y"]),
        ({"items": [{}], "after": 1, "limit": 1}, ["y"]),
    ]
    for query, expected in cases:
        assert payloads(await server.call("POST", "/v1/query", query)) == expected, query


@pytest.mark.parametrize(
    "body",
    [
        {},
        {"items": []},
        {"items": [{}] * 65},
        {"items": [{"types": [""]}]},
        {"items": [{"kinds": ["x"]}]},
        {"items": [{}], "limit": 0},
        {"items": [{}], "limit": 2**53},
        {"items": [{}], "after": -1},
        {"items": [{}], "after": "1"},
        [],
        None,
    ],
)
async def test_a_bad_query_is_refused(server: HttpNode, body: Any) -> None:
    reply = await server.call("POST", "/v1/query", json.dumps(body).encode())
    assert (reply.status, reply.code) == (400, "invalid-request")


async def test_snapshots_are_saved_listed_and_deleted(server: HttpNode) -> None:
    await server.append("s", *range(4))
    base = "/v1/streams/s/snapshots"
    for version in (2, 0, 1):
        state = {"data": {"sum": version}, "metadata": {"by": "test"}}
        assert (await server.call("PUT", f"{base}/{version}", state)).status == 204
    listed = (await server.call("GET", base)).json["snapshots"]
    assert [each["version"] for each in listed] == [0, 1, 2]
    assert (listed[0]["stream_id"], listed[0]["data"], listed[0]["metadata"]) == (
        "s",
        {"sum": 0},
        {"by": "test"},
    )
    assert (await server.call("GET", f"{base}/latest")).json == listed[2]
    assert (await server.call("GET", f"{base}/1")).json == listed[1]
    assert (await server.call("DELETE", f"{base}/1")).status == 204
    assert (await server.call("GET", f"{base}/1")).code == "not-found"
    assert (await server.call("DELETE", base)).status == 204
    assert (await server.call("GET", base)).json == {"snapshots": []}
    assert (await server.call("GET", f"{base}/latest")).status == 404


@pytest.mark.parametrize("body", [{}, {"data": 1, "extra": 2}, {"data": 1, "metadata": 3}, []])
async def test_a_bad_snapshot_is_refused(server: HttpNode, body: Any) -> None:
    await server.append("s", 1)
    assert (await server.call("PUT", "/v1/streams/s/snapshots/0", body)).code == "invalid-request"
    assert (await server.call("PUT", "/v1/streams/s/snapshots/-1", {"data": 1})).status == 400
    assert (await server.call("GET", "/v1/streams/s/snapshots")).json == {"snapshots": []}


@pytest.mark.slow
async def test_a_stream_is_folded(server: HttpNode) -> None:
    """In the result, an operator such as `{"$sum": 5}` is replaced by its value, unless `finalize` is false."""
    await server.append("s", {"event_type": "t", "data": {"name": "a", "n": {"$sum": 2}}})
    await server.append("s", {"event_type": "t", "data": {"n": {"$sum": 3}}})
    folded = await server.call("GET", "/v1/streams/s/aggregate")
    assert folded.json == {"version": 1, "state": {"name": "a", "n": 5}}
    kept = await server.call("GET", "/v1/streams/s/aggregate?finalize=false&at=0")
    assert kept.json == {"version": 0, "state": {"name": "a", "n": {"$sum": 2}}}
    assert (await server.call("GET", "/v1/streams/nope/aggregate")).code == "stream-not-found"


async def test_the_last_line_of_ndjson_says_what_is_missing(server: HttpNode) -> None:
    async def end(query: str) -> object:
        reply = await server.call("GET", f"/v1/streams/s{query}", headers={"Accept": "application/x-ndjson"})
        return json.loads(reply.body.splitlines()[-1])

    await server.append("s", *range(101))
    assert await end("") == {"end": True, "version": 100, "next": 100}
    assert await end("?direction=backward") == {"end": True, "version": 100, "next": 0}
    await server.call("POST", "/v1/streams/s/scavenge", {"before_version": 1, "require_snapshot": False})
    assert await end("") == {"end": True, "version": 100, "begins_at": 1}


async def test_a_delete_obeys_its_body_unless_the_url_or_a_header_decides(server: HttpNode) -> None:
    form = {"Content-Type": "application/x-www-form-urlencoded"}
    cases: list[tuple[str, bytes, dict[str, str], int, int]] = [
        ("", b'{"hard":true,"expected_version":0,"reason":"asked"}', {}, 204, 410),
        ("", b'{"hard":true,"expected_version":null}', form, 204, 410),
        ("", cbor2.dumps({"hard": True}), {"Content-Type": "application/cbor"}, 204, 410),
        ("?hard=true", b'{"expected_version":7}', {}, 409, 200),
        ("?hard=false&expected_version=0", b'{"hard":true,"expected_version":7}', {}, 204, 404),
        ("", b'{"hard":true,"expected_version":7}', {"If-Match": '"0"'}, 204, 410),
        ("", b'{"hard":"yes"}', {}, 400, 200),
        ("", b'{"expected_version":-3}', {}, 400, 200),
        ("", b"hard=true", form, 400, 200),
        *(("", body, {}, 204, 404) for body in (b"", b"{}", b"null", b"<item/>", b'{"why":"hard disk"}')),
    ]
    for number, (query, body, headers, *expected) in enumerate(cases):
        await server.append(f"s{number}", 1)
        deleted = await server.call("DELETE", f"/v1/streams/s{number}{query}", body, headers=headers)
        assert [deleted.status, (await server.call("GET", f"/v1/streams/s{number}")).status] == expected, body
