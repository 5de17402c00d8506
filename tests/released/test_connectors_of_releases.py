"""Tests that creating a connector is refused below feature level 3, with an error that says how to upgrade."""

from __future__ import annotations

import aiohttp
import pytest

import shoal
from shoal.connectors.definitions import InputDefinition
from shoal.errors import InvalidRequest
from tests.released.test_alarms_of_releases import level_2, released_node  # noqa: F401 - a fixture
from tests.support.fixtures.http_node import HttpNode, running_node
from tests.support.released.cluster import cluster, replace_release


async def refuses(url):
    async with shoal.connect(url) as store:
        with pytest.raises(InvalidRequest, match="update every node, then run `shoal cluster confirm`"):
            await store.inputs.set("home", InputDefinition("mqtt://127.0.0.1:1", ("a",)))


async def test_a_connector_needs_a_confirmed_level_3(level_2, tmp_path):  # noqa: F811 - the fixture
    async with released_node(tmp_path / "board", level_2) as node:
        await refuses(node.url)
    async with running_node(tmp_path / "board") as node:
        await refuses(node.url)
        assert (await node.call("GET", "/v1/inputs")).json == {"inputs": []}
        assert (await node.call("POST", "/v1/verify")).json["snapshots"] == 0


@pytest.mark.soak
async def test_a_follower_names_the_remedy_while_the_release_leads(level_2, tmp_path):  # noqa: F811 - the fixture
    async with cluster(tmp_path, level_2) as members, aiohttp.ClientSession() as session:
        await replace_release(members[:1], None, members)
        await members[1].lead()
        node = HttpNode(members[0].url, session)
        refused = await node.call("PUT", "/v1/outputs/central", {"url": "mqtt://127.0.0.1:1"})
        assert "update every node, then run `shoal cluster confirm`" in refused.json["detail"]
