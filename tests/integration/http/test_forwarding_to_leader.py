"""Followers forward requests that only the leader can serve. The nodes share a process, and use real TLS and HTTP."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import pytest_asyncio

from shoal.cluster import token_sync
from shoal.http.leader_proxy import CONNECT_S
from shoal.http.protocol import auth
from shoal.http.protocol.auth import ACCESS, encode_access
from shoal.http.protocol.context import HISTORY
from shoal.http.protocol.pacing import LARGE_BYTES
from shoal.raft.membership import is_retired
from shoal.security.identity import TlsIdentity, issue, load_identity
from shoal_host.local.cluster_layout import free_ports
from tests.support.fixtures.cluster import InProcessCluster, Member, in_process_cluster
from tests.support.fixtures.http_node import Reply
from tests.support.fixtures.tokens import add, bearer, revoke
from tests.support.waiting import equal_to, eventually

ONE = "/v1/subscriptions/s"
ALL = {"type": "all"}
LEADER_ONLY = f"{ONE}/stats"


@pytest_asyncio.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    async with in_process_cluster(tmp_path, monkeypatch) as made:
        yield made


async def two(cluster: InProcessCluster, **values: Any) -> tuple[Member, Member]:
    """The leader and a follower."""
    leader = await cluster.grow(2, **values)
    return leader, cluster.up["n2"]


def forwarded_to(member: Member) -> int:
    """The number of forwarded requests that are in flight on this member."""
    connections: Any = member.node.peer_http
    waiting: int = connections._in_flight
    return waiting


def leases(reply: Reply) -> list[str]:
    assert reply.status == 200, reply.body
    return [event["lease"] for event in reply.json["events"]]


@asynccontextmanager
async def pushed(member: Member, headers: dict[str, str]) -> AsyncIterator[aiohttp.ClientResponse]:
    url = f"{member.http.url}{ONE}/events"
    async with member.http.session.get(url, headers={"Accept": "text/event-stream", **headers}) as response:
        assert (response.status, response.content_type) == (200, "text/event-stream"), await response.text()
        assert response.headers["X-Accel-Buffering"] == "no"
        yield response


@pytest.mark.slow
async def test_a_consumer_can_pull_and_ack_through_a_follower(cluster: InProcessCluster) -> None:
    _, follower = await two(cluster)
    node = follower.http
    made = await node.call("PUT", ONE, ALL)
    assert made.status == 201
    assert (await node.append("orders", 1, 2)).status == 201
    pulled = await node.call("POST", f"{ONE}/pull", {"count": 2, "wait_ms": 5_000})
    assert [event["data"] for event in pulled.json["events"]] == [1, 2]
    assert (await node.call("POST", f"{ONE}/ack", {"leases": leases(pulled)})).status in {200, 204}
    again = await node.call("POST", f"{ONE}/pull", {"count": 2, "wait_ms": 0})
    assert leases(again) == []
    assert (await node.call("GET", "/v1/subscriptions/none")).code == "not-found"


@pytest.mark.slow
async def test_the_history_header_is_forwarded_in_both_directions(cluster: InProcessCluster) -> None:
    _, follower = await two(cluster)
    node = follower.http
    made = await node.call("PUT", ONE, ALL)
    history = made.headers[HISTORY]
    async with pushed(follower, {HISTORY: history}) as response:
        assert response.headers[HISTORY] == history
    assert (await node.call("GET", LEADER_ONLY, headers={HISTORY: history})).headers[HISTORY] == history
    for response in (
        await node.call("POST", f"{ONE}/pull", {"count": 1}, headers={HISTORY: "before"}),
        await node.call("GET", f"{LEADER_ONLY}?history=before"),
    ):
        assert response.code == "other-history"


@pytest.mark.slow
async def test_a_follower_forwards_a_request_with_an_absolute_url(cluster: InProcessCluster) -> None:
    _, follower = await two(cluster)
    await follower.http.call("PUT", ONE, ALL)
    host, port = follower.http.address
    sent = f"GET http://{host}:{port}{LEADER_ONLY}?wait_ms=5 HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n"
    response = await follower.http.raw(sent.encode())
    assert response.startswith(b"HTTP/1.1 200 "), response
    assert json.loads(response.partition(b"\r\n\r\n")[2])["name"] == "s"


@pytest.mark.slow
async def test_waiting_pulls_do_not_block_a_forwarded_ack(cluster: InProcessCluster) -> None:
    leader, follower = await two(cluster)
    node = follower.http
    # A lease that expires during the setup would give its event to one of the waiting pulls.
    await node.call("PUT", ONE, {**ALL, "strategy": "round_robin", "ack_timeout_ms": 300_000})
    await node.append("orders", 1)
    pulled = await node.call("POST", f"{ONE}/pull", {"wait_ms": 5_000, "consumer": "0"})
    count = 260
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:
        url = f"{node.url}{ONE}/pull"

        async def wait(consumer: str) -> None:
            async with session.post(url, json={"wait_ms": 60_000, "consumer": consumer}) as response:
                pytest.fail(f"{consumer} stopped waiting: {await response.text()}")

        waits: list[asyncio.Task[None]] = []
        # Start 20 pulls at a time. Both nodes share this event loop, and a larger burst could delay their heartbeats.
        for begun in range(20, count + 1, 20):
            waits += [asyncio.create_task(wait(str(begun - number))) for number in range(20)]
            await eventually(lambda begun=begun: forwarded_to(leader) >= begun)
        acked = await asyncio.wait_for(
            node.call("POST", f"{ONE}/ack", {"leases": leases(pulled)}), timeout=10
        )
        assert acked.status in {200, 204}
        assert not any(waiting.done() for waiting in waits)
        for waiting in waits:
            waiting.cancel()
        await asyncio.wait(waits)
    # When a client disconnects, its forwarded request ends too.
    await eventually(lambda: forwarded_to(leader), equal_to(0))


@pytest.mark.slow
async def test_a_push_through_a_follower_ends_when_its_token_is_revoked(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the follower knows the token, so the follower must notice the revocation and end the live response."""
    monkeypatch.setattr(token_sync, "POLL_S", 3_600)
    monkeypatch.setattr(auth, "FRESH_S", 0.0)
    monkeypatch.setattr(auth, "WATCH_S", 0.01)
    monkeypatch.setattr("shoal.http.protocol.interruption.STUCK_CHECKS", 10**6)
    leader, follower = await two(cluster)
    await add(cluster.directory / "n1", "admin")
    token = await add(cluster.directory / "n2", "admin")
    node, key = follower.http, bearer(token)
    assert (await node.call("PUT", ONE, ALL, headers=key)).status == 201
    assert (await leader.http.call("GET", LEADER_ONLY, headers=key)).code == "unauthorized"
    async with pushed(follower, key) as response:
        assert (await node.append("orders", 7, headers=key)).status == 201
        seen = b""
        while b'"data":7' not in seen:
            seen += await asyncio.wait_for(response.content.readany(), 5)
        assert forwarded_to(leader) == 1
        await revoke(cluster.directory / "n2", token)
        with pytest.raises(aiohttp.ClientError):  # the chunked response is truncated
            await asyncio.wait_for(response.content.read(), 10)
    await eventually(lambda: forwarded_to(leader), equal_to(0))


@pytest.mark.slow
async def test_the_rights_of_a_token_are_forwarded_and_clients_cannot_forge_them(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auth, "FRESH_S", 0.0)
    _, follower = await two(cluster)
    await follower.http.call("PUT", ONE, {"type": "stream", "selector": "boat-1"})
    key = bearer(await add(cluster.directory / "n2", "admin", ["barn-*"]))
    forged = {ACCESS: encode_access(auth.EVERYTHING)}
    node, pull = follower.http, {"wait_ms": 0}
    assert (await node.call("POST", f"{ONE}/pull", pull, headers=key)).code == "forbidden"
    assert (await node.call("POST", f"{ONE}/pull", pull, headers={**key, **forged})).code == "forbidden"
    assert (await node.call("POST", f"{ONE}/pull", pull, headers=forged)).code == "unauthorized"
    reader = bearer(await add(cluster.directory / "n2", "consume"))
    assert (await node.call("POST", f"{ONE}/pull", pull, headers=reader)).status == 200


async def test_a_forwarded_request_without_a_valid_access_header_is_refused(
    cluster: InProcessCluster,
) -> None:
    leader, follower = await two(cluster)
    url = f"https://{cluster.peer_address('n1')}{LEADER_ONLY}"
    context = follower.node.http_context()
    session = follower.http.session
    for headers in ({}, {ACCESS: "?"}, {ACCESS: "e30="}):
        async with session.get(url, ssl=context, server_hostname="", headers=headers) as response:
            assert response.status == 400, await response.text()
            assert (await response.json(content_type=None))["pointer"] == ACCESS
    assert leader.node.why_unavailable() is None


@pytest.mark.slow
async def test_a_request_to_an_unreachable_leader_is_not_applied(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, follower = await two(cluster)
    (port,) = free_ports(1)
    monkeypatch.setattr(follower.node, "where", lambda: ("n1", f"127.0.0.1:{port}"))
    refused = await follower.http.call("GET", LEADER_ONLY)
    assert (refused.code, refused.json["outcome"]) == ("no-leader", "not-applied")


@pytest.mark.slow
@pytest.mark.parametrize(("trip_ms", "limit_s"), [(None, CONNECT_S), (10, CONNECT_S), (1_500, 6)])
async def test_the_time_to_connect_to_the_leader_follows_the_link(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch, trip_ms: int | None, limit_s: float
) -> None:
    _, follower = await two(cluster)
    connect = aiohttp.TCPConnector.connect
    limits_s = set()

    async def noted(connector: Any, request: Any, traces: Any, timeout: Any) -> Any:  # noqa: ASYNC109
        if request.url.scheme == "https":
            limits_s.add(timeout.sock_connect)
        return await connect(connector, request, traces, timeout)

    monkeypatch.setattr(aiohttp.TCPConnector, "connect", noted)
    monkeypatch.setattr(follower.node, "rtt_ms", lambda _: trip_ms)
    assert (await follower.http.call("GET", LEADER_ONLY)).status == 404, (
        "the leader knows no such subscription"
    )
    assert limits_s == {limit_s}


@pytest.mark.slow
async def test_a_request_whose_connection_to_the_leader_times_out_is_not_applied(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If connecting to the leader times out, the request was never sent, so its outcome is `not-applied`."""
    _, follower = await two(cluster)
    proxy: Any = follower.shoald._service.context.leader_proxy
    await follower.http.call("GET", LEADER_ONLY)
    session = proxy._sessions._sessions["n1"]
    assert session.timeout.sock_connect == CONNECT_S
    monkeypatch.setattr(session, "request", _never_connected)
    refused = await follower.http.call("GET", LEADER_ONLY)
    assert (refused.code, refused.json["outcome"]) == ("no-leader", "not-applied")


def _never_connected(*_arguments: Any, **_options: Any) -> Any:
    raise aiohttp.ConnectionTimeoutError("connection timeout")


@pytest.mark.slow
async def test_a_leadership_transfer_ends_a_forwarded_pull_as_not_applied(cluster: InProcessCluster) -> None:
    leader, follower = await two(cluster)
    await follower.http.call("PUT", ONE, ALL)
    pull = asyncio.create_task(follower.http.call("POST", f"{ONE}/pull", {"wait_ms": 60_000}))
    await eventually(lambda: forwarded_to(leader), equal_to(1))
    handed = await follower.change("transfer-leader", node_id="n2")
    assert handed["leader"] == "n2"
    response = await asyncio.wait_for(pull, 10)
    assert (response.code, response.json["outcome"]) == ("no-leader", "not-applied")
    await eventually(lambda: follower.node._driver.serves)
    assert (await follower.http.call("POST", f"{ONE}/pull", {"wait_ms": 0})).status == 200


@pytest.mark.slow
async def test_removing_the_leader_through_a_follower_reports_success(cluster: InProcessCluster) -> None:
    await cluster.grow(3)
    view = await cluster.up["n3"].change("leave", node_id="n1")
    assert [member["id"] for member in view["members"]] == ["n2", "n3"]


async def test_a_leader_change_ends_requests_to_an_unresponsive_former_leader(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, follower = await two(cluster)
    await follower.http.call("PUT", ONE, ALL)
    pull = asyncio.create_task(follower.http.call("POST", f"{ONE}/pull", {"wait_ms": 60_000}))
    await eventually(lambda: forwarded_to(leader), equal_to(1))
    monkeypatch.setattr(follower.node, "where", lambda: ("n9", "127.0.0.1:1"))
    follower.node._on_leader_change()
    response = await asyncio.wait_for(pull, 10)
    assert (response.status, response.code) == (503, "outcome-unknown")
    await eventually(lambda: forwarded_to(leader), equal_to(0))


@pytest.mark.slow
async def test_a_closing_follower_responds_to_the_requests_that_it_forwarded(
    cluster: InProcessCluster,
) -> None:
    leader, follower = await two(cluster)
    await follower.http.call("PUT", ONE, ALL)
    pull = asyncio.create_task(follower.http.call("POST", f"{ONE}/pull", {"wait_ms": 60_000}))
    await eventually(lambda: forwarded_to(leader), equal_to(1))
    await asyncio.wait_for(cluster.stop("n2"), 10)
    response = await asyncio.wait_for(pull, 5)
    assert (response.status, response.code, response.json["outcome"]) == (503, "shutting-down", "unknown")
    await eventually(lambda: forwarded_to(leader), equal_to(0))


@pytest.mark.slow
async def test_a_large_response_is_forwarded_whole_with_its_length(cluster: InProcessCluster) -> None:
    _, follower = await two(cluster)
    node = follower.http
    await node.call("PUT", ONE, ALL)
    assert (await node.append("large", *("x" * 60_000 for _ in range(4)))).status == 201
    pulled = await node.call("POST", f"{ONE}/pull", {"count": 4, "wait_ms": 5_000})
    assert len(leases(pulled)) == 4
    assert int(pulled.headers["Content-Length"]) == len(pulled.body) > LARGE_BYTES


async def renew_key(cluster: InProcessCluster, leader: Member, follower: Member) -> TlsIdentity:
    """Gives the leader a new key, waits until the follower reconnects, and returns the leader's old identity."""
    tls_dir = cluster.directory / "tls" / "n1"
    former = await asyncio.to_thread(load_identity, tls_dir)
    await asyncio.to_thread(partial(issue, cluster.authority, "n1", tls_dir, renew=True))
    leader.node.transport.reload(await asyncio.to_thread(load_identity, tls_dir))
    # Wait until the follower knows that the key change is committed. Only then does it close the connections that use
    # the leader's old key.
    log, transport = follower.node.node.driver.core.log, follower.node.transport
    await eventually(lambda: is_retired(log.committed_configuration, former.key_hash))
    await eventually(
        lambda: all(link.peer.key_hash != former.key_hash for link in transport._links if link.peer)
    )
    await eventually(
        lambda: (
            transport.is_connected_from("n1")
            and leader.node.members.alive("n2")
            and follower.node.members.alive("n1")
        )
    )
    await cluster.restore_leader("n1")
    return former


@pytest.mark.slow
async def test_nothing_is_forwarded_to_a_server_that_is_not_the_leader(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An impostor at the leader's address presents another node's key, or the leader's former key."""
    leader, follower = await two(cluster)
    renewed = await renew_key(cluster, leader, follower)
    assert (await follower.http.call("PUT", ONE, ALL)).status == 201
    other = await asyncio.to_thread(load_identity, cluster.directory / "tls" / "n2")
    received: list[bytes] = []

    async def receive(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        received.append(await reader.read())
        writer.close()

    for identity in (other, renewed):
        server = await asyncio.start_server(receive, "127.0.0.1", 0, ssl=identity.accept)
        host, port = server.sockets[0].getsockname()
        monkeypatch.setattr(follower.node, "where", lambda host=host, port=port: ("n1", f"{host}:{port}"))
        refused = await follower.http.call("POST", f"{ONE}/pull", {"wait_ms": 0})
        assert (refused.status, refused.code, refused.json["outcome"]) == (503, "no-leader", "not-applied")
        assert "which is expected at that address" in refused.json["detail"]
        server.close()
        await server.wait_closed()
    await eventually(lambda: received, equal_to([b"", b""]))


@pytest.mark.slow
async def test_connections_are_reopened_after_the_leaders_key_is_renewed(cluster: InProcessCluster) -> None:
    leader, follower = await two(cluster)
    node = follower.http
    assert (await node.call("PUT", ONE, ALL)).status == 201
    pulls = [node.call("POST", f"{ONE}/pull", {"wait_ms": 200, "consumer": f"c{n}"}) for n in range(4)]
    assert [reply.status for reply in await asyncio.gather(*pulls)] == [200] * 4, (
        "four connections are pooled"
    )
    await renew_key(cluster, leader, follower)
    assert (await node.call("POST", f"{ONE}/pull", {"wait_ms": 0})).status == 200


@pytest.mark.slow
async def test_a_head_request_is_forwarded_and_has_no_effect(cluster: InProcessCluster) -> None:
    _, follower = await two(cluster)
    await follower.http.call("PUT", ONE, ALL)
    whole = await follower.http.call("GET", f"{ONE}/stats")
    head = await follower.http.call("HEAD", f"{ONE}/stats")
    assert (head.status, head.body) == (200, b"")
    for name in ("Content-Type", "Shoal-History", "Shoal-Node", "Vary"):
        assert head.headers[name] == whole.headers[name]
    live = await follower.http.call("HEAD", f"{ONE}/events", headers={"Accept": "text/event-stream"})
    assert (live.status, live.body) == (200, b"")
    assert (await follower.http.call("GET", f"{ONE}/stats")).json["consumers"] == []
    assert (await follower.http.call("HEAD", "/v1/subscriptions/none/stats")).status == 404
