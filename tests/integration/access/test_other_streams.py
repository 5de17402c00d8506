"""Tests that a token limited to some streams reveals nothing about the other streams.

Two nodes have identical events, at identical positions, in the streams that the token may read. Their other streams
differ in every respect. On every route, both nodes must give the token the same response.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from itertools import chain, product
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import aiohttp
import pytest

from shoal import ANY_VERSION, NewEvent
from shoal.features.connectors.influx import api as influxdb
from shoal.features.page.dashboard import ChartQuery, DashboardChart, save_charts
from shoal.http.protocol.routing import Route
from shoal.http.routes.store.scavenging import HIDDEN
from shoal.model import append_frames as frames
from shoal.model import read_frames
from shoal.model.descriptions.overrides import OverrideChange
from shoal.security.tokens import TokenFile
from shoal.server.shoald import Shoald
from shoal.storage.dependencies import Dependencies
from shoal.storage.queries import related
from shoal.storage.series import series_candidates
from shoal.testing.clock import FakeClock
from tests.support.fixtures.http_node import HttpNode, Reply, configured
from tests.support.fixtures.nodes import commit
from tests.support.routes import ROUTES
from tests.support.simulation.seeds import FIRST_SEED

pytestmark = pytest.mark.asyncio

OWN = ("garden-1", "garden-2", "kitchen-1", "kitchen-2")
SEVERAL = ("kitchen-*", "garden-?", "*n-1")
OTHERS = (("attic", "garden-10", "hall", "kitchen", "secret"), ("garden-", "gate", "kitchens", "oven", "zoo"))
"""For each node, the streams that the token cannot access. Their ids sort before, between and after `OWN`."""
CROWD = 101
"""How many inaccessible streams contain the same event id: more than an error message would list."""
EVENTS = 90
SECONDS = 1_700_000_000
"""A timestamp that is mistakenly in seconds. Read as microseconds, it is a time in 1970.

A node accepts such a value only if it has events from 1970, so its response could leak that fact. In this test, the
only event from 1970 is in a stream that the token may not read.
"""
LIVE = "text/event-stream"
CHANNEL_EVENT = {"event_type": "t", "data": b"1", "other_id": "on-channel"}
CUT = {"keep_versions": 1, "require_snapshot": False}


class Request(NamedTuple):
    """A test request: the query string to add to the route's path, the body, and the `Accept` header."""

    query: str = ""
    body: Any = None
    accept: str = "application/json"


def each(*parameters: str) -> list[Request]:
    return [Request(f"?{one}") for one in parameters]


def bodies(*sent: Any) -> list[Request]:
    return [Request(body=one) for one in sent]


def paged(*selections: str) -> list[Request]:
    """Return requests for small pages in both directions. Some start at events in SQLite, some at events in memory."""
    places = ("", "&after=110", "&after=150", "&after=175")
    pages = ("limit=1", "limit=2&direction=backward", "limit=50")
    return each(*(f"{one}&{page}{place}" for one in selections for page in pages for place in places))


NEW = [{"event_type": "a", "data": 1, "event_id": "other"}]
LEASES = {"leases": ["1-1-1-1"]}
REQUESTS: dict[str, list[Request]] = {
    "DELETE /streams/{stream_id}": each("wait_ms=0", "force=true"),
    "GET /streams": each(
        *(
            f"limit={limit}&after={after}"
            for limit in (1, 2, 9)
            for after in ("a", "garden-1", "h", "kitchen-2")
        ),
        *("prefix=g&limit=1", "prefix=s", "prefix=%24", "system=true", "pattern=kitchen-?", "pattern=*"),
    ),
    "GET /events": [
        *paged("system=true", "types=a,secret", "tags=x", "types=b&tags=y,secret&since=0"),
        *each("stream_pattern=kitchen-1&limit=1", "stream_pattern=secret", f"since={SECONDS}"),
        Request("?types=a", accept=LIVE),
    ],
    "POST /query": [
        Request(body={"items": items, "limit": 1, "after": after})
        for items in ([{}], [{"tags": ["secret"]}], [{"types": ["b"]}, {"tags": ["x", "y"]}])
        for after in (0, 120, 170)
    ],
    "GET /related": paged("correlation_id=c"),
    "POST /export/beginnings": bodies(
        *(
            {"streams": [{"stream_id": name, "version": 1, "through": 999}]}
            for name in ("kitchen-1", "secret")
        )
    ),
    "GET /export/omissions": each("", "stream_pattern=secret"),
    "GET /export": [
        Request(f"?{one}", accept="*/*")
        for one in ("format=jsonl", "types=a,secret", "stream_pattern=secret", f"since={SECONDS}")
    ],
    "GET /events/{event_id}/cause": each("", "stream=kitchen-1", "stream=secret"),
    "GET /events/{event_id}/effects": each(
        "limit=1", "limit=2&after=150", "stream=kitchen-1", "stream=secret"
    ),
    "GET /events/{event_id}/chain": each("", "limit=1", "stream=kitchen-1", "stream=secret"),
    "GET /events/{event_id}/graph": each("", "limit=3", "format=dot", "format=mermaid&stream=kitchen-1"),
    "GET /correlations/{id}": each("", "limit=2", "limit=2&after=150"),
    "GET /series": each(
        *(f"field={field}&type={name}" for field in ("n", "secret") for name in ("a", "b", "secret")),
        *("field=n&type=a&stream=kitchen-1", "field=n&stream=kitchen-1", "field=n&stream=secret"),
        f"field=n&type=a&from={SECONDS}",
        "field=n&stream_pattern=*&limit=1",
        "field=n&stream_pattern=s*",
        "field=n&stream_pattern=*&format=csv",
        "field=n&stream_pattern=*&previous=true&from=2200-01-01T00:00:00Z",
    ),
    "GET /attention": each(""),
    "GET /latest": each("", "limit=1", "with_values=true&after=h", "search=sec", "prefix=$", "stream=secret"),
    "GET /overrides": each("stream=kitchen-1", "stream=secret"),
    "GET /streams/{stream_id}": [
        *each("limit=2", "since=0&direction=backward&limit=2", f"since={SECONDS}"),
        Request(f"?since={SECONDS}", accept=LIVE),
        Request(accept="application/x-ndjson"),
        Request(accept=LIVE),
    ],
    "GET /streams/{stream_id}/version_at": each("at=2099-01-01T00:00:00Z", f"at={SECONDS}"),
    "GET /streams/{stream_id}/aggregate": each("finalize=true", f"until={SECONDS}"),
    "POST /streams/{stream_id}": [Request("?expected_version=0", NEW), Request(body=NEW)],
    "POST /copies": bodies(
        *({"events": [{"stream_id": name, "occurred_at": 0, **NEW[0]}]} for name in ("kitchen-9", "secret"))
    ),
    "POST /import": bodies(
        *({"events": [{"stream_id": name, "occurred_at": 0, **NEW[0]}]} for name in ("kitchen-6", "secret"))
    ),
    "POST /append": bodies(
        *({"writes": [{"stream_id": name, "events": NEW}]} for name in ("kitchen-9", "secret")),
        {
            "writes": [{"stream_id": "kitchen-8", "events": NEW}],
            "condition": {"query": {"items": [{"types": ["secret"]}]}, "after": 0},
        },
    ),
    "POST /appends": bodies(
        {"appends": [{"stream_id": name, "events": NEW} for name in ("kitchen-7", "secret", "zoo")]}
    ),
    "PUT /streams/{stream_id}/snapshots/{version}": bodies({"data": {"n": 1}}),
    "POST /streams/{stream_id}/scavenge": bodies(CUT, CUT | {"before": SECONDS}),
    "POST /scavenge": [Request(f"?pattern={one}", CUT) for one in ("kitchen-*", "kitchen-*&from=hall", "*")],
    "PUT /subscriptions/{name}": bodies({"type": "stream", "selector": "kitchen-1"}),
    "PATCH /subscriptions/{name}": bodies({"max_retries": 3}),
    "POST /subscriptions/{name}/pull": bodies({"count": 2}),
    "GET /subscriptions/{name}/events": [Request("?consumer=live&prefetch=1", accept=LIVE)],
    "POST /subscriptions/{name}/ack": bodies(
        *({"events": [{"stream_id": name, "version": 0}]} for name in ("secret", "zoo", "kitchen-1"))
    ),
    "POST /subscriptions/{name}/nack": bodies(LEASES | {"action": "park"}),
    "POST /subscriptions/{name}/extend": bodies(LEASES),
    "POST /subscriptions/{name}/attend": bodies({"consumer": "default"}),
    "POST /subscriptions/{name}/wait": bodies({"position": 0}),
    "POST /subscriptions/{name}/leave": bodies({"consumer": "default"}),
    "POST /subscriptions/{name}/reset": bodies({"to": "beginning"}),
}
"""The test requests to send to each route. An unlisted route gets one request without parameters.

A route that requires access to all streams must refuse every test request. Any other route must accept at least one.
"""
WITHOUT_TOKEN = {
    *("GET /livez", "GET /readyz", "GET /openapi.json", "GET /mip/package.json", "GET /mip/{file}"),
    *(f"POST /d/v1/{{device}}/{{log}}/{action}" for action in ("hello", "events", "file")),
}
"""The routes that need no access token.

The `/d/v1` routes, for microcontrollers, require a signature. This test sends none, so they refuse its requests.
"""
INFLUXDB_REQUESTS = {
    "/write": bodies(b"kitchen-5 n=1 1\nsecret n=1 1", b"secret n=1 1"),
    "/api/v2/write": bodies(b"kitchen-6 n=1 1\nzoo n=1 1", b"zoo n=1 1"),
    "/query": each("q=SHOW+MEASUREMENTS", "q=CREATE+DATABASE+secret"),
    "/ping": each("verbose=true"),
    "/health": [Request()],
}
"""Requests for the InfluxDB-compatible paths. They are listed separately because `ROUTES` lacks those paths."""
IDS = {
    "stream_id": ("kitchen-1", "kitchen-404", "secret"),
    "event_id": ("crowded", "twice", "other", "secret", "own-88", "c"),
    "id": ("c", "secret"),
    "name": ("own", "other", "none"),
    "version": ("1",),
}
VOLATILE = re.compile(
    r'"(uptime_s|time_us|time|data_dir)":("[^"]*"|[\d.]+)|127\.0\.0\.1:\d+|^(process_|shoal_\w+_seconds).*\n',
    re.MULTILINE,
)
"""Matches the parts of a response that vary from run to run, such as times and ports."""


def event(random: Random, event_id: str, words: str, padding: int = 0) -> NewEvent:
    """Returns a random event whose type, tags and data field name are taken from `words`."""
    names = words.split()
    cause = (
        "crowded" if event_id == "twice" else Random(event_id).choice(("crowded", "twice", "secret", "other"))
    )
    return NewEvent(
        random.choice(names[:2]),
        {names[-1]: random.randrange(100), "text": "." * padding},
        metadata={"correlation_id": "c" if random.random() < 0.5 else event_id, "causation_id": cause},
        tags=random.sample(names[2:-1], random.randrange(3)),
        event_id=event_id,
    )


def history(seed: int, side: int) -> Iterator[tuple[str, NewEvent]]:
    """Yield the (stream id, event) pairs to store on test node `side`, which is 0 or 1.

    On node 0, the streams hidden from the token reuse the types and tags of the visible streams, and have large
    payloads.
    """
    shared, private = Random(seed), Random(f"{seed} {side}")
    words, padding = (("a secret x secret secret", 400), ("c d y z n", 0))[side]
    for number in range(CROWD):
        yield f"crowd-{side}-{number}", event(private, ("crowded", "lonely")[side], words, padding)
    for stream, event_id in (("kitchen-2", "crowded"), ("kitchen-1", "twice"), ("kitchen-2", "twice")):
        yield stream, event(shared, event_id, "a b x y n")
    for stream in OTHERS[side]:
        yield stream, event(private, ("secret", "other")[side], words, padding)
    yield (
        OTHERS[side][0],
        NewEvent("old", 1, event_id="old", occurred_at=f"{(1970, 2020)[side]}-01-02T00:00:00Z"),
    )
    for number in range(EVENTS):
        if shared.random() < 0.5:
            yield shared.choice(OWN), event(shared, f"own-{number}", "a b x y n")
        else:
            yield private.choice(OTHERS[side]), event(private, f"id-{number}", words, padding)


class Client:
    """An HTTP client whose token is limited to certain streams."""

    def __init__(self, board: HttpNode, token: str) -> None:
        self._board, self._token = board, token
        self._leases: list[str] = []

    async def send(self, method: str, path: str, request: Request) -> Reply:
        """Returns the response. A live response is read until it has caught up or delivered a leased event."""
        headers = {"Authorization": f"Bearer {self._token}", "Accept": request.accept}
        if path.endswith(frames.PATH):
            return await self._append_on_channel(path, headers)
        if path.endswith(read_frames.PATH):
            return await self._read_on_channel(path, headers)
        if request.accept == LIVE:
            url = self._board.url + path + request.query
            async with self._board.session.get(url, headers=headers) as response:
                body = b""
                while b"caught-up" not in body and b'"lease"' not in body and not response.content.at_eof():
                    body += await response.content.readuntil(b"\n\n")
                return Reply(response.status, response.headers, body)
        body = request.body
        if isinstance(body, dict) and "leases" in body and self._leases:
            body = body | {"leases": self._leases[-1:]}
        reply = await self._board.call(method, path + request.query, body, headers=headers)
        if path.endswith("/pull") and reply.status == 200:
            self._leases += [one["lease"] for one in reply.json["events"]]
        return reply

    async def _append_on_channel(self, path: str, headers: dict[str, str]) -> Reply:
        """Returns the outcomes of appends that conflict. Streams of both nodes are among their targets."""
        event = frames.SentEvent(**dict.fromkeys(frames.SentEvent.__struct_fields__) | CHANNEL_EVENT)
        appends = [frames.SentAppend(each, 10**6, [event], None, False) for each in (*OWN, *chain(*OTHERS))]
        async with self._board.session.ws_connect(self._board.url + path, headers=headers) as socket:
            await socket.send_bytes(frames.encode(appends))
            outcomes = frames.decode_outcomes(await socket.receive_bytes()).outcomes
        assert outcomes[len(OWN) :] == [None] * len([*chain(*OTHERS)])
        return Reply(200, {"Content-Type": "text/plain"}, repr(outcomes).encode())

    async def _read_on_channel(self, path: str, headers: dict[str, str]) -> Reply:
        """Returns the statuses of reads. Streams of both nodes are among their targets."""
        statuses = []
        async with self._board.session.ws_connect(self._board.url + path, headers=headers) as socket:
            for each in (*OWN, *chain(*OTHERS)):
                await socket.send_bytes(frames.encode([read_frames.SentRead(1, each, "limit=1", "")]))
                statuses.append(read_frames.decode_responses(await socket.receive_bytes()).parts[0].status)
        assert statuses[len(OWN) :] == [403] * len([*chain(*OTHERS)])
        return Reply(200, {"Content-Type": "text/plain"}, repr(statuses).encode())

    async def get(self, path: str) -> Any:
        return (await self.send("GET", path, Request())).json


@asynccontextmanager
async def node(directory: Path, patterns: tuple[str, ...], seed: int, side: int) -> AsyncIterator[Client]:
    """Runs a node whose last 30 events are only in memory, while the earlier events are in SQLite."""
    await asyncio.to_thread(directory.mkdir)
    token = await asyncio.to_thread(TokenFile(directory).add, "admin", streams=patterns)
    clock = FakeClock()
    dependencies = Dependencies(clock=clock, entropy=Random(seed).randbytes)
    async with Shoald(configured(directory), dependencies) as shoald, aiohttp.ClientSession() as session:
        store, events = shoald._node.store("main"), [*history(seed, side)]
        for part in (events[:-30], events[-30:]):
            await commit(shoald._node)
            clock.advance(1_000)
            for name, one in part:
                await store.streams.append(name, ANY_VERSION, [one])
        assert store._context.memory.base == len(events) - 30
        await store.subscriptions.create(*(("stream", "secret"), ("event_type", "c"))[side], "other")
        await store.subscriptions.create("all", None, f"copy-of-{OTHERS[side][0]}")
        hidden = ChartQuery("n", OTHERS[side][0]), ChartQuery(("secret", "n")[side], stream_pattern="*")
        charts = [DashboardChart("Chart", one) for one in (*hidden, ChartQuery("n", "kitchen-1"))]
        await save_charts(store, charts[side:], None)
        await store.descriptions.change_override(OTHERS[side][0], OverrideChange("sec", OTHERS[side][0]))
        yield Client(HttpNode(shoald.urls[0], session), token)


def paths(template: str) -> list[str]:
    """Expands a route's path template with every combination of the test ids."""
    found = re.search(r"\{(\w+)\}", template)
    if found is None:
        return [template]
    return [path for one in IDS.get(found[1], ("main",)) for path in paths(template.replace(found[0], one))]


def route_order(route: Route[Any]) -> int:
    """Returns the sort key of a route.

    Routes that read events come first, while some events are still in memory. Routes that remove or lease something
    come last.
    """
    if route.path in ("/streams", "/events", "/query", "/series", "/latest", "/related", "/export"):
        return 0
    if route.path.startswith(("/events/", "/correlations/")):
        return 0
    if route.method == "DELETE":
        return 6 if route.path == "/streams/{stream_id}" else 5
    return {"nack": 2, "events": 4, "leave": 3, "reset": 3}.get(route.path.rpartition("/")[2], 1)


async def responses(client: Client, below_store: bool) -> list[tuple[str, Any]]:
    """Calls every route with the client's token, and returns all responses."""
    seen: list[tuple[str, Any]] = []
    for route in sorted(ROUTES, key=route_order):
        name, statuses = f"{route.method} {route.path}", set()
        for path in paths(route.paths()[-1 if below_store else 0]):
            for request in REQUESTS.get(name, [Request(accept="*/*")]):
                reply = await client.send(route.method, path, request)
                statuses.add(reply.status)
                seen.append((f"{route.method} {path} {request}", comparable(path, reply)))
        if route.all_streams:
            assert statuses == {403}, name
        elif route.role is not None:
            assert min(statuses) < 300, f"add a request that succeeds to REQUESTS[{name!r}]: {seen[-1]}"
    for path, methods in influxdb.METHODS.items():
        for method, request in product(methods, INFLUXDB_REQUESTS[path]):
            seen.append(
                (f"{method} {path} {request}", comparable(path, await client.send(method, path, request)))
            )
    return seen


def comparable(path: str, reply: Reply) -> tuple[Any, ...]:
    """Return the parts of a response, without the values that differ between any two runs."""
    headers = {k: v for k, v in reply.headers.items() if k not in ("Date", "Content-Length")}
    body = VOLATILE.sub("", reply.body.decode())
    if path == "/v1/health":  # ignore the machine's memory, disk and load figures
        body = re.sub(r"[-\d.]+|ok|elevated|critical", "", body)
    return reply.status, headers, *re.split("[,\n]", body)


@pytest.fixture
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lowers the scan limits, so that they cut pages short in these tests.

    The tests can then check that the point where a page ends reveals nothing about other streams' events.
    """
    monkeypatch.setattr("shoal.storage.queries.events.SCAN_ROWS", 40)
    monkeypatch.setattr("shoal.storage.queries.events.SCOPED_POSITIONS", 60)
    monkeypatch.setattr(related, "SCAN_POSITIONS", 64)
    monkeypatch.setattr(related, "SCAN_BYTES", 600)
    for name, value in {"EXACT_ROWS": 12, "SURVEY_ROWS": 3, "SAMPLE_ROWS": 3}.items():
        monkeypatch.setattr(series_candidates, name, value)


@pytest.mark.slow
@pytest.mark.usefixtures("small_limits")
@pytest.mark.parametrize(("patterns", "below_store"), [(SEVERAL, False), (("kitchen-*",), True)])
async def test_other_streams_change_no_response(tmp_path: Path, patterns: tuple[str, ...], below_store: bool):
    seen = []
    for side in (0, 1):
        async with node(tmp_path / str(side), patterns, FIRST_SEED, side) as client:
            seen.append(await responses(client, below_store))
    for (request, one), (_, other) in zip(*seen, strict=True):
        assert one == other, request


async def test_every_listed_request_is_for_a_route() -> None:
    assert REQUESTS.keys() <= {f"{route.method} {route.path}" for route in ROUTES}


async def test_only_the_listed_routes_need_no_token() -> None:
    assert {f"{route.method} {route.path}" for route in ROUTES if route.role is None} == WITHOUT_TOKEN


@pytest.mark.slow
@pytest.mark.usefixtures("small_limits")
async def test_the_token_still_gets_all_events_of_its_own_streams(tmp_path: Path) -> None:
    own = [(name, one) for name, one in history(FIRST_SEED, 0) if name in OWN]
    async with node(tmp_path / "node", SEVERAL, FIRST_SEED, 0) as client:
        first = await client.get("/v1/streams?limit=3")
        rest = await client.get(f"/v1/streams?limit=3&after={first['next']}")
        assert [one["stream_id"] for one in first["streams"] + rest["streams"]] == [*OWN]
        assert (len(first["streams"]), rest["next"]) == (3, None)

        for selection, wanted in {
            "events?system=true": own,
            "events?types=a": [(name, one) for name, one in own if one.event_type == "a"],
            "related?correlation_id=c": [
                (name, one) for name, one in own if one.metadata["correlation_id"] == "c"
            ],
        }.items():
            pages = [await client.get(f"/v1/{selection}&limit=7")]
            assert "related" in selection or pages[0]["next"] <= 64, "the first page ends at the scan limit"
            while pages[-1]["next"] < pages[-1]["head"]:
                pages.append(await client.get(f"/v1/{selection}&limit=7&after={pages[-1]['next']}"))
            found = [(one["stream_id"], one["event_id"]) for page in pages for one in page["events"]]
            assert found == [(name, one.event_id) for name, one in wanted]

        assert (await client.get("/v1/events/crowded"))["stream_id"] == "kitchen-2"
        held = await client.send("POST", "/v1/streams/kitchen-2/scavenge", Request(body=CUT))
        assert (held.json["events"], held.json["held_by"]) == (0, [HIDDEN])


@pytest.mark.slow
@pytest.mark.parametrize("exact_rows", [25, 80])
async def test_a_series_is_exact_if_only_other_streams_have_many_events(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, exact_rows: int
) -> None:
    """With the smaller `exact_rows`, the token's streams have too many events to be read by the stream index."""
    monkeypatch.setattr(series_candidates, "EXACT_ROWS", exact_rows)
    count = sum(name in OWN and one.event_type == "a" for name, one in history(0, 0))
    async with node(tmp_path / "node", SEVERAL, 0, 0) as client:
        series = await client.get("/v1/series?type=a&field=n&points=1")
    assert (series["sampled"], series["points"][0]["count"]) == (False, count)
