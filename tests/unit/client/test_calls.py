"""Tests the HTTP client's requests and retries, and the error that it raises when all attempts fail.

A call that must not run twice is not sent twice.
"""

from __future__ import annotations

import asyncio
import json

import aiohttp
import cbor2
import pytest

from shoal.client import RetryPolicy, connect
from shoal.errors import (
    ConfigError,
    InternalError,
    InvalidRequest,
    NotFound,
    OutcomeUnknown,
    ShoalError,
    ShuttingDown,
    Timeout,
    TooBusy,
    Unreachable,
    WrongExpectedVersion,
)
from shoal.types import ANY_VERSION, Condition, EventFilter, NewEvent, Query, QueryItem, StreamWrite
from shoal_host.local.cluster_layout import free_port
from tests.support.fakes.scripted_node import (
    ScriptedNode,
    Step,
    hang_up,
    json_response,
    never_respond,
    problem,
)
from tests.support.fixtures.clients import Clients
from tests.support.waiting import equal_to, eventually

STORED = json_response(
    {"stream_id": "s", "first_version": 0, "version": 0, "position": 1, "duplicate": False}, 201
)
DUPLICATE = json_response(
    {"stream_id": "s", "first_version": 0, "version": 0, "position": 1, "duplicate": True}
)
EMPTY_PAGE = json_response({"events": [], "head": 0, "next": 0})
CONFLICT = problem(409, "wrong-expected-version", stream_id="s", expected_version=3, actual_version=4)
EVENT = NewEvent("happened", {"n": 1})


@pytest.fixture
async def clients():
    made = Clients()
    yield made
    await made.close()


@pytest.fixture
def dead_url() -> str:
    """A URL at which nothing listens."""
    return f"http://127.0.0.1:{free_port()}"


# -- requests ----------------------------------------------------------------------------------------


async def test_an_append_carries_ids_generated_by_the_client(clients):
    async with ScriptedNode(STORED) as node:
        version = await clients.connect(node, token="t-1").streams.append("a/b c?%#é", 3, [EVENT, EVENT])
        sent = json.loads(node.seen[0].body)
    assert (version, version.position, version.duplicate) == (0, 1, False)
    assert node.seen[0].path == "/v1/stores/main/streams/a%2Fb%20c%3F%25%23%C3%A9"
    assert node.seen[0].headers["Authorization"] == "Bearer t-1"
    assert sent["expected_version"] == 3
    first, second = (event.pop("event_id") for event in sent["events"])
    assert first < second
    assert first[14] == "7"
    assert sent["events"] == [{"event_type": "happened", "data": {"n": 1}}] * 2


async def test_bytes_are_sent_as_base64_and_binary_metadata_makes_the_body_cbor(clients):
    async with ScriptedNode(STORED) as node:
        store = clients.connect(node)
        await store.streams.append(
            "s", ANY_VERSION, [NewEvent("e", b"\0\xff", data_content_type="image/png")]
        )
        await store.streams.append(
            "s", ANY_VERSION, [NewEvent("e", b"\0", {"raw": b"\1"}, ["t"], "id-1"), EVENT]
        )
        plain, binary = node.seen
    (event,) = json.loads(plain.body)["events"]
    assert (event["data_base64"], event["data_content_type"]) == ("AP8=", "image/png")
    assert binary.headers["Content-Type"] == "application/cbor"
    first, second = cbor2.loads(binary.body)["events"]
    assert first == {
        "event_type": "e",
        "data": b"\0",
        "data_content_type": "application/octet-stream",
        "metadata": {"raw": b"\1"},
        "tags": ["t"],
        "event_id": "id-1",
    }
    assert (second["data"], second["data_content_type"]) == (b'{"n":1}', "application/json")


async def test_several_streams_and_a_condition(clients):
    parts = [
        {"stream_id": "a", "first_version": 0, "version": 1},
        {"stream_id": "b", "first_version": 5, "version": 5},
    ]
    done = json_response({"position": 9, "results": parts})
    async with ScriptedNode(done) as node:
        result = await clients.connect(node).streams.append_many(
            [StreamWrite("a", -1, [EVENT, EVENT]), StreamWrite("b", -2, [EVENT])],
            Condition(Query((QueryItem(("x",), ("t",)),)), 4),
        )
        sent = json.loads(node.seen[0].body)
    assert [(part.stream_id, part.version, part.position) for part in result.results] == [
        ("a", 1, 8),
        ("b", 5, 9),
    ]
    assert sent["condition"] == {"query": {"items": [{"types": ["x"], "tags": ["t"]}]}, "after": 4}


@pytest.mark.parametrize(
    "event",
    [
        NewEvent("", {}),
        NewEvent("e", float("nan")),
        NewEvent("e", {1: 2}),
        NewEvent("e", object()),
        "not an event",
    ],
)
async def test_an_invalid_event_is_refused_before_anything_is_sent(clients, event):
    async with ScriptedNode(STORED) as node:
        with pytest.raises(InvalidRequest) as caught:
            await clients.connect(node).streams.append("s", -2, [EVENT, event])
        assert caught.value.pointer.startswith("/events/1")
        assert node.seen == []


@pytest.mark.parametrize("stream_id", ["", ".", "..", "a\0b", "\ud800", 7])
async def test_ids_that_a_url_cannot_carry_are_refused(clients, stream_id, dead_url):
    streams = clients.connect(dead_url).streams
    calls = (streams.append(stream_id, -2, []), streams.read(stream_id), streams.get_version(stream_id))
    for call in (*calls, streams.delete(stream_id)):
        with pytest.raises(InvalidRequest):
            await call


async def test_a_type_with_a_comma_is_sent_as_a_query(clients):
    async with ScriptedNode(EMPTY_PAGE) as node:
        streams = clients.connect(node).streams
        await streams.read_by_event_types(["a", "b"], 5, 2)
        await streams.read_by_event_types(["a,b"], 5, 2)
        await streams.read_by_tags(["x,y", "z"], "any")
        listed, typed, tagged = node.seen
    assert dict(listed.query) == {"types": "a,b", "limit": "5", "after": "2", "direction": "forward"}
    assert json.loads(typed.body) == {"items": [{"types": ["a,b"], "tags": []}], "limit": 5, "after": 2}
    assert json.loads(tagged.body)["items"] == [{"types": [], "tags": ["x,y"]}, {"types": [], "tags": ["z"]}]


# -- retries -----------------------------------------------------------------------------------------


async def test_an_append_whose_response_was_lost_is_resent_unchanged(clients):
    async with ScriptedNode(hang_up, DUPLICATE) as node:
        version = await clients.connect(node).streams.append("s", -1, [EVENT])
        first, second = node.seen
    assert version == 0
    assert not version.duplicate  # Only this call knows the id that it has generated.
    assert first.body == second.body


@pytest.mark.parametrize("code", ["too-busy", "disk-full", "no-leader", "shutting-down"])
async def test_transient_errors_are_retried_with_exponential_backoff(clients, code):
    async with ScriptedNode(problem(503, code), problem(503, code), STORED) as node:
        await clients.connect(node).streams.append("s", -1, [EVENT])
        assert len(node.seen) == 3
    assert clients.pauses.ms == [100, 200]


async def test_the_retry_after_header_of_a_busy_node_is_honoured(clients):
    busy = json_response({"code": "too-busy", "detail": "d", "outcome": "not-applied"}, 429, Retry_After="2")
    async with ScriptedNode(busy, STORED) as node:
        await clients.connect(node).streams.append("s", -1, [EVENT])
    assert clients.pauses.ms == [2_000]


@pytest.mark.parametrize(
    ("step", "error"),
    [
        (CONFLICT, WrongExpectedVersion),
        (problem(404, "not-found"), NotFound),
        (problem(400, "invalid-request", pointer="/x"), InvalidRequest),
        (problem(500, "internal-error", outcome="unknown"), InternalError),
    ],
)
async def test_a_permanent_error_is_raised_at_once(clients, step: Step, error: type[ShoalError]):
    async with ScriptedNode(step) as node:
        with pytest.raises(error):
            await clients.connect(node).streams.append("s", 3, [EVENT])
        assert len(node.seen) == 1
    assert clients.pauses.ms == []


async def test_a_conflict_comes_with_its_facts(clients):
    async with ScriptedNode(CONFLICT) as node:
        with pytest.raises(WrongExpectedVersion) as caught:
            await clients.connect(node).streams.append("s", 3, [EVENT])
    assert (caught.value.stream_id, caught.value.expected, caught.value.actual) == ("s", 3, 4)
    assert caught.value.outcome == "not-applied"


async def test_attempts_are_limited_and_the_outcome_covers_all_of_them(clients):
    async with ScriptedNode(hang_up, problem(429, "too-busy")) as node:
        store = clients.connect(node, retry=RetryPolicy(attempts=3, base_ms=10))
        with pytest.raises(OutcomeUnknown, match="too-busy") as caught:
            await store.streams.append("s", -1, [EVENT])
        assert len(node.seen) == 3
        sent = json.loads(node.seen[0].body)["events"]
    assert caught.value.facts["event_ids"] == [event["event_id"] for event in sent]
    assert isinstance(caught.value.__cause__, TooBusy)
    assert caught.value.outcome == "unknown"


async def test_retries_stop_at_the_timeout(clients):
    async with ScriptedNode(problem(503, "no-leader")) as node:
        store = clients.connect(node, timeout_ms=1_000, retry=RetryPolicy(attempts=100, base_ms=400))
        with pytest.raises(ShoalError, match="no-leader"):
            await store.streams.append("s", -1, [EVENT])
    assert clients.pauses.ms == [400]


@pytest.mark.parametrize("call", ["delete", "save", "delete_at"])
async def test_a_write_without_ids_is_not_repeated_when_its_response_is_lost(clients, call):
    async with ScriptedNode(hang_up) as node:
        store = clients.connect(node)
        with pytest.raises(OutcomeUnknown) as caught:
            match call:
                case "delete":
                    await store.streams.delete("s")
                case "save":
                    await store.snapshots.save("s", 1, {})
                case _:
                    await store.snapshots.delete_at("s", 1)
        assert len(node.seen) == 1
    assert caught.value.outcome == "unknown"


async def test_a_write_without_ids_is_repeated_when_it_was_not_applied(clients):
    async with ScriptedNode(problem(429, "too-busy"), json_response(None, 204)) as node:
        await clients.connect(node).streams.delete("s")
        assert len(node.seen) == 2


async def test_a_hard_delete_is_retried(clients):
    async with ScriptedNode(hang_up, json_response(None, 204)) as node:
        await clients.connect(node).streams.delete("s", hard=True)
        assert dict(node.seen[1].query) == {"hard": "true"}


async def test_a_missing_response_is_an_unknown_outcome(clients):
    async with ScriptedNode(never_respond) as node:
        with pytest.raises(OutcomeUnknown) as caught:
            await clients.connect(node, timeout_ms=500, retry=RetryPolicy(attempts=1)).streams.append(
                "s", -1, [EVENT]
            )
    assert caught.value.outcome == "unknown"
    assert isinstance(caught.value, Timeout)


async def test_a_refused_connection_means_not_applied(clients, dead_url):
    with pytest.raises(Unreachable, match="is shoald running there") as caught:
        await clients.connect(dead_url, retry=RetryPolicy(attempts=2)).streams.append("s", -1, [EVENT])
    assert caught.value.outcome == "not-applied"
    assert clients.pauses.ms == [100]


async def test_a_malformed_response_is_an_error(clients):
    async with ScriptedNode(json_response({"hello": "world"})) as node:
        with pytest.raises(InternalError, match="not understood"):
            await clients.connect(node).streams.append("s", -1, [EVENT])


# -- several nodes -----------------------------------------------------------------------------------


async def test_nodes_take_turns_and_a_dead_one_is_skipped(clients, dead_url):
    async with ScriptedNode(EMPTY_PAGE) as one, ScriptedNode(EMPTY_PAGE) as two:
        store = clients.connect(one, dead_url, two)
        for _ in range(6):
            await store.streams.read_all()
        assert len(one.seen) + len(two.seen) == 6
        assert min(len(one.seen), len(two.seen)) >= 2
    assert clients.pauses.ms == []


async def test_a_hung_node_gets_only_its_share_of_the_timeout(clients):
    async with ScriptedNode(never_respond) as stuck, ScriptedNode(DUPLICATE) as healthy:
        version = await clients.connect(stuck, healthy, timeout_ms=2_000).streams.append("s", -1, [EVENT])
        assert version == 0
        assert stuck.seen[0].body == healthy.seen[0].body


async def test_reads_wait_for_the_last_seen_position_only_with_several_nodes(clients):
    async with ScriptedNode(STORED, EMPTY_PAGE) as one, ScriptedNode(EMPTY_PAGE) as two:
        several = clients.connect(one, two)
        await several.streams.append("s", -1, [EVENT])
        await several.streams.read_all()
        assert two.seen[0].query["wait_for"] == "1"
        alone = clients.connect(one)
        await alone.streams.read_all(after=0)
        await alone.streams.read_all(after=0)
        assert not any("wait_for" in seen.query for seen in one.seen)


# -- stream versions ---------------------------------------------------------------------------------


async def test_a_missing_store_is_not_mistaken_for_a_missing_stream(clients):
    async with ScriptedNode(problem(404, "not-found")) as node:
        store = clients.connect(node)
        for call in (store.streams.get_version("s"), store.streams.exists("s"), store.snapshots.exists("s")):
            with pytest.raises(NotFound):
                await call


async def test_the_version_of_a_missing_stream_is_minus_one(clients):
    async with ScriptedNode(problem(404, "stream-not-found", stream_id="s")) as node:
        assert await clients.connect(node).streams.get_version("s") == -1
        assert not await clients.connect(node).streams.exists("s")


async def test_the_version_comes_as_etag(clients):
    async with ScriptedNode(json_response(None, ETag='"41"')) as node:
        assert await clients.connect(node).streams.get_version("s") == 41
        assert [seen.method for seen in node.seen] == ["HEAD"]


# -- connecting and closing --------------------------------------------------------------------------


@pytest.mark.parametrize(
    "url", ["", "board-1:4589", "ftp://board", "http://", "http://b:99999", "http://u:p@b", "http://b/?x=1"]
)
def test_a_bad_url_is_refused_at_once(url):
    with pytest.raises(ConfigError, match="urls"):
        connect(url)


def test_at_least_one_url_is_needed():
    with pytest.raises(ConfigError, match="urls"):
        connect()


async def test_a_closed_store_raises_shutting_down(clients, dead_url):
    store = clients.connect(dead_url)
    await store.close()
    await store.close()
    with pytest.raises(ShuttingDown):
        await store.streams.read_all()
    assert clients.pauses.ms == []


async def test_closing_ends_the_calls_in_flight(clients):
    async with ScriptedNode(never_respond) as node:
        store = clients.connect(node)
        calls = [
            asyncio.create_task(store.streams.read_all()),
            asyncio.create_task(store.streams.append("s", -2, [EVENT])),
        ]
        await eventually(lambda: len(node.seen), equal_to(2))
        await store.close()
        read, appended = await asyncio.gather(*calls, return_exceptions=True)
    assert isinstance(read, ShoalError)
    assert isinstance(appended, OutcomeUnknown)
    assert clients.pauses.ms == []


async def test_the_timeout_of_a_call_is_not_rounded_up(clients, monkeypatch):
    """By default, aiohttp rounds timeouts of five seconds or more up to whole seconds."""
    given = []
    request = aiohttp.ClientSession.request

    def note(self, *arguments, **options):
        given.append(options["timeout"])
        return request(self, *arguments, **options)

    monkeypatch.setattr(aiohttp.ClientSession, "request", note)
    async with ScriptedNode(EMPTY_PAGE) as node:
        await clients.connect(node, timeout_ms=6_500).streams.read_all()
    for timeout in given:
        assert timeout.ceil_threshold > timeout.total


async def test_connections_are_reused(clients):
    ports = set()

    async def note(request):
        ports.add(request.transport.get_extra_info("peername"))
        return await EMPTY_PAGE(request)

    async with ScriptedNode(note) as node:
        store = clients.connect(node)
        await store.streams.read_events(EventFilter())
        await store._transport.members.wait_for_refresh()
        ports.clear()
        for _ in range(5):
            await store.streams.read_events(EventFilter())
    assert len(ports) <= 2  # one connection for the calls and one for member discovery
