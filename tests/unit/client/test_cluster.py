"""Tests that a client's retries never cause a write to be applied twice.

The cases are a leader change, a hanging leader and a lost response. All timing uses a fake clock, except for the 200 ms
(`attempt_ms`) after which the client tries another node.

A reported outcome is true for all attempts together.
"""

from __future__ import annotations

import asyncio
import json
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from shoal import sync
from shoal.client import RetryPolicy
from shoal.errors import (
    NoLeader,
    OutcomeUnknown,
    ShoalError,
    StreamTombstoned,
    Timeout,
    TooBusy,
    Unreachable,
    WrongExpectedVersion,
)
from shoal.types import ANY_VERSION, NO_STREAM, CaughtUp, EventFilter, NewEvent
from tests.support.fakes.scripted_node import (
    ScriptedNode,
    Step,
    event_stream,
    hang_up,
    json_response,
    never_respond,
    problem,
)
from tests.support.fixtures.clients import Clients

DONE = {"stream_id": "s", "first_version": 0, "version": 0, "position": 1, "duplicate": False}
STORED, DUPLICATE = json_response(DONE, 201), json_response(DONE | {"duplicate": True})
PAGE = {"events": [], "head": 0, "next": 0}
EVENT = NewEvent("happened", {"n": 1})
SOON_MS = 200
"""How long the client waits for a response before it tries another node."""
DELIVERED = {
    "stream_id": "s",
    "version": 3,
    "position": 9,
    "event_id": "id-1",
    "event_type": "e",
    "data": {"n": 1},
    "epoch_us": 7,
    "lease": "l-1",
    "attempt": 1,
}
SUBSCRIPTION = {
    "name": "sub",
    "type": "all",
    "selector": None,
    "start_from": 0,
    "checkpoint": 0,
    "created": "2027-01-01T00:00:00Z",
    "ack_timeout_ms": 30_000,
    "max_in_flight": 10,
    "max_retries": 3,
    "backoff_ms": [1],
    "strategy": "single",
    "ordered": False,
    "ack_durability": "durable",
    "checkpoint_interval_ms": 7,
    "consumer_timeout_ms": 30_000,
    "pool_size": 1,
    "retention_hold_max_ms": 9,
}


def by(node_id: str, role: str, document: Any, status: int = 200) -> Step:
    """Returns a response whose headers carry the given node id and role."""
    return json_response(document, status, Shoal_Node=node_id, Shoal_Role=role)


def no_leader(leader: str | None = None) -> Step:
    return problem(503, "no-leader", leader=leader)


@pytest.fixture
async def clients():
    made = Clients()
    yield made
    await made.close()


# -- the leader --------------------------------------------------------------------------------------


async def test_writes_and_consistent_reads_go_to_the_leader_and_other_reads_take_turns(clients):
    follower, leader = by("A", "follower", PAGE), by("B", "leader", PAGE)
    async with ScriptedNode(follower) as one, ScriptedNode(leader) as two:
        streams = clients.connect(one, two).streams
        await streams.read_all()
        await streams.read_all()
        for consistency in ("leader", "linearizable"):
            for _ in range(2):
                await streams.read_all(consistency=consistency)
        assert (len(one.seen), len(two.seen)) == (1, 5)
        two.script = [by("B", "leader", DONE, 201)]
        for _ in range(2):
            await streams.append("s", ANY_VERSION, [EVENT])
        assert (len(one.seen), len(two.seen)) == (1, 7)
        two.script = [leader]
        for _ in range(4):
            await streams.read_all(consistency="local")
        assert (len(one.seen), len(two.seen)) == (3, 9)


@pytest.mark.parametrize("consistency", ["local", "leader", "linearizable", None])
@pytest.mark.parametrize(
    ("call", "document"),
    [
        (lambda store, c: store.streams.read_all(consistency=c), PAGE),
        (lambda store, c: store.streams.read_by_event_types(["a,b"], consistency=c), PAGE),
        (lambda store, c: store.streams.read("s", consistency=c), {**PAGE, "stream_id": "s", "version": 0}),
        (lambda store, c: store.streams.get_version("s", consistency=c), None),
        (lambda store, c: store.streams.list_streams(consistency=c), {"streams": [], "next": None}),
        (lambda store, c: store.snapshots.list("s", consistency=c), {"snapshots": []}),
        (lambda store, c: store.aggregate("s", consistency=c), {"version": 0, "state": {}}),
    ],
)
async def test_the_consistency_level_is_sent_with_each_read(clients, call, document, consistency):
    async with ScriptedNode(json_response(document, ETag='"0"')) as node:
        await call(clients.connect(node), consistency)
        assert node.seen[0].query.get("consistency") == consistency


@pytest.mark.parametrize("dead_first", [False, True])
async def test_the_error_of_a_live_node_is_preferred_to_a_connection_error(clients, dead_first):
    async with ScriptedNode(no_leader()) as alive:
        async with ScriptedNode() as gone:
            dead = gone.url
        store = clients.connect(*([dead, alive] if dead_first else [alive, dead]), timeout_ms=3_000)
        with pytest.raises(NoLeader) as caught:
            await store.streams.append("s", ANY_VERSION, [EVENT])
        assert caught.value.outcome == "not-applied"


async def test_a_leader_change_during_a_call_is_followed(clients):
    async with (
        ScriptedNode(by("A", "leader", PAGE), no_leader("C")) as one,
        ScriptedNode(by("B", "follower", PAGE)) as two,
        ScriptedNode(by("C", "follower", PAGE), STORED) as three,
    ):
        streams = clients.connect(one, two, three).streams
        for _ in range(3):
            await streams.read_all()
        await streams.append("s", NO_STREAM, [EVENT])
        assert [len(node.seen) for node in (one, two, three)] == [2, 1, 2]
        assert one.seen[1].body == three.seen[1].body
    assert clients.pauses.ms == []


async def test_a_read_also_follows_the_leader_hint(clients):
    async with (
        ScriptedNode(by("A", "leader", PAGE), no_leader("C")) as one,
        ScriptedNode(by("B", "follower", PAGE)) as two,
        ScriptedNode(by("C", "follower", PAGE)) as three,
    ):
        streams = clients.connect(one, two, three).streams
        for _ in range(4):
            await streams.read_all()
        assert [len(node.seen) for node in (one, two, three)] == [2, 1, 2]


async def test_a_call_retries_with_short_pauses_during_an_election_until_its_timeout(clients):
    elections = [no_leader()] * 8
    async with ScriptedNode(*elections, STORED) as one, ScriptedNode(*elections, STORED) as two:
        store = clients.connect(one, two, timeout_ms=60_000, retry=RetryPolicy(attempts=2))
        await store.streams.append("s", NO_STREAM, [EVENT])
    assert len(clients.pauses.ms) > 10
    assert max(clients.pauses.ms) == 200
    async with ScriptedNode(no_leader()) as one, ScriptedNode(no_leader()) as two:
        began_ms = clients.clock.monotonic_ms()
        with pytest.raises(NoLeader) as caught:
            await clients.connect(one, two, timeout_ms=3_000).streams.append("s", NO_STREAM, [EVENT])
        assert caught.value.outcome == "not-applied"
        assert 2_500 < clients.clock.monotonic_ms() - began_ms <= 3_000


async def test_the_retry_after_header_of_a_no_leader_error_is_honoured(clients):
    waiting = json_response(
        {"code": "no-leader", "detail": "d", "outcome": "not-applied"}, 503, Retry_After="1"
    )
    async with ScriptedNode(waiting, STORED) as node:
        await clients.connect(node).streams.append("s", NO_STREAM, [EVENT])
    assert clients.pauses.ms == [1_000]


# -- hung nodes --------------------------------------------------------------------------------------


async def test_a_paused_leader_delays_a_write_by_one_attempt_only(clients):
    async with ScriptedNode(never_respond) as paused, ScriptedNode(DUPLICATE) as healthy:
        store = clients.connect(paused, healthy, attempt_ms=SOON_MS, timeout_ms=600_000)
        async with asyncio.timeout(5):
            assert await store.streams.append("s", NO_STREAM, [EVENT]) == 0
            assert paused.seen[0].body == healthy.seen[0].body
            for _ in range(3):  # later calls avoid the paused node
                await store.streams.append("s", ANY_VERSION, [EVENT])
        assert (len(paused.seen), len(healthy.seen)) == (1, 4)


async def test_a_paused_node_delays_a_read_by_one_attempt_only(clients):
    async with ScriptedNode(never_respond) as paused, ScriptedNode(json_response(PAGE)) as healthy:
        store = clients.connect(paused, healthy, attempt_ms=SOON_MS, timeout_ms=600_000)
        async with asyncio.timeout(5):
            assert await store.streams.read_all() == []
        assert (len(paused.seen), len(healthy.seen)) == (1, 1)


async def test_the_first_successful_response_is_used_even_from_an_earlier_attempt(clients):
    asked_another = asyncio.Event()

    async def late(request):
        await asked_another.wait()
        return await STORED(request)

    async def busy(request):
        asked_another.set()
        return await problem(429, "too-busy")(request)

    async with ScriptedNode(late) as slow, ScriptedNode(busy) as other:
        store = clients.connect(slow, other, attempt_ms=SOON_MS, timeout_ms=600_000)
        async with asyncio.timeout(5):
            assert not (await store.streams.append("s", NO_STREAM, [EVENT])).duplicate
        assert len(slow.seen) == 1


async def test_a_call_that_is_not_idempotent_is_sent_to_one_node_only(clients):
    async with ScriptedNode(never_respond) as paused, ScriptedNode(json_response(None, 204)) as healthy:
        store = clients.connect(paused, healthy, attempt_ms=5, timeout_ms=1_000)
        with pytest.raises(OutcomeUnknown, match="did not respond within 500 ms"):
            await store.streams.delete("s")
        assert (len(paused.seen), len(healthy.seen)) == (1, 0)


async def test_a_call_that_is_cancelled_leaves_nothing_behind(clients):
    reached = asyncio.Event()

    async def hang(request):
        reached.set()
        return await never_respond(request)

    async with ScriptedNode(hang) as one, ScriptedNode(hang) as two:
        store = clients.connect(one, two, attempt_ms=5)
        before = asyncio.all_tasks()
        call = asyncio.create_task(store.streams.append("s", NO_STREAM, [EVENT]))
        await reached.wait()
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        left = {task for task in asyncio.all_tasks() - before if "send" in repr(task.get_coro())}
        assert left == set()


# -- unknown outcomes --------------------------------------------------------------------------------


async def test_every_attempt_on_every_node_carries_the_same_ids(clients):
    async with (
        ScriptedNode(hang_up) as one,
        ScriptedNode(never_respond) as two,
        ScriptedNode(DUPLICATE) as three,
    ):
        store = clients.connect(one, two, three, attempt_ms=SOON_MS, timeout_ms=600_000)
        async with asyncio.timeout(5):
            await store.streams.append("s", NO_STREAM, [EVENT, EVENT])
        bodies = {node.seen[0].body for node in (one, two, three)}
        assert len(bodies) == 1
        assert len({event["event_id"] for event in json.loads(bodies.pop())["events"]}) == 2


async def test_the_outcome_is_unknown_and_lists_the_ids_if_no_node_responds(clients):
    async with ScriptedNode(never_respond) as one, ScriptedNode(never_respond) as two:
        store = clients.connect(one, two, attempt_ms=5, timeout_ms=1_000, retry=RetryPolicy(attempts=1))
        with pytest.raises(OutcomeUnknown) as caught:
            await store.streams.append("s", NO_STREAM, [EVENT])
        sent = json.loads(one.seen[0].body)["events"]
        assert one.seen[0].body == two.seen[0].body
    assert caught.value.outcome == "unknown"
    assert caught.value.facts["event_ids"] == [event["event_id"] for event in sent]


@pytest.mark.parametrize("first", [hang_up, problem(503, "timeout", "unknown"), never_respond])
@pytest.mark.parametrize(
    ("then", "error", "outcome"),
    [
        (problem(429, "too-busy"), OutcomeUnknown, "unknown"),
        (no_leader(), OutcomeUnknown, "unknown"),
        (problem(403, "forbidden"), ShoalError, "unknown"),
        # A version conflict on the retry leaves the outcome unknown. The first attempt may still be in flight, and
        # would succeed if the stream were deleted before it arrives.
        (
            problem(409, "wrong-expected-version", stream_id="s", expected_version=-1, actual_version=4),
            WrongExpectedVersion,
            "unknown",
        ),
        (
            problem(409, "wrong-expected-version", stream_id="s", expected_version=3, actual_version=4),
            WrongExpectedVersion,
            "not-applied",
        ),
        (problem(410, "stream-tombstoned", stream_id="s"), StreamTombstoned, "not-applied"),
    ],
)
async def test_the_outcome_covers_what_the_first_node_may_have_done(clients, first, then, error, outcome):
    async with ScriptedNode(first) as one, ScriptedNode(then) as two:
        store = clients.connect(one, two, attempt_ms=SOON_MS, timeout_ms=500, retry=RetryPolicy(attempts=2))
        with pytest.raises(error) as caught:
            await store.streams.append("s", NO_STREAM, [EVENT])
        assert len({seen.body for node in (one, two) for seen in node.seen}) == 1
    assert caught.value.outcome == outcome


@pytest.mark.parametrize("first", [no_leader(), problem(429, "too-busy"), problem(503, "shutting-down")])
async def test_the_outcome_is_not_applied_if_every_attempt_was_refused(clients, first):
    async with ScriptedNode(first) as one, ScriptedNode(problem(429, "too-busy")) as two:
        store = clients.connect(one, two, timeout_ms=500, retry=RetryPolicy(attempts=1))
        with pytest.raises(TooBusy) as caught:
            await store.streams.append("s", NO_STREAM, [EVENT])
    assert caught.value.outcome == "not-applied"


# -- consumers and tails -----------------------------------------------------------------------------


def delivering(events: list[dict[str, Any]]) -> Step:
    """Returns a handler for a scripted node, which responds to each pull with the next of `events`."""

    async def step(request):
        if request.path.endswith("/pull"):
            return await json_response({"events": [events.pop(0)]})(request)
        if request.path.endswith("/ack"):
            return await json_response({"checkpoint": 9})(request)
        return await json_response(SUBSCRIPTION)(request)

    return step


async def test_a_consumer_continues_on_another_node_when_its_node_hangs(clients, monkeypatch):
    monkeypatch.setattr("shoal.client.subscriptions.remote.PULL_SLICE_MS", 1)
    events = [DELIVERED | {"position": n, "lease": f"l-{n}"} for n in range(1, 7)]
    async with ScriptedNode(delivering(events)) as one, ScriptedNode(delivering(events)) as two:
        store = clients.connect(one, two, attempt_ms=SOON_MS, timeout_ms=600_000)
        positions = []
        async with asyncio.timeout(10), store.subscriptions.subscribe("all", None, "sub") as consumer:
            async for event in consumer:
                positions.append(event.position)
                await consumer.ack(event)
                if len(positions) == 3:
                    one.script, one.attended = [never_respond], never_respond
                    asked = len(one.seen)
                if not events:
                    break
        assert positions == [1, 2, 3, 4, 5, 6]
        assert len(one.seen) == asked + 1
        settled = [seen for seen in (*one.seen, *two.seen) if seen.path.endswith("/ack")]
        assert {lease for seen in settled for lease in json.loads(seen.body)["leases"]} == {
            f"l-{n}" for n in positions
        }


async def test_a_tail_leaves_a_hung_node_but_stays_with_an_idle_one(clients):
    fields = {"stream_id": "s", "version": 0, "event_id": "x", "event_type": "e", "epoch_us": 1, "data": 1}

    def event(position: int) -> bytes:
        return b"id: %d\ndata: %b\n\n" % (position, json.dumps(fields | {"position": position}).encode())

    first, second = event_stream(event(1), hang=True), event_stream(event(1) + event(2), hang=True)
    async with ScriptedNode(first) as paused, ScriptedNode(second) as healthy:
        store = clients.connect(paused, healthy, attempt_ms=SOON_MS)
        tail = store.streams.tail(EventFilter(), 0)
        positions = []
        async with asyncio.timeout(10):
            positions.append(_position(await anext(tail)))
            following = asyncio.ensure_future(anext(tail))
            await asyncio.wait([following], timeout=3 * SOON_MS / 1000)
            assert not following.done()
            assert healthy.seen == []
            paused.alive = never_respond
            positions.append(_position(await following))
        await tail.aclose()
        assert positions == [1, 2]
        assert healthy.seen[0].headers["Last-Event-ID"] == "1"


async def test_a_single_node_gets_no_liveness_probe(clients):
    asked = asyncio.Event()

    async def alive(request):
        asked.set()
        return await never_respond(request)

    caught_up = b'event: caught-up\nid: 2\ndata: {"position":2}\n\n'
    async with ScriptedNode(event_stream(caught_up, hang=True)) as node:
        node.alive = alive
        tail = clients.connect(node, attempt_ms=5).streams.tail(EventFilter(), 0)
        assert await anext(tail) == CaughtUp(2)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(asked.wait(), 0.3)
        await tail.aclose()


def _position(item: Any) -> int:
    assert not isinstance(item, CaughtUp)
    return int(item.position)


# -- TLS ---------------------------------------------------------------------------------------------


def certificate(directory: Path) -> tuple[ssl.SSLContext, str]:
    """Returns the TLS context of a node at 127.0.0.1, and the PEM certificate that verifies the node."""
    key = ec.generate_private_key(ec.SECP256R1())
    name, now = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "board")]), datetime.now(UTC)
    made = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))]), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem = made.public_bytes(serialization.Encoding.PEM)
    form, secret = serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    (directory / "board.pem").write_bytes(pem + key.private_bytes(serialization.Encoding.PEM, form, secret))
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(directory / "board.pem")
    return context, pem.decode()


def test_closing_leaves_no_socket_of_an_abandoned_tls_request(tmp_path):
    context, pem = certificate(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        # The node answers neither the request nor the client's wish to end TLS.
        accepted = pool.submit(lambda: context.wrap_socket(listener.accept()[0], server_side=True))
        url = f"https://127.0.0.1:{listener.getsockname()[1]}"
        with sync.connect(url, tls=ssl.create_default_context(cadata=pem), timeout_ms=500) as store:
            with pytest.raises(Timeout):
                store.streams.read("s")
            sockets = list(store._store._transport._exchange._sockets)
        left = [each for each in sockets if each.fileno() >= 0]
        accepted.result().close()
    assert sockets
    assert left == []


async def test_the_certificate_is_verified_with_the_given_tls_context(clients, tmp_path):
    server_context, pem = certificate(tmp_path)
    async with ScriptedNode(STORED, tls=server_context) as node:
        trusting = clients.connect(node, tls=ssl.create_default_context(cadata=pem))
        assert await trusting.streams.append("s", NO_STREAM, [EVENT]) == 0
        other = clients.connect(node, retry=RetryPolicy(attempts=1))
        with pytest.raises(Unreachable, match="certificate"):
            await other.streams.append("s", NO_STREAM, [EVENT])
        assert len(node.seen) == 1


async def test_a_write_is_not_applied_if_no_address_names_its_cluster(clients):
    async with ScriptedNode(STORED) as one, ScriptedNode(STORED) as two:
        one.cluster = two.cluster = json_response("Bad Gateway", 502)
        with pytest.raises(ShoalError) as caught:
            await clients.connect(one, two).streams.append("s", NO_STREAM, [EVENT])
    assert (caught.value.outcome, one.seen, two.seen) == ("not-applied", [], [])


async def test_an_address_with_a_foreign_certificate_is_passed_over(clients, tmp_path):
    async with ScriptedNode(STORED, tls=certificate(tmp_path)[0]) as foreign, ScriptedNode(STORED) as own:
        assert await clients.connect(foreign, own).streams.append("s", NO_STREAM, [EVENT]) == 0
    assert not foreign.seen
