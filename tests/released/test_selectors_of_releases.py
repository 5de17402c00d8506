"""Selectors that the previous release has stored stay usable, and today's client changes them on its nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

import shoal
from shoal import ANY_VERSION, NewEvent
from tests.support.fixtures.http_node import running_node
from tests.support.released.nodes import released_node


@pytest.mark.slow
async def test_a_forced_change_works_on_the_release_and_its_subscriptions_work_today(tmp_path: Path) -> None:
    async with released_node(tmp_path) as node, shoal.connect(node.url) as store:
        await store.streams.append("order-1", ANY_VERSION, [NewEvent("paid", {"by": {"country": "DE"}})])
        await store.subscriptions.create("event_payload", {"by.country": "DE"}, "dotted")
        await store.subscriptions.create("stream", "a", "starred")
        for selector, force in (("b", False), ("order-*", True)):
            assert (
                await store.subscriptions.update("starred", selector=selector, force=force)
            ).selector == selector
    async with running_node(tmp_path) as node, shoal.connect(node.url) as store:
        assert [each.position for each in await store.subscriptions.pull("dotted")] == [1]
        await store.subscriptions.subscribe("stream", "order-*", "starred")
        await store.subscriptions.update("starred", selector="order-*", max_in_flight=3)
        await store.subscriptions.update("starred", selector="order-1")
        assert [each.position for each in await store.subscriptions.pull("starred")] == [1]
