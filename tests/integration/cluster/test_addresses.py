"""Tests that nodes find each other with port forwarding, changed addresses, or one shared seed node."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from shoal.cluster import cluster_node, members
from shoal.peers import addresses
from shoal.peers.wrong_port import http_port_advice
from shoal_host.local.cluster_layout import free_ports
from tests.support.fixtures.cluster import PATIENCE_S, InProcessCluster, in_process_cluster
from tests.support.waiting import containing, eventually

pytestmark = pytest.mark.slow


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    monkeypatch.setattr(cluster_node, "INTERFACES_S", 0.02)
    async with in_process_cluster(tmp_path, monkeypatch) as made:
        yield made


async def test_three_empty_nodes_bootstrap_with_one_common_seed(cluster: InProcessCluster) -> None:
    seed = cluster.peer_address("n1")
    for node_id in ("n1", "n2", "n3"):
        await cluster.start(node_id, bootstrap_expect=3, seeds=[seed])
    for node_id in cluster.up:
        await cluster.ready(node_id)


async def test_a_node_with_a_new_address_is_found_through_a_common_peer(cluster: InProcessCluster) -> None:
    """n3 and the leader both change address, so each can find the other only through the follower n1."""
    await cluster.grow()
    for node_id in ("n2", "n3"):
        await cluster.stop(node_id)
        cluster._peers[node_id] = f"127.0.0.1:{free_ports(1)[0]}"
    seeds = [cluster.peer_address("n1")]
    await cluster.start("n2", seeds=seeds)
    await cluster.ready("n2")
    core = (first := cluster.up["n1"]).node._driver.core
    await eventually(lambda: core.role != "leader" or core.followers()["n2"][0] == core.log.last_index)
    async with asyncio.timeout(PATIENCE_S):
        # Under load, a leadership transfer can time out and still succeed, so check who leads before trying again.
        while core.leader != "n2":
            if core.serves:
                reply = await first.http.call("POST", "/v1/cluster/transfer-leader", {"node_id": "n2"})
                assert reply.status in {200, 503}, reply.body
            await asyncio.sleep(0.05)
    await cluster.start("n3", seeds=seeds)
    await cluster.ready("n3")


async def test_a_node_keeps_its_addresses_while_the_interfaces_cannot_be_listed(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    await cluster.start("n1", bootstrap_expect=1)
    await cluster.ready("n1")
    node, attempts = cluster.up["n1"].node, []
    before = node.members.advertised

    def without_descriptors(*_: object) -> None:
        attempts.append(None)
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(addresses, "reachable_addresses", without_descriptors)
    await eventually(lambda: len(attempts) > 2 or node.node.failed.done())
    assert (node.node.failed.done(), node.members.advertised) == (False, before)
    assert caplog.text.count("Too many open files") == 1


async def test_seed_addresses_are_enough_behind_published_ports(cluster: InProcessCluster) -> None:
    """Nodes connect through their seeds, although the peer addresses that they advertise are unreachable."""
    nowhere = [f"127.0.0.1:{port}" for port in free_ports(2)]
    seeds = [cluster.peer_address("n1"), cluster.peer_address("n2")]
    for node_id, expected in zip(("n1", "n2"), nowhere, strict=True):
        await cluster.start(node_id, seeds=seeds, advertise_peer=expected, advertise=f"{node_id}.example:80")
    for node_id in cluster.up:
        await cluster.ready(node_id)
    view = (await cluster.up["n2"].view())["members"]
    assert [each["addresses"] for each in view] == [[expected] for expected in nowhere]
    assert [each["url"] for each in view] == ["http://n1.example:80", "http://n2.example:80"]


async def test_an_address_change_of_a_running_node_reaches_the_leader(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    host, _, port = cluster.peer_address("n2").partition(":")
    monkeypatch.setattr(addresses, "interface_addresses", lambda: [host])
    leader = await cluster.start("n1", bootstrap_expect=1)
    await cluster.start("n2", peer_listen=f"0.0.0.0:{port}")
    await leader.change("join", address=f"{host}:{port}")
    await cluster.ready("n2")
    monkeypatch.setattr(addresses, "interface_addresses", lambda: ["127.0.0.7"])

    def expected() -> tuple[str, ...]:
        member = leader.node.members.find("n2")
        return () if member is None else member.addresses

    await eventually(lambda: expected() == (f"127.0.0.7:{port}",))


async def test_recovery_is_refused_while_an_unreachable_node_is_still_running(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """n2 can connect to n1, but n1 cannot connect to n2."""
    first = await cluster.grow(2)
    nowhere = f"127.0.0.1:{free_ports(1)[0]}"
    await cluster.stop("n2")
    monkeypatch.setattr(first.node.transport, "probe", lambda _: None)
    monkeypatch.setattr(first.node.members, "addresses_to_dial", lambda: {"n2": (nowhere,)})
    await cluster.start("n2")
    await eventually(first.node.members.running)
    await eventually(lambda: first.node.members.margin < 0 and first.node._driver.leader is None)
    ready = await first.http.call("GET", "/readyz")
    assert (ready.status, ready.code) == (503, "no-quorum")
    assert f"n2 at {nowhere}" in ready.json["detail"]
    assert "recover" not in ready.json["detail"]
    refused = await first.http.call("POST", "/v1/cluster/recover", {"node_id": "n1", "cluster_id": "reef"})
    assert (refused.status, refused.code) == (400, "invalid-request")
    assert "still run and are connected to this one: n2" in refused.json["detail"]


async def test_an_http_port_given_as_a_peer_address_is_reported_with_the_right_port(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = await cluster.start("n1", bootstrap_expect=1)
    http, peer = first.http.url.removeprefix("http://"), cluster.peer_address("n1")
    await cluster.start("n2", seeds=[http])
    expected = (
        f"{http} is an HTTP port, for clients. The node's port for other nodes is {peer[10:]}: write {peer}"
    )
    await eventually(lambda: str(cluster.up["n2"].node.why_unavailable()), containing(expected))
    monkeypatch.setattr(members, "DISCOVERY_TIMEOUT_S", 1.5)
    await cluster.ready("n1")
    joining = await first.http.call("POST", "/v1/cluster/join", {"address": http})
    assert (joining.status, joining.json["detail"]) == (404, expected)


async def test_an_https_port_is_distinguished_from_the_peer_port(cluster: InProcessCluster) -> None:
    tls = {"http.tls": "cluster"}
    first = await cluster.start("n1", bootstrap_expect=1, **tls)
    http, peer = first.shoald.urls[0].removeprefix("https://"), cluster.peer_address("n1")
    assert (await http_port_advice(http)).endswith(f"write {peer}")
    assert await http_port_advice(peer) == ""
