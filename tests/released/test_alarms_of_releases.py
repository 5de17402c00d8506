"""Tests that alarms survive an upgrade, a downgrade, and the switch from feature level 2 to level 3."""

from __future__ import annotations

import asyncio
import sys
from contextlib import asynccontextmanager

import aiohttp
import msgspec
import pytest

import shoal
from shoal.errors import InvalidRequest
from shoal.features.alarms.rules import AlarmRule, ProblemCondition, UnchangedCondition
from shoal.model.machine.feature_levels import LATEST_LEVEL
from tests.support.fixtures.alarms import HOT, accept_from_now_on, hurry, measure, set_alarm, shown, webhook
from tests.support.fixtures.http_node import HttpNode, running_node
from tests.support.processes.shoald import Shoald
from tests.support.released.build import NoHistory, build, environ_of
from tests.support.released.cluster import cluster, replace_release

LEAK = {"kind": "value", "field": "state", "equals": "ON"}
QUIET = {"kind": "silent", "stream": "oven", "types": ["read"]}


@pytest.fixture(scope="session")
def level_2():
    return built("b6116b1")


def built(commit):
    try:
        return build(commit)
    except NoHistory as reason:
        pytest.skip(str(reason))


@asynccontextmanager
async def released_node(data_dir, release):
    process = Shoald(data_dir, environ={**environ_of(release), "SHOAL_STORAGE_RESERVE_BYTES": "0"})
    try:
        await process.start()
        async with aiohttp.ClientSession() as session:
            yield HttpNode(process.url, session)
        assert await process.stop() == 0
    finally:
        await process.close()


async def firing(node):
    """Each alarm's incidents, without their latest readings: other tests change how full the disk is."""
    alarms = (await node.call("GET", "/v1/alarms")).json["alarms"]
    return {each["name"]: [incident | {"latest": None} for incident in each["firing"]] for each in alarms}


@pytest.mark.slow
async def test_alarms_survive_an_update_a_rollback_and_the_confirmation(level_2, tmp_path, monkeypatch):
    hurry(monkeypatch)
    data_dir = tmp_path / "board"
    async with webhook() as hook:
        hook.status = 503
        async with released_node(data_dir, level_2) as node:
            await measure(node, "oven", 31)
            await set_alarm(node, "hot", HOT, hook.url)
            await shown(node, "hot", "delivery_error")
            async with shoal.connect(node.url) as store:
                for condition in (LEAK, QUIET):
                    rule = msgspec.convert({"condition": condition, "for_ms": 1}, AlarmRule)
                    with pytest.raises(
                        InvalidRequest, match="update every node, then run `shoal cluster confirm`"
                    ):
                        await store.alarms.set("new", rule)
        async with running_node(data_dir) as node:
            for condition in (LEAK, QUIET):
                refused = await node.call("PUT", "/v1/alarms/new", {"condition": condition, "for_ms": 1})
                assert "shoal cluster confirm" in refused.json["detail"]
            await set_alarm(node, "full", {"kind": "disk", "above": 0})
            before = await firing(node)
            assert [len(each) for each in before.values()] == [1, 1]
        async with released_node(data_dir, level_2) as node:
            assert await firing(node) == before
        async with running_node(data_dir) as node:
            assert (await node.call("POST", "/v1/cluster/confirm", {"level": LATEST_LEVEL})).status == 200
            assert (await set_alarm(node, "leak", LEAK))["condition"] == LEAK
        hook.status = 200
        async with running_node(data_dir) as node:
            assert await firing(node) == before | {"leak": []}
            assert await hook.next() == "[firing] hot: celsius in oven is 31, above 30"
        assert len({attempt["id"] for attempt in hook.attempts}) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("commit", "level", "rule"),
    [
        ("0c4588e", 5, AlarmRule(ProblemCondition(warnings=True), heartbeat=None)),
        ("58db03c", 6, AlarmRule(ProblemCondition(warnings=True), heartbeat="http://127.0.0.1:1/a")),
        ("7fdfafe", 9, AlarmRule(UnchangedCondition("celsius"), for_ms=60_000)),
    ],
    ids=["0c4588e", "58db03c", "7fdfafe"],
)
async def test_a_new_kind_of_alarm_waits_for_the_update_and_its_confirmation(tmp_path, commit, level, rule):
    for running in (
        released_node(tmp_path, await asyncio.to_thread(built, commit)),
        running_node(tmp_path),
    ):
        async with running as node, shoal.connect(node.url) as store:
            with pytest.raises(InvalidRequest, match=f"needs feature level {level}"):
                await store.alarms.set("trouble", rule)
    async with running_node(tmp_path) as node, shoal.connect(node.url) as store:
        await node.call("POST", "/v1/cluster/confirm", {"level": LATEST_LEVEL})
        await store.alarms.set("trouble", rule)
        assert (await store.alarms.list()).alarms[0].condition == rule.condition


@pytest.mark.slow
async def test_default_targets_wait_for_the_confirmation_and_then_serve_earlier_alarms(tmp_path):
    release, data_dir = await asyncio.to_thread(built, "7f06faf"), tmp_path / "board"
    async with webhook() as hook:
        for above, is_released in ((10, True), (20, False), (30, True)):
            running = released_node(data_dir, release) if is_released else running_node(data_dir)
            async with running as node, shoal.connect(node.url) as store:
                await set_alarm(node, "hot", HOT | {"above": above})
                with pytest.raises(InvalidRequest, match="needs feature level 7: update every node"):
                    await store.alarms.set_default_targets([hook.url])
                with pytest.raises(InvalidRequest, match="needs feature level 7: update every node"):
                    await store.alarms.set("muted", AlarmRule(ProblemCondition(), notify=("none",)))
                assert [*await firing(node)] == ["hot"]
        async with running_node(data_dir) as node, shoal.connect(node.url) as store:
            await node.call("POST", "/v1/cluster/confirm", {"level": LATEST_LEVEL})
            assert (await store.alarms.set_default_targets([hook.url])).alarms == ["hot", "trouble"]
            await measure(node, "oven", 31)
            assert await hook.next() == "[firing] hot: celsius in oven is 31, above 30"


@pytest.mark.slow
async def test_reminders_and_mutes_wait_for_the_confirmation_and_repeats_do_not(tmp_path):
    release, data_dir = await asyncio.to_thread(built, "0ed3285"), tmp_path / "board"
    reminding = AlarmRule(ProblemCondition(), remind_ms=10_000)

    async def check_refusals(node):
        async with shoal.connect(node.url) as store:
            with pytest.raises(InvalidRequest, match="needs feature level 8: update every node"):
                await store.alarms.set("trouble", reminding)
            with pytest.raises(InvalidRequest, match="needs feature level 8: update every node"):
                await store.alarms.mute("hot", 1_000)
            await store.alarms.set("trouble", AlarmRule(ProblemCondition(), remind_ms=None))

    async with webhook() as hook:
        hook.status = 503
        async with released_node(data_dir, release) as node:
            await measure(node, "oven", 31)
            await set_alarm(node, "hot", HOT)
            await shown(node, "hot", "firing")
            await check_refusals(node)
        async with running_node(data_dir) as node:
            await check_refusals(node)
            await set_alarm(node, "hot", HOT, hook.url)
            await shown(node, "hot", "delivery_error")
        async with released_node(data_dir, release) as node:
            await accept_from_now_on(node, "hot", hook)
            assert "firing since" in await hook.next()
        async with running_node(data_dir) as node, shoal.connect(node.url) as store:
            await node.call("POST", "/v1/cluster/confirm", {"level": LATEST_LEVEL})
            assert (await store.alarms.set("trouble", reminding)).remind_ms == 10_000
            await store.alarms.mute("hot", 1)
            assert "firing since" in await hook.next()


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["b6116b1", "0c4588e", "7f06faf", "7fdfafe"])
async def test_the_released_client_lists_alarms_with_new_fields(commit, tmp_path):
    release = await asyncio.to_thread(built, commit)
    async with running_node(tmp_path) as node:
        await set_alarm(node, "trouble", {"kind": "problem"})
        await node.call("PUT", "/v1/alarm-targets", {"notify": ["http://127.0.0.1:1/a"]})
        await set_alarm(node, "leak", LEAK, "none")
        await set_alarm(node, "frozen", {"kind": "unchanged", "field": "celsius"}, for_ms=60_000)
        await set_alarm(node, "quiet", QUIET, for_ms=60_000)
        await node.call(
            "PUT", "/v1/alarms/hot", {"condition": HOT, "remind_ms": 10_000}, raise_for_status=True
        )
        await node.call("PUT", "/v1/alarms/hot/mute", {"for_ms": 600_000}, raise_for_status=True)
        program = "from shoal_host.group import main; main()"
        client = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", program, "alarm", "list", "--url", node.url),
            env=environ_of(release),
            stdout=asyncio.subprocess.PIPE,
        )
        listed = (await client.communicate())[0].decode()
    assert 'state in any stream is "ON"' in listed
    assert "a node has a critical problem" in listed
    assert "oven gets no read event" in listed
    assert "celsius in any stream keeps one value" in listed


@pytest.mark.slow
async def test_the_release_leads_with_the_alarms_that_todays_code_has_saved(level_2, tmp_path):
    async with cluster(tmp_path, level_2) as members, webhook() as hook, aiohttp.ClientSession() as session:
        await replace_release(members[:1], None, members)
        await members[0].lead()
        node = HttpNode(members[0].url, session)
        await set_alarm(node, "slow", {"kind": "disk", "above": 0}, for_ms=5_000)
        await set_alarm(node, "hot", HOT, hook.url)
        await measure(node, "oven", 31)
        assert await hook.next() == "[firing] hot: celsius in oven is 31, above 30"
        await members[1].lead()
        for condition in (LEAK, QUIET):
            refused = await node.call("PUT", "/v1/alarms/new", {"condition": condition, "for_ms": 1})
            assert "update every node, then run `shoal cluster confirm`" in refused.json["detail"]
        refused = await node.call("PUT", "/v1/alarm-targets", {"notify": [hook.url]})
        assert "needs feature level 7" in refused.json["detail"]
        await measure(node, "oven", 20)
        # The new leader may repeat the firing notification.
        while (text := await hook.next()).startswith("[firing]"):
            pass
        assert text == "[over] hot: celsius in oven is 20"
        assert sorted(await firing(node)) == ["hot", "slow"]
