"""Tests for draining the subscription at the end of a lab run, which reveals events that were never delivered."""

from __future__ import annotations

import pytest

from shoal.errors import Unavailable
from shoal_host.lab.recorder import OperationRecord, Recorder
from shoal_host.lab.workload import drain_all
from tests.support.fakes.scripted_node import ScriptedNode, json_response, problem
from tests.support.fixtures.lab import StubNode

SUBSCRIBED, NO_LEADER, EMPTY = json_response({}), problem(503, "no-leader"), json_response({"events": []})


async def test_a_failed_pull_is_retried(tmp_path) -> None:
    async with ScriptedNode(SUBSCRIBED, NO_LEADER, EMPTY) as node:
        with Recorder(tmp_path / "history") as recorder:
            await drain_all(1, [StubNode(node.url)], recorder)
    operations = [line.operation for line in recorder.lines if isinstance(line, OperationRecord)]
    assert [each.outcome for each in operations if each.kind == "pull"] == ["not-applied", "applied"]


async def test_a_subscription_that_never_delivers_is_reported(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("shoal_host.lab.workload.DRAIN_S", 0.05)
    async with ScriptedNode(SUBSCRIBED, NO_LEADER) as node:
        with Recorder(tmp_path / "history") as recorder, pytest.raises(Unavailable, match="subscription"):
            await drain_all(1, [StubNode(node.url)], recorder)
