"""`shoal cluster status` tells which node runs which release, with real nodes of every release."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from uuid import uuid4

import pytest
from click.testing import CliRunner

import shoal
from shoal.model.machine.feature_levels import LATEST_LEVEL
from shoal_host.group import main
from shoal_host.local.cluster_layout import free_ports
from tests.support.released.build import NoHistory, build
from tests.support.released.cluster import Member, cluster, replace_release, until_all_are_connected
from tests.support.released.data import LEVELS
from tests.support.servers.nats import shared_nats

pytestmark = pytest.mark.slow

CURRENT = (shoal.__version__, LATEST_LEVEL)


@pytest.fixture(scope="module")
def releases() -> dict[int, Path]:
    """The folder of each release, by its feature level."""
    try:
        return {level: build(commit) for commit, level in LEVELS.items()}
    except NoHistory as reason:
        pytest.skip(str(reason))


async def status(member: Member, *options: str) -> str:
    arguments = ["cluster", "status", "--url", member.url, *options]
    return (await asyncio.to_thread(CliRunner().invoke, main, arguments, catch_exceptions=False)).stdout


async def assert_releases(members: Sequence[Member], expected: list[tuple[str, int]]) -> None:
    """Checks the table and the JSON through every node, and the levels that the last node knows of the others."""
    for member in members:
        rows = [line.split("\t") for line in (await status(member)).splitlines()[1 : len(members) + 1]]
        assert [(row[5], int(row[6])) for row in sorted(rows)] == expected
        boards = json.loads(await status(member, "--json"))["boards"]
        boards.sort(key=lambda board: board["view"]["node_id"])
        assert [(board["version"], board["latest_level"]) for board in boards] == expected
    known = (await members[-1].get_json("/v1/cluster"))["members"]
    levels = {each["id"]: each["latest_level"] for each in known}
    assert [levels[member.node_id] for member in members] == [level for _, level in expected]


async def test_a_raft_cluster_shows_the_release_of_each_node(releases, tmp_path):
    async with cluster(tmp_path, releases[1]) as members:
        await replace_release(members[1:2], releases[2], members)
        await replace_release(members[2:], None, members)
        await assert_releases(members, [("0.1.0", 1), ("0.1.0", 2), CURRENT])
        await replace_release(members[:1], releases[3], members)
        await assert_releases(members, [("0.1.0", 3), ("0.1.0", 2), CURRENT])


@asynccontextmanager
async def on_jetstream(directory: Path, running: Sequence[Path | None]) -> AsyncIterator[list[Member]]:
    """Runs a node of each of the releases `running` on a new log."""
    settings = {
        "SHOAL_CLUSTER_ID": uuid4().hex[:12],
        "SHOAL_MODE": "jetstream",
        "SHOAL_NATS_SERVERS": ",".join(shared_nats().urls),
        "SHOAL_NATS_SYNC_INTERVAL": "always",
    }
    members = [
        Member(f"n{number}", directory / f"n{number}", port, settings | {"SHOAL_NODE_ID": f"n{number}"})
        for number, port in enumerate(free_ports(len(running)), 1)
    ]
    try:
        for member, release in zip(members, running, strict=True):
            await member.start(release)
            await until_all_are_connected(members[: members.index(member) + 1])
        yield members
    finally:
        await asyncio.gather(*(member.node.close() for member in members))


async def test_a_cluster_on_jetstream_shows_the_release_of_each_node(releases, tmp_path):
    async with on_jetstream(tmp_path, [releases[3], None]) as members:
        await assert_releases(members, [("0.1.0", 3), CURRENT])
