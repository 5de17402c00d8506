"""Alarms in a cluster: only the leader notifies, and a new leader continues where the previous one stopped."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

import shoal
from shoal.errors import NoLeader
from shoal.features.alarms.probes import Probe
from shoal.model.machine.commands import SaveSnapshot
from tests.support.fixtures.alarms import HOT, accept_from_now_on, hurry, measure, set_alarm, shown, webhook
from tests.support.fixtures.cluster import in_process_cluster

HOUR_MS = 3_600_000


@pytest.mark.slow
async def test_a_new_leader_neither_loses_nor_repeats_notifications(tmp_path, monkeypatch):
    hurry(monkeypatch)
    async with webhook() as hook, webhook() as late, in_process_cluster(tmp_path, monkeypatch) as cluster:
        await cluster.grow(3)
        node = cluster.up["n3"].http
        await set_alarm(node, "full", {"kind": "disk", "above": 0})
        assert [each["subject"] for each in await shown(node, "full", "firing")] == ["n1", "n2", "n3"]
        hook.status = late.status = 503
        await set_alarm(node, "hot", HOT, hook.url)
        await set_alarm(node, "late", HOT, late.url)
        await set_alarm(node, "down", {"kind": "away"}, hook.url)
        await measure(node, "oven", 31)
        await accept_from_now_on(node, "hot", hook)
        assert await hook.next() == "[firing] hot: celsius in oven is 31, above 30"
        await shown(node, "late", "delivery_error")

        await cluster.restore_leader("n2")
        await measure(node, "oven", 20)
        assert await hook.next() == "[over] hot: celsius in oven is 20"
        await cluster.stop("n1")
        assert await hook.next() == "[firing] down: n1 does not respond"
        late.status = 200
        assert await late.next() == "[firing] late: celsius in oven is 31, above 30"
        assert await late.next() == "[over] late: celsius in oven is 20"
        assert len({attempt["id"] for attempt in late.attempts}) == 2
        await cluster.start("n1")
        assert await hook.next() == "[over] down: n1 responds again"


@pytest.mark.slow
async def test_a_new_leader_continues_a_wait(tmp_path, monkeypatch):
    monkeypatch.setattr("shoal.features.alarms.running_alarm.UNSTORED_WAIT_MS", 0)
    hurry(monkeypatch)
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        await cluster.grow(4)
        node = cluster.up["n3"].http
        await set_alarm(node, "down", {"kind": "away"}, for_ms=HOUR_MS)
        await set_alarm(node, "sooner", {"kind": "away"}, for_ms=4_000)
        await cluster.stop("n4")
        await shown(node, "sooner", "firing")
        start = Probe.__init__

        def start_an_hour_later(probe, condition, state, sources):
            pending = {subject: at_us - 1_000 * HOUR_MS for subject, at_us in state.pending.items()}
            start(probe, condition, replace(state, pending=pending), sources)

        # Only a leader that continues the stored wait can fire within the time of this test.
        monkeypatch.setattr(Probe, "__init__", start_an_hour_later)
        await cluster.restore_leader("n2")
        assert [each["subject"] for each in await shown(node, "down", "firing")] == ["n4"]


@pytest.mark.slow
async def test_a_late_save_of_a_former_leader_replaces_nothing(tmp_path, monkeypatch):
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        await cluster.grow(2)
        first, second = (member.node.node.store("main") for member in cluster.up.values())
        former = first.private_document("test")
        await former.load()
        await cluster.restore_leader("n2")
        await second.read_barrier(None)
        present = second.private_document("test")
        await present.load()
        await present.save(b'"new"', b"{}")
        with pytest.raises(NoLeader):
            await former.save(b'"old"', b"{}")
        # Simulate a save that was already queued when n1 (`first`) lost leadership. n1 forwards it to the new leader.
        await first.snapshots.save_encoded(SaveSnapshot("main", former._id, former._version, b'"old"'))
        await second.read_barrier(None)
        assert await second.private_document("test").load() == (b'"new"', b"{}")


async def test_a_client_of_several_nodes_lists_alarms_and_connectors_after_a_read(tmp_path, monkeypatch):
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        await cluster.grow(2)
        await set_alarm(cluster.up["n1"].http, "hot", HOT)
        await measure(cluster.up["n1"].http, "oven", 20)
        async with shoal.connect(*(member.shoald.urls[0] for member in cluster.up.values())) as store:
            await store.streams.read("oven")
            assert [each.name for each in (await store.alarms.list()).alarms] == ["hot"]
            assert (await store.inputs.list()).inputs == []
            assert (await store.outputs.list()).outputs == []
