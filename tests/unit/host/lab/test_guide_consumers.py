"""The lab notices when one of the guide's consumers ends, or misses an event."""

from __future__ import annotations

import pytest

import shoal
from shoal_host.lab import guide_consumers
from shoal_host.lab.guide_consumers import KINDS, GuideConsumers
from tests.support.fixtures.consumers import append
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.lab import StubNode
from tests.support.waiting import eventually


@pytest.mark.slow
async def test_a_missed_event_and_an_ended_consumer_are_reported(tmp_path, monkeypatch) -> None:
    ended = []
    async with running_node(tmp_path / "data") as node, shoal.connect(node.url) as store:
        consumers = GuideConsumers([StubNode(node.url)], "main", ended.append)
        async with consumers.running(tmp_path / "log"):
            await append(store, 1, 2)
            assert await consumers.missed([1, 2]) == []
            monkeypatch.setattr(guide_consumers, "PATIENCE_S", 0.1)
            assert [each.endswith("position 3") for each in await consumers.missed([2, 3])] == [True] * len(
                KINDS
            )
            await store.subscriptions.unsubscribe("blocking")
            await eventually(lambda: ended)
    assert all("'blocking' ended with NotFound" in each for each in ended)
