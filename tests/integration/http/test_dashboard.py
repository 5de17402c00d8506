"""Tests that `/v1/dashboard` stores and shares charts, checks access, and loses no edit."""

from __future__ import annotations

import asyncio

import pytest

from shoal.features.page.dashboard import MAX_CHARTS, load_charts
from shoal.storage.transfer.backup_file import BackupFile
from tests.support.fixtures.backups import restored
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.nodes import opened
from tests.support.fixtures.tokens import add, bearer

PATH = "/v1/dashboard"


def chart(title: str = "Cellar", **query: str) -> dict:
    return {"title": title, "unit": "°C", "query": {"field": "celsius", **(query or {"stream": title})}}


@pytest.mark.slow
async def test_charts_keep_their_order_through_a_restart_and_a_restore(tmp_path):
    charts = [chart("Tank"), chart("<b>Air</b> ☃", stream_pattern="air-*", type="measured"), chart("Attic")]
    async with running_node(tmp_path / "data") as node:
        assert (await node.call("GET", PATH)).json["charts"] == []
        saved = (await node.call("PUT", PATH, {"charts": charts})).json
        assert saved["charts"] == charts
        assert (await (await node.fresh()).call("GET", PATH)).json["charts"] == []
        assert (await node.call("GET", "/v1/streams?system=true")).json["streams"] == []
    async with running_node(tmp_path / "data") as node:
        assert (await node.call("GET", PATH)).json == saved
        (tmp_path / "backup").write_bytes((await node.call("GET", "/v1/backup")).body)
    config = await restored([await asyncio.to_thread(BackupFile, tmp_path / "backup")], tmp_path / "new")
    async with opened(config) as node:
        assert [each.title for each in await load_charts(node.store("main"))] == [c["title"] for c in charts]


async def test_one_of_several_edits_of_a_revision_wins_and_can_be_repeated(tmp_path):
    async with running_node(tmp_path) as node:
        empty = (await node.call("GET", PATH)).json
        edits = [empty | {"charts": [chart(f"bed-{number}")]} for number in range(5)]
        replies = await asyncio.gather(*(node.call("PUT", PATH, edit) for edit in edits))
        (winner,) = (index for index, reply in enumerate(replies) if reply.status == 200)
        assert [reply.code for reply in replies if reply.status != 200] == ["already-exists"] * 4
        assert (await node.call("PUT", PATH, edits[winner])).json == replies[winner].json
        assert (await node.call("GET", PATH)).json == replies[winner].json
        assert (await node.call("PUT", PATH, {"charts": []})).json == empty


async def test_a_wrong_chart_is_refused_and_named(tmp_path):
    async with running_node(tmp_path) as node:
        for wrong, pointer in (
            (chart(type="measured"), "/charts/1/query"),
            (chart(stream="a", stream_pattern="*"), "/charts/1/query"),
            (chart("Again", stream="Cellar"), "/charts/1/query"),
            (chart(stream=""), "/charts/1/query/stream"),
            (chart(stream_pattern="a" * 5000), "/charts/1/query/stream_pattern"),
            (chart(stream="a", type=""), "/charts/1/query/type"),
            (chart(stream="a", field="/~2"), "/charts/1/query/field"),
            (chart("", stream="a"), "/charts/1/title"),
            (chart("a") | {"unit": "u" * 17}, "/charts/1/unit"),
        ):
            reply = await node.call("PUT", PATH, {"charts": [chart(), wrong]})
            assert (reply.status, reply.json["pointer"]) == (400, pointer)
        too_many = [chart(str(number)) for number in range(MAX_CHARTS + 1)]
        for body in ({"charts": too_many}, {}, {"charts": [chart() | {"colour": "red"}]}):
            assert (await node.call("PUT", PATH, body)).status == 400
        assert (await node.call("GET", PATH)).json["charts"] == []


async def test_a_limited_token_sees_only_its_own_charts_and_changes_none(tmp_path):
    admin, writer = await add(tmp_path, "admin"), await add(tmp_path, "append")
    limited = await add(tmp_path, "admin", streams=["bed-*"])
    own = [chart("bed-1"), chart(stream_pattern="bed-?")]
    async with running_node(tmp_path) as node:
        charts = [chart("wages"), *own, chart(stream_pattern="*")]
        await node.call("PUT", PATH, {"charts": charts}, headers=bearer(admin))
        seen = (await node.call("GET", PATH, headers=bearer(limited))).json
        assert seen["charts"] == own
        statuses = [
            (await node.call("PUT", PATH, seen, headers=bearer(t))).status for t in (limited, writer, admin)
        ]
        assert statuses == [403, 403, 409]
        assert (await node.call("GET", PATH, headers=bearer(writer))).json["charts"] == charts


async def test_a_damaged_dashboard_is_reported_and_can_be_replaced(tmp_path, monkeypatch):
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        await cluster.grow(1)
        member = cluster.up["n1"]
        documents = member.node.node.store("main").documents
        await documents.save(
            await documents.load("dashboard", lambda content, _: content), b'[{"title":"\xff'
        )
        assert "`PUT /v1/dashboard`" in (await member.http.call("GET", PATH)).json["detail"]
        await member.http.call("PUT", PATH, {"charts": [chart()]})
        assert (await member.http.call("GET", PATH)).json["charts"] == [chart()]


@pytest.mark.slow
async def test_every_node_shows_and_changes_the_same_charts(tmp_path, monkeypatch):
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        await cluster.grow(3)
        nodes = [member.http for member in cluster.up.values()]
        for number, node in enumerate(nodes):
            before = (await node.call("GET", PATH)).json
            edits = [before | {"charts": [*before["charts"], chart(f"{number}-{each}")]} for each in "abc"]
            replies = await asyncio.gather(
                *(n.call("PUT", PATH, e) for n, e in zip(nodes, edits, strict=True))
            )
            assert sorted(reply.status for reply in replies) == [200, 409, 409]
        saved = (await nodes[0].call("GET", PATH)).json
        assert len(saved["charts"]) == 3
        await cluster.stop("n1")
        await cluster.stop("n2")
        assert (await nodes[2].call("GET", f"{PATH}?consistency=local")).json["charts"][:2] == saved[
            "charts"
        ][:2]
