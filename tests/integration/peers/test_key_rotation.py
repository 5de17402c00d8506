"""Keys and authorities are replaced while nodes communicate over real TLS, and no message is lost."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path

import pytest

from shoal.security.authority import Authorities, load_authority, rotate
from shoal.security.certificates import roots
from shoal.security.identity import (
    CA_FILE,
    CERTIFICATE_FILE,
    TlsIdentity,
    identity_files,
    issue,
    load_identity,
)
from shoal.security.key_watch import POLL_S, KeyWatch
from shoal.system.durable import write_durably
from tests.support.fixtures.enrolment import make_authority
from tests.support.fixtures.peers import Node, PeerNetwork, Sleeps
from tests.support.simulation.seeds import quick_first
from tests.support.waiting import containing, eventually

NAMES = ("one", "two", "three")


class Nodes:
    """Three nodes that trust and dial each other, each with its own directory."""

    def __init__(self, place: Path) -> None:
        self.place = place
        self.ca_dir = place / "ca"
        self.reef = PeerNetwork(place / "nodes")
        self.nodes: dict[str, Node] = {}
        self.sent = 0

    async def start(self) -> None:
        await asyncio.to_thread(make_authority, self.ca_dir)
        now = await asyncio.to_thread(load_authority, self.ca_dir)
        for name in NAMES:
            await asyncio.to_thread(issue, now.signing, name, self.place / name)
            identity = await asyncio.to_thread(load_identity, self.place / name)
            self.nodes[name] = await self.reef.node(name, identity)
        for node in self.nodes.values():
            node.admit(*(other for other in self.nodes.values() if other is not node))
            node.dial(*self.nodes.values())
        await self.all_connected()

    async def all_connected(self) -> None:
        for node in self.nodes.values():
            for name in NAMES:
                if name != node.node_id:
                    await node.until_connected(name)

    async def all_talk(self) -> None:
        """Sends a message from every node to every other node."""
        self.sent += 1
        for node in self.nodes.values():
            for name in NAMES:
                if name != node.node_id:
                    assert node.transport.send(name, self.sent)
        for node in self.nodes.values():
            await eventually(lambda node=node: [value for _, value in node.received].count(self.sent) == 2)

    async def bring(self, now: Authorities) -> None:
        """Installs the new `ca.pem` on one node at a time, and checks each time that all nodes still communicate."""
        for name in NAMES:
            await asyncio.to_thread(write_durably, self.place / name / CA_FILE, now.ca_pem)
            await self.reload(name)

    async def renew(self, now: Authorities, *, key: bool) -> None:
        """Issues a new certificate to each node in turn, and also a new key if `key` is true.

        Each node's peers are told its key before the node starts to use it.
        """
        for name in NAMES:
            await asyncio.to_thread(issue, now.signing, name, self.place / name, ca_pem=now.ca_pem, renew=key)
            await self.reload(name)

    async def reload(self, name: str) -> None:
        identity = await asyncio.to_thread(load_identity, self.place / name)
        for node in self.nodes.values():
            if node.node_id != name:
                node.key_hashes[name].add(identity.key_hash)
        self.nodes[name].transport.reload(identity)
        await self.all_talk()  # The nodes still use the connections opened before the reload.
        for link in [link for node in self.nodes.values() for link in node.transport._links]:
            link.end()
        for node in self.nodes.values():
            await node.tick()  # Reset the limit on connections per second.
        await self.all_connected()  # Check that the nodes can also open new connections.
        await self.all_talk()


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[Nodes]:
    made = Nodes(tmp_path)
    try:
        await made.start()
        yield made
    finally:
        await made.reef.close()


@pytest.mark.slow
async def test_every_key_is_renewed_while_all_nodes_communicate(nodes: Nodes) -> None:
    before = {name: node.identity.key_hash for name, node in nodes.nodes.items()}
    await nodes.renew(await asyncio.to_thread(load_authority, nodes.ca_dir), key=True)
    assert all(node.transport.identity.key_hash != before[name] for name, node in nodes.nodes.items())


@pytest.mark.slow
@pytest.mark.parametrize("key", quick_first([True, False]), ids=["with new keys", "with the same keys"])
async def test_an_authority_is_replaced_while_all_nodes_communicate(nodes: Nodes, key: bool) -> None:
    first = await asyncio.to_thread(load_authority, nodes.ca_dir)
    await nodes.bring(await asyncio.to_thread(rotate, nodes.ca_dir, "begin"))
    await nodes.renew(await asyncio.to_thread(rotate, nodes.ca_dir, "switch"), key=key)
    last = await asyncio.to_thread(rotate, nodes.ca_dir, "finish")
    await nodes.bring(last)
    for node in nodes.nodes.values():
        assert roots(node.transport.identity.ca_pem) == (last.signing.certificate,)
    assert last.signing != first.signing


@pytest.mark.slow
async def test_a_node_that_missed_a_rotation_is_refused_afterwards(
    nodes: Nodes, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    away = await asyncio.to_thread(load_identity, nodes.place / "three")
    await nodes.bring(await asyncio.to_thread(rotate, nodes.ca_dir, "begin"))
    await nodes.renew(await asyncio.to_thread(rotate, nodes.ca_dir, "switch"), key=True)
    await nodes.bring(await asyncio.to_thread(rotate, nodes.ca_dir, "finish"))
    seen = len(nodes.nodes["one"].seen)
    nodes.nodes["three"].transport.reload(away)  # Simulate a node that was off during the whole key rotation.
    for link in list(nodes.nodes["three"].transport._links):
        link.end()
    with caplog.at_level(logging.DEBUG, "shoal.transport"):
        await eventually(lambda: (nodes.nodes["three"].retry(), "no connection to one" in caplog.text)[1])
    assert not nodes.nodes["three"].transport.connected("one")
    assert len(nodes.nodes["one"].seen) == seen


# -- key files that change while a node runs ------------------------------------------------------


async def watch(directory: Path, use: Callable[[TlsIdentity], None], sleeps: Sleeps) -> None:
    """Watches a node's key files as a ClusterNode does."""
    await KeyWatch(identity_files(directory), partial(load_identity, directory), use, sleep=sleeps).run()


class Watched:
    """Watches a node's key files, but polls them only when the test calls `poll`."""

    def __init__(self, directory: Path) -> None:
        self.loaded: list[TlsIdentity] = []
        self.sleeps = Sleeps()
        self.task = asyncio.create_task(watch(directory, self.loaded.append, self.sleeps))

    async def poll(self) -> None:
        await eventually(lambda: self.sleeps.waiting)
        assert self.sleeps.end(lambda _: True) == [POLL_S]
        await eventually(lambda: self.sleeps.waiting)


@pytest.fixture
async def watched(tmp_path: Path) -> AsyncIterator[Watched]:
    authority = await asyncio.to_thread(make_authority, tmp_path / "ca")
    await asyncio.to_thread(issue, authority, "board", tmp_path / "board")
    made = Watched(tmp_path / "board")
    await eventually(lambda: made.sleeps.waiting)
    yield made
    made.task.cancel()
    await asyncio.gather(made.task, return_exceptions=True)


async def test_changed_files_are_loaded_once(watched: Watched, tmp_path: Path) -> None:
    await watched.poll()
    assert watched.loaded == []
    now = await asyncio.to_thread(load_authority, tmp_path / "ca")
    await asyncio.to_thread(issue, now.signing, "board", tmp_path / "board", renew=True)
    await watched.poll()
    await watched.poll()
    on_disk = await asyncio.to_thread(load_identity, tmp_path / "board")
    assert [identity.key_hash for identity in watched.loaded] == [on_disk.key_hash]


async def test_mismatched_files_are_not_used_until_they_match(
    watched: Watched, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    certificate = tmp_path / "board" / CERTIFICATE_FILE
    good = certificate.read_bytes()
    certificate.write_bytes(b"half a certif")
    with caplog.at_level(logging.WARNING, "shoal.keys"):
        await watched.poll()
        await watched.poll()
    assert len([record for record in caplog.records if "is not used" in record.getMessage()]) == 1
    assert watched.loaded == []
    certificate.write_bytes(good)
    await watched.poll()
    assert len(watched.loaded) == 1


async def test_files_of_another_node_are_not_used(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    authority = await asyncio.to_thread(make_authority, tmp_path / "ca")
    reef = PeerNetwork(tmp_path / "nodes")
    await asyncio.to_thread(issue, authority, "board", tmp_path / "board")
    node = await reef.node("board", await asyncio.to_thread(load_identity, tmp_path / "board"))
    sleeps = Sleeps()
    task = asyncio.create_task(watch(tmp_path / "board", node.transport.reload, sleeps))
    try:
        await eventually(lambda: sleeps.waiting)
        await asyncio.to_thread(issue, authority, "other", tmp_path / "board")
        with caplog.at_level(logging.WARNING, "shoal.keys"):
            sleeps.end(lambda _: True)
            await eventually(lambda: caplog.text, containing("restart"))
        assert node.transport.identity.node_id == "board"
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await reef.close()
