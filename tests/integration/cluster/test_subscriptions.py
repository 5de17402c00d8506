"""Subscriptions are consistent across nodes, and a lagging node never reports an outdated state."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from msgspec import structs

import shoal
from shoal.errors import Timeout
from shoal.http.protocol.context import Call
from shoal.types import ENDLESS_RETRIES
from tests.support.fixtures.cluster import InProcessCluster, Member, in_process_cluster
from tests.support.fixtures.consumers import leases, pull
from tests.support.fixtures.tokens import add, bearer
from tests.support.simulation.seeds import quick_first
from tests.support.waiting import containing, equal_to, eventually

ONE = "/v1/subscriptions/s"
ALL = {"type": "all"}
PUBLIC = {"type": "stream", "selector": "pub"}


@pytest_asyncio.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    async with in_process_cluster(tmp_path, monkeypatch) as made:
        yield made


def lag(member: Member) -> Callable[[], None]:
    """Stops a node from applying committed entries until the returned function is called."""
    driver: Any = member.node._driver
    dispatch, held = driver._proposals.dispatch, []
    driver._proposals.dispatch = lambda entries, _take: held.extend(entries)

    def resume() -> None:
        driver._proposals.dispatch = dispatch
        dispatch(held, driver.take)

    return resume


def known(member: Member) -> Any:
    """The subscriptions in a node's in-memory state, keyed by name."""
    return member.node.node.store("main")._context.memory.subscriptions


async def stays_open(member: Member, call: asyncio.Task[Any]) -> None:
    """Checks that a call is still pending after the node has had time to respond to it."""
    for _ in range(3):
        assert (await member.http.call("GET", "/livez")).status == 200
    assert not call.done(), call.result().body


@pytest.mark.slow
async def test_an_extended_lease_survives_a_leader_change(
    cluster: InProcessCluster,
) -> None:
    leader = await cluster.grow()
    await leader.http.call("PUT", ONE, {**ALL, "strategy": "round_robin"})
    await leader.http.append("orders", 1, 2)
    pulled = await leader.http.call("POST", f"{ONE}/pull", {"consumer": "slow", "wait_ms": 5_000})
    slow, quick = [event["lease"] for event in pulled.json["events"]]
    assert (await leader.http.call("POST", f"{ONE}/extend", {"leases": [slow]})).status == 200
    await cluster.stop("n1")
    leader = await cluster.leader()
    others = await leader.http.call("POST", f"{ONE}/pull", {"consumer": "other", "wait_ms": 5_000})
    assert [event["position"] for event in others.json["events"]] == [2]
    assert (await leader.http.call("POST", f"{ONE}/ack", {"leases": [quick]})).code == "lease-expired"
    for what in ("extend", "extend", "ack"):
        assert (await leader.http.call("POST", f"{ONE}/{what}", {"leases": [slow]})).status == 200
    others = [event["lease"] for event in others.json["events"]]
    assert (await leader.http.call("POST", f"{ONE}/ack", {"leases": others})).json == {"checkpoint": 2}


@pytest.mark.slow
async def test_a_selector_that_was_changed_through_a_follower_survives_a_leader_change(
    cluster: InProcessCluster,
) -> None:
    leader = await cluster.grow()
    await leader.http.call("PUT", ONE, {"type": "event_pattern", "selector": "a"})
    for stream_id in "abab":
        await leader.http.append(stream_id, 1)
    pulled = await leader.http.call("POST", f"{ONE}/pull", {"wait_ms": 5_000})
    first, third = [event["lease"] for event in pulled.json["events"]]
    await leader.http.call("POST", f"{ONE}/ack", {"leases": [third]})
    assert (await cluster.up["n2"].http.call("PATCH", ONE, {"selector": "?"})).json["checkpoint"] == 0
    await cluster.stop("n1")
    leader = await cluster.leader()
    assert (await leader.http.call("POST", f"{ONE}/ack", {"leases": [first]})).status == 200
    pulled = await leader.http.call("POST", f"{ONE}/pull", {"wait_ms": 5_000})
    assert [event["position"] for event in pulled.json["events"]] == [2, 4]


COMMANDS = [
    ("PATCH", "", {"max_retries": 3}, 200),
    ("DELETE", "", None, 204),
    ("POST", "/reset", {"to": "end"}, 200),
    ("POST", "/parked/replay", None, 200),
    ("POST", "/parked/skip", None, 200),
]
"""The requests that change a subscription. Any node accepts them, and passes the first and the last to the leader."""


@pytest.mark.slow
@pytest.mark.parametrize(("method", "path", "body", "status"), quick_first(COMMANDS))
async def test_a_follower_that_lags_misses_no_subscription(
    cluster: InProcessCluster, method: str, path: str, body: Any, status: int
) -> None:
    leader = await cluster.grow()
    follower = cluster.up["n2"]
    resume = lag(follower)
    assert (await leader.http.call("PUT", ONE, ALL)).status == 201
    call = asyncio.create_task(follower.http.call(method, ONE + path, body))
    await stays_open(follower, call)
    resume()
    assert (await call).status == status, (await call).body


@pytest.mark.slow
async def test_a_leader_that_lags_behind_its_own_cluster_misses_no_subscription(
    cluster: InProcessCluster,
) -> None:
    """The followers can commit a new subscription before the leader has written it to its own disk."""
    leader = await cluster.grow()
    resume = lag(leader)
    assert (await cluster.up["n2"].http.call("PUT", ONE, ALL)).status == 201
    pull = asyncio.create_task(leader.http.call("POST", f"{ONE}/pull", {"wait_ms": 0}))
    await stays_open(leader, pull)
    resume()
    assert (await pull).json == {"events": []}


@pytest.mark.slow
async def test_a_missing_subscription_is_reported_as_not_found_on_every_node(
    cluster: InProcessCluster,
) -> None:
    await cluster.grow(2)
    for member in cluster.up.values():
        for method, path, body in (("DELETE", "", None), ("POST", "/pull", {"wait_ms": 0})):
            assert (await member.http.call(method, ONE + path, body)).code == "not-found"


@pytest.mark.slow
async def test_concurrent_changes_of_different_options_are_all_kept(cluster: InProcessCluster) -> None:
    leader = await cluster.grow()
    await leader.http.call("PUT", ONE, ALL)
    await eventually(lambda: all("s" in known(each) for each in cluster.up.values()))
    changes = {"n1": {"max_retries": 7}, "n2": {"ack_timeout_ms": 7_000}, "n3": {"max_in_flight": 77}}
    responses = await asyncio.gather(
        *(cluster.up[node_id].http.call("PATCH", ONE, change) for node_id, change in changes.items())
    )
    assert [response.status for response in responses] == [200, 200, 200]
    found = (await leader.http.call("GET", f"{ONE}?consistency=local")).json
    for change in changes.values():
        assert found | change == found


@pytest.mark.slow
async def test_what_was_parked_through_another_node_is_replayed(cluster: InProcessCluster) -> None:
    leader = await cluster.grow()
    follower = cluster.up["n2"]
    await leader.http.call("PUT", ONE, ALL)
    await leader.http.append("orders", 1)
    pulled = (await leader.http.call("POST", f"{ONE}/pull", {"wait_ms": 5_000})).json["events"]
    resume = lag(follower)
    parked = {"leases": [event["lease"] for event in pulled], "action": "park"}
    assert (await leader.http.call("POST", f"{ONE}/nack", parked)).status == 200
    replay = asyncio.create_task(follower.http.call("POST", f"{ONE}/parked/replay"))
    await stays_open(follower, replay)
    resume()
    assert (await replay).json == {"replayed": 1}


@pytest.mark.slow
@pytest.mark.parametrize(("method", "path", "body", "status"), quick_first(COMMANDS))
async def test_a_token_for_some_streams_changes_no_other_subscription_through_a_follower_that_lags(
    cluster: InProcessCluster, method: str, path: str, body: Any, status: int
) -> None:
    """A token restricted to one stream must not change a subscription that now covers all streams.

    The request goes to a lagging follower, which still sees an old subscription with that name for the token's stream.
    """
    leader = await cluster.grow()
    follower = cluster.up["n2"]
    # Create a token on the leader too, so that both nodes require authentication.
    admin = bearer(await add(cluster.directory / "n1", "admin"))
    text = await add(cluster.directory / "n2", "append", ["pub"])
    assert (await leader.http.call("PUT", ONE, PUBLIC, headers=admin)).status == 201
    await eventually(lambda: known(follower), containing("s"))
    resume = lag(follower)
    await leader.http.call("DELETE", ONE, headers=admin)
    await leader.http.call("PUT", ONE, ALL, headers=admin)
    call = asyncio.create_task(follower.http.call(method, ONE + path, body, headers=bearer(text)))
    await stays_open(follower, call)
    resume()
    assert ((await call).status, (await call).code) == (403, "forbidden")
    left = (await leader.http.call("GET", f"{ONE}?consistency=local", headers=admin)).json
    assert (left["type"], left["max_retries"], left["checkpoint"]) == ("all", ENDLESS_RETRIES, 0)


@pytest.mark.slow
@pytest.mark.parametrize(("method", "path", "body", "status"), quick_first(COMMANDS[1:3]))
async def test_a_command_in_flight_applies_only_to_the_subscription_that_was_checked(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch, method: str, path: str, body: Any, status: int
) -> None:
    leader = await cluster.grow()
    follower = cluster.up["n2"]
    await leader.http.call("PUT", ONE, PUBLIC)
    await eventually(lambda: known(follower), containing("s"))
    sequencer: Any = leader.node.node.sequencer
    take, held = sequencer.followers.take, []
    monkeypatch.setattr(sequencer.followers, "take", lambda *forwarded: held.append(forwarded))
    call = asyncio.create_task(follower.http.call(method, ONE + path, body))
    await eventually(lambda: held)
    await leader.http.call("DELETE", ONE)
    await leader.http.call("PUT", ONE, PUBLIC)
    monkeypatch.undo()
    for forwarded in held:
        take(*forwarded)
    assert ((await call).status, (await call).code) == (404, "not-found")
    assert (await follower.http.call(method, ONE + path, body)).status == status


async def test_a_token_for_some_streams_pulls_from_no_other_subscription_with_a_slow_body(
    cluster: InProcessCluster,
) -> None:
    node = (await cluster.grow(1)).http
    admin = bearer(await add(cluster.directory / "n1", "admin"))
    text = await add(cluster.directory / "n1", "consume", ["pub"])
    assert (await node.call("PUT", ONE, PUBLIC, headers=admin)).status == 201
    assert (await node.append("secret", 1, headers=admin)).status == 201
    reader, writer = await asyncio.open_connection(*node.address)
    head = f"POST {ONE}/pull HTTP/1.1\r\nHost: b\r\nAuthorization: Bearer {text}\r\nContent-Length: 2\r\n"
    writer.write(
        f"{head}Content-Type: application/json\r\nConnection: close\r\nExpect: 100-continue\r\n\r\n".encode()
    )
    assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n", "the body is awaited"
    await node.call("DELETE", ONE, headers=admin)
    assert (await node.call("PUT", ONE, ALL, headers=admin)).status == 201
    writer.write(b"{}")
    response = await reader.read()
    writer.close()
    assert response.startswith(b"HTTP/1.1 403 "), response


async def test_a_waiting_pull_reads_only_the_subscription_that_was_checked(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A subscription must not be replaced between a pull's access check and the leasing of its events."""
    leader = await cluster.grow(1)
    node, memory = leader.http, known(leader)
    admin = bearer(await add(cluster.directory / "n1", "admin"))
    text = await add(cluster.directory / "n1", "consume", ["pub"])
    await node.call("PUT", ONE, PUBLIC, headers=admin)
    await node.call("PUT", "/v1/subscriptions/t", ALL, headers=admin)
    await node.append("secret", 1, headers=admin)
    run = Call.long_poll

    async def later(call: Any, work: Any, left: Any) -> Any:
        memory["s"] = structs.replace(memory["t"], name="s")
        return await run(call, work, left)

    monkeypatch.setattr(Call, "long_poll", later)
    pulled = await node.call("POST", f"{ONE}/pull", {"wait_ms": 100}, headers=bearer(text))
    assert (pulled.status, pulled.code) == (403, "forbidden")


@pytest.mark.slow
async def test_a_wait_through_a_follower_outlasts_a_change_of_leader(cluster: InProcessCluster) -> None:
    """The new leader records the replayed event as parked while it is in flight, which must not fail the wait."""
    leader = await cluster.grow()
    await leader.http.append("orders", 1)
    async with shoal.connect(*cluster.up["n2"].shoald.urls) as store:
        subscriptions = store.subscriptions
        await subscriptions.create("all", None, "sub")
        await subscriptions.nack("sub", leases(await pull(store, 1)), "park")
        await subscriptions.replay_parked("sub")
        waits = [
            asyncio.create_task(each.subscriptions.wait_for("sub", 1, timeout_ms=60_000))
            for each in (store, *(cluster.up[name].node.node.store("main") for name in ("n2", "n3")))
        ]
        await stays_open(leader, waits[0])
        await cluster.stop("n1")
        await cluster.leader()
        held = leases(await pull(store, 1))
        with pytest.raises(Timeout):
            await subscriptions.wait_for("sub", 1, timeout_ms=100)
        assert not any(each.done() for each in waits)
        await subscriptions.ack_leases("sub", held)
        await asyncio.gather(*waits)


@pytest.mark.slow
async def test_a_delete_at_a_follower_counts_the_events_in_flight_only_when_their_leader_stops(
    cluster: InProcessCluster,
) -> None:
    leader = await cluster.grow()
    follower = next(each for each in cluster.up.values() if each is not leader).http
    await follower.call("PUT", ONE, ALL)
    await follower.append("cart", 1, 2, 3)
    await follower.call("POST", f"{ONE}/pull", {"count": 2, "wait_ms": 5_000})
    for version, status in ((1, 412), (2, 204)):
        assert (
            await follower.call("DELETE", "/v1/streams/cart?force=true", headers={"If-Match": f'"{version}"'})
        ).status == status

    async def lost() -> list[int]:
        store = (await cluster.leader()).node.node.store("main")
        await store.read_barrier(None)
        return [each.data["count"] for each in await store.subscriptions.progress.findings(lambda *_: True)]

    assert await lost() == [1]
    await cluster.stop("n1")
    await eventually(lost, equal_to([3]))


@pytest.mark.slow
async def test_a_follower_has_applied_a_delete_when_it_responds(cluster: InProcessCluster) -> None:
    leader = await cluster.grow()
    follower = next(each for each in cluster.up.values() if each is not leader)
    await follower.http.append("cart", 1)
    resume = lag(follower)
    deleting = asyncio.create_task(follower.http.call("DELETE", "/v1/streams/cart"))
    await eventually(lambda: leader.node.node.store("main")._context.memory.deletes)
    await asyncio.wait([deleting], timeout=0.3)
    assert not deleting.done()
    resume()
    assert (await deleting).status == 204
    assert (await follower.http.call("GET", "/v1/streams/cart?consistency=local")).status == 404


@pytest.mark.slow
async def test_a_forced_scavenge_at_a_follower_counts_no_event_in_flight(cluster: InProcessCluster) -> None:
    leader = await cluster.grow()
    follower = next(each for each in cluster.up.values() if each is not leader).http
    await follower.call("PUT", ONE, ALL)
    await follower.append("cart", 1, 2, 3, 4)
    await follower.call("POST", f"{ONE}/pull", {"count": 2, "wait_ms": 5_000})
    for path, kept in (("/v1/streams/cart/scavenge", 3), ("/v1/scavenge?pattern=c*", 1)):
        await follower.call("POST", path, {"keep_versions": kept, "force": True, "require_snapshot": False})
    findings = await leader.node.node.store("main").subscriptions.progress.findings(lambda *_: True)
    assert [each.data["count"] for each in findings] == [1]


@pytest.mark.slow
async def test_a_batch_grows_in_order_through_a_follower_and_after_a_change_of_leader(
    cluster: InProcessCluster,
) -> None:
    async def pull_after(lease: str) -> Any:
        body = {"count": 1, "wait_ms": 5_000}
        reply = await follower.call("POST", f"{ONE}/pull", body, headers={"Shoal-Received": lease})
        (event,) = reply.json["events"]
        return event

    leader = await cluster.grow()
    follower = cluster.up["n3"].http
    await follower.call("PUT", ONE, ALL)
    await follower.append("orders", 1, 2, 3)
    held = [await pull_after("")]
    held.append(await pull_after(held[-1]["lease"]))
    await leader.change("transfer-leader", node_id="n2")
    await eventually(lambda: follower.call("GET", f"{ONE}/stats"), lambda reply: reply.status == 200)
    for _ in range(3):
        held.append(await pull_after(held[-1]["lease"]))
    assert [event["position"] for event in held] == [1, 2, 1, 2, 3]
