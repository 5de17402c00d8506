"""One problem reaches the health, the metrics, `shoal status` and `shoal doctor` alike."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest
from msgspec.structs import replace

from shoal import ANY_VERSION, NewEvent, connect
from shoal.base.findings import Finding
from shoal.features.alarms.feature import Alarms
from shoal.features.board_agent import agent_proxy
from shoal.http.routes.admin import operations
from shoal.http.single_node import SingleNode
from shoal.node.node import Node
from shoal.store import retention
from shoal_host.local.cluster_layout import free_port
from tests.integration.cli.test_cluster import shoal
from tests.integration.cli.test_status import board, node, report  # noqa: F401 - fixtures
from tests.support.fixtures import tokens
from tests.support.fixtures.alarms import HOT, measure, set_alarm
from tests.support.fixtures.http_node import HttpNode, running_node
from tests.support.waiting import eventually

# ruff: noqa: F811 - the arguments are the imported fixtures


async def findings(node: HttpNode, *kinds: str) -> list[dict[str, Any]]:
    """Wait until the node reports exactly these kinds."""
    reply = await eventually(
        lambda: node.call("GET", "/v1/health"),
        lambda reply: sorted(each["kind"] for each in reply.json["findings"]) == sorted(kinds),
    )
    return reply.json["findings"]


async def text_of(node: HttpNode, path: str, token: str = "") -> str:
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    async with node.session.get(node.url + path, headers=headers, raise_for_status=True) as response:
        return await response.text()


async def park(store: Any, stream: str) -> None:
    await store.streams.append(stream, ANY_VERSION, [NewEvent("t", 1)])
    await store.subscriptions.create("stream", stream, stream)
    (event,) = await store.subscriptions.pull(stream)
    await store.subscriptions.nack(stream, [event.lease], action="park")


@pytest.mark.slow
async def test_all_reports_agree_and_problems_keeps_its_meaning(node):
    await set_alarm(node, "hot", HOT)
    await measure(node, "oven", 31)
    async with connect(node.url) as store:
        await park(store, "orders")
    await findings(node, "alarm-firing", "subscription-parked")
    assert (await node.call("GET", "/v1/health")).json["problems"] == []
    await node.call("PUT", "/v1/inputs/home", {"url": f"mqtt://127.0.0.1:{free_port()}", "topics": ["a"]})
    found = await findings(node, "alarm-firing", "subscription-parked", "connector-failing")
    metrics, status = await text_of(node, "/metrics"), (await report(node.url, code=1))["problems"]
    steps = json.loads((await shoal("doctor", "--url", node.url, "--json")).stdout)["steps"]
    for each in found:
        assert f'shoal_problems{{kind="{each["kind"]}",level="warning"}} 1.0' in metrics
        for rows in (status, steps):
            assert [row["do"] for row in rows if row["what"] == each["what"]] == [each["remedy"]]


async def test_held_retention_comes_and_goes_by_itself_with_the_whole_name(tmp_path, monkeypatch):
    monkeypatch.setattr(retention, "INTERVAL_S", 0.01)
    monkeypatch.setattr(retention, "REVIEW_FACTOR", 0)
    async with running_node(tmp_path) as node, connect(node.url) as store:
        await store.subscriptions.create("stream", "1. OG Bad", "mail")
        await store.retention.set("*", max_count=1)
        await store.retention.set("1*", max_count=2, force=True)
        await store.streams.append("1. OG Bad", ANY_VERSION, [NewEvent("t", each) for each in range(5)])
        (held,) = await findings(node, "retention-held")
        assert held["what"].startswith("old events of '1. OG Bad' stay")
        assert [each["what"] for each in (await report(node.url, code=1))["problems"]] == [held["what"]]
        await store.subscriptions.unsubscribe("mail")
        await findings(node)


async def test_a_limited_token_learns_nothing_of_other_streams(tmp_path):
    admin, limited = await tokens.add(tmp_path, "admin"), await tokens.add(tmp_path, "read", ["oven"])
    async with running_node(tmp_path) as node, connect(node.url, token=admin) as store:
        for stream in ("oven", "secret"):
            await park(store, stream)
        await store.streams.append("secret", ANY_VERSION, [NewEvent("t", each) for each in range(5)])
        await store.retention.set("secret", max_count=1)
        await shoal("alarm", "set", "secret", "away", "--url", node.url, "--token", admin)
        assert len(json.loads(await text_of(node, "/v1/health", admin))["findings"]) == 4
        health, metrics = [await text_of(node, path, limited) for path in ("/v1/health", "/metrics")]
    assert [each["subject"] for each in json.loads(health)["findings"]] == ["main/oven"]
    assert 'kind="subscription-parked",level="warning"} 1.0' in metrics
    assert not any(word in health + metrics for word in ("secret", "retention-", "alarm-"))


@pytest.mark.parametrize(("salvage", "code"), [(True, 7), (False, 1)])
async def test_damage_is_rated_by_its_data_even_if_another_check_fails(node, monkeypatch, salvage, code):
    async def damaged(_self, *, names):
        return [
            Finding("damage", "critical", "it is bad", "Avoid `shoal salvage`", data={"salvage": salvage})
        ]

    async def broken(_self, _access):
        raise KeyError("oven")

    series = 'shoal_problems{kind="damage",level="critical"}'
    assert f"{series} 0.0" in await text_of(node, "/metrics")
    monkeypatch.setattr(Node, "findings", damaged)
    monkeypatch.setattr(Alarms, "findings", broken)
    assert all(each["data"]["node"] for each in await findings(node, "damage", "check-failed"))
    assert f"{series} 1.0" in await text_of(node, "/metrics")
    await report(node.url, code=code)


async def test_a_node_reports_its_cluster(node, monkeypatch):
    def without_quorum(self, view=SingleNode.view):
        own = view(self)
        members = [*own["members"], own["members"][0] | {"id": "barn", "alive": False}]
        return own | {"members": members, "quorum": {"size": 2, "alive": 1, "margin": -1}}

    monkeypatch.setattr(SingleNode, "view", without_quorum)
    quorum, down = await findings(node, "no-quorum", "member-down")
    assert (quorum["level"], down["subject"], down["data"]) == ("critical", "barn", {})
    assert [each["level"] for each in (await report(node.url, code=5))["problems"]] == ["error", "warning"]


@pytest.mark.parametrize(
    ("kind", "level", "reading", "expected", "code"),
    [
        ("journal-mended", "info", "ok", "ok", 0),
        ("backup-failed", "warning", "ok", "elevated", 0),
        ("backup-failed", "warning", "critical", "critical", 0),
        ("of-a-later-release", "critical", "elevated", "critical", 1),
        ("no-leader", "critical", "ok", "critical", 1),
    ],
)
async def test_the_level_is_the_worst_and_the_doctor_fails_for_a_critical_finding(
    node, monkeypatch, kind, level, reading, expected, code
):
    async def found(_self, *, names):
        return [Finding(kind, level, "it is so", "")]

    read = operations.read_health
    monkeypatch.setattr(operations, "read_health", lambda *given: replace(read(*given), level=reading))
    monkeypatch.setattr(Node, "findings", found)
    assert (await node.call("GET", "/v1/health")).json["level"] == expected
    assert (await node.call("GET", "/readyz")).status == 200
    await shoal("doctor", "--url", node.url, code=code)


async def test_a_node_that_refuses_appends_is_critical_and_fails_the_doctor_once(node, monkeypatch):
    monkeypatch.setattr(
        SingleNode, "view", lambda self, view=SingleNode.view: view(self) | {"disk_full": True}
    )
    assert (await node.call("GET", "/v1/health")).json["level"] == "critical"
    steps = json.loads((await shoal("doctor", "--url", node.url, "--json", code=1)).stdout)["steps"]
    assert ["refuses appends" in each["what"] for each in steps if each["result"] == "FAILS"] == [True]


async def test_many_requests_ask_the_agent_once(tmp_path, monkeypatch):
    asked, ask = [], agent_proxy.board_findings
    monkeypatch.setattr(agent_proxy, "board_findings", lambda socket: asked.append(socket) or ask(socket))
    monkeypatch.setattr("shoal.features.board_agent.feature._REMEMBERED_S", 1_000)
    async with running_node(tmp_path / "data", {"agent_socket": str(tmp_path / "s")}) as node:
        await asyncio.gather(*(findings(node, "board") for _ in range(5)))
    assert len(asked) == 1
