"""A peer whose release is older than the previous one is refused, and its owner learns how to upgrade it."""

from __future__ import annotations

import asyncio

import msgspec
import pytest

from shoal.base.oldest_release import OLDEST_RUNNING
from shoal.cluster.cluster_node import ClusterNode
from shoal.jetstream.service import JetStreamNode
from tests.support.fixtures.cli import run
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.levels import held_at
from tests.support.servers.jetstream_cluster import jetstream_cluster
from tests.support.waiting import containing, equal_to, eventually

pytestmark = pytest.mark.slow

ADVICE = "the release on {} is older than 0.10, and is refused. Upgrade shoal there"


@pytest.fixture
def old(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The nodes that announce an old level when they connect."""
    names: set[str] = set()

    def announcing(real, field):
        def announce(node):
            said = real(node)
            is_old = said.node_id in names
            return msgspec.structs.replace(said, **{field: OLDEST_RUNNING - 1}) if is_old else said

        return announce

    monkeypatch.setattr(ClusterNode, "_hello", announcing(ClusterNode._hello, "feature_level"))
    monkeypatch.setattr(JetStreamNode, "_status", announcing(JetStreamNode._status, "latest_level"))
    return names


async def status_of(url: str) -> str:
    return " ".join((await asyncio.to_thread(run, "status", "--url", url)).output.split())


async def test_an_old_member_is_refused_until_it_is_upgraded(tmp_path, monkeypatch, caplog, old):
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        leader = await cluster.grow()
        await cluster.stop("n3")
        old.add("n3")
        await cluster.start("n3")
        await eventually(lambda: caplog.text, containing(ADVICE.format("n3")))
        assert (await leader.http.append("s", 1)).status == 201
        shown = await status_of(leader.http.url)
        assert "the release on n3 is older than 0.10, and is refused" in shown
        assert "To do Upgrade shoal there" in shown
        assert "has power" not in shown
        findings = (await leader.http.call("GET", "/v1/health")).json["findings"]
        assert [each["subject"] for each in findings if each["kind"] == "member-too-old"] == ["n3"]
        assert cluster.up["n3"].node.node.store("main").head == 0
        await cluster.stop("n3")
        old.clear()
        upgraded = await cluster.start("n3")
        await eventually(lambda: upgraded.node.node.store("main").head, equal_to(1))
        assert "older than" not in await status_of(leader.http.url)


async def test_a_member_among_old_ones_says_why_it_has_no_quorum(tmp_path, monkeypatch, old):
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        with held_at(OLDEST_RUNNING - 1):
            await cluster.grow()
            await cluster.close()
        old.update(("n2", "n3"))
        alone, *_ = [await cluster.start(name) for name in ("n1", "n2", "n3")]
        await eventually(lambda: str(alone.node.why_unavailable()), containing(ADVICE.format("n2, n3")))
        assert ADVICE.format("n2, n3") in await status_of(alone.http.url)
        assert alone.node.node.engine.file_level == OLDEST_RUNNING - 1, "its owner can still go back"


async def test_an_old_node_neither_forms_a_cluster_nor_joins_one(tmp_path, monkeypatch, old):
    old.add("n2")
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        first, _ = [await cluster.start(name) for name in ("n1", "n2")]
        await eventually(lambda: str(first.node.why_unavailable()), containing(ADVICE.format("n2")))
        await cluster.start("n3")
        await cluster.ready("n1")
        assert [each["id"] for each in (await first.view())["members"]] == ["n1", "n3"]
        refused = await first.http.call("POST", "/v1/cluster/join", {"address": cluster.peer_address("n2")})
        assert (refused.status, ADVICE.format("n2") in refused.json["detail"]) == (400, True)


async def test_on_jetstream_nothing_is_forwarded_to_an_old_leader(tmp_path, caplog, old):
    old.add("n1")
    async with jetstream_cluster(tmp_path) as cluster:
        await cluster.start("n1")
        new = await cluster.start("n2", ready=False)
        await eventually(lambda: caplog.text, containing(ADVICE.format("n1")))
        refused = await new.http.append("s", 1)
        assert (refused.status, ADVICE.format("n1") in refused.json["detail"]) == (503, True)
        assert ADVICE.format("n1") in await status_of(new.http.url)
        await cluster.stop("n1")
        await eventually(lambda: new.node.why_unavailable() is None)
        await new.append(2)
        assert await new.data() == [2]
