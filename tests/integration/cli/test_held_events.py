"""The finding for held events names each holder, and its command releases them."""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass

import pytest

from shoal import ANY_VERSION, NewEvent, connect
from shoal.model.reads.selection import Selection
from shoal.store import retention
from shoal.store.common.projection_reports import ProjectionReport
from shoal_host.local.cluster_layout import free_port
from tests.integration.cli.test_cluster import shoal
from tests.integration.cli.test_status import node  # noqa: F401 - a fixture
from tests.support.waiting import equal_to, eventually

# ruff: noqa: F811 - the argument is the imported fixture

STREAMS = ("account-1", "account-2", "account 'three'")


@dataclass
class OldAccount:
    cents: int = 0
    snapshot_revision = 1

    def apply(self, event):
        self.cents += event.data["cents"]


@pytest.fixture(autouse=True)
def _often(monkeypatch):
    monkeypatch.setattr(retention, "INTERVAL_S", 0.01)
    monkeypatch.setattr(retention, "REVIEW_FACTOR", 0)


async def forget_a_subscription(store, _node):
    await store.subscriptions.create("event_type", "paid", "old mail")


async def park_everything(store, _node):
    await store.subscriptions.create("event_type", "paid", "mail")
    while events := await store.subscriptions.pull("mail", 1):
        await store.subscriptions.nack("mail", [events[0].lease], "park")


async def lose_an_outputs_target(_store, node):
    target = f"shoal+http://127.0.0.1:{free_port()}"
    assert (await node.call("PUT", "/v1/outputs/office", {"url": target})).status < 300


async def abandon_a_projection(store, _node):
    await store._report_projection("ledger", ProjectionReport(Selection(), is_new=True), "")


async def retire_a_class(store, _node):
    for stream_id in STREAMS:
        await store.decide(stream_id, OldAccount, lambda _: [NewEvent("paid", {"cents": 1})])


async def pay(store):
    for stream_id in STREAMS:
        await store.streams.append(stream_id, ANY_VERSION, [NewEvent("paid", {"cents": 1})] * 5)


@pytest.mark.parametrize(
    ("hold", "holder"),
    [
        (forget_a_subscription, "subscription 'old mail'"),
        (park_everything, "subscription 'mail' has parked"),
        (lose_an_outputs_target, "output 'office'"),
        (abandon_a_projection, "projection 'ledger'"),
        (retire_a_class, "class 'OldAccount'"),
    ],
)
async def test_the_command_in_the_finding_releases_the_events(node, hold, holder):
    async def about_held_events():
        found = (await node.call("GET", "/v1/health")).json["findings"]
        return [each for each in found if "old events of" in each["what"]]

    async def lengths():
        return [len(await store.streams.read(each, allow_removed=True)) for each in STREAMS]

    async with connect(node.url) as store:
        await pay(store)
        await hold(store, node)
        if hold is retire_a_class:
            await pay(store)
        await store.retention.set("account*", max_count=1)
        (finding,) = await eventually(about_held_events)
        assert holder in finding["what"]
        assert min(await lengths()) >= 5
        _, *words = shlex.split(re.findall("`(.*?)`", finding["remedy"])[-1])
        await shoal(*words, "--url", node.url)
        await eventually(lengths, equal_to([1, 1, 1]))
        await eventually(about_held_events, equal_to([]))


async def test_deleting_a_class_leaves_other_classes_and_streams(node):
    async with connect(node.url) as store:
        await pay(store)
        for stream_id in STREAMS:
            for version, kind in enumerate(("Cart/1()", "Cart/2()", "Carton/1()")):
                await store.snapshots.save(stream_id, version, {}, {"$kind": kind})
        done = await shoal(
            "snapshot", "delete", "--class", "Cart", "--pattern", "account-*", "--url", node.url
        )
        assert done.output == "deleted 4 snapshots of the class Cart\n"
        assert [len(await store.snapshots.list(each)) for each in STREAMS] == [1, 1, 3]


@pytest.mark.parametrize(
    "words", [(), ("--pattern", "*"), ("--class", "Cart"), ("s", "1", "--class", "Cart")]
)
async def test_a_delete_of_snapshots_that_says_too_little_or_too_much_is_refused(node, words):
    await shoal("snapshot", "delete", *words, "--url", node.url, code=2)
