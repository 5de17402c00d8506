"""Tests for a cluster of two nodes and a witness, over real TLS and HTTP.

The witness keeps only the log entries that one of the two nodes still lacks.

A witness and one node together lose nothing, whichever node fails.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.fixtures.cluster import InProcessCluster, Member, in_process_cluster, voters
from tests.support.waiting import equal_to, eventually

WITNESS = {"storage.witness_bytes": 512 * 1024}
EVENT = "x" * 10_000
ALL = "/v1/streams/s?consistency=linearizable&limit=1000"


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    async with in_process_cluster(tmp_path, monkeypatch) as made:
        yield made


async def site(cluster: InProcessCluster, **values: object) -> Member:
    """Starts a cluster of the nodes `n1` and `n2` and the witness `w`. Returns the leader, `n1`."""
    leader = await cluster.grow(2)
    await cluster.start("w", **{**WITNESS, **values})
    await leader.change("join", address=cluster.peer_address("w"), role="witness")
    await eventually(lambda: voters(leader), equal_to(3))
    await cluster.ready("w")
    return leader


async def append(member: Member, count: int, first: int = 0) -> None:
    for number in range(first, first + count):
        reply = await member.http.append("s", f"{number} {EVENT}")
        assert reply.status == 201, reply.body


async def numbers(member: Member) -> list[int]:
    found = (await member.http.call("GET", ALL)).json["events"]
    return [int(event["data"].split()[0]) for event in found]


def journal_of(member: Member) -> tuple[int, int]:
    journal = member.node.node._journal
    return journal.first_index, journal.last_index


@pytest.mark.slow
async def test_entries_committed_by_one_node_and_the_witness_survive_the_loss_of_that_node(
    cluster: InProcessCluster,
) -> None:
    """n1 and the witness commit entries while n2 is down. Then n1 fails, and n2 returns and must get them."""
    first = await site(cluster)
    await append(first, 3)
    await cluster.stop("n2")
    await append(first, 3, 3)
    await cluster.stop("n1")
    back = await cluster.start("n2")
    assert await cluster.leader() is back
    await cluster.ready("n2")
    assert await numbers(back) == [0, 1, 2, 3, 4, 5]
    await append(back, 1, 6)
    assert not cluster.up["w"].node.node._engine.created


@pytest.mark.slow
async def test_the_witness_reports_its_role_and_serves_no_store(cluster: InProcessCluster) -> None:
    first = await site(cluster)
    await append(first, 1)
    witness = cluster.up["w"]
    ready = await witness.http.call("GET", "/readyz")
    assert (ready.status, ready.json["role"]) == (200, "witness")
    for method, path in (
        ("GET", "/v1/streams/s?consistency=local"),
        ("PUT", "/v1/stores/more"),
        ("DELETE", "/v1/stores/main"),
    ):
        refused = await witness.http.call(method, path)
        assert (refused.status, refused.code) == (503, "unavailable")
        assert f"n1 ({first.http.url}), n2 (" in refused.json["detail"]
    view = await witness.view()
    assert (view["role"], view["status"]) == ("witness", "")
    assert {m["id"]: m["role"] for m in view["members"]}["w"] == "witness"
    await eventually(
        lambda: witness.node.node.replica.applied_index == first.node.node.sequencer.decider.applied_index
    )
    assert (await witness.http.call("GET", "/v1/stores")).json["stores"] == []


@pytest.mark.slow
async def test_a_witness_keeps_its_entries_across_a_restart(cluster: InProcessCluster) -> None:
    first = await site(cluster)
    await cluster.stop("n2")
    await append(first, 3)
    await cluster.stop("w")
    await cluster.start("w", **WITNESS)
    # There was no quorum while the witness was away.
    await eventually(lambda: first.http.call("GET", "/v1/streams/s"), lambda reply: reply.status == 200)
    await append(first, 3, 3)
    await cluster.stop("n1")
    back = await cluster.start("n2")
    assert await cluster.leader() is back
    await cluster.ready("n2")
    assert await numbers(back) == [0, 1, 2, 3, 4, 5]


@pytest.mark.slow
async def test_a_witness_discards_only_entries_that_both_nodes_have(cluster: InProcessCluster) -> None:
    first = await site(cluster)
    witness = cluster.up["w"]
    await append(first, 60)
    await eventually(lambda: journal_of(witness)[0] > 1)
    await cluster.stop("n2")
    begins = journal_of(witness)[1] + 1
    await append(first, 20, 60)
    assert journal_of(witness)[0] <= begins


@pytest.mark.slow
async def test_a_full_witness_stops_acknowledging_and_discards_nothing(
    cluster: InProcessCluster, caplog: pytest.LogCaptureFixture
) -> None:
    first = await site(cluster)
    witness = cluster.up["w"]
    await cluster.stop("n2")
    limit = witness.node.node.replica
    stored, appending = await fill(first, witness)
    assert stored > 20
    assert "acknowledges no more: start the node that is down" in caplog.text
    view = await witness.view()
    assert view["disk_full"]
    assert "storage.witness_bytes" in view["status"]
    assert journal_of(witness)[0] == 1
    assert witness.node.node._journal.segment_count == 2
    await until_received(witness, 8)
    assert not appending.done()
    assert first.node._driver.serves, "the witness still responds to the leader"
    back = await cluster.start("n2")
    await appending  # Under load the append may time out, but the event is still stored.
    await cluster.ready("n2")
    await append(first, 3, stored + 1)
    await eventually(lambda: not limit.full)
    assert await numbers(back) == list(range(stored + 4))


@pytest.mark.slow
async def test_a_full_witness_still_passes_its_entries_to_a_returning_node(cluster: InProcessCluster) -> None:
    """After the leader n1 fails, n2 gets its missing entries from the witness and becomes the leader.

    No acknowledged event is lost, although the witness's journal is full.
    """
    first = await site(cluster)
    witness = cluster.up["w"]
    await cluster.stop("n2")
    stored, _ = await fill(first, witness)
    await cluster.stop("n1")
    back = await cluster.start("n2")
    assert await cluster.leader() is back
    await cluster.ready("n2")
    assert await numbers(back) == list(range(stored))
    await back.change("leave", node_id="n1")
    await append(back, 3, stored)


@pytest.mark.slow
async def test_a_witness_that_is_far_behind_receives_no_databases(cluster: InProcessCluster) -> None:
    """A witness that lags behind the leader's log skips the missed entries, because both data nodes have them."""
    first = await site(cluster)
    second = cluster.up["n2"]
    held = journal_of(cluster.up["w"])[1]
    await cluster.stop("w")
    await append(first, 1)
    for member in (first, second):
        node = member.node.node
        await node.hold(node._engine.make_durable)
        await eventually(lambda node=node: node.driver.commit_index == node.sequencer.decider.applied_index)
        drop(member)
    await eventually(lambda: first.node._driver.core.log.first_index > held + 1)
    witness = await cluster.start("w", **WITNESS)
    await eventually(witness.node.must_reopen.is_set)
    await cluster.stop("w")
    witness = await cluster.start("w", **WITNESS)
    begins, last = journal_of(witness)
    assert begins > held + 1
    assert last >= begins - 1
    assert not any((cluster.directory / "w" / "db").glob("g*/main*"))
    await eventually(lambda: journal_of(witness)[1] == first.node._driver.core.log.last_index)
    await cluster.stop("n2")
    await append(first, 3, 1)
    await cluster.stop("n1")
    back = await cluster.start("n2")
    assert await cluster.leader() is back
    await cluster.ready("n2")
    assert await numbers(back) == [0, 1, 2, 3]


def drop(member: Member) -> None:
    """Drops all entries from a node's journal."""
    node = member.node.node
    journal = node._journal

    def roll() -> None:
        journal._roll(1, use_reserve=True)
        journal.drop_through(journal.last_index)

    node._threads.journal.submit(roll, node._retention._dropped)


async def fill(node: Member, witness: Member) -> tuple[int, asyncio.Future[Any]]:
    """Appends until the witness's journal is full. Returns the count of completed appends and the last one's future."""
    limit = witness.node.node.replica
    stored = 0
    while True:
        appending = asyncio.ensure_future(node.http.append("s", f"{stored} {EVENT}"))
        await eventually(lambda: appending.done() or limit.full)  # noqa: B023 - used within this iteration
        stored += appending.done()
        if limit.full:
            return stored, appending


async def until_received(member: Member, count: int) -> None:
    """Waits until the member has received `count` more `Append` messages."""
    driver, left = member.node._driver, [None] * count
    accepts = driver.accepts

    def counted(entries: Any) -> bool:
        left[:1] = []
        return accepts(entries)

    driver.accepts = counted
    await eventually(lambda: not left)
