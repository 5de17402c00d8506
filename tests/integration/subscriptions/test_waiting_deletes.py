"""The wait of a delete in real time, and through the interfaces that the contract tests do not reach."""

from __future__ import annotations

import asyncio
import json

import pytest
from click.testing import CliRunner

import shoal
import shoal.sync
from shoal.errors import EventsNeeded
from shoal.model.machine.commands import Append, ProposedEvent, Write
from shoal.store.pipeline.context import StoreContext
from shoal.store.reads import needed_events
from shoal.store.streams import streams as local_streams
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from shoal.types import ANY_VERSION, NewEvent
from shoal_host.group import main
from shoal_host.local.cluster_layout import free_port
from tests.support.fakes.output_target import set_output
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.http_node import running_node
from tests.support.waiting import eventually

EVENT = NewEvent("e", {})
ALL = {"type": "all"}


@pytest.fixture
async def node(tmp_path):
    async with running_node(tmp_path / "node") as server:
        await server.call("PUT", "/v1/subscriptions/mail", ALL | {"max_in_flight": 1})
        await server.append("order", 1, 2, 3)
        yield server


async def test_a_client_gets_the_refusal_within_its_own_time_limit(node):
    async with shoal.connect(node.url, timeout_ms=2_000) as store:
        with pytest.raises(EventsNeeded):
            await store.streams.delete("order")


async def test_http_has_the_names_and_the_parameters(node):
    refused = await node.call("DELETE", "/v1/streams/order?wait_ms=0")
    assert (refused.status, refused.code, refused.json["subscriptions"]) == (409, "events-needed", ["mail"])
    assert (await node.call("DELETE", "/v1/streams/order?handler_of=mail")).status == 204
    await node.append("order", 4)
    assert (await node.call("DELETE", "/v1/streams/order?force=true")).status == 204


async def test_the_command_names_the_option_that_works(node):
    refused = await asyncio.to_thread(
        CliRunner().invoke, main, ["delete", "order", "--url", node.url, "--yes"]
    )
    assert refused.exit_code == 3
    assert "subscription 'mail'" in refused.stderr
    assert "--force" in refused.stderr
    forced = await asyncio.to_thread(
        CliRunner().invoke, main, ["delete", "order", "--url", node.url, "--force", "--json"]
    )
    assert json.loads(forced.stdout)["existed"]


async def test_an_output_that_has_not_sent_the_events_is_named(tmp_path):
    async with running_node(tmp_path) as node:
        await set_output(node, f"shoal+http://127.0.0.1:{free_port()}")
        await node.append("order", 1)
        refused = await node.call("DELETE", "/v1/streams/order?wait_ms=10")
        assert (refused.json["outputs"], refused.json["subscriptions"]) == (["out"], [])
        assert "output 'out'" in refused.json["detail"]


@pytest.mark.parametrize("kind", ["loop", "run"])
@pytest.mark.parametrize("place", ["embedded", "connected", "another connection"])
async def test_a_blocking_handler_does_not_wait_for_itself(node, tmp_path, kind, place):
    def consume() -> bool:
        own = shoal.sync.open("main", data_dir=tmp_path / "own") if place == "embedded" else None
        with own or shoal.sync.connect(node.url) as store, shoal.sync.connect(node.url) as other:
            store.streams.append("order", ANY_VERSION, [EVENT] * 3)
            with store.subscriptions.subscribe("all", None, "mail", max_in_flight=1) as consumer:

                def handle(event) -> None:
                    consumer.stop()
                    (other if place == "another connection" else store).streams.delete(event.stream_id)

                if kind == "run":
                    consumer.run(handle)
                else:
                    handle(next(consumer))
            return store.streams.exists("order")

    assert not await asyncio.to_thread(consume)


async def test_the_handler_of_another_stores_subscription_of_that_name_waits(node):
    other = MemoryStore("main", FakeClock())
    await other.streams.append("order", ANY_VERSION, [EVENT])
    async with other.subscriptions.subscribe("all", None, "mail") as consumer:
        await anext(consumer)
        async with shoal.connect(node.url, timeout_ms=2_000) as store:
            with pytest.raises(EventsNeeded):
                await store.streams.delete("order")


async def test_a_stream_that_is_too_long_to_count_is_held_only_by_those_that_select_its_events(monkeypatch):
    monkeypatch.setattr(needed_events, "COUNTING_MS", 0)
    monkeypatch.setattr(needed_events, "SCAN_LIMIT", 2)
    monkeypatch.setattr(local_streams, "DELETE_WAIT_MS", 20)
    store = MemoryStore("main", FakeClock())
    for number in (4, 9):
        await store.subscriptions.create("event_payload", {"n": number}, f"of-{number}")
    await store.streams.append("s", ANY_VERSION, [NewEvent("e", {"n": number}) for number in range(5)])
    with pytest.raises(EventsNeeded) as caught:
        await store.streams.delete("s")
    assert caught.value.subscriptions == ["of-4"]
    await store.subscriptions.unsubscribe("of-4")
    await store.streams.delete("s")


async def test_a_hold_that_has_run_out_refuses_nothing_and_a_fake_clock_need_not_move():
    clock = FakeClock()
    store = MemoryStore("main", clock)
    await store.subscriptions.create("all", None, "mail", retention_hold_max_ms=60_000)
    await store.streams.append("old", ANY_VERSION, [EVENT])
    clock.advance(120_000)
    await store.streams.append("new", ANY_VERSION, [EVENT])
    await store.streams.delete("old")
    with pytest.raises(EventsNeeded):
        await store.streams.delete("new")


@pytest.mark.slow
async def test_a_follower_refuses_and_lets_no_late_append_go_unchecked(tmp_path, monkeypatch):
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        leader = await cluster.grow()
        follower = next(each for each in cluster.up.values() if each is not leader)
        ours, theirs = (each.node.node.store("main") for each in (follower, leader))
        await theirs.subscriptions.create("event_type", "paid", "invoices")
        await theirs.streams.append("order", ANY_VERSION, [EVENT])
        await eventually(lambda: ours.head)
        submit, late = StoreContext.submit, []

        def overtaken(context, *arguments):
            if context is ours._context and not late:
                late.append(submit(theirs._context, paid, "order", 100))
            return submit(context, *arguments)

        paid = Append("main", [Write("order", ANY_VERSION, [ProposedEvent("id", False, "paid", b"{}")])])
        monkeypatch.setattr(StoreContext, "submit", overtaken)
        with pytest.raises(EventsNeeded):
            await ours.streams.delete("order")
        assert (await follower.http.call("DELETE", "/v1/streams/order?wait_ms=0")).code == "events-needed"
        assert await theirs.subscriptions.pull("invoices", 1, 5_000)
        assert (await follower.http.call("DELETE", "/v1/streams/order")).status == 204
