"""Tests that any member except a witness can back up a cluster, and that restoring starts a new cluster."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import pytest

from shoal.config import Config
from shoal.node.backups.restore import restore
from shoal.raft.log import Member
from shoal.security.certificates import make_ca
from shoal.storage.dependencies import Dependencies
from shoal.storage.transfer.backup_file import BackupFile, encode_since
from shoal.types import ANY_VERSION
from tests.support.backup_directories import content_of, one_round
from tests.support.fixtures.cluster import InProcessCluster, in_process_cluster, voters
from tests.support.fixtures.cluster import Member as Running
from tests.support.fixtures.nodes import events, everything
from tests.support.waiting import equal_to, eventually


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    async with in_process_cluster(tmp_path, monkeypatch) as made:
        yield made


async def back_up(member: Running, path: Path, since: BackupFile | None = None) -> BackupFile:
    """Downloads a backup from a member."""
    query = "" if since is None else f"?since={encode_since(since.since)}"
    reply = await member.http.call("GET", f"/v1/backup{query}")
    assert reply.status == 200, reply.body
    path.write_bytes(reply.body)
    return await asyncio.to_thread(BackupFile, path)


async def numbers(member: Running) -> list[int]:
    found = await member.http.call("GET", "/v1/streams/s?limit=100")
    return [event["data"] for event in found.json["events"]]


def assert_anonymous(chain: Sequence[BackupFile], members: Sequence[Member]) -> None:
    """Checks that nothing in the files identifies the members."""
    secrets = [secret for member in members for secret in (member.incarnation, member.key_hash)]
    secrets += [address.encode() for member in members for address in (*member.addresses, member.url)]
    for file in chain:
        content = file.path.read_bytes()
        assert not [secret for secret in secrets if secret in content]


@pytest.mark.slow
async def test_increments_from_different_members_restore_the_first_node_of_a_new_cluster(
    cluster: InProcessCluster, tmp_path: Path
) -> None:
    await cluster.grow(2)
    first = await cluster.leader()
    await cluster.start("w")
    await first.change("join", address=cluster.peer_address("w"), role="witness")
    await eventually(lambda: voters(first), equal_to(3))
    await cluster.ready("w")
    follower = next(
        member for member in cluster.up.values() if member.node.node.stores and member is not first
    )
    chain = []
    for number, member in enumerate((follower, first, follower)):
        assert (await first.http.append("s", number)).status == 201
        chain.append(await back_up(member, tmp_path / f"backup-{number}", chain[-1] if chain else None))
    refused = await cluster.up["w"].http.call("GET", "/v1/backup")
    assert (refused.status, refused.code) == (503, "unavailable")
    assert f"({first.http.url})" in refused.json["detail"]
    await asyncio.to_thread(assert_anonymous, chain, first.node.members.configuration.members)

    await cluster.close()
    cluster.authority = make_ca("atoll")
    config = Config(data_dir=tmp_path / "a1", node_id="a1", cluster_id="atoll")
    await asyncio.to_thread(restore, chain, config, Dependencies(), lambda _: None)
    node = await cluster.start("a1", bootstrap_expect=1, seeds=None)
    await cluster.ready("a1")
    assert await numbers(node) == [0, 1, 2]
    assert (await node.http.append("s", 3)).status == 201
    second = await cluster.start("a2")
    await node.change("join", address=cluster.peer_address("a2"))
    # The restored node has no log entries from before the backup, so node a2 needs a Raft snapshot to catch up.
    await eventually(second.node.must_reopen.is_set)
    await cluster.stop("a2")
    await cluster.start("a2")
    await eventually(lambda: voters(node), equal_to(2))
    await cluster.ready("a2")
    assert await numbers(cluster.up["a2"]) == [0, 1, 2, 3]


async def test_members_take_turns_at_one_directory(cluster: InProcessCluster, tmp_path: Path) -> None:
    await cluster.grow(2)
    (disk := tmp_path / "disk").mkdir()
    added = []
    for node in [member.node.node for member in cluster.up.values()] * 2:
        await node.store("main").streams.append("s", ANY_VERSION, events(1))
        added += await one_round(node, disk)
    assert [kind for kind in added if kind != "day"] == ["full", "round", "round", "round"]
    assert await content_of(disk) == await everything(node)


@pytest.mark.slow
async def test_the_backups_of_a_recovered_cluster_name_their_origin(
    cluster: InProcessCluster, tmp_path: Path
) -> None:
    (disk := tmp_path / "disk").mkdir()
    await cluster.grow(2)
    last = await cluster.leader()
    (own,), (other,) = (
        [name for name, each in cluster.up.items() if (each is last) is it] for it in (True, False)
    )
    await one_round(last.node.node, disk)
    await cluster.stop(other)
    await eventually(lambda: last.node.members.margin < 0 and last.node._driver.leader is None)
    await last.change("recover", node_id=own, cluster_id="reef")
    await cluster.stop(own)
    last = await cluster.start(own)
    await cluster.ready(own)
    assert (await last.http.append("s", 1)).status == 201
    await one_round(last.node.node, disk)
    assert await asyncio.to_thread(list, disk.glob("*-from-1"))
    assert await content_of(disk) == await everything(last.node.node)
