"""Tests that a member whose SD card is moved to another board waits until an operator accepts the move."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from shoal.system.node_files import MEMBER_STARTS_FILE
from tests.support.fixtures.cli import run
from tests.support.fixtures.cluster import InProcessCluster, Member, in_process_cluster, voters
from tests.support.waiting import containing, equal_to, eventually

pytestmark = pytest.mark.slow


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    async with in_process_cluster(tmp_path, monkeypatch) as made:
        made.serials = {f"n{number}": (f"board {number}", f"network {number}") for number in (1, 2, 3)}
        yield made


def edit_record(
    cluster: InProcessCluster, node_id: str, *, forgets: str, hardware_only: bool = False
) -> None:
    """Make the stopped node `node_id` forget the member `forgets`, by editing its file of member start records.

    With `hardware_only`, the node forgets only which hardware that member ran on.
    """
    path = cluster.directory / node_id / MEMBER_STARTS_FILE
    record = json.loads(path.read_bytes())
    entry = next(each for each in record["lives"] if each["node_id"] == forgets)
    record["lives"].remove(entry)
    assert entry.pop("hardware")
    if hardware_only:
        record["lives"].append(entry)
    path.write_text(json.dumps(record))


async def move(cluster: InProcessCluster, node_id: str) -> Member:
    """Moves a node's card to another board, which also has another address."""
    await cluster.stop(node_id)
    cluster.serials[node_id] = (f"another board for {node_id}",)
    del cluster._peers[node_id]
    return await cluster.start(node_id)


def waits(member: Member) -> bool:
    return member.node.stale_members.instance.hardware.waits


async def shoal(member: Member, *arguments: str) -> str:
    """Runs a command against one node and returns its output."""
    result = await asyncio.to_thread(run, *arguments, "--url", member.http.url)
    return result.stdout + result.stderr


async def test_a_member_on_other_hardware_waits_until_it_is_accepted_through_any_node(
    cluster: InProcessCluster, caplog: pytest.LogCaptureFixture
) -> None:
    first = await cluster.grow()
    before = cluster.peer_address("n3")
    third = await move(cluster, "n3")
    await eventually(lambda: waits(third))
    await first.http.append("s", 1)
    message = third.node.view()["conflict"]
    assert f"it is at {cluster.peer_address('n3')}, and was at {before}. Until you accept that" in message
    assert "`shoal cluster accept n3`" in message
    ready = await third.http.call("GET", "/readyz")
    assert (ready.status, ready.json["detail"]) == (503, message)
    await eventually(lambda: caplog.text, containing(message))
    for member in (first, third):
        assert "shoal cluster accept n3" in await shoal(member, "cluster", "status")
        assert "shoal cluster accept n3" in await shoal(member, "doctor")
    assert (third.node._driver.leader, third.node._driver.core.abstains) == (None, True)
    assert first.node._driver.core.followers()["n3"][0] < first.node._driver.commit_index

    assert "knows of no member 'n2' that waits" in await shoal(first, "cluster", "accept", "n2")
    assert "must never run again with the old data" in await shoal(
        cluster.up["n2"], "cluster", "accept", "n3"
    )
    await cluster.ready("n3")
    await eventually(lambda: first.node.view()["conflict"], equal_to(""))
    assert voters(first) == 3
    for node_id in ("n3", "n1"):
        await cluster.stop(node_id)
        await cluster.start(node_id)
        await cluster.ready(node_id)
    assert not waits(cluster.up["n3"])


async def test_other_members_detect_new_hardware_when_the_card_has_no_record(
    cluster: InProcessCluster,
) -> None:
    """Node n3 moves to another board, but neither n3 nor n2 has a record of the old board.

    Node n2 must still see that n3 is waiting for `shoal cluster accept`, and must be able to accept n3.
    """
    await cluster.grow()
    await cluster.stop("n3")
    edit_record(cluster, "n3", forgets="n3")
    await cluster.stop("n2")
    edit_record(cluster, "n2", forgets="n3")
    second = await cluster.start("n2")
    await cluster.ready("n2")
    cluster.serials["n3"] = ("another board",)
    third = await cluster.start("n3")
    await eventually(lambda: waits(third))
    await eventually(lambda: second.node.view()["conflict"], containing("shoal cluster accept n3"))
    await second.change("accept", node_id="n3")
    await cluster.ready("n3")


async def test_a_waiting_member_acknowledges_nothing_to_nodes_that_would_count_it(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The moved member must itself wait for the operator's acceptance, because older peers do not refuse it."""
    first = await cluster.grow()
    for node_id in ("n1", "n2"):
        monkeypatch.setattr(cluster.up[node_id].node.stale_members, "objection", lambda _: None)
    third = await move(cluster, "n3")
    await eventually(lambda: first.node.members.alive("n3") and third.node.members.alive("n1"))
    had = third.node._driver.core.log.last_index
    await first.http.append("s", 1)
    await cluster.stop("n2")
    await eventually(lambda: first.node._driver.leader is None)  # The leader has lost its quorum.
    assert (waits(third), third.node._driver.core.log.last_index) == (True, had)
    await third.change("accept", node_id="n3")
    await eventually(lambda: third.node._driver.core.log.last_index > had)


async def test_a_cluster_that_moved_as_a_whole_is_accepted_without_a_leader(
    cluster: InProcessCluster,
) -> None:
    first = await cluster.grow()
    await first.http.append("s", 1)
    for node_id in ("n1", "n2", "n3"):
        await cluster.stop(node_id)
        cluster.serials[node_id] = (f"another board for {node_id}",)
    for node_id in ("n1", "n2", "n3"):
        await cluster.start(node_id)
    members = list(cluster.up.values())
    await eventually(lambda: all(map(waits, members)))
    for node_id in cluster.up:
        await members[0].change("accept", node_id=node_id)
    for node_id in cluster.up:
        await cluster.ready(node_id)
    assert (await members[0].http.call("GET", "/v1/streams/s")).status == 200


async def test_recovery_is_not_suggested_when_a_member_only_waits_to_be_accepted(
    cluster: InProcessCluster,
) -> None:
    first = await cluster.grow(2)
    await move(cluster, "n2")
    await eventually(lambda: "needed" in str(first.node.why_unavailable()) and first.node.view()["conflict"])
    ready = await first.http.call("GET", "/readyz")
    assert (ready.code, "shoal cluster accept n2" in ready.json["detail"]) == ("no-quorum", True)
    assert "recover" not in ready.json["detail"]
    refused = await first.http.call("POST", "/v1/cluster/recover", {"node_id": "n1", "cluster_id": "reef"})
    assert (refused.status, "shoal cluster accept n2" in refused.json["detail"]) == (400, True)
    await first.change("accept", node_id="n2")
    for node_id in cluster.up:
        await cluster.ready(node_id)


async def test_a_waiting_member_stops_waiting_after_it_recovers_the_cluster(
    cluster: InProcessCluster,
) -> None:
    await cluster.grow(2)
    second = await move(cluster, "n2")
    await eventually(lambda: waits(second))
    await cluster.stop("n1")
    await eventually(lambda: second.node._driver.leader is None and not second.node.members.alive("n1"))
    await second.change("recover", node_id="n2", cluster_id="reef")
    await cluster.ready("n2")
    await eventually(lambda: not waits(second))


@pytest.mark.parametrize("now", [("board 3", "another"), ("another", "network 3"), ()], ids=str)
async def test_a_member_on_the_same_or_unknown_hardware_does_not_wait(
    cluster: InProcessCluster, now: tuple[str, ...]
) -> None:
    await cluster.grow()
    await cluster.stop("n3")
    cluster.serials["n3"] = now
    third = await cluster.start("n3")
    await cluster.ready("n3")
    assert not waits(third)


async def test_a_member_recorded_without_hardware_moves_without_waiting(cluster: InProcessCluster) -> None:
    """Earlier releases did not record a member's hardware, so a move just after an update cannot be detected."""
    await cluster.grow()
    for node_id in ("n1", "n2", "n3"):
        await cluster.stop(node_id)
        edit_record(cluster, node_id, forgets="n3", hardware_only=True)
    cluster.serials["n3"] = ("another board",)
    for node_id in ("n1", "n2", "n3"):
        await cluster.start(node_id)
    for node_id in cluster.up:
        await cluster.ready(node_id)
    assert not waits(cluster.up["n3"])


async def test_an_old_copy_on_other_hardware_is_accepted_and_catches_up(
    cluster: InProcessCluster,
) -> None:
    first = await cluster.grow()
    await cluster.stop("n3")
    image = cluster.directory / "image"
    await asyncio.to_thread(shutil.copytree, cluster.directory / "n3", image)
    await cluster.start("n3")
    await cluster.ready("n3")
    await first.http.append("s", 1)
    await cluster.stop("n3")
    await cluster.wipe("n3")
    image.rename(cluster.directory / "n3")
    cluster.serials["n3"] = ("another board",)
    third = await cluster.start("n3")
    await eventually(lambda: waits(third) and third.node.stale_members.instance.forgot)
    await eventually(lambda: first.node.view()["conflict"], containing("shoal cluster accept n3"))
    await first.change("accept", node_id="n3")
    await eventually(lambda: not third.node.stale_members.instance.forgot and voters(first) == 3)
    await cluster.ready("n3")
    assert (await third.http.call("GET", "/v1/streams/s")).status == 200
