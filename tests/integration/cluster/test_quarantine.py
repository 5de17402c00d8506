"""Tests that a node whose state has diverged from the leader's stops, and then rejoins with the leader's data."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from shoal.errors import StateDiverged
from shoal.raft.entry_ids import TERM_IDS
from shoal.storage.disk.files import RealFiles
from shoal.storage.recovery import mark_damaged, mark_diverged
from shoal.store.pipeline import proposal
from tests.support.damage.bits import flip
from tests.support.fixtures.cluster import InProcessCluster, Member, in_process_cluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

LOCAL = "/v1/streams/s?consistency=local"


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    monkeypatch.setattr(proposal, "DIGEST_ENTRIES", 4)
    async with in_process_cluster(tmp_path, monkeypatch) as made:
        yield made


async def append(member: Member, count: int, first: int = 0) -> None:
    for number in range(first, first + count):
        reply = await member.http.append("s", number)
        assert reply.status == 201, reply.body


async def quarantined(cluster: InProcessCluster) -> Member:
    """Starts three nodes, corrupts the state of n3 so that it diverges and stops, and returns the leader."""
    first = await cluster.grow()
    await append(first, 6)
    diverged = cluster.up["n3"]
    await eventually(
        lambda: (
            diverged.node.node.sequencer.decider.applied_index
            == first.node.node.sequencer.decider.applied_index
        )
    )
    diverged.node.node.sequencer.decider.stores["main"].state.position += 1
    await append(first, 6, 6)
    await eventually(diverged.node.node.failed.done)
    error = diverged.node.node.failed.exception()
    assert isinstance(error, StateDiverged)
    await cluster.stop("n3")
    assert [m.node.node.failed.done() for m in cluster.up.values()] == [False, False]
    return first


async def test_a_diverged_node_stops_and_rejoins_with_a_copy(cluster: InProcessCluster) -> None:
    first = await quarantined(cluster)
    back = await cluster.start("n3")
    refused = await back.http.call("GET", LOCAL)
    assert (refused.status, refused.code) == (503, "unavailable")
    assert "Ask n1 (http" in refused.json["detail"]
    assert (await back.http.call("GET", "/readyz")).status == 503
    assert "copied from the leader" in (await back.view())["status"]
    await eventually(back.node.must_reopen.is_set)
    await cluster.stop("n3")
    back = await cluster.start("n3")
    await append(first, 6, 12)
    await eventually(
        lambda: (
            back.node.node.sequencer.decider.applied_index == first.node.node.sequencer.decider.applied_index
        )
    )
    events = (await back.http.call("GET", LOCAL)).json["events"]
    assert [event["data"] for event in events] == list(range(18))
    assert not (cluster.directory / "n3" / "db" / "HOLLOW").exists()
    assert list((cluster.directory / "n3" / "db").glob("quarantine-*/DIVERGED"))


async def test_a_quarantined_node_has_no_stores_until_the_copy_arrives_even_after_restarts(
    cluster: InProcessCluster,
) -> None:
    await quarantined(cluster)
    for node_id in ("n1", "n2"):
        await cluster.stop(node_id)
    for _ in range(2):
        back = await cluster.start("n3")
        assert back.node.node.stores == {}
        assert back.node._driver.core.rebuilding
        await cluster.stop("n3")
    assert len(list((cluster.directory / "n3" / "db").glob("quarantine-*"))) == 1


async def test_a_quarantined_node_votes_but_does_not_lead(cluster: InProcessCluster) -> None:
    await quarantined(cluster)
    await cluster.stop("n1")
    await cluster.stop("n2")
    back = await cluster.start("n3")
    second = await cluster.start("n2")
    assert await cluster.leader() is second
    await eventually(back.node.must_reopen.is_set)
    await append(second, 2, 12)


async def test_a_node_with_damaged_databases_rejoins_with_a_copy(cluster: InProcessCluster) -> None:
    """The node has already deleted the start of its journal, so it cannot rebuild its databases by itself."""
    first = await cluster.grow(**{"storage.segment_bytes": 64 * 1024, "storage.commit_rows": 10})
    for number in range(150):
        assert (await first.http.append("s", "x" * 1_000 + str(number))).status == 201
    damaged = cluster.up["n3"].node.node
    await eventually(lambda: damaged._journal.first_index > 1)
    await cluster.stop("n3")
    directory = cluster.directory / "n3" / "db" / "g1"
    (path,) = directory.glob("main-*.db")
    raw = bytearray(path.read_bytes())
    raw[len(raw) // 2 : len(raw) // 2 + 8_192] = bytes(8_192)
    path.write_bytes(raw)
    mark_damaged(directory)
    back = await cluster.start("n3", **{"storage.segment_bytes": 64 * 1024})
    assert any("is copied again from the leader" in note for note in back.node.node.notes)
    await eventually(back.node.must_reopen.is_set)
    await cluster.stop("n3")
    back = await cluster.start("n3", **{"storage.segment_bytes": 64 * 1024})
    await eventually(
        lambda: (
            back.node.node.sequencer.decider.applied_index == first.node.node.sequencer.decider.applied_index
        )
    )
    page = (await back.http.call("GET", f"{LOCAL}&limit=1000")).json
    assert [event["version"] for event in page["events"]] == list(range(150))


SMALL = {"storage.segment_bytes": 64 * 1024, "storage.commit_rows": 10}


async def stopped_with_a_past(cluster: InProcessCluster) -> None:
    first = await cluster.grow(**SMALL)
    for number in range(150):
        assert (await first.http.append("s", f"reading-{number:04}" + "x" * 1_000)).status == 201
    await eventually(lambda: all(each.node.node._journal.first_index > 1 for each in cluster.up.values()))
    await cluster.close()


async def kinds(member: Member) -> set[str]:
    return {each["kind"] for each in (await member.http.call("GET", "/v1/health")).json["findings"]}


async def test_two_damaged_survivors_keep_working_until_the_third_sends_a_copy(
    cluster: InProcessCluster,
) -> None:
    await stopped_with_a_past(cluster)
    for name, mark in (("n1", b"reading-0011"), ("n2", b"reading-0022")):
        await asyncio.to_thread(flip, cluster.directory / name, "db/g1/main-*.db", mark)
        await cluster.start(name, **SMALL)
    assert not (await cluster.up["n1"].node.node.verify()).ok
    await eventually(cluster.up["n2"].node.node.wants_copy)  # it has met its own damage while it sent a copy
    await cluster.stop("n1")
    await cluster.start("n1", **SMALL)
    await append(await cluster.leader(), 1)
    assert all(["damage" in await kinds(each) for each in cluster.up.values()])
    await cluster.start("n3", **SMALL)
    for name in ("n1", "n2"):
        await eventually(cluster.up[name].node.must_reopen.is_set)
        await cluster.stop(name)
        node = (await cluster.start(name, **SMALL)).node.node
        await eventually(lambda node=node: node.store("main").head == 151)
        assert (await node.verify()).ok
        assert not node.wants_copy()


async def test_two_members_without_databases_say_so_and_hold_few_elections(cluster: InProcessCluster) -> None:
    await stopped_with_a_past(cluster)
    for name in ("n2", "n3"):
        await asyncio.to_thread(mark_diverged, RealFiles(), cluster.directory / name / "db" / "g1")
        member = await cluster.start(name, **SMALL)
    await eventually(lambda: member.node._driver.leader)
    term = member.node._driver.term
    await asyncio.sleep(2)
    assert member.node._driver.term // TERM_IDS - term // TERM_IDS < 8
    assert "databases-missing" in await kinds(member)
    assert await cluster.start("n1", **SMALL) is await cluster.leader()
