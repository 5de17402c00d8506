"""An old image of a card is put back into a member: what it had confirmed since is forgotten, and must not be lost."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from shoal.cluster.member_starts import MEMBER_STARTS_FILE
from shoal.raft import membership
from tests.support.fixtures.cluster import InProcessCluster, in_process_cluster, until, voters


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    async with in_process_cluster(tmp_path, monkeypatch) as made:
        yield made


class Image:
    """What a stopped board's card held."""

    def __init__(self, cluster: InProcessCluster, node_id: str) -> None:
        self._card, self._image = cluster.directory / node_id, cluster.directory / f"{node_id}.image"
        shutil.copytree(self._card, self._image)

    def put_back(self) -> None:
        shutil.rmtree(self._card)
        shutil.copytree(self._image, self._card)


async def streams_of(cluster: InProcessCluster, node_id: str) -> list[int]:
    """How a board answers for the stream that is appended to, and to one that nobody knows."""
    board = cluster.up[node_id].board
    return [(await board.call("GET", f"/v1/streams/{name}")).status for name in ("kept", "unknown")]


async def grow_and_forget(cluster: InProcessCluster) -> None:
    """n1 and n2 acknowledge an event that n3 never had; then n2 stops, and its card is as it was before."""
    first = await cluster.grow()
    await cluster.stop("n2")
    image = Image(cluster, "n2")
    await cluster.start("n2")
    await cluster.ready("n2")
    await cluster.stop("n3")
    await first.board.append("kept", 1)
    await cluster.stop("n2")
    image.put_back()


async def all_is_well(cluster: InProcessCluster) -> None:
    """All boards have the event, and vote."""
    nodes = [member.node for member in cluster.up.values()]
    await until(lambda: not any(node.stale_members.instance.forgot for node in nodes))
    await until(lambda: all(voters(member) == 3 for member in cluster.up.values()))
    await until(lambda: all(node.is_alive(other) for node in nodes for other in cluster.up))
    for node_id in cluster.up:
        await cluster.ready(node_id)
        assert await streams_of(cluster, node_id) == [200, 404]


async def test_an_old_image_that_meets_another_board_first_loses_no_event(cluster: InProcessCluster) -> None:
    """n3 remembers a later start of n2, and does not begin a history with it that lacks the event.

    Nor when the copy was started by itself before, so that the number of its start is new.
    """
    await grow_and_forget(cluster)
    await cluster.stop("n1")
    await cluster.start("n2")
    await cluster.stop("n2")
    second, third = await cluster.start("n2"), await cluster.start("n3")
    await until(lambda: second.node._driver.leader or second.node.stale_members.instance.forgot)
    assert (second.node._driver.leader, third.node._driver.leader) == (None, None)
    ready = await second.board.call("GET", "/readyz")
    assert (ready.status, "lacks entries that it had acknowledged" in ready.json["detail"]) == (503, True)
    await cluster.start("n1")
    await all_is_well(cluster)


@pytest.mark.soak
async def test_a_board_that_was_told_that_it_forgot_does_not_forget_that(cluster: InProcessCluster) -> None:
    """n1 tells n2 and goes; after a restart n2 still gives no vote to n3, which knows nothing of it."""
    await grow_and_forget(cluster)
    second = await cluster.start("n2")
    await until(lambda: second.node.stale_members.instance.forgot)
    await cluster.stop("n1")
    await cluster.stop("n2")
    (cluster.directory / "n3" / MEMBER_STARTS_FILE).unlink()
    second, third = await cluster.start("n2"), await cluster.start("n3")
    await until(lambda: third.node.is_alive("n2") and second.node.is_alive("n3"))
    now_ms, core = third.node.node.means.clock.monotonic_ms, third.node._driver.core
    end_ms = now_ms() + 3 * core.timeout_ms
    await until(lambda: now_ms() > end_ms)
    assert (second.node._driver.leader, third.node._driver.leader) == (None, None)
    await cluster.start("n1")
    await all_is_well(cluster)


async def test_an_old_image_of_one_of_two_boards_needs_nobody(cluster: InProcessCluster) -> None:
    """Whatever is committed is on both, so nothing is lost with what one forgets."""
    first = await cluster.grow(2)
    await cluster.stop("n2")
    image = Image(cluster, "n2")
    await cluster.start("n2")
    await cluster.ready("n2")
    await first.board.append("kept", 1)
    await cluster.stop("n2")
    image.put_back()
    await cluster.start("n2")
    for node_id in cluster.up:
        await cluster.ready(node_id)
        assert await streams_of(cluster, node_id) == [200, 404]
    assert voters(first) == 2


async def test_a_restart_is_no_old_image(cluster: InProcessCluster) -> None:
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
