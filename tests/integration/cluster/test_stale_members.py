"""Tests that no acknowledged event is lost when a member is restored from an old SD card image."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from shoal.cluster.member_starts import KnownProcess, StartsRecord
from shoal.raft import membership
from shoal.system.node_files import MEMBER_STARTS_FILE
from tests.support.fixtures.cluster import InProcessCluster, in_process_cluster, voters
from tests.support.waiting import eventually


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    async with in_process_cluster(tmp_path, monkeypatch) as made:
        yield made


class Image:
    """A copy of a stopped node's card."""

    def __init__(self, cluster: InProcessCluster, node_id: str) -> None:
        self._card, self._image = cluster.directory / node_id, cluster.directory / f"{node_id}.image"
        shutil.copytree(self._card, self._image)

    def put_back(self) -> None:
        shutil.rmtree(self._card)
        shutil.copytree(self._image, self._card)


async def streams_of(cluster: InProcessCluster, node_id: str) -> list[int]:
    """The HTTP status codes for reading the stream `kept` and for reading a stream that does not exist."""
    node = cluster.up[node_id].http
    return [(await node.call("GET", f"/v1/streams/{name}")).status for name in ("kept", "unknown")]


async def grow_and_forget(cluster: InProcessCluster) -> None:
    """Start three nodes, and make n2 lose an event that it acknowledged, by restoring an older disk image.

    n3 is stopped during the append, so only n1 still has the event.
    """
    first = await cluster.grow()
    await cluster.stop("n2")
    image = Image(cluster, "n2")
    await cluster.start("n2")
    await cluster.ready("n2")
    await cluster.stop("n3")
    await first.http.append("kept", 1)
    await cluster.stop("n2")
    image.put_back()


async def assert_all_caught_up(cluster: InProcessCluster) -> None:
    """Waits until all three nodes are voters, and checks that each has the event that the test appended."""
    nodes = [member.node for member in cluster.up.values()]
    await eventually(lambda: not any(node.stale_members.instance.forgot for node in nodes))
    await eventually(lambda: all(voters(member) == 3 for member in cluster.up.values()))
    await eventually(lambda: all(node.members.alive(other) for node in nodes for other in cluster.up))
    for node_id in cluster.up:
        await cluster.ready(node_id)
        assert await streams_of(cluster, node_id) == [200, 404]


@pytest.mark.slow
async def test_an_old_image_that_first_connects_to_a_lagging_node_loses_no_event(
    cluster: InProcessCluster,
) -> None:
    """n2 is restored from an old disk image. n2 and n3 both lack an event, so neither may become the leader.

    Each node records every time it starts. n3 detects the restore because it knows of a start that is missing from n2's
    record. This works even if n2 has been restarted since the restore.
    """
    await grow_and_forget(cluster)
    await cluster.stop("n1")
    await cluster.start("n2")
    await cluster.stop("n2")
    second, third = await cluster.start("n2"), await cluster.start("n3")
    await eventually(lambda: second.node._driver.leader or second.node.stale_members.instance.forgot)
    assert (second.node._driver.leader, third.node._driver.leader) == (None, None)
    ready = await second.http.call("GET", "/readyz")
    assert (ready.status, "lacks entries that it had acknowledged" in ready.json["detail"]) == (503, True)
    await cluster.start("n1")
    await assert_all_caught_up(cluster)


@pytest.mark.slow
async def test_a_node_that_was_found_stale_remembers_that_after_a_restart(cluster: InProcessCluster) -> None:
    """After n1 has told n2 that n2's data is stale, n2 refuses to vote, even after a restart.

    No other node can remind n2: n1 is stopped, and n3 has no record of n2's earlier runs.
    """
    await grow_and_forget(cluster)
    second = await cluster.start("n2")
    await eventually(lambda: second.node.stale_members.instance.forgot)
    await cluster.stop("n1")
    await cluster.stop("n2")
    (cluster.directory / "n3" / MEMBER_STARTS_FILE).unlink()
    second, third = await cluster.start("n2"), await cluster.start("n3")
    await eventually(lambda: third.node.members.alive("n2") and second.node.members.alive("n3"))
    now_ms, core = third.node.node.dependencies.clock.monotonic_ms, third.node._driver.core
    end_ms = now_ms() + 3 * core.timeout_ms
    await eventually(lambda: now_ms() > end_ms)
    assert (second.node._driver.leader, third.node._driver.leader) == (None, None)
    await cluster.start("n1")
    await assert_all_caught_up(cluster)


async def test_an_old_image_in_a_cluster_of_two_catches_up_automatically(cluster: InProcessCluster) -> None:
    """In a cluster of two, both nodes have every committed entry. So restoring an old image of one loses nothing."""
    first = await cluster.grow(2)
    await cluster.stop("n2")
    image = Image(cluster, "n2")
    await cluster.start("n2")
    await cluster.ready("n2")
    await first.http.append("kept", 1)
    await cluster.stop("n2")
    image.put_back()
    await cluster.start("n2")
    for node_id in cluster.up:
        await cluster.ready(node_id)
        assert await streams_of(cluster, node_id) == [200, 404]
    assert voters(first) == 2


@pytest.mark.slow
async def test_a_restart_is_not_mistaken_for_an_old_image(cluster: InProcessCluster) -> None:
    await cluster.grow()
    grown = cluster.up["n1"].node._driver.core.log.configuration_index
    for node_id in ("n3", "n2", "n1"):
        await cluster.stop(node_id)
        member = await cluster.start(node_id)
        await cluster.ready(node_id)
        assert not member.node.stale_members.instance.forgot
    changes = cluster.up["n1"].node.node._journal.configurations
    assert all(
        len(membership.voters(configuration)) == 3 for index, configuration in changes if index >= grown
    )


@pytest.mark.slow
async def test_records_of_former_members_do_not_displace_those_of_members(cluster: InProcessCluster) -> None:
    await cluster.grow()
    await cluster.stop("n2")
    card = cluster.directory / "n2"
    former = tuple(KnownProcess(f"a{number}", b"old", b"run", 1) for number in range(membership.MEMBERS_MAX))

    def saved() -> StartsRecord:
        return msgspec.json.decode((card / MEMBER_STARTS_FILE).read_bytes(), type=StartsRecord)

    (card / MEMBER_STARTS_FILE).write_bytes(
        msgspec.json.encode(msgspec.structs.replace(saved(), processes=former))
    )
    await cluster.start("n2")
    await eventually(lambda: {"n1", "n3"} <= {known.node_id for known in saved().processes[: len(former)]})
