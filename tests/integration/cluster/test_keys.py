"""Tests that only a member's current TLS key is accepted, also after key renewals and membership changes."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest
from msgspec import structs

from shoal.peers.hello import OLD_KEY
from shoal.raft.membership import is_retired
from shoal.security.identity import issue, load_identity
from tests.support.fixtures.cluster import InProcessCluster, Member, in_process_cluster, voters
from tests.support.waiting import containing, equal_to, eventually


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    async with in_process_cluster(tmp_path, monkeypatch) as made:
        yield made


@pytest.mark.slow
async def test_a_replaced_key_is_refused(cluster: InProcessCluster, caplog: pytest.LogCaptureFixture) -> None:
    """A copy of the old key is refused as soon as the members know the new key."""
    leader = await cluster.grow()
    tls_dir = cluster.directory / "tls" / "n2"
    old = await asyncio.to_thread(load_identity, tls_dir)
    await asyncio.to_thread(partial(issue, cluster.authority, "n2", tls_dir, renew=True))
    new = await asyncio.to_thread(load_identity, tls_dir)

    def known() -> bytes:
        member = leader.node.members.find("n2")
        assert member is not None
        return member.key_hash

    node = cluster.up["n2"].node
    node.transport.reload(new)  # Reloading the key keeps existing connections open.
    # Wait until the key change is committed. Before that, the old key is valid and an election could undo the change.
    logs = [member.node._driver.core.log for member in cluster.up.values()]
    await eventually(lambda: all(is_retired(log.committed_configuration, old.key_hash) for log in logs))
    assert known() == new.key_hash
    await eventually(lambda: all(member.node.members.alive("n2") for member in cluster.up.values()))
    node.transport.reload(old)
    for link in [link for member in cluster.up.values() for link in member.node.transport._links]:
        link.end()
    await eventually(lambda: not leader.node.members.alive("n2"))
    with caplog.at_level(logging.WARNING, "shoal.cluster"):
        await eventually(lambda: caplog.text, containing("a replaced key of n2"))
    assert known() == new.key_hash
    await eventually(lambda: str(node.why_unavailable()), containing("its key was replaced by a newer one"))
    assert not node.monitor.removed
    node.transport.reload(new)
    await eventually(lambda: leader.node.members.alive("n2"))


@pytest.mark.slow
async def test_a_new_leader_that_saw_only_the_old_key_does_not_restore_it(cluster: InProcessCluster) -> None:
    """The log already has the member's new key. Reverting to the old key would admit anyone who holds it."""
    leader = await cluster.grow()
    old_peer = leader.node.members.discovered["n2"]
    tls_dir = cluster.directory / "tls" / "n2"
    await asyncio.to_thread(partial(issue, cluster.authority, "n2", tls_dir, renew=True))
    new = await asyncio.to_thread(load_identity, tls_dir)
    cluster.up["n2"].node.transport.reload(new)
    members = leader.node.members
    await eventually(lambda: retired(leader, "n2", old_peer.key_hash))
    members.discovered["n2"] = old_peer
    await members.reconcile()
    member = members.find("n2")
    assert member is not None
    assert member.key_hash == new.key_hash
    assert retired(leader, "n2", old_peer.key_hash)


@pytest.mark.slow
async def test_nodes_that_restart_with_new_keys_form_a_cluster_again(cluster: InProcessCluster) -> None:
    """No member has seen the new keys before the restart, but the certificate authority vouches for them."""
    await cluster.grow()
    old = {}
    for node_id in ("n1", "n2", "n3"):
        await cluster.stop(node_id)
        tls_dir = cluster.directory / "tls" / node_id
        old[node_id] = await asyncio.to_thread(load_identity, tls_dir)
        await asyncio.to_thread(partial(issue, cluster.authority, node_id, tls_dir, renew=True))
    for node_id in old:
        await cluster.start(node_id)
    leader = await cluster.leader()
    for node_id, before in old.items():
        await eventually(lambda node_id=node_id, before=before: retired(leader, node_id, before.key_hash))


@pytest.mark.slow
async def test_a_replaced_key_stays_refused_when_the_node_is_wiped_and_added_again(
    cluster: InProcessCluster,
) -> None:
    leader = await cluster.grow()
    await cluster.stop("n3")
    tls_dir = cluster.directory / "tls" / "n3"
    old = await asyncio.to_thread(load_identity, tls_dir)
    await asyncio.to_thread(partial(issue, cluster.authority, "n3", tls_dir, renew=True))
    await cluster.start("n3")
    await eventually(lambda: retired(leader, "n3", old.key_hash))
    await cluster.stop("n3")
    await cluster.wipe("n3")
    await cluster.start("n3")
    await eventually(leader.node.members.non_members)
    await leader.change("join", node_id="n3")
    await eventually(lambda: voters(leader), equal_to(3))
    assert retired(leader, "n3", old.key_hash)


@pytest.mark.slow
async def test_the_key_of_a_removed_node_is_refused_for_a_new_node_with_its_name(
    cluster: InProcessCluster, caplog: pytest.LogCaptureFixture
) -> None:
    """Otherwise someone who has the removed board's key could impersonate the new node."""
    leader = await cluster.grow()
    tls_dir = cluster.directory / "tls" / "n3"
    old = await asyncio.to_thread(load_identity, tls_dir)
    await leader.change("leave", node_id="n3")
    await cluster.stop("n3")
    await cluster.wipe("n3")
    await asyncio.to_thread(partial(issue, cluster.authority, "n3", tls_dir, renew=True))
    await cluster.start("n3")
    members = leader.node.members
    new = await asyncio.to_thread(load_identity, tls_dir)
    await eventually(lambda: "n3" in members.discovered and members.discovered["n3"].key_hash == new.key_hash)
    thief = structs.replace(members.discovered["n3"], key_hash=old.key_hash)
    assert not members.on_hello(thief), "the old key would be added in place of the new node"
    await leader.change("join", node_id="n3")
    await eventually(lambda: voters(leader), equal_to(3))
    assert retired(leader, "n3", old.key_hash)
    refusal = members.admission.refusal(thief)
    assert refusal is not None
    assert refusal.reason == OLD_KEY
    assert members.admission.refusal(members.discovered["n3"]) is None
    assert caplog.text.count(f"refused a connection from {thief.address} with a replaced key of n3") == 1


@pytest.mark.slow
async def test_a_removed_node_is_added_again_with_its_key(
    cluster: InProcessCluster, caplog: pytest.LogCaptureFixture
) -> None:
    leader = await cluster.grow()
    key_hash = (await asyncio.to_thread(load_identity, cluster.directory / "tls" / "n3")).key_hash
    await leader.change("leave", node_id="n3")
    await cluster.stop("n3")
    assert is_retired(leader.node.members.configuration, key_hash)
    await cluster.wipe("n3")
    await cluster.start("n3")
    await eventually(leader.node.members.non_members)
    await leader.change("join", node_id="n3")
    await eventually(lambda: voters(leader), equal_to(3))
    assert not retired(leader, "n3", key_hash)
    assert "n3 is added with the key of a removed member" in caplog.text


def retired(leader: Member, node_id: str, key_hash: bytes) -> bool:
    """Whether the leader has retired this key of a member."""
    members = leader.node.members
    return members.find(node_id) is not None and is_retired(members.configuration, key_hash)


async def test_a_key_that_was_never_used_in_a_hello_is_refused_for_http(
    cluster: InProcessCluster, tmp_path: Path
) -> None:
    """A valid certificate is not enough for HTTP. Its key must also have been used in a peer handshake."""
    leader = await cluster.grow(2)
    await asyncio.to_thread(partial(issue, cluster.authority, "n2", tmp_path / "other"))
    other = await asyncio.to_thread(load_identity, tmp_path / "other")
    own = await asyncio.to_thread(load_identity, cluster.directory / "tls" / "n2")
    host, port = cluster.peer_address("n1").split(":")
    responses = []
    for identity in (own, other):
        reader, writer = await asyncio.open_connection(host, int(port), ssl=identity.http, server_hostname="")
        writer.write(b"GET /livez HTTP/1.1\r\nHost: n1\r\nConnection: close\r\n\r\n")
        try:
            responses.append(await reader.read(5))
        except ConnectionError:
            responses.append(b"")
        writer.close()
    assert responses == [b"HTTP/", b""]
    assert voters(leader) == 2
