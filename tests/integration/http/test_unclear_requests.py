"""Tests that times in the wrong unit and slashes in ids are refused, with an error that says what to do."""

from __future__ import annotations

from pathlib import Path

import cbor2
import pytest

from tests.support.fixtures import tokens as token_kit
from tests.support.fixtures.http_node import HttpNode, running_node

SECONDS = 1_768_039_200

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest.mark.parametrize("time", [SECONDS, str(SECONDS * 10**3), SECONDS * 10**9, SECONDS + 0.5])
async def test_occurred_at_is_refused_with_its_unit_in_json_and_cbor(server: HttpNode, time: object) -> None:
    events = [{"event_type": "t", "data": 1, "occurred_at": time}]
    for path, body in (("streams/s", events), ("append", {"writes": [{"stream_id": "s", "events": events}]})):
        for sent, headers in ((body, {}), (cbor2.dumps(body), {"Content-Type": "application/cbor"})):
            refused = await server.call("POST", f"/v1/{path}", sent, headers=headers)
            assert refused.status == 400
            assert refused.json["pointer"].endswith("/0/occurred_at")
            assert "microseconds since 1970" in refused.json["detail"]


@pytest.mark.parametrize(
    ("path", "name"),
    [
        ("streams/s?", "since"),
        ("streams/s/version_at?", "at"),
        ("streams/s/aggregate?", "until"),
        ("events?", "until"),
        ("series?stream=s&field=n&", "from"),
    ],
)
async def test_a_bound_in_milliseconds_is_refused_by_name(server: HttpNode, path: str, name: str) -> None:
    await server.append("s", 1)
    refused = await server.call("GET", f"/v1/{path}{name}={SECONDS}000")
    assert (refused.status, refused.json["pointer"]) == (400, name)
    assert "looks like milliseconds" in refused.json["detail"]


async def test_a_live_read_is_refused_before_it_begins(server: HttpNode) -> None:
    refused = await server.call("GET", f"/v1/events?since={SECONDS}", headers={"Accept": "text/event-stream"})
    assert refused.status == 400


@pytest.mark.slow
async def test_a_token_does_not_learn_that_other_streams_have_events_of_1970(tmp_path: Path) -> None:
    async with running_node(tmp_path) as node:
        await node.append("own", 1)
        await node.append("other", {"event_type": "t", "data": 1, "occurred_at": "1970-01-02T00:00:00Z"})
        tokens = [await token_kit.add(tmp_path, "admin", streams) for streams in ((), ("own",))]
        for token, status in zip(tokens, (200, 400), strict=True):
            headers = token_kit.bearer(token)
            while (await node.call("GET", "/v1/streams/own")).status == 200 or (
                await node.call("GET", "/v1/streams/own", headers=headers)
            ).status == 401:
                pass  # poll until the node has loaded this token
            read = await node.call("GET", f"/v1/streams/own?since={SECONDS}", headers=headers)
            removal = await node.call(
                "POST", "/v1/streams/own/scavenge", {"before": SECONDS}, headers=headers
            )
            assert (read.status, removal.status) == (status, status)


@pytest.mark.parametrize("method", ["GET", "POST", "DELETE"])
@pytest.mark.parametrize(
    "path", ["streams/a/b", "streams/a/b/c", "stores/main/streams/a/b/aggregate", "events/a/b"]
)
async def test_a_slash_in_an_id_is_explained(server: HttpNode, method: str, path: str) -> None:
    refused = await server.call(method, f"/v1/{path}")
    assert refused.status in {400, 404, 405}
    assert "%2F" in refused.json["detail"]
    assert "%2F" not in (await server.call("PUT", "/v1/streams/a")).json["detail"]


@pytest.mark.parametrize(
    ("path", "header", "status"),
    [
        (b"/v1/streams/s", b"Origin", 403),
        (b"/write", b"Origin", 403),
        (b"/v1/streams/s", b"Shoal-History", 400),
    ],
)
async def test_an_error_can_quote_a_header_that_is_not_utf_8(
    shared_node: HttpNode, path: bytes, header: bytes, status: int
) -> None:
    request = b"POST %b HTTP/1.1\r\nHost: localhost\r\n%b: \xff\r\nConnection: close\r\n\r\n" % (path, header)
    assert (await shared_node.raw(request)).startswith(b"HTTP/1.1 %d " % status)
