"""The owner hears of a node that cannot write: from the node itself, and because its heartbeat stops."""

from __future__ import annotations

import asyncio
import errno
import os

import aiohttp
import pytest
from click.testing import CliRunner

from shoal.errors import DiskFull
from shoal.features.alarms.notify import failure, heartbeat
from shoal.server.shoald import Shoald
from shoal_host.group import main
from tests.support.fixtures.alarms import HOT, SECRET, hurry, set_alarm, shown, webhook
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.http_node import HttpNode, configured, running_node
from tests.support.waiting import eventually

PROBLEM = {"kind": "problem"}
WORN = OSError(errno.EROFS, "Read-only file system")


@pytest.fixture(autouse=True)
def hurried(monkeypatch, tmp_path):
    hurry(monkeypatch)
    monkeypatch.setenv("RUNTIME_DIRECTORY", str(tmp_path))
    for name in ("INTERVAL_S", "PAUSED_S", "REPEAT_S"):
        monkeypatch.setattr(heartbeat, name, 0.02)


async def fail(shoald):
    shoald._node.fail(WORN)
    with pytest.raises(OSError, match="Read-only"):
        await shoald.run(asyncio.Event())


def stops(hook):
    return [each["text"] for each in hook.attempts if each["subject"] == "stopped"]


async def beats(hook):
    count = hook.beats
    await eventually(lambda: hook.beats >= count + 3)


async def pauses(hook):
    count = hook.beats
    await asyncio.sleep(0.3)
    assert hook.beats <= count + 1  # one may have been in flight


@pytest.mark.slow
async def test_a_failing_node_tells_each_target_once_an_hour_and_waits_for_none(
    tmp_path, monkeypatch, caplog
):
    monkeypatch.setattr(failure, "LIMIT_S", 1.5)
    async with webhook() as phone, webhook() as other, webhook() as dead:
        dead.status = 503
        async with running_node(tmp_path / "data") as node:
            await set_alarm(node, "trouble", PROBLEM, dead.url, phone.url, for_ms=300_000)
            await set_alarm(await node.fresh(), "same", PROBLEM, phone.url)
            await set_alarm(node, "hot", HOT, other.url)
        for age_s, expected in ((0, 1), (3_500, 1), (200, 2)):
            for marker in tmp_path.glob("shoal-failed-*"):
                os.utime(marker, (0, marker.stat().st_mtime - age_s))
            async with Shoald(configured(tmp_path / "data")) as shoald:
                await fail(shoald)
            assert len(stops(phone)) == expected
        assert "Read-only file system" in stops(phone)[0]
        assert other.attempts == []
        assert "could not be told" in caplog.text
        assert SECRET not in caplog.text


@pytest.mark.slow
async def test_a_failing_follower_tells_too_and_the_lost_quorum_stops_the_heartbeat(tmp_path, monkeypatch):
    async with webhook() as hook, in_process_cluster(tmp_path, monkeypatch) as cluster:
        leader = await cluster.grow(2)
        rule = {"condition": PROBLEM, "notify": [hook.url], "heartbeat": hook.url}
        assert (await leader.http.call("PUT", "/v1/alarms/trouble", rule)).status == 200
        await beats(hook)
        await cluster.up["n2"].node.node.store("main").read_barrier(None)
        await fail(cluster.up["n2"].shoald)
        await cluster.stop("n2")
        assert [text.partition(",")[0] for text in stops(hook)] == [
            "[firing] trouble: n2 cannot write and stops"
        ]
        await pauses(hook)
        await cluster.start("n2")
        await beats(hook)


@pytest.mark.slow
async def test_a_heartbeat_is_secret_writes_nothing_and_pauses_on_a_full_disk(tmp_path, caplog):
    async with webhook() as hook, aiohttp.ClientSession() as session:
        async with Shoald(configured(tmp_path)) as shoald:

            async def shoal(*words):
                return await asyncio.to_thread(
                    CliRunner().invoke, main, ["alarm", *words, "--url", shoald.urls[0]]
                )

            for url in (hook.url, hook.url.replace(SECRET, "***")):
                assert (await shoal("set", "trouble", "problem", "--heartbeat", url)).exit_code == 0
            written = shoald._node.stats()["journal_bytes_total"]
            await beats(hook)
            assert shoald._node.stats()["journal_bytes_total"] == written
            listed = (await shoal("list")).output + (await shoal("list", "--json")).output
            assert "(heartbeat http://" in listed
            shoald._node.sequencer.disk_full = DiskFull("full")
            await pauses(hook)
            assert "paused" in (await shoal("test", "trouble")).output
        async with Shoald(configured(tmp_path)) as shoald:
            await beats(hook)
            node, hook.text = HttpNode(shoald.urls[0], session), "OK (not found)"
            assert "no such check" in await shown(node, "trouble", "delivery_error")
            hook.text, hook.status = SECRET, 404
            for _ in range(4):  # five beats, each with its repeat
                await beats(hook)
            health = (await node.call("GET", "/v1/health")).body.decode()
            assert "responded with 404" in health
            assert SECRET not in listed + health + caplog.text
            await set_alarm(node, "trouble", PROBLEM)
            await pauses(hook)


async def test_a_wrong_heartbeat_is_refused(tmp_path):
    async with running_node(tmp_path) as node:
        for condition, url in (
            (HOT, "http://a/b"),
            (PROBLEM, "mqtt://a/b"),
            (PROBLEM, "http://a/***"),
            (PROBLEM, ""),
        ):
            reply = await node.call("PUT", "/v1/alarms/a", {"condition": condition, "heartbeat": url})
            assert (reply.status, reply.json["pointer"]) == (400, "/heartbeat")
