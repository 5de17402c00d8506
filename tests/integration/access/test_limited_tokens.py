"""A token that is limited to some streams can use the streams that match its patterns, and cannot see others."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from shoal import NO_STREAM, NewEvent, connect
from shoal.errors import Forbidden
from shoal.http.protocol.auth import Access
from shoal.http.routes.store import subscriptions
from shoal.security.tokens import Role, TokenFile
from shoal.types import CaughtUp, EventFilter, Query, QueryItem
from tests.support.fixtures.http_node import HttpNode, Reply, running_node
from tests.support.routes import ROUTES

pytestmark = pytest.mark.asyncio(loop_scope="module")

EVENT = {"event_type": "t", "data": {"n": 1}, "metadata": {"correlation_id": "x"}}
STREAMS = ("pub-1", "pub-10", "pub-2", "log", "secret")
CONFINED = {
    "/streams",
    "/events",
    "/events/{event_id}",
    "/query",
    "/append",
    "/appends",
    "/append-channel",
    "/read-channel",
    "/copies",
    "/import",
    "/scavenge",
    "/series",
    "/latest",
    "/attention",
    "/dashboard",
    "/overrides",
    "/related",
    "/export",
    "/export/beginnings",
    "/export/omissions",
    "/correlations/{id}",
    *(f"/events/{{event_id}}/{part}" for part in ("cause", "effects", "chain", "graph")),
}
"""Routes without a stream in their path that accept a token limited to certain streams.

This is safe because they filter their responses by the token's streams.
"""
NODE_ROUTES = {
    "/metrics",
    "/v1/info",
    "/v1/health",
    "/v1/access",
    "/v1/cluster",
    "/v1/cluster/level",
    "/v1/cluster/progress",
    "/v1/cluster/time",
    "/corrections",
}


class Guarded:
    """A node that requires access tokens and has a few streams. Requests choose a token by its name."""

    def __init__(self, board: HttpNode, texts: dict[str, str]) -> None:
        self.http = board
        self._texts = texts

    async def call(self, token: str, method: str, path: str, body: Any = None) -> Reply:
        headers = {"Authorization": f"Bearer {self._texts[token]}"}
        return await self.http.call(method, path, body, headers=headers)

    async def streams(self, token: str, path: str) -> list[str]:
        """The ids of the streams in a listing."""
        reply = await self.call(token, "GET", path)
        assert reply.status == 200, reply
        return [each["stream_id"] for each in reply.json["streams"]]

    async def seen(self, token: str, method: str, path: str, body: Any = None) -> set[str]:
        """The streams of the events in a response."""
        reply = await self.call(token, method, path, body)
        assert reply.status == 200, reply
        return {event["stream_id"] for event in reply.json["events"]}


async def make_token(data_dir: Path, role: Role, streams: Sequence[str]) -> str:
    return await asyncio.to_thread(partial(TokenFile(data_dir).add, role, streams=streams))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def guarded(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Guarded]:
    data_dir = tmp_path_factory.mktemp("guarded")
    texts = {
        "all": await make_token(data_dir, "admin", []),
        "pub": await make_token(data_dir, "admin", ["pub-*"]),
        "two": await make_token(data_dir, "admin", ["pub-*", "log"]),
        "nested": await make_token(data_dir, "read", ["pub-1*", "pub-*"]),
    }
    async with running_node(data_dir) as node:
        guarded = Guarded(node, texts)
        for stream in STREAMS:
            events = [EVENT | {"event_id": "everywhere"}, EVENT | {"event_id": f"id-{stream}"}]
            assert (await guarded.call("all", "POST", f"/v1/streams/{stream}", events)).status == 201
        for stream in ("pub-2", "secret"):
            await guarded.call("all", "POST", f"/v1/streams/{stream}", [EVENT | {"event_id": "shared"}])
        for stream in ("log", "secret"):
            await guarded.call("all", "POST", f"/v1/streams/{stream}", [EVENT | {"event_id": "foreign"}])
        yield guarded


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("GET", "/v1/stores"),
        ("GET", "/v1/stores/main"),
        ("PUT", "/v1/stores/other"),
        ("DELETE", "/v1/stores/main"),
        ("POST", "/v1/verify"),
        ("GET", "/v1/board"),
        ("GET", "/v1/log"),
    ],
)
async def test_routes_about_all_streams_are_forbidden_to_a_limited_token(
    guarded: Guarded, method: str, path: str
) -> None:
    reply = await guarded.call("pub", method, path)
    assert (reply.status, reply.code) == (403, "forbidden")
    assert (await guarded.call("all", "GET", "/v1/info")).json["stores"] == ["main"]
    assert (await guarded.call("pub", "GET", "/v1/info")).json["stores"] == []


async def test_every_route_handles_limited_tokens() -> None:
    """No route bypasses the restrictions of a token that is limited to certain streams.

    Each route must have a stream in its path, require access to all streams, or be known to filter its response.
    Subscriptions are tested in `test_subscriptions.py`.
    """
    unclear = {
        route.path
        for route in ROUTES
        if route.role is not None and "{stream_id}" not in route.path and not route.all_streams
    }
    assert unclear == CONFINED | NODE_ROUTES | {route.path for route in subscriptions.ROUTES}


async def test_series_and_related_events_include_only_the_streams_of_the_token(guarded: Guarded) -> None:
    own = (await guarded.call("two", "GET", "/v1/events")).json["events"]
    assert (await guarded.call("two", "GET", "/v1/related?correlation_id=x")).json["events"] == own
    series = await guarded.call("two", "GET", "/v1/series?type=t&field=n&points=1")
    assert series.json["points"][0]["count"] == len(own)
    assert (await guarded.call("two", "GET", "/v1/series?stream=secret&field=n")).code == "forbidden"


async def test_any_pattern_finds_the_series_and_latest_values_of_only_the_tokens_streams(
    guarded: Guarded,
) -> None:
    own = sorted(
        {event["stream_id"] for event in (await guarded.call("two", "GET", "/v1/events")).json["events"]}
    )
    series = await guarded.call("two", "GET", "/v1/series?stream_pattern=*&field=n")
    assert [each["stream_id"] for each in series.json["series"]] == own
    latest = await guarded.call("two", "GET", "/v1/latest?stream_pattern=*")
    assert [each["stream_id"] for each in latest.json["streams"]] == own
    assert (await guarded.call("two", "GET", "/v1/latest?stream=secret")).code == "forbidden"


async def test_events_are_removed_only_within_the_patterns_of_the_token(guarded: Guarded) -> None:
    sent = {"keep_versions": 1, "require_snapshot": False, "dry_run": True}

    async def losing(path: str) -> set[str]:
        reply = await guarded.call("two", "POST", path, sent)
        assert reply.status == 200, reply
        return {each["stream_id"] for each in reply.json["streams"]}

    assert await losing("/v1/scavenge?pattern=pub-*") == {"pub-1", "pub-10", "pub-2"}
    assert await losing("/v1/scavenge?pattern=pub-*&from=log") == {"pub-1", "pub-10", "pub-2"}
    assert await losing("/v1/scavenge?pattern=pub-1*&from=secret") == set()
    refused = await guarded.call("two", "POST", "/v1/scavenge?pattern=*", sent)
    assert (refused.status, refused.code) == (403, "forbidden")
    assert (await guarded.call("two", "POST", "/v1/scavenge", sent)).code == "invalid-request"


@pytest.mark.parametrize("event_id", ["foreign", "id-secret", "nowhere"])
async def test_an_event_of_a_forbidden_stream_looks_like_a_missing_event(
    guarded: Guarded, event_id: str
) -> None:
    """The responses differ only in the requested id."""
    reply = await guarded.call("pub", "GET", f"/v1/events/{event_id}")
    missing = await guarded.call("pub", "GET", "/v1/events/missing")
    assert (reply.status, reply.code) == (404, "not-found")
    assert reply.body.replace(event_id.encode(), b"missing") == missing.body


async def test_only_permitted_events_are_candidates_for_an_ambiguous_id(guarded: Guarded) -> None:
    reply = await guarded.call("pub", "GET", "/v1/events/everywhere")
    assert reply.code == "ambiguous"
    assert {each["stream_id"] for each in reply.json["candidates"]} == {"pub-1", "pub-10", "pub-2"}
    assert "3 streams" in reply.json["detail"]
    only = await guarded.call("pub", "GET", "/v1/events/shared")
    assert (only.status, only.json["stream_id"]) == (200, "pub-2")
    assert (await guarded.call("all", "GET", "/v1/events/shared")).code == "ambiguous"


async def test_a_token_for_several_patterns_reads_all_of_them_or_within_one(guarded: Guarded) -> None:
    body = {"items": [{}]}
    for method, path, sent in (("GET", "/v1/events", None), ("POST", "/v1/query", body)):
        assert await guarded.seen("two", method, path, sent) == {"log", "pub-1", "pub-10", "pub-2"}
        assert await guarded.seen("two", method, f"{path}?stream_pattern=log", sent) == {"log"}
        assert await guarded.seen("two", method, f"{path}?stream_pattern=pub-1*", sent) == {"pub-1", "pub-10"}
        refused = await guarded.call("two", method, f"{path}?stream_pattern=*", sent)
        assert refused.code == "forbidden"
        assert "omit stream_pattern" in refused.json["detail"]
        assert await guarded.seen("nested", method, path, sent) == {"pub-1", "pub-10", "pub-2"}
    assert await guarded.streams("two", "/v1/streams") == ["log", "pub-1", "pub-10", "pub-2"]
    assert await guarded.streams("two", "/v1/streams?prefix=pub-1") == ["pub-1", "pub-10"]
    assert await guarded.streams("two", "/v1/streams?pattern=log") == ["log"]
    assert (await guarded.call("two", "GET", "/v1/streams?pattern=p*")).code == "forbidden"
    assert await guarded.streams("two", "/v1/streams?prefix=p") == ["pub-1", "pub-10", "pub-2"]
    assert await guarded.streams("pub", "/v1/streams?prefix=p") == ["pub-1", "pub-10", "pub-2"]


@pytest.mark.parametrize(
    ("own", "pattern", "inside"),
    [
        ("pub-*", "pub-1*", True),
        ("pub-*", "pub-*", True),
        ("pub-*", "pub-?", True),
        ("pub-*", "pub-7", True),
        ("pub-*", "pub*", False),
        ("pub-*", "*", False),
        ("pub-*", "?ub-1", False),
        ("*", "a?b*", True),
        ("*-log", "a*-log", True),
        ("*-log", "a*", False),
        ("a*z", "a*b*z", True),
        ("log", "lo?", False),
        ("log", "log", True),
        ("a?", "a?", True),
        ("a?", "ab", True),
        ("a?", "a*", False),
        ("a?*", "a*", False),
        ("a?*", "ab*", False),
        ("*?", "*", False),
    ],
)
async def test_a_pattern_is_allowed_only_if_the_tokens_pattern_certainly_covers_it(
    own: str, pattern: str, inside: bool
) -> None:
    access = Access((own,))
    if inside:
        assert access.confine(pattern) == pattern
    else:
        with pytest.raises(Forbidden):
            access.confine(pattern)


async def test_a_token_for_two_patterns_reads_and_follows_both(tmp_path: Path) -> None:
    """Before a live read, the Python client asks for the store's last position. The token must allow that too."""
    admin, two = (
        await make_token(tmp_path, "admin", ()),
        await make_token(tmp_path, "read", ("a-*", "b", "$own")),
    )
    streams = ["c", "a-1", "b", "ab", "a-2"]
    async with running_node(tmp_path) as node:
        async with connect(node.url, token=admin) as store:
            for stream in streams:
                await store.streams.append(stream, NO_STREAM, [NewEvent("t", 1)])
        async with connect(node.url, token=two) as store:
            assert await store.streams.list_streams() == ["a-1", "a-2", "b"]
            read, found = (
                await store.streams.read_all(),
                await store.streams.query(Query((QueryItem(("t",)),))),
            )
            for page in (read, found.events):
                assert [event.stream_id for event in page] == ["a-1", "b", "a-2"]
            for selection, wanted in (
                (EventFilter(), ["a-1", "b", "a-2"]),
                (EventFilter(stream_pattern="b"), ["b"]),
            ):
                seen = []
                async with aclosing(store.streams.tail(selection, 0)) as tail:  # type: ignore[type-var]
                    async for item in tail:
                        if isinstance(item, CaughtUp):
                            break
                        seen.append(item.stream_id)
                assert seen == wanted
            async with aclosing(store.streams.tail(EventFilter(stream_pattern="a-*"))) as tail:  # type: ignore[type-var]
                assert isinstance(await anext(tail), CaughtUp)
            with pytest.raises(Forbidden, match="omit stream_pattern"):
                await anext(store.streams.tail(EventFilter(stream_pattern="*"), 0))


async def test_a_token_learns_the_beginnings_of_its_own_streams_only(guarded: Guarded) -> None:
    for names, status in ((["pub-1", "log"], 200), (["pub-1", "secret"], 403)):
        body = {"streams": [{"stream_id": name, "version": 1, "through": 9} for name in names]}
        assert (await guarded.call("two", "POST", "/v1/export/beginnings", body)).status == status
