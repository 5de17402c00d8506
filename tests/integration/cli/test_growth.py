"""What the commands say about things that belong to one board of a cluster."""

from __future__ import annotations

import asyncio
import socket

import pytest

from shoal.errors import ConfigError
from shoal.http.findings import collect
from shoal.http.protocol.auth import Access
from shoal.security.authority import Authorities, create_authority
from shoal.system.durable import write_durably
from shoal_host.invitations.trust import require_own_authority
from tests.integration.cli.test_cluster import shoal
from tests.support.fakes.cluster_views import cluster_view
from tests.support.fixtures.alarms import HOT, SECRET, hurry, measure, set_alarm, shown, webhook
from tests.support.fixtures.cluster import CLUSTER, in_process_cluster
from tests.support.fixtures.http_node import running_node
from tests.support.processes.shoald import free_port
from tests.support.waiting import containing, eventually

pytestmark = pytest.mark.slow


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    hurry(monkeypatch)
    async with in_process_cluster(tmp_path, monkeypatch) as made:
        for name, content in zip(("ca.pem", "ca-key.pem"), made.authority, strict=True):
            await asyncio.to_thread(write_durably, tmp_path / "ca" / name, content)
        yield made


async def invite(cluster) -> str:
    options = ("--ca-dir", str(cluster.directory / "ca"), "--listen", "127.0.0.1:0", "--minutes", "0.0001")
    return (
        await shoal("cluster", "invite", "new", "--url", cluster.up["n1"].http.url, *options, code=5)
    ).stderr


async def finding(node, kind):
    async def by_kind():
        return {each["kind"]: each for each in (await node.call("GET", "/v1/health")).json["findings"]}

    return (await eventually(by_kind, containing(kind)))[kind]


async def test_loopback_addresses_of_all_stores_are_named_without_secrets(cluster):
    node, place = (await cluster.grow(1, store=["main", "barn"])).http, f"127.0.0.1:{free_port()}"
    for path, body in {
        "inputs/home": {"url": f"mqtt://ada:{SECRET}@{place}", "topics": ["a"]},
        "stores/barn/outputs/centre": {"url": f"shoal+http://{SECRET}@{place}"},
        "alarms/all": {
            "condition": {"kind": "problem"},
            "notify": [f"mqtt://{place}/a"],
            "heartbeat": f"http://{place}/{SECRET}",
        },
    }.items():
        assert (await node.call("PUT", f"/v1/{path}", body)).status == 200
    said = await invite(cluster)
    assert said.count("a loopback address") == 4
    assert f"output centre of store barn uses shoal+http://***@{place}" in said
    assert SECRET not in said
    assert "loopback" in (await finding(node, "connector-failing"))["remedy"]


async def test_a_single_node_does_not_blame_a_loopback_address(tmp_path):
    async with running_node(tmp_path) as node:
        await node.call("PUT", "/v1/inputs/home", {"url": f"mqtt://127.0.0.1:{free_port()}", "topics": ["a"]})
        assert "loopback" not in (await finding(node, "connector-failing"))["remedy"]


async def test_notifications_arrive_once_the_target_has_a_name_on_the_network(cluster, monkeypatch):
    resolve = socket.getaddrinfo
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda _host, *more, **named: resolve("127.0.0.1", *more, **named)
    )
    node = (await cluster.grow(1)).http
    await set_alarm(node, "hot", HOT, f"http://localhost:{free_port()}/{SECRET}")
    await measure(node, "oven", 1_000)
    assert "loopback" in (await finding(node, "alarm-undelivered"))["remedy"]
    async with webhook() as hook:
        await set_alarm(node, "hot", HOT, hook.url.replace("127.0.0.1", "board-1.test"))
        await measure(node, "oven", 0)
        assert "hot" in await hook.next()
        await shown(node, "hot", "delivery_error", empty=True)
        assert "loopback" not in await invite(cluster)


@pytest.mark.parametrize("hidden", [{}, {"members": []}], ids=["peer ports respond", "firewall"])
async def test_another_authority_of_the_same_name_is_refused(cluster, tmp_path, hidden):
    member = await cluster.grow(1)
    await eventually(lambda: member.node.view()["members"][0]["addresses"])
    view = cluster_view(**await member.view() | hidden)
    own = Authorities(cluster.authority, cluster.authority.certificate, "begin")
    await require_own_authority(view, own, tmp_path / "ca")
    other = await asyncio.to_thread(create_authority, tmp_path / "other", CLUSTER)
    with pytest.raises(ConfigError, match="A lost authority"):
        await require_own_authority(view, other, tmp_path / "other")


async def test_a_member_reports_a_host_that_its_certificate_lacks(cluster):
    member = await cluster.start("n1", bootstrap_expect=1, advertise="127.0.0.2:1", **{"http.tls": "cluster"})
    await eventually(lambda: any(each["url"] for each in member.node.view()["members"]))
    found = await collect(member.shoald._service.context, Access(None))
    assert ["--host 127.0.0.2" in each.remedy for each in found if each.kind == "certificate-host"] == [True]
