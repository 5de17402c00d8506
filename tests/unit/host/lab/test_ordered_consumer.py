"""The lab's ordered consumer records its rounds on a real node, and never ends in silence."""

from __future__ import annotations

import pytest

import shoal
from shoal_host.lab import ordered_consumer, round_runner
from shoal_host.lab.ordered_consumer import OrderedConsumer
from shoal_host.lab.recorder import Recorder
from shoal_host.lab.report import evaluate
from tests.support.fakes.scripted_node import ScriptedNode, problem
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.lab import StubNode
from tests.support.waiting import eventually


@pytest.mark.slow
async def test_rounds_follow_each_other_and_scavenges_take_no_parked_event(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(round_runner, "_PAUSE_S", 0.02)
    monkeypatch.setattr(round_runner, "_FAILURES", {0: 9, 9: 1})
    monkeypatch.setattr(round_runner, "_EVENTS", 200)
    ended = []
    async with running_node(tmp_path / "data") as node, shoal.connect(node.url) as store:
        with Recorder(tmp_path / "history") as recorder:
            consumer = OrderedConsumer([StubNode(node.url)], "main", 1, recorder, ended.append)
            async with consumer.running():
                await eventually(lambda: store.streams.exists("round-2-1"))
                await consumer.finish()
    report = evaluate(recorder.lines)
    assert ended == []
    assert [each for each in report.violations if "round-" in each] == []
    assert report.ordered.rounds >= 2
    assert all((report.ordered.failures, report.ordered.scavenged, report.ordered.held))
    assert (report.ordered.lost, report.ordered.recorded) == (0, 0)


@pytest.mark.parametrize(
    ("response", "finish_s", "words"),
    [
        (problem(403, "forbidden"), 300, "ended with Forbidden"),
        (problem(503, "no-leader"), 0.05, "not served"),
    ],
)
async def test_rounds_that_cannot_be_finished_are_reported(
    tmp_path, monkeypatch, response, finish_s, words
) -> None:
    monkeypatch.setattr(ordered_consumer, "FINISH_S", finish_s)
    ended = []
    async with ScriptedNode(response) as node:
        with Recorder(tmp_path / "history") as recorder:
            consumer = OrderedConsumer([StubNode(node.url)], "main", 1, recorder, ended.append)
            async with consumer.running():
                await consumer.finish()
    (what,) = ended
    assert words in what
