"""`shoal status` against real nodes."""

from __future__ import annotations

import asyncio
import json
import socket
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner

from shoal import __version__, connect
from shoal.base import timeouts
from shoal.base.findings import Finding
from shoal.errors import NoLeader
from shoal.http.board_health import Space, read_health
from shoal.http.routes.admin import operations
from shoal.http.single_node import SingleNode
from shoal.model.machine.feature_levels import LevelStatus
from shoal.node.feature_level import FeatureLevel
from shoal.node.node import Node
from shoal_host.group import SECTIONS, main
from shoal_host.local.cluster_layout import free_port
from tests.integration.cli.test_cluster import shoal
from tests.integration.cluster.test_witness import site
from tests.support.fixtures import tokens
from tests.support.fixtures.alarms import HOT, hurry, measure, set_alarm, shown, webhook
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.http_node import running_node
from tests.support.waiting import eventually

ROOMY = Space(100 * 10**9, 60 * 10**9, 0.4, "ok", 40 * 10**9)


@pytest.fixture(autouse=True)
def board(monkeypatch):
    """The readings that replace those of this machine."""
    readings = {"disk": ROOMY, "memory": ROOMY, "temperatures": []}
    monkeypatch.setattr(
        operations, "read_health", lambda *given: msgspec.structs.replace(read_health(*given), **readings)
    )
    monkeypatch.setenv("COLUMNS", "80")
    return readings


@pytest.fixture
async def node(tmp_path, monkeypatch):
    hurry(monkeypatch)
    async with running_node(tmp_path) as running:
        yield running


async def report(url: str, *more: str, code: int = 0) -> Any:
    result = await shoal("status", "--url", url, "--json", *more, code=code)
    assert result.stderr == ""
    return json.loads(result.stdout)


def whats(found: list[dict[str, str]]) -> list[str]:
    return [each["what"] for each in found]


def test_the_help_begins_with_five_commands_and_lists_alarms_with_sensors():
    first, second, *_ = SECTIONS.values()
    assert [*first] == ["up", "append", "read", "tail", "status"]
    assert {"input", "alarm"} <= second.keys()


async def test_a_healthy_node(node):
    await node.append("oven", 1, 2)
    first, *rest = (await shoal("status", "--url", node.url)).stdout.splitlines()
    assert f"shoal {__version__}" in first
    assert rest[-8:] == [
        "Cluster     a single node, with no other to take over",
        "Disk        60 GB of 100 GB free, no forecast",
        "Backup      never, so a dead disk loses everything: see `shoal backup --help`",
        "Store       main: 1 stream, 2 events",
        "Connectors  none",
        "Alarms      none",
        "",
        "All is well.",
    ]


@pytest.mark.slow
async def test_deleted_and_removed_events_are_not_counted_before_or_after_a_restart(tmp_path):
    expected = {"name": "main", "streams": 3, "events": 3 + 1 + 2}
    async with running_node(tmp_path) as node:
        for stream in ("kept", "soft", "hard", "again", "short"):
            await node.append(stream, 1, 2, 3)
    async with running_node(tmp_path) as node:
        for path in ("soft", "hard?hard=true", "again"):
            assert (await node.call("DELETE", f"/v1/streams/{path}")).status < 300
        await node.append("again", 4)
        await shoal("scavenge", "short", "--before-version", "1", "--yes", "--no-snapshot", "--url", node.url)
        assert (await report(node.url))["store"] == expected
    async with running_node(tmp_path) as node:
        assert (await report(node.url))["store"] == expected


@pytest.mark.slow
async def test_many_quiet_alarms_fit_on_one_screen(node):
    for number in range(30):
        await set_alarm(node, f"hot-{number}", HOT)
    lines = (await shoal("status", "--url", node.url)).stdout.splitlines()
    assert "Alarms      30 alarms, none firing" in lines
    assert len(lines) <= 22
    assert max(map(len, lines)) <= 80


@pytest.mark.slow
async def test_each_problem_is_named_once_with_a_remedy_and_as_plain_text(node):
    async with webhook() as hook:
        hook.status = 503
        await set_alarm(node, "hot", HOT, hook.url)
        await measure(node, "oven%5Bred%5D", 31)
        await shown(node, "hot", "delivery_error")
        broker = {"url": f"mqtt://127.0.0.1:{free_port()}", "topics": ["a/#"]}
        assert (await node.call("PUT", "/v1/inputs/home", broker)).status < 300
        await eventually(lambda: node.call("GET", "/v1/health"), lambda reply: reply.json["problems"])
        found = await report(node.url, code=1)
        text = (await shoal("status", "--url", node.url, code=1)).stdout
    assert sorted(" ".join(what.split()[:4]) for what in whats(found["problems"])) == [
        "alarm hot cannot notify",
        "alarm hot is firing:",
        "input home is failing:",
    ]
    assert all(each["do"] for each in found["problems"])
    assert not found["ok"]
    assert "oven[red]" in text
    assert "Connectors  1 input, 1 failing\nAlarms      1 alarm, 1 firing: hot\n" in text
    assert text.endswith("3 problems need attention.\n")


@pytest.mark.slow
async def test_parked_events_need_attention_until_they_are_settled(node):
    await node.append("orders", 1)
    async with connect(node.url) as store:
        await store.subscriptions.create("stream", "orders", "billing")
        (event,) = await store.subscriptions.pull("billing")
        await store.subscriptions.nack("billing", [event.lease], action="park")
    (problem,) = (await report(node.url, code=1))["problems"]
    assert problem["what"] == "subscription billing has 1 parked event"
    await shoal(*problem["do"].split("`")[-2].split()[1:], "--url", node.url)
    async with connect(node.url) as store:
        (event,) = await store.subscriptions.pull("billing", wait_ms=5_000)
        await store.subscriptions.nack("billing", [event.lease], action="skip")
    await report(node.url)


async def test_an_archive_that_blocks_retention_is_named_once(tmp_path):
    archive = tmp_path / "usb"
    archive.mkdir()
    async with running_node(tmp_path / "data", {"archives": {"usb": str(archive)}}) as node:
        await node.call("PUT", "/v1/retention/all", {"pattern": "*", "max_count": 1, "archive": "usb"})
        (problem,) = (await report(node.url, code=1))["problems"]
    assert "usb" in problem["what"]


@pytest.mark.slow
@pytest.mark.parametrize("limit", [("--max-count", "1"), ("--max-bytes", "1k")])
async def test_a_subscription_that_holds_up_any_limit_is_named(node, limit):
    async with connect(node.url) as store:
        await store.subscriptions.create("stream", "oven", "mail")
        await node.append("oven", *range(50))
        await shoal("retention", "set", "oven", *limit, "--url", node.url)
        (problem,) = (await report(node.url, code=1))["problems"]
        assert problem["what"].endswith("subscription 'mail' has not processed them")
        assert problem["what"] in (await shoal("retention", "list", "--url", node.url)).stderr
        await store.subscriptions.unsubscribe("mail")
    await report(node.url)


async def test_damage_has_its_own_exit_code_and_cannot_steer_the_terminal(node, monkeypatch):
    damage = [
        Finding(
            "damage",
            "critical",
            "the store \x1b[2Jmain is damaged",
            "Run `shoal salvage`",
            "main",
            {"salvage": True},
        )
    ]
    monkeypatch.setattr("shoal.node.node_damage.NodeDamage.findings", lambda _self: damage)
    arguments = ("status", "--url", node.url)
    coloured = await asyncio.to_thread(CliRunner().invoke, main, arguments, color=True)
    assert coloured.exit_code == 7
    assert "\x1b[31m" in coloured.stdout
    assert "\x1b[2J" not in coloured.stdout
    plain = await asyncio.to_thread(CliRunner().invoke, main, arguments, color=True, env={"NO_COLOR": "1"})
    assert "\x1b" not in plain.stdout


async def test_a_busy_laptop_needs_no_attention_but_a_nearly_full_card_does(node, board):
    board.update(
        disk=Space(10**12, 80 * 10**9, 0.92, "elevated", 920 * 10**9),
        memory=Space(100, 10, 0.9, "critical", 90),
    )
    assert len((await report(node.url))["notes"]) == 2
    board.update(disk=Space(8 * 10**9, 640 * 10**6, 0.92, "elevated", 7360 * 10**6))
    assert whats((await report(node.url, code=1))["problems"]) == [
        "the disk is 92% full, and 640 MB are free"
    ]


async def test_the_forecast_is_shown(node, monkeypatch):
    monkeypatch.setattr("shoal.node.jobs.Jobs.days_until_full", 412.5)
    assert "free, full in about 412 days\n" in (await shoal("status", "--url", node.url)).stdout


async def test_a_limited_token_is_told_what_it_could_not_see(tmp_path):
    reader, limited = await tokens.add(tmp_path, "read"), await tokens.add(tmp_path, "read", ["oven"])
    async with running_node(tmp_path) as node:
        await shoal("status", "--url", node.url, code=6)
        assert whats((await report(node.url, "--token", reader))["not_checked"]) == ["retention"]
        found = await report(node.url, "--token", limited)
        text = (await shoal("status", "--url", node.url, "--token", limited)).stdout
    assert (found["alarms"], found["connectors"], found["store"]["events"]) == (None, None, None)
    assert "Alarms      not checked\n" in text
    assert text.endswith("No problem was found in what could be checked.\n")


@pytest.mark.slow
async def test_other_stores_are_checked_only_with_the_option(node):
    await node.call("PUT", "/v1/stores/shop")
    await node.call("POST", "/v1/stores/shop/streams/cart", [{"event_type": "t", "data": 1}])
    assert whats((await report(node.url))["not_checked"]) == ["other stores (shop)"]
    assert (await report(node.url, "--store", "shop"))["store"] == {"name": "shop", "streams": 1, "events": 1}
    await shoal("status", "--url", node.url, "--store", "absent", code=4)


async def test_a_node_that_cannot_be_reached_is_told_apart(node):
    dead = f"http://127.0.0.1:{free_port()}"
    result = await shoal("status", "--url", dead, "--json", code=5)
    assert (result.stdout, json.loads(result.stderr)["error"]["code"]) == ("", "unreachable")
    (problem,) = (await report(dead, "--url", node.url, code=1))["problems"]
    assert dead in problem["what"]


@pytest.mark.parametrize("command", [("status",), ("cluster", "status")])
async def test_a_frozen_node_is_not_said_to_have_applied_a_question(command, monkeypatch):
    monkeypatch.setattr(timeouts, "LONG", timeouts.Limits(500, 500))
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        url = f"http://127.0.0.1:{frozen.getsockname()[1]}"
        result = await shoal(*command, "--url", url, code=5)
        assert "did not respond" in result.stderr
        assert "applied" not in result.stderr
        assert "pass another member with --url" in result.stderr


@pytest.mark.slow
async def test_a_request_that_hangs_is_a_problem_but_a_slow_one_is_not(node, monkeypatch):
    async def hang(_self):
        await asyncio.sleep(0.6)
        return 0, 0

    monkeypatch.setattr(timeouts, "LONG", timeouts.Limits(400, 400))
    monkeypatch.setattr("shoal.store.streams.streams.LocalStreams.count_readable", hang)
    assert (await report(node.url))["store"]["events"] == 0
    monkeypatch.setattr(timeouts, "RESPONSE_MS", 400)
    found = await report(node.url, code=1)
    assert found["store"]["events"] is None
    assert "the numbers of streams and events" in found["problems"][0]["what"]


@pytest.mark.slow
async def test_a_cluster_through_a_follower_until_it_has_no_leader(tmp_path, monkeypatch):
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        leader = await cluster.grow(3)
        await leader.http.append("oven", 1)
        first, second = (name for name, each in cluster.up.items() if each is not leader)
        (leading,) = cluster.up.keys() - {first, second}
        url = cluster.up[first].http.url
        found = await report(url)
        assert (found["node"]["id"], found["cluster"]["may_fail"], found["store"]["events"]) == (first, 1, 1)
        assert (found["alarms"], found["not_checked"]) == ([], [])
        await cluster.stop(second)
        await eventually(leader.view, lambda view: not view["quorum"]["margin"])
        assert (
            sum(f"{second} is down" in what for what in whats((await report(url, code=1))["problems"])) == 1
        )
        await cluster.stop(leading)
        await eventually(cluster.up[first].view, lambda view: view["quorum"]["margin"] < 0)
        found = await report(url, code=5)
        assert (found["cluster"]["may_fail"], found["store"]["events"], found["alarms"]) == (None, 1, None)


@pytest.mark.slow
async def test_a_witness_shows_the_store_of_the_other_members(tmp_path, monkeypatch):
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        leader = await site(cluster)
        await leader.http.append("oven", 1)
        witness = cluster.up["w"]
        found = await report(witness.http.url)
        assert (found["node"]["role"], found["store"]["events"], found["not_checked"]) == ("witness", 1, [])
        for name in ("n1", "n2"):
            await cluster.stop(name)
        await eventually(witness.view, lambda view: view["quorum"]["margin"] < 0)
        assert (await report(witness.http.url, code=5))["store"]["events"] is None


async def test_a_leader_that_cannot_confirm_reads_is_unavailable(node, monkeypatch):
    async def refuse(_self, consistency):
        if consistency != "local":
            raise NoLeader("the leader has just been lost")

    monkeypatch.setattr("shoal.store.pipeline.context.StoreContext.read_barrier", refuse)
    found = await report(node.url, code=5)
    assert (found["ok"], found["alarms"], found["store"]["events"]) == (False, None, 0)


async def test_a_full_disk_is_one_problem(node, board, monkeypatch):
    board.update(disk=Space(8 * 10**9, 10**6, 0.9999, "critical", 7999 * 10**6))
    info = Node.info
    monkeypatch.setattr(Node, "info", lambda self: info(self) | {"disk_full": True})
    text = (await shoal("status", "--url", node.url, code=1)).stdout
    assert "1.0 MB of 8.0 GB free, too little for appends\n" in text
    assert text.endswith("1 problem needs attention.\n")


@pytest.mark.slow
async def test_a_member_with_a_full_disk_cannot_stand_in_for_another(tmp_path, monkeypatch):
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        leader = await site(cluster)
        assert "1 may fail" in (await shoal("cluster", "status", "--url", leader.http.url)).stdout
        info = Node.info
        monkeypatch.setattr(Node, "info", lambda self: info(self) | {"disk_full": self is not leader.node})
        assert "none may fail" in (await shoal("cluster", "status", "--url", leader.http.url)).stdout
        found = await report(leader.http.url, code=1)
        assert found["cluster"]["may_fail"] == 0
        assert "`shoal scavenge`" in found["problems"][0]["do"]


async def test_plain_http_is_a_note(node, monkeypatch):
    view = SingleNode.view
    monkeypatch.setattr(SingleNode, "view", lambda self: view(self) | {"plain_http": True})
    (note,) = (await report(node.url))["notes"]
    assert "use plain HTTP" in note["what"]
    for command in (["cluster", "status"], ["doctor"]):
        assert "use plain HTTP" in (await shoal(*command, "--json", "--url", node.url)).stdout


@pytest.mark.slow
@pytest.mark.parametrize(("waits_for", "start"), [([], "once you"), (["n2 is old"], "upgrade and start")])
async def test_an_upgrade_that_is_not_confirmed_is_a_note(node, monkeypatch, waits_for, start):
    monkeypatch.setattr(FeatureLevel, "status", lambda _: LevelStatus(5, 6, [], waits_for))
    notes = (await report(node.url))["notes"]
    assert [each["do"].startswith(start) for each in notes if each["kind"] == "upgrade-unconfirmed"] == [True]
