"""`shoal status` against nodes of the releases."""

from __future__ import annotations

import asyncio
import json

import pytest

import shoal
from tests.integration.cli.test_status import closed_port, report
from tests.integration.process.test_findings import park
from tests.released.conftest import commit, release  # noqa: F401 - fixtures
from tests.released.test_alarms_of_releases import released_node
from tests.support.fixtures.cli import run
from tests.support.fixtures.http_node import running_node
from tests.support.released import data as kept
from tests.support.waiting import eventually


@pytest.mark.slow
async def test_a_released_node_is_shown_without_a_guessed_number_of_events(commit, release, tmp_path):  # noqa: F811 - a fixture
    async with released_node(tmp_path, release) as node:
        await node.append("oven", 1, 2)
        result = await asyncio.to_thread(run, "status", "--url", node.url, "--json")
    found = json.loads(result.stdout)
    assert [each for each in found["problems"] if not each["what"].startswith("the disk is")] == []
    is_early = commit in {"d7668b9", "b6116b1", "99698b2"}
    assert found["store"] == {"name": "main", "streams": 1, "events": None if is_early else 2}
    assert (found["node"]["version"] == "0.1.0", found["connectors"]) == (is_early, [])
    assert ("the number of events" in str(found["not_checked"])) == is_early


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["99698b2"], indirect=True)
async def test_status_admits_that_a_released_node_names_no_holder_of_a_count(release, tmp_path):  # noqa: F811 - a fixture
    async with released_node(tmp_path, release) as node:
        async with shoal.connect(node.url) as store:
            await store.subscriptions.create("stream", "oven", "mail")
            await store.retention.set("oven", max_count=1)
        result = await asyncio.to_thread(run, "status", "--url", node.url, "--json")
    assert "hold up a count or size limit" in json.loads(result.stdout)["not_checked"][-1]["what"]


@pytest.mark.slow
async def test_the_numbers_of_an_old_store_are_those_that_can_be_read(commit, tmp_path):  # noqa: F811 - a fixture
    async with running_node(kept.unpack(commit, kept.BOARD, tmp_path / "board")) as node:
        result = await asyncio.to_thread(run, "status", "--url", node.url, "--json")
        async with shoal.connect(node.url) as store:
            streams = (await store.streams.list_page(count=1_000)).streams
            events = [len(await store.streams.read(each.stream_id, 0, 100_000)) for each in streams]
    assert sum(events) < sum(each.version + 1 for each in streams), "nothing was removed from this store"
    assert json.loads(result.stdout)["store"] == {
        "name": "main",
        "streams": len(streams),
        "events": sum(events),
    }


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["0c4588e"], indirect=True)
async def test_each_problem_of_a_released_node_is_named_once(release, tmp_path):  # noqa: F811 - a fixture
    async with released_node(tmp_path, release) as node, shoal.connect(node.url) as store:
        await park(store, "1. OG Bad")
        await store.streams.append("1. OG Bad", shoal.ANY_VERSION, [shoal.NewEvent("t", n) for n in range(5)])
        await store.retention.set("*", max_count=1)
        await node.call(
            "PUT", "/v1/inputs/home", {"url": f"mqtt://127.0.0.1:{closed_port()}", "topics": ["a"]}
        )
        await eventually(lambda: node.call("GET", "/v1/health"), lambda reply: reply.json["problems"])
        found = [each for each in (await report(node.url, code=1))["problems"] if each["kind"] != "disk-low"]
    assert [each["kind"] for each in found] == ["connector-failing", "retention-held", "subscription-parked"]
    assert found[1]["what"].startswith("old events of '1. OG Bad' stay")
