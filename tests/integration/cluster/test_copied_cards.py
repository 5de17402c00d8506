"""Nodes that share an identity because a card was copied are detected and reported, and lose no data.

A copied card takes neither the place nor the address of the original.
"""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from shoal.security.authority import create_authority, load_authority
from tests.support.fixtures.cli import run
from tests.support.fixtures.cluster import InProcessCluster, in_process_cluster, voters
from tests.support.waiting import containing, eventually

pytestmark = pytest.mark.slow


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    async with in_process_cluster(tmp_path, monkeypatch) as made:
        ca_dir = tmp_path / "ca"
        await asyncio.to_thread(create_authority, ca_dir, "reef")
        made.authority = (await asyncio.to_thread(load_authority, ca_dir)).signing
        yield made


def copy_card(cluster: InProcessCluster, original: str, copy: str) -> None:
    """Copies a stopped node's data and keys."""
    shutil.copytree(cluster.directory / original, cluster.directory / copy)
    shutil.copytree(cluster.directory / "tls" / original, cluster.directory / "tls" / copy)


async def rename(cluster: InProcessCluster, node_id: str, card: str) -> Any:
    """Runs `shoal ca rename` on the given card."""
    places = ("--to", str(cluster.directory / "tls" / card), "--data-dir", str(cluster.directory / card))
    return await asyncio.to_thread(
        run, "ca", "rename", node_id, *places, "--ca-dir", str(cluster.directory / "ca"), "--json"
    )


async def test_copies_of_a_card_report_each_other_until_they_are_renamed(
    cluster: InProcessCluster, caplog: pytest.LogCaptureFixture
) -> None:
    await cluster.start("n1", bootstrap_expect=2)
    await cluster.stop("n1")
    await asyncio.to_thread(copy_card, cluster, "n1", "n2")
    addresses = [cluster.peer_address(name) for name in ("n1", "n2")]
    for card in ("n1", "n2"):
        await cluster.start(card, bootstrap_expect=2, seeds=addresses)
    for card, other in zip(("n1", "n2"), reversed(addresses), strict=True):
        server, node = cluster.up[card].http, cluster.up[card].node
        await eventually(node.monitor._duplicates.conflict)
        ready = await server.call("GET", "/readyz")
        message = ready.json["detail"]
        assert (ready.status, ready.code) == (503, "no-leader")
        assert message.startswith(f"another node, at {other}, has the same identity as this one, n1. ")
        assert "shoal ca rename" in message
        assert (await server.call("GET", "/v1/cluster")).json["conflict"] == message
        assert (await server.call("GET", "/v1/health")).json["conflict"] == message
        await eventually(lambda message=message: message in caplog.text)
    doctor = await asyncio.to_thread(run, "doctor", "--url", server.url, "--json")
    steps = {step["step"]: step for step in json.loads(doctor.stdout)["steps"]}
    assert (steps["identity"]["result"], "shoal ca rename" in steps["identity"]["do"]) == ("FAILS", True)
    records = [record for record in caplog.records if "same identity" in record.getMessage()]
    assert len(records) == 2, "the conflict is logged only when it changes"

    assert "data-dir-locked" in (await rename(cluster, "n2", "n2")).stderr
    await cluster.stop("n2")
    assert "another name" in (await rename(cluster, "n1", "n2")).stderr
    renamed = json.loads((await rename(cluster, "n2", "n2")).stdout)
    assert (renamed["node_id"], renamed["data_moved_to"]) == ("n2", None)
    await cluster.start("n2", bootstrap_expect=2, seeds=addresses)
    for card in ("n1", "n2"):
        await cluster.ready(card)


async def test_a_renamed_copy_of_a_member_is_added_as_a_new_node(cluster: InProcessCluster) -> None:
    first = await cluster.start("n1", bootstrap_expect=1)
    await cluster.ready("n1")
    await first.http.append("s", 1)
    await cluster.stop("n1")
    await asyncio.to_thread(copy_card, cluster, "n1", "n2")
    aside = Path(json.loads((await rename(cluster, "n2", "n2")).stdout)["data_moved_to"])
    assert {path.name for path in aside.iterdir()} == {"journal", "db"}
    first = await cluster.start("n1")
    await cluster.start("n2")
    await cluster.ready("n1")
    await first.change("join", address=cluster.peer_address("n2"))
    await cluster.ready("n2")
    assert (await cluster.up["n2"].http.call("GET", "/v1/streams/s")).status == 200


async def test_a_copy_of_a_running_member_does_not_replace_it(cluster: InProcessCluster) -> None:
    """A node on a cloned SD card is refused and reported, and its data is never trusted, however often it starts."""
    first = await cluster.grow()
    await cluster.stop("n3")
    await asyncio.to_thread(copy_card, cluster, "n3", "copy")
    third = await cluster.start("n3")
    await cluster.ready("n3")
    original, address = cluster.peer_address("n3"), cluster.peer_address("copy")
    seeds = [cluster.peer_address("n1"), cluster.peer_address("n2")]
    for _ in range(2):
        copy = await cluster.start("copy", seeds=seeds)
        await eventually(lambda copy=copy: address in str(copy.node.why_unavailable()))
        await eventually(lambda: first.node.view()["conflict"], containing(address))
        message = str(copy.node.why_unavailable())
        assert f"another node, at {address}, has the same identity as n3, which is at" in message
        assert "shoal ca rename" in message
        await eventually(lambda copy=copy: copy.node.stale_members.instance.forgot)
        await cluster.stop("copy")
    assert first.node.members.addresses_to_dial()["n3"][0] == original
    assert third.node.why_unavailable() is None
    assert not third.node.stale_members.instance.forgot
    assert voters(first) == 3


async def test_a_member_reconnects_while_its_old_connection_is_still_open(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """After a power cut, peers keep a member's dead connection until it times out.

    They must not mistake the restarted member for a second node with the same identity.
    """
    first = await cluster.grow()
    await cluster.stop("n3")
    with monkeypatch.context() as standing:
        for node_id in ("n1", "n2"):
            standing.setattr(
                cluster.up[node_id].node.transport, "last_contact_of_duplicate", lambda _: (0, "n3:4590")
            )
        third = await cluster.start("n3")
        await eventually(lambda: caplog.text, containing("an earlier connection of n3 has not ended yet"))
    await cluster.ready("n3")
    assert (third.node.stale_members.instance.forgot, first.node.view()["conflict"], voters(first)) == (
        False,
        "",
        3,
    )
