"""Reminders and mutes through the command, the client and HTTP."""

from __future__ import annotations

import pytest

import shoal
from shoal.errors import InvalidRequest, NotFound
from tests.integration.alarms.test_default_targets import alarm
from tests.support.fixtures.alarms import HOT, hurry, measure, set_alarm, shown, webhook
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.http_node import running_node

WARM = "set warm value --field celsius --above 30"


@pytest.fixture(autouse=True)
def _hurried(monkeypatch):
    hurry(monkeypatch)


async def test_an_owner_mutes_a_sensor_by_its_title_and_is_told_again_afterwards(tmp_path):
    async with webhook() as hook, running_node(tmp_path) as node:
        await measure(node, "probe-1", 31)
        await node.call("PATCH", "/v1/overrides?stream=probe-1", {"title": "Freezer"})
        assert "Reminds every day." in await alarm(node, f"{WARM} --remind 1d --notify {hook.url}")
        await hook.next()
        assert (await alarm(node, "mute warm --for 2h --subject freezer")).endswith(" for probe-1\n")
        assert "It fires for 'probe-1'" in await alarm(node, "mute warm --for 2h --subject frezer")
        assert "muted until" in await alarm(node, "list")
        await alarm(node, "mute warm --for 30d")
        await alarm(node, "test warm")
        assert await hook.next() == "[test] warm: this is a test"
        await measure(node, "probe-1", 40)
        assert await alarm(node, "unmute warm") == "warm is not muted\n"
        assert "Freezer is 40 °C, above 30 °C, firing since" in await hook.next()
        assert [each["repeat"] for each in hook.attempts] == [False, False, True]
        assert (
            " ".join(hook.attempts[-1]) == "id state subject message time store alarm description text repeat"
        )


async def test_times_beyond_the_limits_are_refused(tmp_path):
    async with running_node(tmp_path) as node, shoal.connect(node.url) as store:
        await alarm(node, "set trouble problem --remind 4h")
        assert "at least 10 seconds" in await alarm(node, f"{WARM} --remind 9s", 2)
        assert "at most 30 days" in await alarm(node, "mute trouble --for 31d", 2)
        assert (
            await node.call("PUT", "/v1/alarms/warm", {"condition": HOT, "remind_ms": 9_999})
        ).status == 400
        for for_ms in (0, 30 * 86_400_000 + 1):
            with pytest.raises(InvalidRequest):
                await store.alarms.mute("trouble", for_ms)
        with pytest.raises(NotFound, match="no alarm 'warm'"):
            await store.alarms.mute("warm", 1)


@pytest.mark.slow
async def test_a_new_leader_keeps_a_mute_and_tells_what_it_has_held_back(tmp_path, monkeypatch):
    monkeypatch.setattr("shoal.base.clock.kernel_synchronised", lambda: True)
    async with webhook() as hook, in_process_cluster(tmp_path, monkeypatch) as cluster:
        await cluster.grow(3)
        node = cluster.up["n3"].http
        await set_alarm(node, "hot", HOT, hook.url)
        async with shoal.connect(node.url) as store:
            (mute,) = (await store.alarms.mute("hot", 3_600_000, subject="oven")).mutes
            await measure(node, "oven", 31)
            await cluster.restore_leader("n2")
            assert (await shown(node, "hot", "firing"))[0]["muted_until"] == mute.until
            assert hook.attempts == []
            await store.alarms.unmute("hot", subject="oven")
        assert "firing since" in await hook.next()
