"""Changes of the members and of the feature level while a node of an earlier release leads."""

from __future__ import annotations

import asyncio
import sys

import aiohttp
import pytest

from shoal.model.machine.feature_levels import LATEST_LEVEL
from tests.support.released.build import NoHistory, build
from tests.support.released.cluster import cluster, make_members, replace_release, until_all_are_connected

pytestmark = pytest.mark.slow


@pytest.fixture
def release(request):
    try:
        return build(request.param)
    except NoHistory as reason:
        pytest.skip(str(reason))


async def confirm(member):
    command = ("-m", "shoal_host.cli", "cluster", "confirm", "--yes", "--url", member.url)
    process = await asyncio.create_subprocess_exec(sys.executable, *command, stdout=-1, stderr=-2)
    output, _ = await process.communicate()
    return process.returncode, output.decode()


async def grow_with_history(founder, later, release):
    await founder.run(release, SHOAL_BOOTSTRAP_EXPECT="1").start()
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        for _ in range(20):
            events = [{"event_type": "measured", "data": "x" * 2_000}] * 100
            await session.post(f"{founder.url}/v1/streams/history", json=events)
    await asyncio.gather(later.start(release), founder.change("join", "n2"))
    await until_all_are_connected([founder, later])


@pytest.mark.parametrize("release", ["b6116b1", "99698b2"], indirect=True)
async def test_confirm_fails_until_the_leader_knows_the_latest_level(release, tmp_path):
    async with cluster(tmp_path, release) as members:
        await replace_release(members[1:], None, members)
        await members[0].lead()
        for asked in members[:2]:
            code, output = await confirm(asked)
            assert code == 5, output
            assert "not yet: n1 runs a release" in output
        await replace_release(members[:1], None, members)
        code, output = await confirm(members[0])
        assert code == 0, output
        assert f"feature level {LATEST_LEVEL} now" in output


@pytest.mark.parametrize("release", ["99698b2"], indirect=True)
async def test_a_new_node_follows_a_leader_of_the_earlier_release_that_joined_later(release, tmp_path):
    founder, later, new = members = await asyncio.to_thread(make_members, tmp_path, 3, begin_with=0)
    try:
        await grow_with_history(founder, later, release)
        await later.lead()
        await asyncio.gather(new.start(None), later.change("join", "n3"))
        await until_all_are_connected(members)
        assert not any("was removed" in member.node.log for member in members)
    finally:
        await asyncio.gather(*(member.node.close() for member in members))


@pytest.mark.parametrize("release", ["99698b2"], indirect=True)
async def test_the_leader_names_a_new_node_that_its_earlier_release_keeps_stuck(release, tmp_path):
    founder, later, new = members = await asyncio.to_thread(make_members, tmp_path, 3, begin_with=0)
    try:
        await grow_with_history(founder, later, release)
        await replace_release([later], None, members[:2])
        await later.lead()
        await new.run(release).launch()
        await later.change("join", "n3")
        await later.until_logged("n3 cannot catch up")
        assert "Install on n3" in (await later.get_json("/v1/cluster"))["conflict"]
        await replace_release([new], None, members)
        assert (await later.get_json("/v1/cluster"))["conflict"] == ""
    finally:
        await asyncio.gather(*(member.node.close() for member in members))
