"""Tests that connectors are refused below feature level 3, and that those of a release are started again."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import aiohttp
import msgspec
import pytest

import shoal
from shoal.errors import InvalidRequest
from shoal.features.connectors import running_connector
from shoal.features.connectors.definitions import InputDefinition
from shoal.model.machine.feature_levels import CONNECTORS
from tests.released.test_alarms_of_releases import built, level_2, released_node  # noqa: F401 - a fixture
from tests.support.fakes.output_target import set_output, until_status
from tests.support.fixtures.http_node import HttpNode, running_node
from tests.support.released import data as kept
from tests.support.released.build import NoHistory, build, environ_of
from tests.support.released.cluster import cluster, replace_release


async def refuses(url):
    async with shoal.connect(url) as store:
        with pytest.raises(InvalidRequest, match="update every node, then run `shoal cluster confirm`"):
            await store.inputs.set("home", InputDefinition("mqtt://127.0.0.1:1", ("a",)))


@pytest.mark.slow
async def test_a_connector_needs_a_confirmed_level_3(level_2, tmp_path):  # noqa: F811 - the fixture
    async with released_node(tmp_path / "board", level_2) as node:
        await refuses(node.url)
    async with running_node(tmp_path / "board") as node:
        await refuses(node.url)
        assert (await node.call("GET", "/v1/inputs")).json == {"inputs": []}
        assert (await node.call("POST", "/v1/verify")).json["snapshots"] == 0


@pytest.mark.slow
async def test_a_follower_names_the_remedy_while_the_release_leads(level_2, tmp_path):  # noqa: F811 - the fixture
    async with cluster(tmp_path, level_2) as members, aiohttp.ClientSession() as session:
        await replace_release(members[:1], None, members)
        await members[1].lead()
        node = HttpNode(members[0].url, session)
        refused = await node.call("PUT", "/v1/outputs/central", {"url": "mqtt://127.0.0.1:1"})
        assert "update every node, then run `shoal cluster confirm`" in refused.json["detail"]


@pytest.mark.slow
async def test_a_follower_keeps_a_star_from_a_leader_that_would_take_it_for_a_key(tmp_path):
    release = await asyncio.to_thread(built, "7fdfafe")
    async with cluster(tmp_path, release) as members, aiohttp.ClientSession() as session:
        await replace_release(members[:1], None, members)
        await members[1].lead()
        node = HttpNode(members[0].url, session)
        definition = {"url": "mqtt://127.0.0.1:1", "topics": ["a"]}
        refused = await node.call("PUT", "/v1/inputs/home", definition | {"time_field": "values.*.t"})
        assert "needs feature level 9" in refused.json["detail"]
        assert (await node.call("PUT", "/v1/inputs/home", definition)).status == 200


@pytest.mark.parametrize("commit", kept.commits_from(CONNECTORS), scope="session")
async def test_the_input_of_a_release_starts_with_its_secret(commit, tmp_path, monkeypatch):
    started = asyncio.Queue()
    monkeypatch.setattr(
        running_connector.RunningConnector, "start", lambda self: started.put_nowait(self.definition)
    )
    recorded = await asyncio.to_thread(kept.read, commit, "input.json")
    async with running_node(await asyncio.to_thread(kept.unpack, commit, kept.INPUT, tmp_path / "board")):
        assert await asyncio.wait_for(started.get(), 30) == msgspec.convert(recorded, InputDefinition)


@pytest.mark.slow
async def test_the_output_of_a_release_keeps_its_position_through_an_upgrade_and_a_move(tmp_path):
    try:
        release = await asyncio.to_thread(build, "99698b2")
    except NoHistory as reason:
        pytest.skip(str(reason))
    async with running_node(tmp_path / "first") as first, released_node(tmp_path / "board", release) as node:
        await node.append("a", "old")
        await set_output(node, f"shoal+{first.url}", start="now")
        await node.append("a", "sent")
        await until_status(node, lag=0, transferred=1)
    async with released_node(tmp_path / "board", release) as node:
        await node.append("a", "waits")
    async with running_node(tmp_path / "second") as second, running_node(tmp_path / "board") as node:
        await until_status(node, lag=1, state="failing")
        await set_output(node, f"shoal+{second.url}", start="now")
        await until_status(node, lag=0, transferred=1)
        assert [each["data"] for each in (await second.call("GET", "/v1/events")).json["events"]] == ["waits"]


OLD_LISTING = """
import asyncio, sys, shoal

async def main():
    async with shoal.connect(sys.argv[1]) as store:
        print([each.name for each in (await store.inputs.list()).inputs])

asyncio.run(main())
"""


@pytest.mark.slow
async def test_gathering_needs_level_4_and_does_not_disturb_a_release(tmp_path):
    try:
        release = await asyncio.to_thread(build, "99698b2")
    except NoHistory as reason:
        pytest.skip(str(reason))
    plain = InputDefinition("mqtt://127.0.0.1:1", ("a",))
    gathering = msgspec.structs.replace(plain, gather_ms=1_000)
    board, names = tmp_path / "board", []
    for node in released_node(board, release), running_node(board), released_node(board, release):
        async with node as running, shoal.connect(running.url) as store:
            with pytest.raises(InvalidRequest, match="gather_ms needs feature level 4: update every node"):
                await store.inputs.set("gathers", gathering)
            names.append(f"plain-{len(names)}")
            await store.inputs.set(names[-1], plain)
            assert [each.name for each in (await store.inputs.list()).inputs] == names
    async with running_node(tmp_path / "new") as node, shoal.connect(node.url) as store:
        await store.inputs.set("gathers", gathering)
        command = [sys.executable, "-c", OLD_LISTING, node.url]
        listed = await asyncio.to_thread(subprocess.check_output, command, env=environ_of(release), text=True)
        assert listed == "['gathers']\n"


OLD_SETTING_AGAIN = """
import asyncio, sys, shoal

async def main():
    async with shoal.connect(sys.argv[1]) as store:
        (listed,) = (await store.inputs.list()).inputs
        InputDefinition = type(listed).__base__
        fields = {name: getattr(listed, name) for name in InputDefinition.__struct_fields__}
        await store.inputs.set("home", InputDefinition(**fields | {"exclude": ("a",)}))

asyncio.run(main())
"""


@pytest.mark.slow
async def test_discovery_needs_level_4_and_survives_being_set_again_by_a_release(tmp_path):
    try:
        release = await asyncio.to_thread(build, "99698b2")
    except NoHistory as reason:
        pytest.skip(str(reason))
    definition = InputDefinition("mqtt://127.0.0.1:1", discover=True)
    for node in released_node(tmp_path / "board", release), running_node(tmp_path / "board"):
        async with node as running, shoal.connect(running.url) as store:
            with pytest.raises(InvalidRequest, match="discover needs feature level 4"):
                await store.inputs.set("home", definition)
    async with running_node(tmp_path / "new") as node, shoal.connect(node.url) as store:
        listed = await store.inputs.set("home", definition)
        assert "Nothing changed" in (await store.inputs.set("home", listed)).status.last_change
        command = [sys.executable, "-c", OLD_SETTING_AGAIN, node.url]
        await asyncio.to_thread(subprocess.check_call, command, env=environ_of(release))
        (changed,) = (await store.inputs.list()).inputs
        assert (changed.discover, changed.topics, changed.exclude) == (True, listed.topics, ("a",))
