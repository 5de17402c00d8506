"""Appends over HTTP: versions, conditions, duplicates and invalid events. A batch is stored whole or not at all."""

from __future__ import annotations

import asyncio
import json
from base64 import b64decode
from email.utils import parsedate_to_datetime
from typing import Any

import cbor2
import pytest

from tests.support.fixtures.http_node import HttpNode

EVENT = {"event_type": "reading", "data": {"c": 21.5}}
CBOR = {"Content-Type": "application/cbor", "Accept": "application/cbor"}


pytestmark = pytest.mark.asyncio(loop_scope="module")


async def test_an_append_returns_the_location_of_its_events(server: HttpNode) -> None:
    """The response is a 201 with the versions, the position, an ETag and the location of the first event."""
    reply = await server.append("s", 1, 2)
    assert reply.status == 201
    assert reply.json == {
        "stream_id": "s",
        "first_version": 0,
        "version": 1,
        "position": 2,
        "duplicate": False,
    }
    assert reply.headers["ETag"] == '"1"'
    assert (await server.call("GET", reply.headers["Location"])).json["data"] == 1


@pytest.mark.parametrize(
    ("given", "status"),
    [
        ({"params": {"expected_version": "-1"}}, 409),
        ({"params": {"expected_version": "0"}}, 201),
        ({"params": {"expected_version": "-2"}}, 201),
        ({"params": {"expected_version": "-4"}}, 201),
        ({"params": {"expected_version": "1"}}, 409),
        ({"headers": {"If-Match": '"0"'}}, 201),
        ({"headers": {"If-Match": '"1"'}}, 412),
        ({"headers": {"If-Match": "*"}}, 201),
        ({"headers": {"If-None-Match": "*"}}, 412),
    ],
)
async def test_the_expected_version_is_checked_in_the_query_and_in_headers(
    server: HttpNode, given: dict[str, Any], status: int
) -> None:
    await server.append("s", 0)
    query = "&".join(f"{name}={value}" for name, value in given.get("params", {}).items())
    reply = await server.append(f"s?{query}" if query else "s", 1, headers=given.get("headers", {}))
    assert reply.status == status
    if status != 201:
        assert reply.code == "wrong-expected-version"
        assert reply.json["actual_version"] == 0
        assert reply.json["stream_id"] == "s"
        assert reply.json["outcome"] == "not-applied"


@pytest.mark.parametrize(
    ("query", "headers", "body"),
    [
        ("expected_version=-3", {}, [EVENT]),
        ("expected_version=-5", {}, [EVENT]),
        ("expected_version=9007199254740992", {}, [EVENT]),
        ("expected_version=1e3", {}, [EVENT]),
        ("expected_version=", {}, [EVENT]),
        ("expected_version=1&expected_version=1", {}, [EVENT]),
        ("expected_version=0", {"If-Match": '"0"'}, [EVENT]),
        ("expected_version=0", {}, {"expected_version": 0, "events": [EVENT]}),
        ("", {}, {"expected_version": -3, "events": [EVENT]}),
        ("", {}, {"expected_version": "0", "events": [EVENT]}),
        ("", {"If-Match": "0"}, [EVENT]),
        ("", {"If-Match": 'W/"0"'}, [EVENT]),
        ("", {"If-Match": '"0", "1"'}, [EVENT]),
        ("", {"If-None-Match": '"0"'}, [EVENT]),
        ("", {"If-Match": "*", "If-None-Match": "*"}, [EVENT]),
        ("unknown=1", {}, [EVENT]),
    ],
)
async def test_an_invalid_expected_version_is_refused(
    server: HttpNode, query: str, headers: dict[str, str], body: Any
) -> None:
    reply = await server.call("POST", f"/v1/streams/s?{query}", body, headers=headers)
    assert (reply.status, reply.code) == (400, "invalid-request")
    assert (await server.call("GET", "/v1/streams/s")).status == 404


@pytest.mark.parametrize(
    ("bad", "pointer"),
    [
        ({"event_type": "t"}, "/1/data"),
        ({"data": 1}, "/1/event_type"),
        ({"event_type": "t", "data": 1, "extra": 2}, "/1/extra"),
        ({"event_type": "", "data": 1}, "/1/event_type"),
        ({"event_type": "t" * 257, "data": 1}, "/1/event_type"),
        ({"event_type": "a\0b", "data": 1}, "/1/event_type"),
        ({"event_type": 7, "data": 1}, "/1/event_type"),
        ({"event_type": "t", "data": 1, "metadata": [1]}, "/1/metadata"),
        ({"event_type": "t", "data": 1, "tags": "a"}, "/1/tags"),
        ({"event_type": "t", "data": 1, "tags": ["x" * 129]}, "/1/tags/0"),
        ({"event_type": "t", "data": 1, "tags": [""]}, "/1/tags/0"),
        ({"event_type": "t", "data": 1, "tags": ["x"] * 65}, "/1/tags"),
        ({"event_type": "t", "data": 1, "event_id": ""}, "/1/event_id"),
        ({"event_type": "t", "data": 1, "data_base64": "AA=="}, "/1/data"),
        ({"event_type": "t", "data_base64": "A"}, "/1/data_base64"),
        ({"event_type": "t", "data_base64": "AA==", "data_content_type": "nonsense"}, "/1/data_content_type"),
        ({"event_type": "t", "data": 1, "data_content_type": "image/png"}, "/1/data_content_type"),
        ({"event_type": "t", "data_base64": "e30x", "data_content_type": "application/json"}, "/1/data"),
    ],
)
async def test_one_bad_event_refuses_the_batch_and_is_named(server: HttpNode, bad: Any, pointer: str) -> None:
    reply = await server.append("s", EVENT, bad)
    assert (reply.status, reply.code) == (400, "invalid-request")
    assert reply.json["pointer"] == pointer
    assert (await server.call("GET", "/v1/streams/s")).status == 404


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"{",
        b"null",
        b"1",
        b'{"events": 1}',
        b'[{"event_type":"t","data":1e999}]',
        b'[{"event_type":"t","data":NaN}]',
        b'[{"event_type":"t","data":{"a":1,"a":2}}]',
        b'[{"event_type":"t","event_type":"u","data":1}]',
        b'[{"event_type":"t","data":"\xff"}]',
        b'[{"event_type":"t","data":"\\ud800"}]',
        b'[{"event_type":"t","data":' + b"[" * 65 + b"]" * 65 + b"}]",
        b"[" * 100_000,
        b'[{"event_type":"t","data":1}] x',
    ],
)
async def test_a_body_that_is_not_valid_json_is_refused(server: HttpNode, body: bytes) -> None:
    reply = await server.call("POST", "/v1/streams/s", body)
    assert (reply.status, reply.code) == (400, "invalid-request")
    assert (await server.call("GET", "/v1/streams/s")).status == 404


async def test_payloads_may_be_nested_up_to_the_limit(server: HttpNode) -> None:
    """The payload itself may have 64 levels. The levels around it in the body do not count."""
    body = b'[{"event_type":"t","data":' + b"[" * 64 + b"]" * 64 + b"}]"
    assert (await server.call("POST", "/v1/streams/s", body)).status == 201
    body = b'{"events":[{"event_type":"t","data":' + b"[" * 64 + b"]" * 64 + b"}]}"
    assert (await server.call("POST", "/v1/streams/s", body)).status == 201


async def test_the_same_events_again_are_a_duplicate(server: HttpNode) -> None:
    """A repeated append gets 200 and the original result. Different content with the same id is a conflict."""
    event = {"event_type": "t", "data": {"a": 1, "b": 2}, "event_id": "e-1"}
    first = await server.append("s", event)
    await server.append("s", 2)
    again = await server.append("s", event | {"data": {"b": 2, "a": 1}})
    assert (first.status, again.status) == (201, 200)
    assert again.json == first.json | {"duplicate": True}
    other = await server.append("s", event | {"data": 3})
    assert (other.status, other.code) == (409, "event-id-reused")
    twice = await server.append("s", EVENT | {"event_id": "x"}, EVENT | {"event_id": "x"})
    assert (twice.status, twice.json["pointer"]) == (400, "/1/event_id")


@pytest.mark.parametrize("where", ["query", "body", "several"])
async def test_deleted_events_are_stored_again_if_the_request_names_the_deletion(
    server: HttpNode, where: str
) -> None:
    events = [EVENT | {"event_id": "once"}]
    await server.call("POST", "/v1/streams/s", json=events)
    await server.call("DELETE", "/v1/streams/s")
    refused = await server.call("POST", "/v1/streams/s", json=events)
    assert (refused.status, refused.code, refused.json["event_id"]) == (409, "event-deleted", "once")
    deletion = refused.json["reuse_ids"]
    assert f"reuse_ids={deletion}" in refused.json["detail"]
    path, body = {
        "query": (f"/v1/streams/s?reuse_ids={deletion}", events),
        "body": ("/v1/streams/s", {"events": events, "reuse_ids": deletion}),
        "several": ("/v1/append", {"writes": [{"stream_id": "s", "events": events, "reuse_ids": deletion}]}),
    }[where]
    assert [(await server.call("POST", path, json=body)).status for _ in range(2)] == [201, 200]
    await server.call("DELETE", "/v1/streams/s")
    late = await server.call("POST", path, json=body)
    assert (late.code, late.json["reuse_ids"]) == ("event-deleted", deletion + 1)


@pytest.mark.parametrize("body", [{"events": [], "reuse_ids": 1}, {"events": [], "reuse_ids": True}])
async def test_reuse_ids_must_be_a_number_and_given_only_once(server: HttpNode, body: Any) -> None:
    reply = await server.call("POST", "/v1/streams/s?reuse_ids=1", json=body)
    assert reply.status == 400
    assert "reuse_ids" in reply.json["pointer"]


async def test_an_empty_batch_returns_the_current_version(server: HttpNode) -> None:
    assert (await server.append("s")).json["version"] == -1
    await server.append("s", 1)
    reply = await server.append("s")
    assert (reply.status, reply.json["version"]) == (200, 0)
    assert (await server.append("s?expected_version=7")).status == 409


async def test_payload_bytes_come_back_as_they_were_sent(server: HttpNode) -> None:
    """Large numbers, spaces and key order are preserved. Line breaks between tokens become spaces."""
    body = (
        b'[{"event_type":"t","data":{ "z": 1.50, "a": 123456789012345678901234567890 },"tags":["b","a","b"]}]'
    )
    assert (await server.call("POST", "/v1/streams/s", body)).status == 201
    reply = await server.call("GET", "/v1/streams/s/0")
    assert b'{ "z": 1.50, "a": 123456789012345678901234567890 }' in reply.body
    assert reply.json["tags"] == ["b", "a", "b"]


async def test_binary_data_travels_as_base64(server: HttpNode) -> None:
    event = {"event_type": "t", "data_base64": "AAH/", "data_content_type": "image/png"}
    assert (await server.append("s", event)).status == 201
    read = (await server.call("GET", "/v1/streams/s/0")).json
    assert (read["data_base64"], read["data_content_type"]) == ("AAH/", "image/png")
    assert "data" not in read


async def test_events_can_be_written_and_read_as_cbor(server: HttpNode) -> None:
    """Byte strings in an event's data or metadata are read back unchanged."""
    event = {"event_type": "t", "data": {"raw": b"\x00\xff", "n": 1}, "metadata": {"k": b"v"}, "tags": ["a"]}
    reply = await server.call("POST", "/v1/streams/s", cbor2.dumps({"events": [event]}), headers=CBOR)
    assert reply.status == 201
    assert cbor2.loads(reply.body)["version"] == 0
    read = cbor2.loads(
        (await server.call("GET", "/v1/streams/s", headers={"Accept": "application/cbor"})).body
    )
    assert read["events"][0]["data"] == event["data"]
    assert read["events"][0]["metadata"] == event["metadata"]
    as_json = (await server.call("GET", "/v1/streams/s/0")).json
    assert cbor2.loads(b64decode(as_json["data_base64"])) == event["data"]


@pytest.mark.parametrize(
    "body",
    [b"", b"\xff", cbor2.dumps([EVENT])[:-1], cbor2.dumps([EVENT | {"data": float("nan")}]), cbor2.dumps(7)],
)
async def test_a_body_that_is_not_valid_cbor_is_refused(server: HttpNode, body: bytes) -> None:
    reply = await server.call("POST", "/v1/streams/s", body, headers={"Content-Type": "application/cbor"})
    assert (reply.status, reply.code) == (400, "invalid-request")


@pytest.mark.parametrize(
    "content_type",
    ["text/plain", "application/x-www-form-urlencoded", "application/json; charset=latin-1", "nonsense"],
)
async def test_other_media_types_are_refused(server: HttpNode, content_type: str) -> None:
    reply = await server.call("POST", "/v1/streams/s", b"[]", headers={"Content-Type": content_type})
    assert (reply.status, reply.code) == (415, "unsupported-media-type")


async def test_a_compressed_body_is_refused(server: HttpNode) -> None:
    headers = {"Content-Encoding": "gzip", "Content-Type": "application/json"}
    reply = await server.call("POST", "/v1/streams/s", b"[]", headers=headers)
    assert (reply.status, reply.code) == (415, "unsupported-media-type")


async def test_an_unsupported_accept_header_is_refused_before_anything_is_stored(server: HttpNode) -> None:
    reply = await server.append("s", 1, headers={"Accept": "image/png"})
    assert (reply.status, reply.code) == (406, "not-acceptable")
    assert (await server.call("GET", "/v1/streams/s")).status == 404


async def test_clients_cannot_write_to_system_streams(server: HttpNode) -> None:
    assert (await server.append("%24sys", 1)).code == "invalid-request"


async def test_an_append_to_several_streams_is_atomic(server: HttpNode) -> None:
    writes = [
        {"stream_id": "a", "expected_version": -1, "events": [EVENT, EVENT]},
        {"stream_id": "b/c", "events": [EVENT | {"tags": ["x"]}]},
    ]
    reply = await server.call("POST", "/v1/append", {"writes": writes})
    assert reply.status == 201
    assert reply.json["position"] == 3
    assert reply.json["results"] == [
        {"stream_id": "a", "first_version": 0, "version": 1},
        {"stream_id": "b/c", "first_version": 0, "version": 0},
    ]
    conflict = await server.call("POST", "/v1/append", {"writes": [writes[1], writes[0]]})
    assert (conflict.status, conflict.code) == (409, "wrong-expected-version")
    assert conflict.json["stream_id"] == "a"
    assert (await server.call("HEAD", "/v1/streams/b%2Fc")).headers["ETag"] == '"0"'


async def test_a_failed_condition_prevents_the_append(server: HttpNode) -> None:
    """A conditional append fails if its query matches an event after the given position.

    The error gives the position of the first matching event.
    """
    await server.append("a", EVENT | {"tags": ["room:1"]})
    query = {"items": [{"types": ["reading"], "tags": ["room:1"]}]}
    body: dict[str, Any] = {
        "writes": [{"stream_id": "b", "events": [EVENT]}],
        "condition": {"query": query, "after": 0},
    }
    refused = await server.call("POST", "/v1/append", body)
    assert (refused.status, refused.code, refused.json["position"]) == (409, "condition-failed", 1)
    body["condition"]["after"] = 1
    assert (await server.call("POST", "/v1/append", body)).status == 201


@pytest.mark.parametrize(
    ("body", "pointer"),
    [
        ({"writes": []}, "/writes"),
        ({"writes": [{"stream_id": "", "events": [EVENT]}]}, "/writes/0/stream_id"),
        ({"writes": [{"stream_id": "..", "events": [EVENT]}]}, "/writes/0/stream_id"),
        ({"writes": [{"stream_id": "a", "events": [EVENT]}] * 2}, "/writes/1/stream_id"),
        ({"writes": [{"stream_id": "a", "events": [{"event_type": "t"}]}]}, "/writes/0/events/0/data"),
        (
            {"writes": [{"stream_id": "a", "expected_version": -3, "events": [EVENT]}]},
            "/writes/0/expected_version",
        ),
        (
            {"writes": [{"stream_id": "a", "events": [EVENT]}], "condition": {"query": {"items": []}}},
            "/condition/query/items",
        ),
        (
            {
                "writes": [{"stream_id": "a", "events": [EVENT]}],
                "condition": {"query": {"items": [{}]}, "after": -1},
            },
            "/condition/after",
        ),
    ],
)
async def test_a_bad_append_to_several_streams_is_refused(server: HttpNode, body: Any, pointer: str) -> None:
    reply = await server.call("POST", "/v1/append", body)
    assert (reply.status, reply.code) == (400, "invalid-request")
    assert reply.json["pointer"] == pointer
    assert (await server.call("GET", "/v1/streams/a")).status == 404


HEAD = b"POST /v1/streams/s HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: 29\r\n"
BODY = b'[{"event_type":"t","data":1}]'


@pytest.mark.parametrize(
    ("head", "status_line", "kept"),
    [
        (HEAD, b"HTTP/1.1 201 Created", True),
        (HEAD + b"Connection: close\r\n", b"HTTP/1.1 201 Created", False),
        (HEAD.replace(b"1.1", b"1.0"), b"HTTP/1.0 201 Created", False),
        (HEAD.replace(b"1.1", b"1.0") + b"Connection: keep-alive\r\n", b"HTTP/1.0 201 Created", True),
    ],
)
async def test_an_append_works_with_and_without_keep_alive(
    shared_node: HttpNode, head: bytes, status_line: bytes, kept: bool
) -> None:
    """A persistent connection accepts further requests, including pipelined ones."""
    request = head + b"\r\n" + BODY
    reader, writer = await asyncio.open_connection(*shared_node.address)
    writer.write(request * 3 if kept else request)
    for _ in range(3 if kept else 1):
        lines = (await reader.readuntil(b"\r\n\r\n")).split(b"\r\n")
        headers = dict(line.lower().split(b": ", 1) for line in lines[1:-2])
        body = await reader.readexactly(int(headers[b"content-length"]))
        assert lines[0] == status_line
        assert headers[b"content-type"] == b"application/json"
        assert headers[b"etag"] == b'"%d"' % json.loads(body)["version"]
        assert parsedate_to_datetime(headers[b"date"].decode()).tzinfo is not None
    if not kept:
        assert await reader.read() == b""
    writer.close()


async def test_an_idempotency_key_is_refused_rather_than_ignored(server: HttpNode) -> None:
    """A client that sends `Idempotency-Key` expects retries to be safe, but shoal deduplicates only by event id."""
    reply = await server.append("keyed", 1, headers={"Idempotency-Key": "session/1"})
    assert (reply.status, reply.code, reply.json["pointer"]) == (400, "invalid-request", "Idempotency-Key")
    assert (await server.call("GET", "/v1/streams/keyed")).status == 404


@pytest.mark.parametrize("media", ["application/json", "application/x-www-form-urlencoded", "text/plain"])
async def test_a_plain_reading_gets_an_error_with_a_body_that_works(server: HttpNode, media: str) -> None:
    for body in (
        b'{"temperature": 21.5}',
        b"21.5",
        b"[21.5]",
        b'[{"c": 1}]',
        b"c=21.5",
        b"",
        EVENT,
        {"data": 1, "event_type": "t"},
    ):
        refusal = await server.call("POST", "/v1/streams/s", body, headers={"Content-Type": media})
        assert refusal.status == (400 if media == "application/json" else 415)
        shown = refusal.json["detail"].partition("as application/json, such as ")[2]
        assert (await server.call("POST", "/v1/streams/s", shown.encode())).status == 201


@pytest.mark.parametrize(("sent", "echo"), [("a1", "a1"), ("a b", None), ("a" * 65, None)])
async def test_responses_repeat_a_plain_request_id(server: HttpNode, sent: str, echo: str | None) -> None:
    for request in (
        ("POST", "/v1/streams/s", [EVENT]),
        ("POST", "/v1/streams/s", 1),
        ("GET", "/v1/streams/s"),
        ("GET", "/v1/none"),
    ):
        reply = await server.call(*request, headers={"Shoal-Request-Id": sent})
        assert reply.headers.get("Shoal-Request-Id") == echo
